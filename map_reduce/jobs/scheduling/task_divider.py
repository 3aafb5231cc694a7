"""Divides map tasks whose attempts give records back, or whose records are slow.

This is rule 3 of ``scheduler.py``. ``task_sizer.py`` decides how many slow records make a task.
"""

from __future__ import annotations

import math

from map_reduce.jobs.scheduling.ledger import Ledger
from map_reduce.jobs.scheduling.task_queue import TaskQueue
from map_reduce.jobs.scheduling.task_sizer import TaskSizer
from map_reduce.jobs.scheduling.tasks import MapTask, Task
from map_reduce.messages import MapOutput, Rest, get_piece_span
from map_reduce.messages.work import HEAVY_S


class TaskDivider:
    """Divides the map tasks in one stage's ledger, and adds the new tasks to a queue."""

    def __init__(self, ledger: Ledger) -> None:
        self.sizer = TaskSizer()
        self._ledger = ledger

    def patience_s(self, task: Task) -> float:
        """How slow the records of the task's next attempt can be before it gives some back.
        Infinite if it must keep them all."""
        ledger = self._ledger
        if not isinstance(task, MapTask) or task.settled or task.attempts:
            return math.inf
        if not ledger.stage.records_at_a_time:
            return math.inf
        if ledger.is_divided and not ledger.room_for_parts(task):
            return math.inf
        return HEAVY_S if task.end is None else self.sizer.patience_s

    def trim(self, task: Task, queue: TaskQueue, slots: int) -> None:
        """Before a task is assigned, split off any excess over its share for one of ``slots``."""
        if not self.sizer.is_heavy or not isinstance(task, MapTask):
            return
        if task.settled or task.held is not None or (end := task.end) is None:
            return
        streams = self._ledger.stage.streams
        records = self.sizer.records(end - task.first, len(queue) + 1, slots, streams=streams)
        self.shorten(task, records, queue)

    def shorten(self, task: Task, records: int, queue: TaskQueue) -> None:
        """Shorten a task to about ``records`` records, or more if the ledger has no room."""
        if not isinstance(task, MapTask) or task.settled or task.end is None:
            return
        length, waiting = task.end - task.first, len(queue) + 1
        if records >= length or not (room := self._ledger.room_for_parts(task)):
            return
        records = max(records, length * waiting // room)
        records += -records % self._ledger.stage.records_at_a_time
        if records < length:
            at = task.first + records
            self._requeue(self._ledger.part(task, at, task.bytes_before(at)), queue)

    def _requeue(self, rest: MapTask, queue: TaskQueue) -> None:
        """Queue the rest of a task: in its place if the client reads the results in their order."""
        if self._ledger.stage.streams:
            queue.put_back(rest, in_order=True)
        else:
            queue.add(rest)

    def cut_off(self, task: MapTask, record: int) -> bool:
        """Let the task end before this record of its split. Returns False if it cannot, or would
        have no records then."""
        together = self._ledger.stage.records_at_a_time
        at = record - (record - task.first) % together if together else task.first
        is_inside = task.first < at and (task.end is None or at < task.end)
        if not is_inside or task.settled or not self._ledger.room_for_parts(task):
            return False
        self._ledger.part(task, at, task.bytes_before(at))
        return True

    def cut_after_piece(self, task: Task, piece: MapOutput) -> MapTask | None:
        """Let a task end with a piece of its attempt. Returns the task for the rest; None if the
        piece is not the next one, or if there is no room for it."""
        if not isinstance(task, MapTask) or len(task.attempts) > 1:
            return None
        ledger, end = self._ledger, get_piece_span(piece).end
        is_next = ledger.fits(task, piece) and is_next_output(task, piece) and end < (task.end or 0)
        # Pieces have no samples. That leaves room for counters that were unknown at the start.
        if not (is_next and ledger.room_for_parts(task, with_samples=False)):
            return None
        return ledger.part(task, end, task.bytes_before(end))

    def take_back(self, task: MapTask, rest: Rest, queue: TaskQueue) -> None:
        """Cut off the records that the task's attempt has given back."""
        begun = rest.first - task.first
        left = self._ledger.part(task, rest.first, rest.kept_bytes)
        calls = self._ledger.stage.calls
        if calls is None or not calls.concurrency:  # with one, tasks stay long: call_tasks.py
            self.sizer.given_back(rest.record_s, rest.read_s)
        if left.end is None and rest.known > rest.first:
            known_bytes = rest.kept_bytes * (rest.known - rest.first) // begun
            beyond = self._ledger.part(left, rest.known, known_bytes)
            queue.put_back(beyond, in_order=self._ledger.stage.streams)  # it may be the largest
        self._requeue(left, queue)


def is_next_output(task: Task, output: MapOutput) -> bool:
    """Whether an output begins with the task's first record. One without a span always does."""
    span = None if output.kept is None else output.kept.part.span
    return span is None or span.first == task.place[1]
