"""Checks a script's log for exceeded limits, wrong results and an unexpected outcome."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from simulation.real_scripts.plan import STORIES
from simulation.real_scripts.script import RealScriptPlan, answer, make_item

BYTES_MAX = 600 << 20
"""Limit on a script's peak memory, and on the items or results buffered ahead of its loop."""


class LoggedEvent(NamedTuple):
    """One line of a script's log. ``script.py`` lists the event names."""

    name: str
    loop: int
    number: int
    pid: int
    thread: int
    at_s: float
    value: str


def read_log(plan: RealScriptPlan) -> list[LoggedEvent]:
    """Return the events logged so far, ignoring an incomplete last line."""
    lines = map(str.split, plan.file("log").read_text().split("\n")[:-1])
    return [
        LoggedEvent(name, int(loop), int(number), int(pid), int(thread), float(at_s), value)
        for name, loop, number, pid, thread, at_s, value in lines
    ]


def find_violations(
    plan: RealScriptPlan, events: Sequence[LoggedEvent], slots: int, node_killed_s: float = math.inf
) -> Iterator[str]:
    """Yield a description of each violation in a script's complete log.

    Args:
        slots: the total number of slots that were available to the script.
        node_killed_s: the time at which a node was killed. Calls that were in flight at that time
            do not count towards the concurrency limit.
    """
    outcome = next((event.value for event in events if event.name == "outcome"), None)
    if outcome != (expected := STORIES[plan.story].outcome):
        yield f"answer: the outcome is {outcome}, not {expected}"
    for event in events:
        if event.name == "memory" and int(event.value) > BYTES_MAX:
            yield f"limit: the script has had {int(event.value) >> 20} MiB of memory"
    for loop in range(plan.loops):
        own = [event for event in events if event.loop == loop]
        spans = _list_calls(own)
        counted = [span for span in spans if not span[0] <= node_killed_s <= span[1]]
        yield from _check_concurrency(counted, plan.concurrency or slots)
        yield from _check_call_count(plan, len(spans), outcome)
        yield from _check_bytes(plan, own)
        yield from _check_results(plan, [event for event in own if event.name == "got"], outcome)


def _check_concurrency(spans: Sequence[list[float]], concurrency_max: int) -> Iterator[str]:
    changes = [change for begin_s, end_s in spans for change in ((begin_s, 1), (end_s, -1))]
    if (peak := _peak(change for _, change in sorted(changes))) > concurrency_max:
        yield f"limit: {peak} calls ran at once, where {concurrency_max} are allowed"


def _check_call_count(plan: RealScriptPlan, calls: int, outcome: str | None) -> Iterator[str]:
    if plan.calls_max is None:
        return
    if calls > plan.calls_max:
        yield f"limit: {calls} calls began, with calls_max={plan.calls_max}"
    if calls < plan.calls_max and outcome == "CallLimitError" and not plan.loses_node:
        yield f"answer: CallLimitError after {calls} calls, with calls_max={plan.calls_max}"


def _list_calls(events: Iterable[LoggedEvent]) -> list[list[float]]:
    """Return the times of each call's first and last event. A killed call has no ``end`` event."""
    spans: list[list[float]] = []
    latest: dict[tuple[int, int], list[float]] = {}
    for event in events:
        if event.name == "begin":
            spans.append([event.at_s, event.at_s])
            latest[event.pid, event.thread] = spans[-1]
        elif event.name in ("alive", "end"):
            latest[event.pid, event.thread][1] = event.at_s
    return spans


def _check_bytes(plan: RealScriptPlan, events: Sequence[LoggedEvent]) -> Iterator[str]:
    for what, side, source in (("items", 0, "read"), ("results", 1, "end")):
        signs = {source: 1, "got": -1}
        ahead = _peak(signs.get(each.name, 0) * plan.sizes_of(each.number)[side] for each in events)
        if ahead > BYTES_MAX:
            yield f"limit: {ahead >> 20} MiB of {what} were ahead of the loop"


def _peak(changes: Iterable[int]) -> int:
    return max(accumulate(changes, initial=0))


def _check_results(
    plan: RealScriptPlan, results: Sequence[LoggedEvent], outcome: str | None
) -> Iterator[str]:
    numbers = [event.number for event in results]
    if plan.story == "abandoned":
        # This scenario uses an unordered loop, so only duplicates are errors.
        if len(set(numbers)) < len(numbers):
            yield "answer: a result came twice"
    elif numbers != [*range(plan.items if outcome == "done" else len(numbers))]:
        yield f"answer: the {len(numbers)} results are not those of the items, in their order"
    for event in results:
        _, data = answer(plan, event.loop, make_item(plan, event.number))
        if int(event.value) != zlib.crc32(data):
            yield f"answer: the result of item {event.number} is wrong"
            return
