"""Lists the parts of a last stage that a client can read while the stage runs.

This is rule 12 of ``scheduler.py``. A part is *ready* when it can no longer change. That is when
the ledger in the ring has it, since every later master then uses it too.

A failed task ends the job only when all records before the failed one are mapped. Their parts are
written with the failure, so a client gets them from any node.
"""

from __future__ import annotations

from map_reduce.errors import BlockMissingError
from map_reduce.messages import Failed, Failure, OutputPart
from map_reduce.scheduling.jobs.ledger import Ledger, part_with_span
from map_reduce.scheduling.jobs.stored_state import parts_from
from map_reduce.scheduling.jobs.task_divider import TaskDivider
from map_reduce.scheduling.jobs.task_queue import TaskQueue
from map_reduce.scheduling.jobs.tasks import MapTask

READY_PARTS_MAX = 1000
"""Of one answer to a client."""


class PartStream:
    """The ready parts of one stage, under one master.

    Attributes:
        ready: in the order in which they became ready.
        is_read: whether a client received any of them.
        failure: ends the job as soon as all records before the failed one are mapped.
    """

    def __init__(self, ledger: Ledger, divider: TaskDivider) -> None:
        self.ready: list[OutputPart] = []
        self.is_read = False
        self.failure: Failure | None = None
        self._ledger = ledger
        self._divider = divider
        self._gathered: list[OutputPart] = []
        self._being_written: list[OutputPart] = []

    def add(self, task: MapTask) -> None:
        """Add the part of a task that counts to the next batch."""
        self._gathered.append(part_with_span(task))

    def begin_batch(self) -> None:
        self._being_written = self._gathered
        self._gathered = []

    def end_batch(self) -> None:
        self.ready += self._being_written
        self._being_written = []

    def restore(self) -> None:
        """List the parts that earlier masters have written."""
        self.ready += self._ledger.parts()

    def read(self, first: int) -> tuple[OutputPart, ...]:
        """Return ready parts for a client, from this number on."""
        parts = parts_from(0, tuple(self.ready[first : first + READY_PARTS_MAX]))
        self.is_read |= bool(parts)
        return parts

    def postpone(self, failure: Failure) -> bool:
        """Let the failure of a task wait for the records before it. Returns False if it must not
        wait, since the job may restart (``stages.py``)."""
        if failure.kind == BlockMissingError.__name__:
            return False
        self.failure = failure
        return True

    def cut_at_failure(self, task: MapTask, failed: Failed, queue: TaskQueue) -> bool:
        """Shorten a task that has failed for good. Returns whether it is to run again.

        A result that cannot be stored is noticed after later records were mapped, so its record is
        unknown. Then both halves of these records run again, and one of them fails again.
        """
        cut_off = self._divider.cut_off
        together = self._ledger.stage.records_at_a_time
        task.endings = ()
        task.is_repeat = True
        if failed.suspect is not None:
            return cut_off(task, failed.record)
        if failed.retry:
            return False
        cut_off(task, failed.record + together)
        if not cut_off(task, (task.first + failed.record + together) // 2):
            return False
        assert task.following is not None
        queue.put_back(task.following, in_order=True)
        return True
