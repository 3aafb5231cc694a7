"""Tracks the output parts that a client can read while a job's last stage is running.

This implements rule 12 in ``scheduler.py``. A part is *ready* when it can no longer change, which
is once it is in the stored ledger, since every later master will then use it too.

A failed task fails the job only after all records before the failed one have been mapped. Their
parts are stored with the failure, so a client can get them from any node.
"""

from __future__ import annotations

from map_reduce.errors import BlockMissingError
from map_reduce.messages import Failed, Failure, OutputPart
from map_reduce.scheduling.jobs.ledger import Ledger, part_with_span
from map_reduce.scheduling.jobs.stored_state import get_parts_page
from map_reduce.scheduling.jobs.task_divider import TaskDivider
from map_reduce.scheduling.jobs.task_queue import TaskQueue
from map_reduce.scheduling.jobs.tasks import MapTask

READY_PARTS_MAX = 1000
"""Maximum number of output parts in one response to a client."""


class PartStream:
    """The output parts of a streaming stage, as seen by one master.

    Attributes:
        ready: the readable parts, in the order in which they became ready.
        is_read: whether a client has received any part.
        failure: a postponed failure, which takes effect once all earlier records have been mapped.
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
        """Add a committed task's part, which becomes ready once the next batch is written."""
        self._gathered.append(part_with_span(task))

    def start_batch(self) -> None:
        self._being_written = self._gathered
        self._gathered = []

    def end_batch(self) -> None:
        self.ready += self._being_written
        self._being_written = []

    def restore(self) -> None:
        """Mark the parts that earlier masters have stored as ready."""
        self.ready += self._ledger.parts()

    def read(self, first: int) -> tuple[OutputPart, ...]:
        """Return ready parts for a client, starting at index ``first``."""
        parts = get_parts_page(0, tuple(self.ready[first : first + READY_PARTS_MAX]))
        self.is_read |= bool(parts)
        return parts

    def postpone_failure(self, failure: Failure) -> bool:
        """Postpone a task's failure until all earlier records have been mapped.

        Return False if the failure must not be postponed, because the job may restart
        (``stages.py``).
        """
        if failure.kind == BlockMissingError.__name__:
            return False
        self.failure = failure
        return True

    def truncate_at_failure(self, task: MapTask, failed: Failed, queue: TaskQueue) -> bool:
        """Truncate a permanently failed task before its bad record. Return whether to rerun it.

        An unserializable result is only detected after later records have been mapped, so its
        record is unknown. In that case the range is bisected: both halves rerun, and one of them
        fails again.
        """
        cut_off = self._divider.cut_off
        batch_size = self._ledger.stage.records_at_a_time
        task.endings = ()
        task.is_repeat = True
        if failed.suspect is not None:
            return cut_off(task, failed.record)
        if failed.retry:
            return False
        cut_off(task, failed.record + batch_size)
        if not cut_off(task, (task.first + failed.record + batch_size) // 2):
            return False
        assert task.following is not None
        queue.put_back(task.following, in_order=True)
        return True
