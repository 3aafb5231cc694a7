"""Decides how many input records make a task if records are slow.

The input is cut into tasks by its length, before the time for an input record is known. Usually
that is microseconds, and a task has many. But an input record can be a simulation, a download or
the name of a large file. A dozen of them in one task would wait for one another while other
workers are idle. So a slow attempt *gives back* the records that it has not begun::

    records           0 1 2 3 4 5 6 7 8 9 10 11
    one task         |0 1 2 3 4 5 6 7 8 9 10 11|    begins on one worker
    after 20 ms      |0|1 2 3 4 5 6 7 8 9 10 11|    keeps its current record; the rest waits
    given to others  |0|1|2|3|4 5 6 7 8 9 10 11|    is cut when workers ask for it

- **Whether** to give back is decided by the worker process, which sees its own speed
  (``execution/work_stealing.py``).
- **How many** records go together from then on is decided here, in the job's master:
  enough to be worth a task, and only a small part of the rest for each slot. So tasks become
  smaller towards the end, and all workers finish at about the same time (Polychronopoulos and
  Kuck, *Guided self-scheduling*, 1987), with few tasks even if there are many records.

Such a task can be cut again: its attempts allow more time for a record, based on the time of
earlier records, and give back the rest if that runs out.
"""

from __future__ import annotations

import math

from map_reduce.messages.work import HEAVY_S

TASK_S_MIN = 0.03
"""Tasks should take at least this long: an order and a report take a thirtieth of it."""


TASK_S_MIN_PER_SLOT = 0.002
"""The same for each slot of the cluster, because one master handles all tasks."""


STREAMED_TASK_S = 0.25
"""If results stream, tasks should take no longer than this: their results arrive together."""


READS_SHARE_MAX = 0.1
"""Reading the split up to a task's first record should take at most this part of its time."""


PARTS = 64
"""The next task takes one part in ``PARTS`` of the remaining records, or one in ``PARTS_PER_SLOT``
for each slot if that makes more parts."""


PARTS_PER_SLOT = 4


RECORD_TIME_MARGIN = 4.0
"""An attempt waits for records that take up to this many times the expected time."""


WEIGHT = 0.25
"""Weight of the latest task in the expected time of an input record."""


class TaskSizer:
    """Decides how many input records make a task, for one job. Idle until a record is slow."""

    def __init__(self) -> None:
        self.record_s = 0.0  # recent time for one record; 0.0 if no attempt has reported heavy ones
        self._read_s = 0.0

    @property
    def is_heavy(self) -> bool:
        """Whether the job's input records are heavy, as far as known."""
        return self.record_s > HEAVY_S

    def given_back(self, record_s: float, read_s: float) -> None:
        """An attempt has found its input records heavy."""
        self.record_s = max(self.record_s, record_s)
        self._read_s = read_s

    def mapped(self, records: int, seconds: float, seek_s: float = 0.0) -> None:
        """Update the estimates from a finished task, which spent ``seek_s`` of its ``seconds`` on
        reading the split up to its first record."""
        if self.record_s and records:
            self.record_s += WEIGHT * (max(0.0, seconds - seek_s) / records - self.record_s)
            self._read_s = seek_s or self._read_s

    def records(self, length: int, waiting: int, slots: int, *, streams: bool = False) -> int:
        """How many of the ``length`` records of a task to give out together.

        Args:
            waiting: tasks that have not begun, including this one; all count as equally long.
        """
        if not self.is_heavy:
            return length
        task_s = max(TASK_S_MIN, TASK_S_MIN_PER_SLOT * slots, self._read_s / READS_SHARE_MAX)
        part = math.ceil(length * waiting / max(PARTS, PARTS_PER_SLOT * slots))
        if streams:
            part = min(part, int(STREAMED_TASK_S / self.record_s))
        return min(length, max(1, int(task_s / self.record_s), part))

    @property
    def patience_s(self) -> float:
        """How long an input record of the next task can take."""
        return max(HEAVY_S, RECORD_TIME_MARGIN * self.record_s)
