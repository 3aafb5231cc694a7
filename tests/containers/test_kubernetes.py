"""Deploys the manifest to a real Kubernetes cluster, using the commands in its header comment."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from kubernetes import Kubernetes, kubernetes

from containers.docker_cluster import ROOT, docker

MANIFEST = ROOT / "deploy/kubernetes.yaml"
ADDRESS = "map-reduce-0.map-reduce:9000"
PAUSE = "map-reduce-test/pause:local"

RUN = f"""
kubectl exec -i map-reduce-4 -- python3 - <<END
import time
from map_reduce import ServerInterface

def slow(number, item):
    time.sleep(0.1)
    return [(item % 3, 1)]

server = ServerInterface("{ADDRESS}", quiet=True)
job = server.startup(range(600), slow, lambda key, ones: sum(ones))
job.wait(120)
print(job.id)
END
"""


def first_commands() -> str:
    """Return the commands in the first indented block of the manifest's header comment."""
    lines = [line.removeprefix("#") for line in MANIFEST.read_text().splitlines()]
    first = next(number for number, line in enumerate(lines) if line.startswith("   "))
    end = next(number for number, line in enumerate(lines) if number > first and not line.strip())
    return "\n".join(lines[first:end])


@pytest.fixture
def cluster(image: str, tmp_path: Path) -> Iterator[Kubernetes]:
    programs = os.environ.get("CONTAINER_TEST_KUBERNETES")
    if not programs:
        pytest.skip("CONTAINER_TEST_KUBERNETES names no folder; see scripts/suites/containers")
    (tmp_path / "Dockerfile").write_text(f'FROM {image}\nENTRYPOINT ["sleep", "infinity"]\n')
    docker("build", "-q", "--network=none", "-t", PAUSE, str(tmp_path))
    (folder := tmp_path / "k").mkdir()
    with ExitStack() as ended:
        try:
            started = ended.enter_context(kubernetes(Path(programs), folder, (image, PAUSE)))
        except AssertionError as error:
            if os.environ.get("REQUIRE_CONTAINERS"):
                raise
            pytest.skip(f"Kubernetes does not start on this machine: {error}")
        yield started


def test_cluster_from_manifest_survives_pod_replacement(
    cluster: Kubernetes, tmp_path: Path
) -> None:
    (tmp_path / "deploy").symlink_to(MANIFEST.parent)
    output = cluster.run(first_commands(), cwd=tmp_path)
    assert "the ring is consistent" in output

    one_dies = "sleep 2; kubectl delete pod map-reduce-1 --wait=false >&2"
    job = cluster.run(f"({one_dies}) & {RUN}").strip()

    cluster.run("kubectl rollout status statefulset/map-reduce --timeout 200s")
    cluster.run("kubectl scale statefulset/map-reduce --replicas 0")
    cluster.run("kubectl wait --for delete pod -l app=map-reduce --timeout 100s")
    # Four pods become ready although they expect a fifth.
    cluster.run("kubectl scale statefulset/map-reduce --replicas 4")
    cluster.run("kubectl rollout status statefulset/map-reduce --timeout 200s")
    cluster.run("kubectl scale statefulset/map-reduce --replicas 5")
    cluster.run("kubectl rollout status statefulset/map-reduce --timeout 200s")
    cluster.run(f"kubectl exec map-reduce-0 -- map-reduce ring --address {ADDRESS} --wait 120")
    fetched = cluster.run(
        f"kubectl exec map-reduce-0 -- map-reduce fetch {job} --json --address {ADDRESS}"
    )
    assert sorted(fetched.split("\n")) == ["", "[0, 200]", "[1, 200]", "[2, 200]"]
