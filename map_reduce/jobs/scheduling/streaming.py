"""Lists the parts of a last stage that a client can read while the stage runs.

This is rule 12 of ``scheduler.py``. A part is *ready* when it can no longer change. Usually that
is when the ledger in the ring has it, since every later master then uses it too.

The input of an *open* job comes from its client while it runs, and only that client gets the
results. So nothing is written to the ring, and a part is ready at once. A later master begins
without any splits, and the client sends it the items whose results it does not have.

A failed task ends the job only when all records before the failed one are mapped. Their parts are
written with the failure, so a client gets them from any node.
"""

from __future__ import annotations

from map_reduce.errors import BlockMissingError
from map_reduce.jobs.scheduling.ledger import Ledger, part_with_span
from map_reduce.jobs.scheduling.stored import parts_from
from map_reduce.jobs.scheduling.task_divider import TaskDivider
from map_reduce.jobs.scheduling.task_queue import TaskQueue
from map_reduce.jobs.scheduling.tasks import MapTask
from map_reduce.messages import Failed, Failure, FeedJob, OutputPart, SplitNeeds

OPEN_IDLE_S_MAX = 3600.0
"""An open job ends after so long without work: its client is probably gone."""

READY_PARTS_MAX = 1000
"""Of one answer to a client."""


class PartStream:
    """The ready parts of one stage, under one master.

    Attributes:
        ready: in the order in which they became ready.
        is_read: whether a client has got any of them.
        takes_input: whether the client can still add splits.
        needs: of those splits that have their own functions, by their numbers.
        failure: ends the job as soon as all records before the failed one are mapped.
    """

    def __init__(self, ledger: Ledger, divider: TaskDivider, now_s: float) -> None:
        self.ready: list[OutputPart] = []
        self.is_read = False
        self.takes_input = ledger.stage.is_open
        self.needs: dict[int, SplitNeeds | None] = {}
        self.failure: Failure | None = None
        self._ledger = ledger
        self._divider = divider
        self._gathered: list[OutputPart] = []
        self._being_written: list[OutputPart] = []
        self._received = 0  # ready parts that the client of an open job is known to have
        self._worked_s = now_s  # when an open job last had work

    def add(self, task: MapTask) -> None:
        """Add the part of a task that counts. Unless the job is open, the next batch has it."""
        (self.ready if self._ledger.stage.is_open else self._gathered).append(part_with_span(task))

    def begin_batch(self) -> None:
        self._being_written, self._gathered = self._gathered, []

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

    def parts_at_end(self, *, has_failed: bool) -> tuple[OutputPart, ...]:
        """Return the parts that are written with the job's end: all that a client can lack."""
        if not self._ledger.stage.is_open:
            return self._ledger.parts()
        return tuple(self.ready[self._received :]) if has_failed else ()

    def feed(self, event: FeedJob, now_s: float) -> list[MapTask]:
        """Take splits from the client of an open job. Returns the tasks of the new ones."""
        known = len(self._ledger.maps)
        if not self.takes_input or event.first > known:
            return []
        self.takes_input, self._worked_s = not event.is_last, now_s
        self._received = max(self._received, event.received)
        self.needs.update(enumerate(event.needs, event.first))
        return self._ledger.add_splits(event.splits[known - event.first :])

    def is_idle(self, now_s: float) -> bool:
        """Whether an open job only waits for input. Called at each tick; it ends a long wait."""
        if self._ledger.maps_missing:
            self._worked_s = now_s
        elif self.takes_input:
            self.takes_input = now_s - self._worked_s < OPEN_IDLE_S_MAX
            return True
        return False

    def postpone(self, failure: Failure) -> bool:
        """Let the failure of a task wait for the records before it. Returns False if it must not
        wait, since the job may restart (``stages.py``)."""
        if failure.kind == BlockMissingError.__name__:
            return False
        self.failure, self.takes_input = failure, False
        return True

    def cut_at_failure(self, task: MapTask, failed: Failed, queue: TaskQueue) -> bool:
        """Shorten a task that has failed for good. Returns whether it is to run again.

        A result that cannot be stored is noticed after later records were mapped, so its record is
        unknown. Then both halves of these records run again, and one of them fails again.
        """
        cut_off, together = self._divider.cut_off, self._ledger.stage.records_at_a_time
        task.endings, task.is_repeat = (), True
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
