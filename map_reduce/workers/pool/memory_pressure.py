"""Lowers a job's concurrency on a node after its workers were killed for lack of memory.

A killed worker was *crowded* if other workers held memory that it could have used. The node reports
this to the retry policy (``scheduling/jobs/retries.py``), and makes room for the retry:

1. The job can run one task fewer than it was running. Further kills lower the limit further.
2. The limit is held for a while, and then rises. It rises even if no task finishes, because the
   running calls could be waiting for a queued one.
3. While the limit is held, a traced attempt runs alone, because its failure could make a record
   count as bad. It always gets a new worker, because an old one could have leaked memory.

The kernel's OOM killer looks like any other SIGKILL. A job's first SIGKILL therefore changes
nothing, unless the OOM guard sent it. If memory is short, another kill follows.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from map_reduce.messages import Failed
from map_reduce.workers.interface import Assignment

HOLD_S_MIN = 15.0
"""Minimum time for which a lowered limit is held, and between its increases."""

HOLD_RUN_TIMES = 4
"""The hold time as a multiple of the tasks' run time. Bounds the work that an increase can cost."""

SMALL_WORKER_BYTES = 64 << 20
"""Memory usage up to which a worker is not a plausible cause of another worker's SIGKILL."""

NEGLIGIBLE_FRACTION = 1 / 8
"""Fraction of a worker's or a node's memory that is too small to be worth waiting for."""


def is_crowded(killed_bytes: int, other_sizes: Sequence[int]) -> bool:
    """Return whether other workers held enough memory to have caused a worker to be killed.

    ``killed_bytes`` is the killed worker's memory usage, or 0 if it is unknown.
    """
    if max(other_sizes, default=0) > SMALL_WORKER_BYTES:
        return sum(other_sizes) > NEGLIGIBLE_FRACTION * killed_bytes
    # Small workers share most of their memory, so they matter only in large numbers.
    return 0 < killed_bytes < sum(other_sizes)


def count_records_that_fit(killed: Assignment) -> int:
    """Return the number of records to which a killed task should be shortened, or 0 to keep all.

    Shortening helps if many records have filled the memory, through a leak or concurrent calls.
    Otherwise it is avoided, because a function can keep state between records.
    """
    # The last sample can already include a single record that is too large.
    samples = killed.memory_samples[:-1]
    if samples and (killed.calls is not None or samples[-1] - samples[0] > SMALL_WORKER_BYTES):
        return killed.records * 3 // 4
    return 0


def blame_leak(failed: Failed, leaked_bytes: int, used_bytes: int, limit_bytes: int) -> Failed:
    """Return a killed reduce's outcome, given the memory that its earlier keys have retained."""
    # A worker with a large leak proves nothing about its key, even if the task cannot be divided.
    # Models and caches also retain memory, so a key that exhausted an even larger amount is bad.
    free_bytes = limit_bytes - used_bytes
    if failed.suspect and leaked_bytes > max(free_bytes, NEGLIGIBLE_FRACTION * limit_bytes):
        message = (
            f"{failed.failure.message}\n  the task's earlier keys had retained "
            f"{leaked_bytes >> 20} MiB. Look for a memory leak in the function"
        )
        failure = replace(failed.failure, message=message)
        failed = replace(failed, failure=failure, suspect=replace(failed.suspect, position=-1))
    elif leaked_bytes <= SMALL_WORKER_BYTES:
        return failed
    return replace(failed, leaked_bytes=leaked_bytes, records_max=0)


class MemoryPressure:
    """The concurrency limit of a job that has had a worker killed on this node.

    Attributes:
        is_confirmed: whether there was more than a single unexplained SIGKILL.
    """

    def __init__(self) -> None:
        self.is_confirmed = False
        self._tasks_max = math.inf
        self._lowered_s = 0.0
        self._hold_s = HOLD_S_MIN
        # The ids of the jobs that were running at the last kill, including this job.
        self._rivals: set[str] = set()

    def lower(
        self, killed: Assignment, running: Mapping[Assignment, float], now_s: float, is_severe: bool
    ) -> None:
        """Lower the limit after a crowded worker was killed.

        Args:
            running: the node's running tasks with their start times, including the killed task.
            is_severe: whether the other workers hold a large part of the node's memory, so that it
                is worth waiting for long tasks.
        """
        self._tasks_max = max(1, sum(task.job.job_id == killed.job.job_id for task in running) - 1)
        self._rivals = {task.job.job_id for task in running}
        self._lowered_s = now_s
        # A call stream's age says nothing about the length of its calls, unless it is traced.
        starts_s = (running[task] for task in running if task.calls is None or task.order.careful)
        run_s = now_s - min(starts_s, default=now_s) if is_severe else 0.0
        self._hold_s = max(HOLD_S_MIN, HOLD_RUN_TIMES * run_s)

    def get_limit(self, now_s: float) -> float:
        """Return the maximum number of the job's tasks that can run now."""
        steps = (now_s - self._lowered_s) // self._hold_s
        # The limit rises faster with each step, so that a large node recovers within minutes.
        return self._tasks_max + steps**2

    def get_rivals(self, now_s: float) -> set[str]:
        """Return the ids of the jobs among which a traced attempt has to run alone now."""
        return self._rivals if now_s < self._lowered_s + self._hold_s else set()
