"""The ``compose.yaml`` cluster recovers its membership and data after a host reboot."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator

import pytest

from containers.docker_cluster import ROOT, docker

PROJECT = "map-reduce-test-compose"
NODES = 3

AWAIT_RING = f"map-reduce ring --wait 60 --nodes {NODES} >&2"

SUBMIT = f"""
{AWAIT_RING}
python <<END
from map_reduce.client.server_interface import ServerInterface

with ServerInterface(quiet=True) as server:
    job = server.startup(
        ["b a", "b"], lambda n, line: [(w, 1) for w in line.split()], lambda w, counts: sum(counts)
    )
    while job.state != "done":
        job.wait(1)
    print(job.id)
END
"""

ISSUE = """
cd /authority
map-reduce certs issue node --folder . --renew --days 10
cp node/* /node-certs/
"""
"""A script that issues a short-lived certificate, to trigger the nodes' expiry warning."""

AWAIT_WARNING = """
for _ in $(seq 100); do
  status=0
  map-reduce ring >&2 || status=$?
  [ $status != 7 ] || exit 0
  sleep 0.3
done
exit 1
"""

Compose = Callable[..., str]


@pytest.fixture
def compose(image: str) -> Iterator[Compose]:
    """Provide a function that runs ``docker compose``. Teardown removes the project's resources."""
    plugin = subprocess.run(["docker", "compose", "version"], capture_output=True, check=False)
    command = ["docker", "compose"] if plugin.returncode == 0 else ["docker-compose"]
    if shutil.which(command[0]) is None:
        pytest.skip("there is no Docker Compose; scripts/suites/containers installs it")
    command += ["--project-name", PROJECT, "--file", str(ROOT / "compose.yaml")]

    def call(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*command, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env={**os.environ, "MR_IMAGE": image},
            timeout=120,
            check=False,
        )

    def run(*arguments: str) -> str:
        done = call(*arguments)
        if done.returncode:
            logs = call("logs", "--no-color", "--timestamps").stdout
            pytest.fail(f"{arguments}: {done.stdout}{done.stderr}{logs}")
        return done.stdout.strip()

    yield run
    run("down", "--volumes", "--timeout", "1")


def client(compose: Compose, commands: str) -> str:
    return compose("run", "--rm", "-T", "--entrypoint", "sh", "client", "-euc", commands)


def addresses(containers: list[str]) -> list[str]:
    where = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    return docker("inspect", "--format", where, *containers).split()


@pytest.mark.slow
def test_running_nodes_pick_up_renewed_certificates(compose: Compose) -> None:
    compose("up", "--detach", "--no-build", "--scale", f"node={NODES}")
    client(compose, AWAIT_RING)
    compose("exec", "-T", "certificates", "sh", "-euc", ISSUE)
    client(compose, AWAIT_WARNING)
    compose("restart", "certificates")  # Renew now, instead of waiting a day.
    client(compose, AWAIT_RING)
    restarts = "{{.RestartCount}} {{.State.Running}}"
    nodes = compose("ps", "-q", "node").split()
    assert docker("inspect", "--format", restarts, *nodes).splitlines() == ["0 true"] * NODES


@pytest.mark.slow
def test_job_results_survive_reboot_with_changed_addresses(compose: Compose) -> None:
    compose("up", "--detach", "--no-build", "--scale", f"node={NODES}")
    job = client(compose, SUBMIT)
    script = "import map_reduce; print(*map_reduce.ServerInterface().map(abs, [-1, -2]))"
    assert compose("run", "--rm", "-T", "--entrypoint", "python", "client", "-c", script) == "1 2"

    nodes = compose("ps", "-q", "node").split()
    before = addresses(nodes)
    compose("stop")
    # Docker assigns IP addresses in start order, so this changes the nodes' addresses.
    for node in reversed(nodes):
        docker("start", node)
    docker("start", *compose("ps", "-a", "-q", "certificates").split())
    assert addresses(nodes) != before

    output = client(compose, f"{AWAIT_RING}; map-reduce fetch {job} --json; map-reduce jobs")
    results = output.splitlines()[:2]
    assert sorted(results) == ['["a", 1]', '["b", 2]']
    assert f"\n{job[:8]}" in output
