"""Divides map tasks whose attempts release records, or whose records are slow.

This implements rule 3 in ``scheduler.py``. If slots are idle, the attempts are notified, and those
with much work left release their remaining records. These records are immediately split into
*long parts*, usually one per slot::

    one task          |·······································>    a file's record count is unknown,
    after 20 ms       |··|········|········|········|·········>    so the last part is open-ended

A part can be divided again, so misestimating the record count only costs time: either the last part
is too long, or some parts are empty. ``task_sizer.py`` sizes the tasks for slow records.
"""

from __future__ import annotations

import math

from map_reduce.messages import MapOutput, Rest, Split, get_partial_output_span
from map_reduce.messages.splits import is_remote_file
from map_reduce.messages.work import HEAVY_S, SHARED_S_MIN
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.task_queue import TaskQueue
from map_reduce.scheduling.jobs.task_sizer import CHEAP_RECORD_S_MAX, PARTS_PER_SLOT, TaskSizer
from map_reduce.scheduling.jobs.tasks import MapTask, Task

SPEEDUP_MIN = 1.25
"""Minimum speedup of a stage for which its tasks are divided."""

WAVES_MAX = 3
"""Maximum number of parts that a slot runs one after another. Each part seeks in its split."""

BUSY_FRACTION = 0.85
"""The fraction of busy slots that does not justify a further wave."""

PART_S_MIN = 0.15
"""Minimum duration of a part, which has to justify the start of a worker."""

SHORT_REMAINDER_S = 1.0
"""Maximum duration of a file's remainder that is divided by its estimated record count."""


def count_parts(tasks: int, slots: int) -> int:
    """Return into how many parts to divide each of several equal tasks, or 0 for no division.

    The parts run in *waves* of one part per slot. Halving 44 tasks gains nothing on 64 slots,
    because the halves need two waves. Quarters need only three, and so save a quarter of the time.
    """
    best_parts = 0
    best_speedup = 0.0
    for waves in range(1, WAVES_MAX + 1):
        parts = slots * waves // tasks
        if parts / waves > best_speedup:
            best_parts = parts
            best_speedup = parts / waves
        if best_speedup >= BUSY_FRACTION * slots / tasks:
            break
    return best_parts if best_speedup >= SPEEDUP_MIN else 0


class TaskDivider:
    """Divides the map tasks in one stage's ledger, and adds the new tasks to a queue.

    Args:
        is_journaled: whether a repeated task never repeats a finished call.
        is_cached: whether each task stores its output in the cache.
    """

    def __init__(
        self, ledger: Ledger, *, is_journaled: bool = False, is_cached: bool = False
    ) -> None:
        self.sizer = TaskSizer()
        self._is_journaled = is_journaled
        self._is_cached = is_cached
        self._ledger = ledger
        # Slow records are divided into tasks whose lengths are multiples of this number.
        self._granularity = max(1, ledger.stage.records_at_a_time)

    def patience_s(self, task: Task) -> float:
        """Return the time per record above which a task's next attempt should release records.

        The result is infinite if the task cannot be divided.
        """
        if not isinstance(task, MapTask) or task.attempts or not self._can_divide(task):
            return math.inf
        return task.patience_s or (HEAVY_S if task.end is None else self.sizer.patience_s)

    def _can_divide(self, task: MapTask) -> bool:
        ledger = self._ledger
        if task.settled or not ledger.stage.records_at_a_time:
            return False
        return not ledger.is_divided or ledger.count_divisions_left(task) > 0

    def count_parts_of(self, task: Task, slots: int) -> int:
        """Return into how many parts to divide a task, or 0 if too few ``slots`` are idle."""
        calls = self._ledger.stage.calls
        if calls is not None and (calls.concurrency or calls.rate_per_s):
            # The call limits determine the throughput, so more slots would not help.
            return 0
        if isinstance(task, MapTask) and not self._can_divide(task):
            return 0
        return count_parts(self._ledger.maps_missing or self._ledger.finals_missing, slots)

    def trim(self, task: Task, queue: TaskQueue, slots: int) -> None:
        """Shorten a task before it is assigned, if the job's records are slow to process.

        The remaining records are queued as a new task.
        """
        if not self.sizer.has_slow_records or not isinstance(task, MapTask) or task.patience_s:
            return
        if task.settled or task.held is not None or (end := task.end) is None:
            return
        streams = self._ledger.stage.streams
        # A repeated task is short, so that unrelated crashes do not use up its attempts.
        can_be_long = self._is_journaled and not task.is_repeat
        can_grow = self._ledger.stage.calls is None and not task.is_repeat
        records = self.sizer.records(
            end - task.first,
            _count_remaining(end - task.first, queue),
            slots,
            streams=streams,
            can_be_long=can_be_long,
            can_grow=can_grow,
            is_cached=self._is_cached and can_grow,
        )
        self.shorten(task, records, queue)

    def shorten(self, task: Task, records: int, queue: TaskQueue) -> None:
        """Shorten a task to about ``records`` records, or more if the ledger is nearly full."""
        if not isinstance(task, MapTask) or task.settled or task.end is None:
            return
        length = task.end - task.first
        if records >= length or not (capacity := self._ledger.count_divisions_left(task)):
            return
        records = max(records, _count_remaining(length, queue) // capacity)
        # A moved record's call decides whether the failed records before it are called again.
        records = max(records, max(task.moved, default=-1) + 1 - task.first)
        records += -records % self._granularity
        if records < length:
            at = task.first + records
            self._requeue(self._ledger.part(task, at, task.bytes_before(at)), queue)

    def shorten_retry(self, task: Task, records: int, queue: TaskQueue) -> None:
        """Shorten a failed task to ``records`` records if possible. 0 means no change."""
        if not isinstance(task, MapTask) or task.attempts or self._ledger.reads_source(task):
            return
        if self.cut_off(task, task.first + records):
            assert task.following is not None
            self._requeue(task.following, queue)

    def shorten_to_probe(self, task: Task, queue: TaskQueue) -> None:
        """Shorten a task to its first call if possible. It keeps any records that have moved."""
        if isinstance(task, MapTask):
            last = max((task.first, *task.moved))
            records = last - task.first + self._ledger.stage.records_at_a_time
            self.shorten_retry(task, records, queue)

    def cut_off_after_moved_records(self, task: Task) -> MapTask | None:
        """Truncate a task after its moved records. Return the remainder's task, if there is one."""
        batch_size = self._ledger.stage.records_at_a_time
        # cut_off() rounds down to a whole number of batches.
        if isinstance(task, MapTask) and self.cut_off(task, max(task.moved) + batch_size):
            return task.following
        return None

    def _requeue(self, rest: MapTask, queue: TaskQueue) -> None:
        """Queue the remainder of a divided task, in input order if the results are streamed."""
        if self._ledger.stage.streams:
            queue.put_back(rest, in_order=True)
        else:
            queue.add(rest)

    def cut_off(self, task: MapTask, record: int) -> bool:
        """Truncate a task before ``record``, and return whether that succeeded.

        It fails if the task cannot be divided there, or would have no records left.
        """
        batch_size = self._ledger.stage.records_at_a_time
        at = record - (record - task.first) % batch_size if batch_size else task.first
        is_inside = task.first < at and (task.end is None or at < task.end)
        if not is_inside or task.settled or not self._ledger.count_divisions_left(task):
            return False
        self._ledger.part(task, at, task.bytes_before(at))
        return True

    def divide_after_partial_output(self, task: Task, piece: MapOutput) -> MapTask | None:
        """Truncate a task at the end of a partial output, and return a new task for the remainder.

        Return None if the partial output is out of sequence, or if the ledger is full.
        """
        if not isinstance(task, MapTask) or len(task.attempts) > 1:
            return None
        ledger = self._ledger
        end = get_partial_output_span(piece).end
        is_next = (
            ledger.is_valid_outcome(task, piece)
            and is_next_output(task, piece)
            and end < (task.end or 0)
        )
        # Partial outputs have no samples. The space that this saves in the ledger is available for
        # counters that were unknown when the attempt started.
        if not (is_next and ledger.count_divisions_left(task, with_samples=False)):
            return None
        return ledger.part(task, end, task.bytes_before(end))

    def requeue_released(self, task: MapTask, rest: Rest, queue: TaskQueue, slots: int) -> None:
        """Queue new tasks for the records that an attempt has returned unprocessed.

        ``slots`` is the number of slots that can share the records.
        """
        begun = rest.first - task.first
        stage = self._ledger.stage
        # If the attempt was slow before it had enough records for a batch, full batches would leave
        # workers idle. A slow write function alone cannot cause this, because it needs a batch.
        if stage.is_write and rest.record_s > HEAVY_S:
            self._granularity = min(self._granularity, begun)
        left = self._ledger.part(task, rest.first, rest.kept_bytes)
        # Divide a remote archive into only a few parts, because each part has to download all the
        # data that precedes it.
        is_download = _is_remote_archive(self._ledger.splits[task.index]) and not stage.streams
        if rest.is_for_idle_slots or (is_download and rest.record_s < SHARED_S_MIN):
            # Use a generous time limit, so that a pause in a new worker does not make these records
            # look slow.
            self._queue_long_parts(left, rest, queue, max(2, slots), SHARED_S_MIN)
            return
        # Stages with a concurrency limit keep their tasks long. See call_tasks.py.
        if stage.calls is None or not stage.calls.concurrency:
            self.sizer.record_released_records(rest.record_s, rest.read_s)
        if left.end is not None:
            self._requeue(left, queue)
            return
        # The first record alone proves nothing, since it may include loading a model.
        is_slow = rest.record_s > HEAVY_S and rest.first > 1
        end = rest.known
        is_short = 0 < (rest.expected - end) * rest.record_s < SHORT_REMAINDER_S
        if is_slow and is_short and rest.record_s <= CHEAP_RECORD_S_MAX and stage.calls is None:
            # Each open-ended attempt would read the split again, only to release it after a few
            # records. So let the sizer divide a short remainder, although its end is an estimate.
            end = rest.expected - (rest.expected - end) % self._granularity
        unread = left
        if end > rest.first:
            unread = self._ledger.part(left, end, rest.kept_bytes * (end - rest.first) // begun)
            self._requeue(left, queue)
        # Each part will report its own slow records, along with the time needed to seek to them.
        parts = max(PARTS_PER_SLOT, slots) if is_slow else 1
        self._queue_long_parts(unread, rest, queue, parts, HEAVY_S)

    def _queue_long_parts(
        self, task: MapTask, rest: Rest, queue: TaskQueue, parts_max: int, patience_s: float
    ) -> None:
        """Divide a new task into equal parts, and queue them ahead of possibly shorter tasks."""
        ledger = self._ledger
        end = task.end or rest.expected
        records = max(1, end - task.first)
        worthwhile = int(records * rest.record_s / PART_S_MIN)
        # Reserve half of the ledger's capacity for dividing parts that turn out to be too long.
        parts = max(1, min(parts_max, worthwhile, ledger.count_divisions_left(task) // 2))
        length = math.ceil(records / parts)
        length += -length % self._granularity
        part_bytes = task.size_bytes * length // records
        tasks = [task]
        for at in range(task.first + length, end, length):
            tasks.append(ledger.part(tasks[-1], at, part_bytes))
        for part in tasks:
            part.patience_s = patience_s
            queue.put_back(part, in_order=ledger.stage.streams)


def _count_remaining(length: int, queue: TaskQueue) -> int:
    """Estimate the total records of the queue and of a dequeued task with ``length`` records."""
    total = length + queue.count_records(default=length)
    # Tasks of similar lengths count as equal. Their boundaries, which float sums can depend on, are
    # then the same as in earlier releases.
    if_equal = length * (len(queue) + 1)
    return if_equal if total / 2 <= if_equal <= 2 * total else total


def _is_remote_archive(split: Split) -> bool:
    # Imported lazily, because few tasks are divided.
    from map_reduce.readers.detection.names import is_archive_name

    return is_remote_file(split) and is_archive_name(split.path.partition("?")[0])


def is_next_output(task: Task, output: MapOutput) -> bool:
    """Return whether an output starts at the task's first record, or has no recorded range."""
    span = None if output.kept is None else output.kept.part.span
    return span is None or span.first == task.place[1]
