"""Docker fixtures for ``scripts/suites/containers``. They need an engine and a base image."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from containers.docker_cluster import ROOT, Cluster, docker, has_engine

IMAGE = "map-reduce-test/node"
NETWORK = "map-reduce-test"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    folder = Path(__file__).parent
    for item in items:
        if item.path.parent == folder:
            item.add_marker(pytest.mark.containers)
            item.add_marker(pytest.mark.real_time("containers have real health checks and stops"))
            item.add_marker(pytest.mark.timeout(600))


@pytest.fixture(scope="session")
def image() -> Iterator[str]:
    """Build the image as ``batch_run`` does. Remove the test network on teardown."""
    if not has_engine():
        pytest.skip("no Docker engine answers; scripts/suites/containers starts one")
    base = os.environ.get("CONTAINER_TEST_BASE")
    if base is None:
        pytest.skip("CONTAINER_TEST_BASE names no base image; see scripts/suites/containers")
    options = os.environ.get("CONTAINER_TEST_BUILD_OPTIONS", "").split()
    docker("build", "-q", *options, "--build-arg", f"PYTHON_IMAGE={base}", "-t", IMAGE, str(ROOT))
    yield IMAGE
    docker("network", "rm", NETWORK, check=False)


@pytest.fixture
def cluster(image: str, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A cluster that is not started yet. On teardown, it is stopped and cleaned up."""
    new_cluster = Cluster("test", tmp_path, image=IMAGE, network=NETWORK)
    yield new_cluster
    if request.node.rep_call_failed:
        for name in new_cluster.containers():
            print(f"--- {name}\n{docker('logs', '--tail', '20', name, check=False)}")
    new_cluster.end()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report = yield
    if report.when == "call":
        item.rep_call_failed = report.failed  # type: ignore[attr-defined]
    return report  # type: ignore[return-value]
