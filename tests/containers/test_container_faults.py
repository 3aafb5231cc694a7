"""Runs jobs while real containers are killed, paused or disconnected."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path

from waiting import eventually

from containers.docker_cluster import Cluster, Container, wait_until
from containers.fault_injection import FAULTS
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ClusterError
from map_reduce.testing import sequential

NODES = 5
LINES = [f"word{number % 7} word{number % 11}" for number in range(200)]
COPIES_S_MAX = 150.0
RESULT_S_MAX = 150.0
GATE = "/gate/open"
GATE_S_MAX = 150.0


def held(number: int, line: str) -> list[tuple[str, int]]:
    """A word count mapper that blocks until the gate file exists."""
    eventually(Path(GATE).exists, GATE_S_MAX)
    return [(word, 1) for word in line.split()]


def total(word: str, counts: list[int]) -> int:
    return sum(counts)


def master_of(job: JobHandle, nodes: Sequence[Container]) -> Container:
    masters: list[str | None] = []

    def is_told() -> bool:
        with contextlib.suppress(ClusterError):
            masters.append(job.master)
        return bool(masters and masters[-1])

    wait_until("the job has a master", is_told)
    return next(node for node in nodes if str(node.address) == masters[-1])


def right_although(
    cluster: Cluster,
    nodes: Sequence[Container],
    gate: Path,
    choose: Callable[[Container, list[Container]], list[tuple[str, Container]]],
) -> None:
    """Check a job's result under the faults from ``choose(master, others)``, then undo them."""
    gate.unlink(missing_ok=True)
    expected = sequential(LINES, lambda number, line: [(word, 1) for word in line.split()], total)
    with ServerInterface(str(nodes[0].address), certs=cluster.certs, quiet=True) as server:
        job = server.startup(LINES, held, total)
        master = master_of(job, nodes)
        done = choose(master, [node for node in nodes if node != master])
        for name, victim in done:
            FAULTS[name].inject(victim)
        gate.touch()
        results = job.result(RESULT_S_MAX)
        for name, victim in done:
            assert FAULTS[name].evidence(victim), f"{victim.name} was not hurt by {name}"
            FAULTS[name].heal(victim)
    assert results == expected
    cluster.await_copies([node.address for node in nodes], COPIES_S_MAX)


def test_jobs_are_correct_when_two_containers_are_killed_paused_or_disconnected(
    cluster: Cluster, tmp_path: Path
) -> None:
    folder = tmp_path / "gate"
    folder.mkdir(mode=0o755)
    cluster.environ["MR_RUN_OPTIONS"] = f"--volume {folder}:/gate:ro"
    cluster.environ["MR_SLOTS"] = "1"
    cluster.start(NODES, "--no-remove")
    nodes = [cluster.inspect(name) for name in cluster.containers()]
    gate = folder / "open"
    right_although(
        cluster, nodes, gate, lambda _, others: [("kill", others[0]), ("pause", others[1])]
    )
    right_although(
        cluster, nodes, gate, lambda master, others: [("disconnect", master), ("pause", others[0])]
    )
