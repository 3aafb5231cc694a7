"""Cuts the input of a stage with a concurrency into a few long tasks.

An attempt has fewer and fewer calls in flight towards its end. So the best is one task for each
*lane*, that is, for each attempt that runs at a time. Stored parts are first joined into large
splits, in the same way by every master. These are then divided by the slots that the cluster has.

If the stage streams, its attempts hand over their results in pieces. A loop wants the first results
first, so the first lane gets most of the calls (``call_quotas.py``). That is impossible if there
are fewer than two calls for each lane, and on an engine. Then tasks take a few seconds, and each is
cut when it begins.
"""

from __future__ import annotations

import math

from map_reduce.messages import CallLimits
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.states import TaskState
from map_reduce.scheduling.jobs.tasks import MapTask

JOINED_BYTES_MAX = 64 << 20
"""Each attempt fetches its whole split."""

LANE_RECORDS_MIN = 32
"""Fewer records are not worth another process."""

PIECES_SHARE = 0.75
"""The part of the ledger's room that pieces can fill. Failures and preemption need the rest."""

STREAMED_CALLS_S = 4.0
"""How long a short task should take."""

ROUNDS_MIN = 4
"""The minimum number of rounds of concurrent calls in a task. With fewer, its end costs too
much."""


def can_prefer_first_lane(limits: CallLimits, lanes: int) -> bool:
    """Whether one lane can have most of the calls, while each of the others has one."""
    return limits.concurrency > 2 * (lanes - 1)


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


def count_pieces(ledger: Ledger, task: MapTask) -> int:
    """Return how many pieces an attempt can make: its part of the room in the ledger."""
    records_left = sum(head.records or 0 for head in ledger.maps) - ledger.records
    share = ((task.end or 0) - task.first) / max(1, records_left)
    return int(PIECES_SHARE * ledger.room_for_parts(task) * min(1.0, share))


def divide_among_lanes(ledger: Ledger, lanes: int) -> None:
    """Divide the tasks that have not begun, so that each has about one lane's records."""
    if not (step := ledger.stage.records_at_a_time):
        return
    total = sum(task.records or 0 for task in ledger.maps)
    lane_records = max(LANE_RECORDS_MIN, total / lanes)
    for task in [task for task in ledger.map_tasks() if task.state is TaskState.PENDING]:
        first = task.first
        end = task.end or 0
        parts = min(round((end - first) / lane_records), ledger.room_for_parts(task) + 1)
        for number in range(1, parts):
            at = first + math.ceil((end - first) * number / parts / step) * step
            if task.first < at < end:
                task = ledger.part(task, at, task.bytes_before(at))
