"""Cuts the input of a stage with a concurrency into a few long tasks.

An attempt has fewer and fewer calls in flight towards its end. So the best is one task for each
*lane*, that is, for each attempt that runs at a time. Stored parts are first joined into large
splits, in the same way by every master. These are then divided by the slots that the cluster has.

The results of a task arrive together. So if a loop waits for them, tasks take a few seconds, and
each is cut when it begins. That has a price, which other runs do not pay: a lane begins its next
task only when the slowest call of the last one has ended.
"""

from __future__ import annotations

import math

from map_reduce.jobs.scheduling.ledger import Ledger
from map_reduce.jobs.scheduling.states import TaskState
from map_reduce.messages import CallLimits

JOINED_BYTES_MAX = 64 << 20
"""Each attempt fetches its whole split."""

LANE_RECORDS_MIN = 32
"""Fewer records are not worth another process."""

STREAMED_CALLS_S = 4.0
"""How long a task should take if a loop waits for its results."""

ROUNDS_MIN = 4
"""But it has at least so many times the calls that it makes at once, or its end costs too much."""


def count_streamed_records(limits: CallLimits, lanes: int, record_s: float | None) -> int:
    """Return the number of records for the next task of a stage that a loop reads.

    Args:
        record_s: the time of the last task, divided by its records; None before the first.
    """
    at_once = math.ceil(limits.concurrency / lanes)
    records: float = at_once
    if record_s is not None:
        records = max(at_once * min(at_once, ROUNDS_MIN), STREAMED_CALLS_S / max(record_s, 1e-6))
    if limits.rate_per_s:
        records = min(records, STREAMED_CALLS_S * limits.rate_per_s / lanes)
    return math.ceil(records)


def divide_among_lanes(ledger: Ledger, lanes: int) -> None:
    """Divide the tasks that have not begun, so that each has about one lane's records."""
    if not (step := ledger.stage.records_at_a_time):
        return
    total = sum(task.records or 0 for task in ledger.maps)
    lane_records = max(LANE_RECORDS_MIN, total / lanes)
    for task in [task for task in ledger.map_tasks() if task.state is TaskState.PENDING]:
        first, end = task.first, task.end or 0
        parts = min(round((end - first) / lane_records), ledger.room_for_parts(task) + 1)
        for number in range(1, parts):
            at = first + math.ceil((end - first) * number / parts / step) * step
            if task.first < at < end:
                task = ledger.part(task, at, task.bytes_before(at))
