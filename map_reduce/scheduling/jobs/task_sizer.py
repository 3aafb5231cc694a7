"""Chooses the number of input records per task when records are slow.

The input is split into tasks by size, before the time per record is known. A record usually takes
microseconds, so a task has many. But a record can also be a simulation, a download or the name of a
large file. A dozen of these in one task would run sequentially while other workers are idle, so a
slow attempt *releases* the records that it has not started::

    records           0 1 2 3 4 5 6 7 8 9 10 11
    one task         |0 1 2 3 4 5 6 7 8 9 10 11|    starts on one worker
    after 20 ms      |0|1 2 3 4 5 6 7 8 9 10 11|    keeps its current record, releases the rest
    reassigned       |0|1|2|3|4 5 6 7 8 9 10 11|    the rest is split as workers become free

- The worker decides **whether** to release records, since it can measure its own speed
  (``execution/tracking/work_stealing.py``).
- This module, in the job's master, decides **how many** records each later task gets: enough to
  justify a task's overhead, but only a small fraction of the remaining records per slot. Tasks
  therefore shrink towards the end, and all workers finish at about the same time (Polychronopoulos
  and Kuck, *Guided self-scheduling*, 1987), with few tasks even if there are many records.

Such a task can be divided again. Its attempts get a higher time limit per record, based on earlier
records, and release their remaining records if they exceed it.
"""

from __future__ import annotations

import math

from map_reduce.messages.work import HEAVY_S

TASK_S_MIN = 0.03
"""Minimum target duration of a task: about 30 times the cost of its two messages."""


TASK_S_MIN_PER_SLOT = 0.002
"""Lower bound on the target task duration, to be multiplied by the cluster's slot count.

Larger clusters need longer tasks, because one master handles all of them.
"""


STREAMED_TASK_S = 0.25
"""Maximum target duration of a streaming task, whose results are all delivered at its end."""


READ_FRACTION_MAX = 0.1
"""Maximum fraction of a task's duration to spend on reading, after an attempt released records."""


SEEK_FRACTION_MAX = 0.25
"""Maximum fraction of a task's duration to spend on seeking to its first record.

This applies to any output size, and a longer task keeps more output in memory.
"""


SEEKING_TASK_S_MAX = 0.6
"""Maximum target duration that seeking can justify, since a busy disk can make one seek very slow.
"""


CHEAP_RECORD_S_MAX = TASK_S_MIN / 2
"""Maximum time per record for tasks to grow. Slower records might be paid calls."""


GROWN_SEEK_FRACTION = 0.05
"""Tasks of cheap records grow until seeking takes only this fraction of their duration."""


GROWN_TASK_S_MAX = 0.2
"""Maximum duration to which a task grows. It limits the work that a failure repeats."""


GROWN_OUTPUT_BYTES_MAX = 512 << 10
"""Maximum output size to which a task grows, so that ``save`` still merges the tasks' files."""


PARTS = 64
"""The next task gets ``1 / PARTS`` of the remaining records.

In a large cluster, it gets ``1 / (PARTS_PER_SLOT * slots)`` if that is smaller.
"""


PARTS_PER_SLOT = 4


JOURNALED_TASK_S = 1.0
"""Preferred duration of a task whose finished calls survive any failure that its job survives.

A shorter task would save no calls. It would only read its split again, and add a task to each later
stage and a file to the saved result.
"""


CACHED_TASK_S = 0.25
"""Preferred duration of a task that stores a cache entry, which costs a ring 5 ms of CPU time."""


RECORD_TIME_MARGIN = 4.0
"""An attempt tolerates records that take up to this multiple of the expected time."""


WEIGHT = 0.25
"""Weight of the latest task in the moving average of the time per record."""


class TaskSizer:
    """Chooses the number of records per task for one job. Inactive until a record is slow."""

    def __init__(self) -> None:
        # Recent time per record. Stays 0.0 until an attempt reports slow records.
        self.record_s = 0.0
        # The task duration that justifies reading the split again.
        self._amortizing_s = 0.0
        # The preferred duration of a task with cheap records.
        self._grown_s = 0.0

    @property
    def has_slow_records(self) -> bool:
        """Whether the job's input records are known to be slow."""
        return self.record_s > HEAVY_S

    def record_released_records(self, record_s: float, read_s: float) -> None:
        """Update the estimates after an attempt released records because they are slow."""
        self.record_s = max(self.record_s, record_s)
        self._amortizing_s = read_s / READ_FRACTION_MAX

    def record_finished_task(
        self, records: int, seconds: float, seek_s: float = 0.0, output_bytes: int = 0
    ) -> None:
        """Update the estimates from a finished task.

        ``seek_s`` is the part of ``seconds`` that the task spent on reading up to its first record.
        """
        if self.record_s and records:
            self.record_s += WEIGHT * (max(0.0, seconds - seek_s) / records - self.record_s)
            if seek_s:
                self._amortizing_s = min(seek_s / SEEK_FRACTION_MAX, SEEKING_TASK_S_MAX)
                filling_s = self.record_s * records * GROWN_OUTPUT_BYTES_MAX / max(1, output_bytes)
                self._grown_s = min(seek_s / GROWN_SEEK_FRACTION, GROWN_TASK_S_MAX, filling_s)

    def records(
        self,
        length: int,
        remaining: int,
        slots: int,
        *,
        streams: bool = False,
        can_be_long: bool = False,
        can_grow: bool = False,
        is_cached: bool = False,
    ) -> int:
        """Return how many of a task's ``length`` records to assign to the next attempt.

        Args:
            remaining: the number of records in all pending tasks, including this one.
            can_be_long: whether :data:`JOURNALED_TASK_S` applies.
            can_grow: whether :data:`GROWN_SEEK_FRACTION` applies.
            is_cached: whether :data:`CACHED_TASK_S` applies.
        """
        if not self.has_slow_records:
            return length
        task_s = max(TASK_S_MIN, TASK_S_MIN_PER_SLOT * slots, self._amortizing_s)
        part = math.ceil(remaining / max(PARTS, PARTS_PER_SLOT * slots))
        # A longer task must leave enough records to keep all slots busy.
        balanced = remaining // (2 * slots)
        if is_cached:
            part = max(part, min(balanced, int(CACHED_TASK_S / self.record_s)))
        if streams:
            part = min(part, int(STREAMED_TASK_S / self.record_s))
        elif can_be_long and 2 * self.record_s <= task_s:
            # Tasks of slower records are sized by count alone, so their boundaries can be the same
            # in every run. Saved files and float sums depend on these boundaries.
            part = max(part, min(balanced, int(JOURNALED_TASK_S / self.record_s)))
        elif can_grow and self.record_s <= CHEAP_RECORD_S_MAX:
            part = max(part, min(balanced, int(self._grown_s / self.record_s)))
        return min(length, max(1, int(task_s / self.record_s), part))

    @property
    def patience_s(self) -> float:
        """The time per record above which the next attempt releases its remaining records."""
        return max(HEAVY_S, RECORD_TIME_MARGIN * self.record_s)
