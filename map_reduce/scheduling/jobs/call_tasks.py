"""Divides the input of a stage with a concurrency limit into a few long tasks.

An attempt has fewer and fewer calls in flight as it nears its end, so the ideal is one task per
concurrently running attempt (``lanes`` in the code). Stored parts are first merged into large
splits, identically on every master. These splits are then divided among the cluster's slots.

If the stage streams, its attempts deliver partial outputs. A loop needs the earliest results first,
so the first attempt gets most of the concurrency (``call_quotas.py``). That is impossible on an
engine, or with fewer than two concurrent calls per attempt. In these cases, each task is shortened
to a few seconds of work when it starts.
"""

from __future__ import annotations

import math

from map_reduce.messages import CallLimits
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.states import TaskState
from map_reduce.scheduling.jobs.tasks import MapTask

MERGED_BYTES_MAX = 64 << 20
"""Maximum size of a merged split. It is limited because each attempt fetches its whole split."""

TASK_RECORDS_MIN = 32
"""Minimum number of records that justifies an additional worker process."""

PARTIAL_OUTPUTS_FRACTION = 0.75
"""Fraction of the ledger's capacity that partial outputs can use.

The remainder is reserved for tasks that are divided after a failure or preemption.
"""

STREAMED_CALLS_S = 4.0
"""Target duration of a short task whose results stream to a loop."""

ROUNDS_MIN = 4
"""Minimum number of rounds of concurrent calls per task.

With fewer rounds, the underused concurrency at the end of each task would cost too much.
"""


def can_prioritize_first_attempt(limits: CallLimits, lanes: int) -> bool:
    """Return whether one attempt can get most of the concurrency while the others get one call."""
    return limits.concurrency > 2 * (lanes - 1)


def count_streamed_records(limits: CallLimits, lanes: int, record_s: float | None) -> int:
    """Return the number of records for the next task of a stage that streams to a loop.

    Args:
        record_s: the last task's time per record, or None if no task has finished.
    """
    concurrency = math.ceil(limits.concurrency / lanes)
    records: float = concurrency
    if record_s is not None:
        records_min = concurrency * min(concurrency, ROUNDS_MIN)
        records = max(records_min, STREAMED_CALLS_S / max(record_s, 1e-6))
    if limits.rate_per_s:
        records = min(records, STREAMED_CALLS_S * limits.rate_per_s / lanes)
    return math.ceil(records)


def max_partial_outputs(ledger: Ledger, task: MapTask) -> int:
    """Return how many partial outputs an attempt can produce without overfilling the ledger."""
    records_left = sum(head.records or 0 for head in ledger.maps) - ledger.records
    share = ((task.end or 0) - task.first) / max(1, records_left)
    return int(PARTIAL_OUTPUTS_FRACTION * ledger.count_divisions_left(task) * min(1.0, share))


def divide_among_attempts(ledger: Ledger, lanes: int) -> None:
    """Divide the pending tasks so that each has about ``1 / lanes`` of the stage's records."""
    if not (step := ledger.stage.records_at_a_time):
        return
    total = sum(task.records or 0 for task in ledger.maps)
    lane_records = max(TASK_RECORDS_MIN, total / lanes)
    for task in [task for task in ledger.map_tasks() if task.state is TaskState.PENDING]:
        first = task.first
        end = task.end or 0
        parts = min(round((end - first) / lane_records), ledger.count_divisions_left(task) + 1)
        for number in range(1, parts):
            at = first + math.ceil((end - first) * number / parts / step) * step
            if task.first < at < end:
                task = ledger.part(task, at, task.bytes_before(at))
