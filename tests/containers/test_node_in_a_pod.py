"""Tests a node under pod conditions: a world-writable volume, PID 1, and late DNS registration."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from containers.docker_cluster import docker, wait_until

NAME = "map-reduce-test-pod"
NETWORK = "map-reduce-test-pods"
HOST = "pod-0.ring"

START = f"""
cd /tmp
map-reduce certs init --folder all
map-reduce certs issue node --folder all --host {HOST}
map-reduce certs issue --client client --folder all
MR_CERTS_FOLDER=all/node exec map-reduce node --found --join {HOST}:9000 2>log
"""

RUN = f"""
cd /tmp
cat >jobs.py <<END
import subprocess

def leave(number, line):
    subprocess.Popen(["true"], start_new_session=True)
    return [("left", 1)]
END
seq 50 >input
map-reduce run input --map jobs.py:leave --reduce sum --certs all/client --address {HOST}:9000
"""


@pytest.fixture
def pod(image: str) -> Iterator[str]:
    """A running container whose host name does not resolve yet."""
    volume = f"{NAME}-data"
    docker("network", "create", "--internal", NETWORK)
    docker("network", "create", "--internal", f"{NETWORK}-late")
    try:
        open_to_all = "chown 0:1000 /data && chmod 2777 /data"
        in_volume = ("--volume", f"{volume}:/data:nocopy", "--entrypoint", "sh")
        docker("run", "--rm", "--user=0", "--network=none", *in_volume, image, "-c", open_to_all)
        options = ("--name", NAME, "--network", NETWORK, "--env", f"MR_HOST={HOST}")
        docker("run", "--detach", *options, *in_volume, image, "-euc", START)
        yield NAME
    finally:
        docker("rm", "--force", NAME, check=False)
        docker("volume", "rm", volume, check=False)
        docker("network", "rm", NETWORK, f"{NETWORK}-late", check=False)


def inside(pod: str, command: str) -> str:
    return docker("exec", pod, "sh", "-c", command)


def test_node_starts_and_runs_job_in_pod_environment(pod: str) -> None:
    waits = f"the name '{HOST}' has no address"
    wait_until("it waits for its name", lambda: waits in inside(pod, "cat /tmp/log || true"))
    docker("network", "connect", "--alias", HOST, f"{NETWORK}-late", pod)
    ping = "map-reduce ping --certs /tmp/all/node || true"
    wait_until("it is in its ring", lambda: "is a ring member" in inside(pod, ping))

    assert inside(pod, "ls /data") == "node"
    assert inside(pod, "stat --format %A /data/node").startswith("drwx--")
    assert inside(pod, RUN) == "left\t50"
    zombies = "grep --no-messages --files-with-matches 'State:.Z' /proc/[0-9]*/status || true"
    wait_until("what the job has left is reaped", lambda: inside(pod, zombies) == "")

    docker("stop", "--time", "60", pod)
    assert docker("inspect", "--format", "{{.State.ExitCode}}", pod) == "0"


GREEDY = """
cd /tmp
cat >jobs.py <<END
def fill(number, line):
    return [("held", len(b"x" * (1 << int(line))))]
END
seq 22 30 >input
MR_SLOTS=1 map-reduce run input --map jobs.py:fill --reduce sum 2>&1 || true
cat /sys/fs/cgroup/memory/memory.oom_control /sys/fs/cgroup/memory.events 2>/dev/null || true
"""


def test_worker_exhausting_container_memory_is_killed_before_oom_killer_runs(image: str) -> None:
    # The OOM guard reserves 1/16 of the limit. With a 384 MiB limit, a fast CPU fills that in about
    # 10 ms, so on a busy machine the kernel's OOM killer could act first.
    limits = ("--memory", "960m", "--memory-swap", "960m")
    command = ("--network=none", *limits, "--entrypoint", "sh", image, "-euc", GREEDY)
    output = docker("run", "--rm", *command)
    expected = "when the 960 MiB that this node's container or service can use were nearly full"
    assert expected in output
    assert "near line 10 of" in output or "at line" in output
    assert "\noom_kill 0" in output


FILL = """
cd /tmp
cat >jobs.py <<END
def fill(number, line):
    held = []
    while True:
        held.append(b"x" * (1 << 20))
END
seq 40000 >input
MR_SLOTS=4 map-reduce run input --map jobs.py:fill --reduce sum 2>&1 || true
cat /sys/fs/cgroup/memory/memory.oom_control /sys/fs/cgroup/memory.events 2>/dev/null || true
"""


@pytest.mark.slow
def test_many_workers_exhausting_container_memory_never_trigger_oom_killer(image: str) -> None:
    limits = ("--memory", "512m", "--memory-swap", "512m")
    command = ("--network=none", *limits, "--entrypoint", "sh", image, "-euc", FILL)
    output = docker("run", "--rm", *command)
    assert (
        "when the 512 MiB that this node's container or service can use were nearly full" in output
    )
    assert "\noom_kill 0" in output
