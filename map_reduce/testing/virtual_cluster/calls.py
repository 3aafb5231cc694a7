"""Simulates the calls of an attempt that has an allowance."""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import TYPE_CHECKING

from map_reduce.messages import CallStatus
from map_reduce.testing.virtual_cluster.cluster import SimulatedAttempt
from map_reduce.testing.virtual_cluster.world import RandomStream, VirtualProcess
from map_reduce.transport.effects import Sleep

if TYPE_CHECKING:
    from map_reduce.workers.call_link import CallLink

CALL_MS = (50, 600)

STEP_S = 0.05


def make_calls(
    run: SimulatedAttempt,
    link: CallLink,
    draws: RandomStream,
    now_s: Callable[[], float],
    is_wanted: Callable[[], bool],
    last_calls_s: list[float | None],
    on_answers: Callable[[int], None],
) -> VirtualProcess[None]:
    """Make one call for each record of the attempt, as its allowances permit. Their times are
    added to ``run.calls``. ``last_calls_s`` has the time of the last call of each idle worker.
    ``on_answers`` is told at each step how many of the first records have their answers."""
    link.connect(lambda: None)
    latest = link.take()
    assert latest is not None
    first_s, last_s = now_s() + latest[0].delay_s, last_calls_s.pop() if last_calls_s else None
    while is_wanted():
        allowance, arrived_s = latest = link.take() or latest
        in_flight = sum(ended_s > now_s() for _, ended_s in run.calls)
        left = len(run.records) - len(run.calls)
        if not (left or in_flight):
            last_calls_s.append(last_s)
            return
        while left and in_flight < allowance.calls and allowance.rate_per_s:
            if allowance.total is not None and len(run.calls) >= allowance.total:
                break
            due_s = first_s if last_s is None else last_s + 1 / allowance.rate_per_s
            if not due_s <= now_s() <= arrived_s + allowance.lease_s:
                break
            last_s = max(due_s, now_s() - STEP_S)
            run.calls.append((now_s(), now_s() + draws.within(*CALL_MS) / 1000))
            left, in_flight = left - 1, in_flight + 1
        waiting = max(0, min(left, allowance.calls - in_flight))
        counts = in_flight + waiting, in_flight, waiting, in_flight + left, len(run.calls)
        link.note(CallStatus(allowance, *counts))
        on_answers(len([*takewhile(lambda call: call[1] <= now_s(), run.calls)]))
        yield Sleep(STEP_S)
