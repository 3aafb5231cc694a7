"""A job on five simulated nodes, into which tests inject their own faults."""

from __future__ import annotations

from typing import Any

import msgspec

from map_reduce.testing.virtual_cluster.node import SimulatedNode
from map_reduce.testing.virtual_cluster.plan import JobPlan
from map_reduce.testing.virtual_cluster.world import SECOND_US
from simulation.jobs.run import CheckedRun
from simulation.jobs.work import SyntheticWork


class ChangedWork(SyntheticWork):
    """Synthetic work that overrides some fields of the job specification."""

    def __init__(self, **fields: Any) -> None:
        super().__init__()
        self._fields = fields

    def spec(self, *args: Any) -> Any:
        return msgspec.structs.replace(super().spec(*args), **self._fields)


def start_run(splits: int = 4, **fields: Any) -> CheckedRun:
    """Create five single-slot nodes, and submit a job to the first."""
    run = CheckedRun(JobPlan(1, True, 5, 1, splits, False, 0.0, 0.0, ()), ChangedWork(**fields))
    run.nodes[0].masters.submit(run.cluster.spec.job_id, run.specification)
    return run


def advance(run: CheckedRun, seconds: float) -> None:
    """Advance the simulation by ``seconds``."""
    run.world.run_until(run.world.now_us + int(seconds * SECOND_US))


def masters_of(run: CheckedRun) -> list[SimulatedNode]:
    """Return the job's current and former master nodes."""
    return [node for node in run.nodes if node.masters.lines()]


def cut_off(run: CheckedRun) -> None:
    """Partition the first node from three of its four peers, so that it has no quorum."""
    for number in (1, 2, 3):
        run.network.part(0, number)
