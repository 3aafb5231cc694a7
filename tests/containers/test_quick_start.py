"""Runs the quick start commands verbatim, in a fresh clone and virtual environment."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from containers.docker_cluster import ROOT, docker

NETWORK = (
    "docker network create --driver=bridge --subnet=172.18.0.0/16 --ip-range=172.18.1.0/25 "
    "--gateway=172.18.1.254 distributed"
)
INSTALL = "pip install -r requirements.txt"
CLUSTER = "./scripts/batch_run server 3 -dt"
COUNT = "python examples/word_count.py --file examples/sample.txt"

IMAGE = "map-reduce-test/first-commands"
COMMAND_S_MAX = 300.0


@pytest.fixture
def terminal(image: str, tmp_path: Path) -> Iterator[dict[str, object]]:
    """The working directory and environment of a new user's terminal.

    The extra settings only replace the official Python image, which needs access to a registry.
    """
    subprocess.run(["git", "clone", "-q", "--no-hardlinks", ROOT, tmp_path / "clone"], check=True)
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "env"], check=True)
    kept = {k: v for k, v in os.environ.items() if k not in ("PYTHON", "VENV", "VIRTUAL_ENV")}
    # Remove the other tests' network, which uses the same subnet.
    docker("network", "rm", "map-reduce-test", check=False)
    yield {
        "cwd": tmp_path / "clone",
        "env": {
            **kept,
            "PATH": f"{tmp_path}/env/bin{os.pathsep}{os.environ['PATH']}",
            "XDG_STATE_HOME": str(tmp_path / "state"),
            "MR_IMAGE": IMAGE,
            "MR_PYTHON_IMAGE": os.environ["CONTAINER_TEST_BASE"],
            "MR_BUILD_OPTIONS": os.environ.get("CONTAINER_TEST_BUILD_OPTIONS", ""),
        },
        "stdin": subprocess.DEVNULL,
        "stdout": subprocess.PIPE,
        "stderr": subprocess.STDOUT,
        "text": True,
    }
    docker("network", "rm", "distributed", check=False)
    docker("image", "rm", IMAGE, check=False)


def run(command: str, terminal: dict[str, object]) -> str:
    done = subprocess.run(["bash", "-c", command], timeout=COMMAND_S_MAX, **terminal)  # type: ignore[call-overload]
    assert done.returncode == 0, f"{command}: {done.stdout}"
    return str(done.stdout)


def test_quick_start_commands_start_cluster_and_count_words(terminal: dict[str, object]) -> None:
    run(NETWORK, terminal)
    run(INSTALL, terminal)
    cluster = subprocess.Popen(["bash", "-c", CLUSTER], start_new_session=True, **terminal)  # type: ignore[call-overload]
    try:
        seen = []
        for line in cluster.stdout:
            seen.append(line)
            if "Next, in another terminal" in line:
                break
        else:
            pytest.fail(f"{CLUSTER}: {''.join(seen)}")
        output = run(COUNT, terminal)
        assert "using the cluster at 172.18.1." in output
        assert "942  words, 290 of them distinct" in output
    finally:
        os.killpg(cluster.pid, signal.SIGINT)  # Simulate Ctrl-C in the terminal.
        cluster.communicate(timeout=COMMAND_S_MAX)
    assert cluster.returncode == 130
    assert docker("ps", "--all", "--quiet", "--filter", "label=map-reduce.cluster=server") == ""
