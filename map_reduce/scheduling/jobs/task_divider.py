"""Divides map tasks whose attempts give records back, or whose records are slow.

This is rule 3 of ``scheduler.py``. If slots are idle, the attempts are told so, and those with much
time left give back their rest. That is cut at once, into one *long part* for each slot::

    one task          |·······································>    the end of a file is not known
    after 0.1 s       |··|········|········|········|·········>    so the last part stays open

A part can be divided again. So a wrong estimate of the end only costs time: the last part is too
long, or parts are empty. ``task_sizer.py`` decides how many slow records make a task.
"""

from __future__ import annotations

import math

from map_reduce.messages import MapOutput, Rest, Split, get_piece_span
from map_reduce.messages.splits import is_remote_file
from map_reduce.messages.work import HEAVY_S, SHARED_S_MIN
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.task_queue import TaskQueue
from map_reduce.scheduling.jobs.task_sizer import PARTS_PER_SLOT, TaskSizer
from map_reduce.scheduling.jobs.tasks import MapTask, Task

SLOTS_PER_TASK_MIN = 1.5
"""Slots count as idle from this many for each task on. Fewer do not pay for dividing all tasks."""

PART_S_MIN = SHARED_S_MIN / 2


class TaskDivider:
    """Divides the map tasks in one stage's ledger, and adds the new tasks to a queue."""

    def __init__(self, ledger: Ledger) -> None:
        self.sizer = TaskSizer()
        self._ledger = ledger

    def patience_s(self, task: Task) -> float:
        """How slow the records of the task's next attempt can be before it gives some back.
        Infinite if it must keep them all."""
        if not isinstance(task, MapTask) or task.attempts or not self._can_divide(task):
            return math.inf
        return task.patience_s or (HEAVY_S if task.end is None else self.sizer.patience_s)

    def _can_divide(self, task: MapTask) -> bool:
        ledger = self._ledger
        if task.settled or not ledger.stage.records_at_a_time:
            return False
        return not ledger.is_divided or ledger.room_for_parts(task) > 0

    def slots_for(self, task: Task, slots: int) -> int:
        """How many of the job's ``slots`` can share the task's work; 0 if too few are idle."""
        tasks = self._ledger.maps_missing or self._ledger.finals_missing
        if slots < SLOTS_PER_TASK_MIN * tasks:
            return 0
        calls = self._ledger.stage.calls
        if calls is not None and (calls.concurrency or calls.rate_per_s):
            return 0  # these limits set its pace
        if isinstance(task, MapTask) and not self._can_divide(task):
            return 0
        return max(2, slots // tasks)

    def trim(self, task: Task, queue: TaskQueue, slots: int) -> None:
        """Before a task is assigned, split off any excess over its share for one of ``slots``."""
        if not self.sizer.is_heavy or not isinstance(task, MapTask) or task.patience_s:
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
        length = task.end - task.first
        waiting = len(queue) + 1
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
        ledger = self._ledger
        end = get_piece_span(piece).end
        is_next = ledger.fits(task, piece) and is_next_output(task, piece) and end < (task.end or 0)
        # Pieces have no samples. That leaves room for counters that were unknown at the start.
        if not (is_next and ledger.room_for_parts(task, with_samples=False)):
            return None
        return ledger.part(task, end, task.bytes_before(end))

    def take_back(self, task: MapTask, rest: Rest, queue: TaskQueue, slots: int) -> None:
        """Cut off the records that the task's attempt has given back, for this many ``slots``."""
        begun = rest.first - task.first
        stage = self._ledger.stage
        left = self._ledger.part(task, rest.first, rest.kept_bytes)
        # Each part downloads all that is before it, so an archive in a store gets few parts too.
        is_download = _is_remote_archive(self._ledger.splits[task.index]) and not stage.streams
        if rest.is_for_idle_slots or (is_download and rest.record_s < SHARED_S_MIN):
            # A pause of a new process must not make these records look slow.
            self._queue_long_parts(left, rest, queue, max(2, slots), SHARED_S_MIN)
            return
        if stage.calls is None or not stage.calls.concurrency:  # else they stay long: call_tasks.py
            self.sizer.given_back(rest.record_s, rest.read_s)
        if left.end is not None:
            self._requeue(left, queue)
            return
        unread = left
        if rest.known > rest.first:
            known_bytes = rest.kept_bytes * (rest.known - rest.first) // begun
            unread = self._ledger.part(left, rest.known, known_bytes)
            self._requeue(left, queue)
        is_slow = rest.record_s > HEAVY_S and rest.first > 1  # the first one can load a model
        # Each part reports its slow records again, with the time that it takes to reach them.
        parts = max(PARTS_PER_SLOT, slots) if is_slow else 1
        self._queue_long_parts(unread, rest, queue, parts, HEAVY_S)

    def _queue_long_parts(
        self, task: MapTask, rest: Rest, queue: TaskQueue, parts_max: int, patience_s: float
    ) -> None:
        """Cut a new task into even parts, and queue them ahead of tasks that may be shorter."""
        ledger = self._ledger
        end = task.end or rest.expected
        records = max(1, end - task.first)
        worthwhile = int(records * rest.record_s / PART_S_MIN)
        # Half of the room stays for parts that prove too long.
        parts = max(1, min(parts_max, worthwhile, ledger.room_for_parts(task) // 2))
        length = math.ceil(records / parts)
        length += -length % max(1, ledger.stage.records_at_a_time)
        part_bytes = task.size_bytes * length // records
        tasks = [task]
        for at in range(task.first + length, end, length):
            tasks.append(ledger.part(tasks[-1], at, part_bytes))
        for part in tasks:
            part.patience_s = patience_s
            queue.put_back(part, in_order=ledger.stage.streams)


def _is_remote_archive(split: Split) -> bool:
    from map_reduce.readers.detection.names import is_archive_name  # late: few tasks are divided

    return is_remote_file(split) and is_archive_name(split.path.partition("?")[0])


def is_next_output(task: Task, output: MapOutput) -> bool:
    """Whether an output begins with the task's first record. One without a span always does."""
    span = None if output.kept is None else output.kept.part.span
    return span is None or span.first == task.place[1]
