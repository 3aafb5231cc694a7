"""Limits a job on a node after its workers were killed for lack of memory.

A killed worker was *crowded* if other workers held memory that it could have used. The node reports
this to the retry policy (``scheduling/jobs/retries.py``), and makes room for the retry. Only the
killed worker's job pays for that room:

1. The job can run one task fewer than it was running. Further kills lower the limit further.
2. The limit is held for a while, and then rises. It rises even if no task finishes, because the
   running calls could be waiting for a queued one.
3. While the limit is held, a traced attempt runs without the job's other tasks, because its failure
   could make a record count as bad. It always gets a new worker, because an old one could have
   leaked memory.
4. If only other jobs held the memory, a traced attempt waits for these *rivals* to finish. They are
   never held back.

A call that never fits looks like one that would fit on an empty node, so the sizes decide how long
to wait. Rivals that are about as large as the killed worker, or have lost workers too, *compete*
with it: the kill is excused, and each wait is twice as long as the last. Beside smaller rivals, the
kill counts against its task, which waits only once.

The kernel's OOM killer looks like any other SIGKILL. A job's first SIGKILL therefore changes
nothing, unless the OOM guard sent it. If memory is short, another kill follows.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.messages import Failed
from map_reduce.workers.interface import Assignment

HOLD_S_MIN = 15.0
"""Minimum time for which a lowered limit is held, and between its increases."""

HOLD_RUN_TIMES = 4
"""The hold time as a multiple of the tasks' run time. Bounds the work that an increase can cost."""

RIVAL_WAIT_S_MAX = 960.0
"""Maximum time for which a traced attempt waits for competing jobs."""

SMALL_WORKER_BYTES = 64 << 20
"""Memory usage up to which a worker is not a plausible cause of another worker's SIGKILL."""

NEGLIGIBLE_FRACTION = 1 / 8
"""Fraction of a worker's or a node's memory that is too small to be worth waiting for."""

RIVAL_FRACTION = 2 / 3
"""Fraction of a killed worker's size above which another job's worker competes with it."""

SIBLING_FRACTION = 1 / 3
"""Fraction of a killed worker's size above which the job's other workers are worth a warning."""


class Kill(NamedTuple):
    """A node's memory usage at the time when a process was killed.

    Attributes:
        killed_bytes: the killed worker's memory usage, or 0 if it is unknown.
        siblings: the sizes of the job's other workers.
        rivals: the sizes of the other jobs' workers, by job id.
        limit_bytes: the node's memory.
        is_certain: whether the OOM guard or the kernel is known to have sent the signal.
    """

    killed_bytes: int
    siblings: Sequence[int]
    rivals: Mapping[str, Sequence[int]]
    limit_bytes: int
    is_certain: bool = False

    @property
    def rival_sizes(self) -> list[int]:
        return [size for sizes in self.rivals.values() for size in sizes]

    @property
    def large_rivals(self) -> set[str]:
        """The ids of the other jobs that hold significant memory."""
        return {job_id for job_id, sizes in self.rivals.items() if sum(sizes) > SMALL_WORKER_BYTES}

    @property
    def has_comparable_rivals(self) -> bool:
        """Whether other jobs are as much to blame as the killed worker."""
        # If memory ran out, the killed worker had about as much as the others had left.
        left_bytes = self.limit_bytes - sum(self.siblings) - sum(self.rival_sizes)
        return _are_comparable(self.killed_bytes or left_bytes, self.rival_sizes, RIVAL_FRACTION)

    @property
    def has_comparable_siblings(self) -> bool:
        """Whether the job has too many workers, rather than one oversized call."""
        return _are_comparable(self.killed_bytes, self.siblings, SIBLING_FRACTION)


def _are_comparable(killed_bytes: int, sizes: Sequence[int], fraction: float) -> bool:
    """Return whether a worker exceeds a fraction of the killed one, or many small ones add up."""
    size_min = fraction * killed_bytes
    return max(sizes, default=0) > size_min or sum(sizes) > 3 * size_min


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
    """The limits of a job that has had a process killed on this node.

    Attributes:
        is_confirmed: whether there was more than a single unexplained SIGKILL.
        rivals: the ids of the jobs for which the job's traced attempts wait.
        rivals_compete: whether these jobs are as much to blame as this one.
    """

    def __init__(self) -> None:
        self.is_confirmed = False
        self.rivals: set[str] = set()
        self.rivals_compete = False
        self._tasks_max = math.inf
        self._lowered_s = -math.inf
        self._hold_s = HOLD_S_MIN
        self._rival_wait_s = 0.0
        self._rivals_until_s = -math.inf

    def lower(self, tasks_max: int, now_s: float, run_s: float = 0.0) -> None:
        """Lower the limit, and hold it long enough for tasks that have run for ``run_s``."""
        self._tasks_max = max(1, tasks_max)
        self._lowered_s = now_s
        self._hold_s = max(HOLD_S_MIN, HOLD_RUN_TIMES * run_s)

    def get_limit(self, now_s: float) -> float:
        """Return the maximum number of the job's tasks that can run now."""
        if self._tasks_max == math.inf:
            return math.inf
        steps = (now_s - self._lowered_s) // self._hold_s
        # The limit rises faster with each step, so that a large node recovers within minutes.
        return self._tasks_max + steps**2

    def is_held(self, now_s: float) -> bool:
        """Return whether a traced attempt has to run without the job's other tasks."""
        return now_s < self._lowered_s + self._hold_s

    def await_rivals(self, rivals: Collection[str], now_s: float, *, compete: bool) -> None:
        """Make traced attempts wait until other jobs have finished, or the wait has expired."""
        # Several workers can be killed together, which must not prolong the wait.
        if not self.awaits_rivals(now_s):
            is_repeated = compete and not self.rivals.isdisjoint(rivals)
            wait_s = 2 * self._rival_wait_s if is_repeated else HOLD_S_MIN
            self._rival_wait_s = min(wait_s, RIVAL_WAIT_S_MAX)
            self._rivals_until_s = now_s + self._rival_wait_s
        self.rivals = set(rivals)
        self.rivals_compete = compete

    def awaits_rivals(self, now_s: float) -> bool:
        return bool(self.rivals) and now_s < self._rivals_until_s
