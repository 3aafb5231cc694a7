"""Simulates the calls of an attempt that has a concurrency and rate quota."""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from map_reduce.dht.transport.effects import Sleep
from map_reduce.messages import CallStatus, Outcome, StartAttempt
from map_reduce.testing.virtual_cluster.cluster import SimulatedAttempt
from map_reduce.testing.virtual_cluster.pool import SimulatedPool
from map_reduce.testing.virtual_cluster.world import RandomStream, VirtualProcess
from map_reduce.workers.interface import Assignment
from simulation.jobs.pieces import SimulatedPartialOutputs

if TYPE_CHECKING:
    from map_reduce.workers.call_channel import CallLink

CALL_MS = (50, 600)

STEP_S = 0.05


class CallLimitedPool(SimulatedPool):
    """A simulated worker pool that also runs attempts with call limits."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._last_calls_s: list[float | None] = []

    def _compute(
        self, assignment: Assignment, order: StartAttempt, run: SimulatedAttempt
    ) -> VirtualProcess[Outcome]:
        if assignment.calls is None:
            return (yield from super()._compute(assignment, order, run))
        outputs = SimulatedPartialOutputs(
            self._cluster.work, assignment, order, run, self._node.number
        )
        yield from make_calls(
            run,
            assignment.calls,
            self._draws,
            self._cluster.world.now_s,
            lambda: self._running.get(run.attempt) is run,
            self._last_calls_s,
            outputs.hand_over,
        )
        return outputs.last_outcome()


def make_calls(
    run: SimulatedAttempt,
    link: CallLink,
    draws: RandomStream,
    now_s: Callable[[], float],
    is_wanted: Callable[[], bool],
    last_calls_s: list[float | None],
    on_results: Callable[[int], None],
) -> VirtualProcess[None]:
    """Make one call for each of the attempt's records, as fast as its quotas permit.

    The start and end time of each call are appended to ``run.calls``.

    Args:
        last_calls_s: the time of each idle worker's last call.
        on_results: called at each step with the number of leading records whose calls have
            finished.
    """
    link.connect(lambda: None)
    latest = link.take()
    assert latest is not None
    first_s = now_s() + latest[0].delay_s
    last_s = last_calls_s.pop() if last_calls_s else None
    while is_wanted():
        quota, received_s = latest = link.take() or latest
        in_flight = sum(ended_s > now_s() for _, ended_s in run.calls)
        remaining = len(run.records) - len(run.calls)
        if not (remaining or in_flight):
            last_calls_s.append(last_s)
            return
        while remaining and in_flight < quota.calls and quota.rate_per_s:
            if quota.total is not None and len(run.calls) >= quota.total:
                break
            due_s = first_s if last_s is None else last_s + 1 / quota.rate_per_s
            if not due_s <= now_s() <= received_s + quota.lease_s:
                break
            last_s = max(due_s, now_s() - STEP_S)
            run.calls.append((now_s(), now_s() + draws.within(*CALL_MS) / 1000))
            remaining -= 1
            in_flight += 1
        waiting = max(0, min(remaining, quota.calls - in_flight))
        counts = in_flight + waiting, in_flight, waiting, in_flight + remaining, len(run.calls)
        link.record_status(CallStatus(quota, *counts))
        on_results(len([*takewhile(lambda call: call[1] <= now_s(), run.calls)]))
        yield Sleep(STEP_S)
