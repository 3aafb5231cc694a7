"""Keeps the items of a loop until each has exactly one outcome.

Items arrive in batches. Each batch starts as one task, and can be divided like a split of a job.
Only the first outcome of a task counts. A task that fails permanently fails the loop, but only
after all earlier items have their results.

The ledger also counts the results that the reader has not taken yet. While these exceed a limit, a
task is held back if any untaken result precedes it. A reader that needs the results in order can
therefore always make progress: either a result is ready, or the task that it is waiting for is not
held back.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.identifiers import Member
from map_reduce.messages.splits import BlockItems, InlineItems
from map_reduce.messages.tally import BadRecord, Tally
from map_reduce.messages.work import Failure, Functions, MapOutput, SideInput
from map_reduce.scheduling.jobs.tally import NO_TALLY, JobTally
from map_reduce.scheduling.jobs.tasks import MapTask

TaskPlace = tuple[int, int]
"""The number of a task's batch, and that of its first item there."""

RESULT_BYTES = 64
"""Approximate memory of a result, besides its data."""

OUTCOMES_BYTES = 256
"""Approximate memory of an :class:`ItemOutcomes`, besides its results."""


class LoopBatch(NamedTuple):
    """Neighbouring items, and what a worker needs to map them.

    Attributes:
        item_s: the expected time of an item; 0 if it is unknown.
        data: is kept alive until all items have their outcomes.
        digest, tokens: are stored with the answer of its only item, if the loop has a cache.
        avoided: nodes that lack one of its packages. They get it only if there is no other node.
    """

    split: InlineItems | BlockItems
    functions: Functions
    side_inputs: tuple[SideInput, ...] = ()
    item_s: float = 0.0
    data: object = None
    digest: bytes = b""
    tokens: ObjectTokens = ()
    avoided: frozenset[Member] = frozenset()

    @property
    def size_bytes(self) -> int:
        """The size of the pickled items."""
        split = self.split
        return len(split.data) if isinstance(split, InlineItems) else split.ref.size_bytes


class ItemOutcomes(NamedTuple):
    """The outcomes of the items ``first`` to ``end - 1``, and the time that they took.

    Attributes:
        results: pickled, of all but those that are ``left_out``.
        bad: the errors of the first ones that are skipped.
        stored_id: the id of the answer that a lane has found in the cache for the only item.
        repeated: the number of extra results at the start, whose items were completed earlier.
    """

    first: int
    end: int
    results: bytes
    wall_s: float
    left_out: Sequence[int] = ()
    bad: Sequence[BadRecord] = ()
    stored_id: int | None = None
    repeated: int = 0

    @property
    def memory_bytes(self) -> int:
        """About how much memory they take while they wait."""
        return len(self.results) + OUTCOMES_BYTES + RESULT_BYTES * (self.end - self.first)


class LoopLedger:
    """The tasks of one loop.

    Args:
        untaken_bytes_max: the bound for outcomes that wait for the reader. If it is finite, the
            reader has to call :meth:`note_taken`.

    Attributes:
        untaken_bytes: the memory of these outcomes.
        bytes_done: the size of the items of all batches that are done.
        batches: those that have items without an outcome, by their numbers.
        outcomes: new ones, which the reader takes away.
        tally: the sum of all that count.
        items_reused: those of ``items_done`` whose results were in the cache.
        items_copied: those that received the outcome of an equal item.
    """

    def __init__(self, untaken_bytes_max: float = math.inf) -> None:
        self.batches: dict[int, LoopBatch] = {}
        self.outcomes: list[ItemOutcomes] = []
        self.tally = JobTally()
        self.batches_added = 0
        self.tasks_done = 0
        self.items_done = 0
        self.results = 0
        self.items_reused = 0
        self.items_copied = 0
        self.untaken_bytes = 0
        self.bytes_done = 0
        self._untaken_bytes_max = untaken_bytes_max
        self._untaken: dict[int, int] = {}  # the memory of outcomes, by their first items
        self._untaken_firsts: list[int] = []  # a heap of these items; the least one is untaken
        self._open: dict[TaskPlace, MapTask] = {}
        self._missing: dict[int, int] = {}  # how many items of each batch lack an outcome
        self._waiting: list[TaskPlace] = []  # a heap, which can have places that are done
        self._failure: tuple[TaskPlace, Failure] | None = None

    def __len__(self) -> int:
        """How many tasks lack an outcome."""
        return len(self._open)

    @property
    def open_tasks(self) -> Iterable[MapTask]:
        """The tasks that lack an outcome, in any order."""
        return self._open.values()

    @property
    def is_failing(self) -> bool:
        return self._failure is not None

    @property
    def failure(self) -> Failure | None:
        """The loop's failure, once no result before it is missing."""
        return None if self._failure is None or self._open else self._failure[1]

    def add(self, batch: LoopBatch) -> None:
        """Queue a batch as one task. After a failure it is only counted: its items come later."""
        index = self.batches_added
        count = batch.split.count
        self.batches_added += 1
        if self._failure is None:
            self.batches[index] = batch
            self._missing[index] = count
            task = MapTask(index, size_bytes=0, records=count)
            self._open[index, 0] = task
            self.put_back(task)

    def is_open(self, task: MapTask) -> bool:
        return self._open.get(task.place) is task

    def number_of(self, task: MapTask) -> int:
        """Return the number of an open task's first item in the loop."""
        return self.batches[task.index].split.first_index + task.first

    def peek(self) -> MapTask | None:
        """Return the first task that waits, unless it is held back."""
        while self._waiting:
            if (task := self._open.get(self._waiting[0])) is not None:
                return None if self._is_held_back(task) else task
            heapq.heappop(self._waiting)
        return None

    def _is_held_back(self, task: MapTask) -> bool:
        is_full = self.untaken_bytes >= self._untaken_bytes_max
        return is_full and self._untaken_firsts[0] < self.number_of(task)

    def note_taken(self, firsts: Iterable[int]) -> None:
        """Note that the reader has taken the outcomes that begin with these items. Those that did
        not come from this ledger are ignored."""
        for first in firsts:
            self.untaken_bytes -= self._untaken.pop(first, 0)
        # A heap can only drop its least entry cheaply, so taken items stay until they reach the
        # top. If they are the majority, it is rebuilt: a sorted list is a valid heap.
        heap = self._untaken_firsts
        if len(heap) > 2 * len(self._untaken):
            heap[:] = sorted(self._untaken)
        while heap and heap[0] not in self._untaken:
            heapq.heappop(heap)

    def pop(self) -> None:
        """Note that the task of :meth:`peek` no longer waits."""
        heapq.heappop(self._waiting)

    def put_back(self, task: MapTask) -> None:
        heapq.heappush(self._waiting, task.place)

    def divide(self, task: MapTask, at: int) -> MapTask | None:
        """Let the items from this one on wait as a task of their own, unless one part is empty."""
        if not task.first < at < (task.end or 0):
            return None
        rest = task.divide(at, 0)
        self._open[task.index, at] = rest
        task.following = None  # or the first task would keep all later ones in memory
        self.put_back(rest)
        return rest

    def complete(self, task: MapTask, output: MapOutput, repeated: int = 0) -> None:
        """Take the outcomes of all items of an open task. See :class:`ItemOutcomes`."""
        tally = output.tally
        part = None if output.kept is None else output.kept.part
        results = b"" if part is None else part.inline
        self.count(tally, task.place)
        self.complete_with(task, results, output.counts.wall_s, tally.left_out, tally.skipped)
        self.outcomes[-1] = self.outcomes[-1]._replace(repeated=repeated)

    def complete_before(self, task: MapTask, end: int, results: bytes) -> None:
        """Complete an open task's items before position ``end``. The task keeps the others."""
        done = MapTask(task.index, size_bytes=0, first=task.first, last=end)
        task.first = end
        self._open[task.place] = task
        self.complete_with(done, results, self.batches[task.index].item_s * (end - done.first))

    def complete_with(
        self,
        task: MapTask,
        results: bytes,
        wall_s: float = 0.0,
        left_out: Sequence[int] = (),
        bad: Sequence[BadRecord] = (),
    ) -> None:
        """Complete a task with the fields of :class:`ItemOutcomes`, without counting a tally."""
        first = self.number_of(task)
        count = (task.end or 0) - task.first
        self.outcomes.append(ItemOutcomes(first, first + count, results, wall_s, left_out, bad))
        if self._untaken_bytes_max < math.inf:
            self._untaken[first] = self.outcomes[-1].memory_bytes
            self.untaken_bytes += self._untaken[first]
            heapq.heappush(self._untaken_firsts, first)
        self.tasks_done += 1
        self.items_done += count
        self.results += count - len(left_out)
        del self._open[task.place]
        self._missing[task.index] -= count
        if not self._missing[task.index]:
            del self._missing[task.index]
            self.bytes_done += self.batches.pop(task.index).size_bytes

    def mark_reused(self, stored_id: int) -> None:
        """Note that the item which was completed last received this stored answer."""
        self.items_reused += 1
        self.outcomes[-1] = self.outcomes[-1]._replace(stored_id=stored_id)

    def note_reused(self, count: int, counters: Mapping[str, int]) -> None:
        """Count items that have needed no task, and the counters of their results."""
        self.items_reused += count
        self.items_done += count
        self.results += count
        self.count(Tally(tuple(sorted(counters.items()))))

    def note_copies(self, count: int, skipped: Sequence[BadRecord]) -> None:
        """Count items that received the outcome of an equal item. Some of them can be skipped."""
        self.items_done += count
        self.items_copied += count
        self.results += count - len(skipped)
        if skipped:
            errors = ((skipped[0].kind, len(skipped)),)
            tally = Tally(records_skipped=len(skipped), skipped=(skipped[0],), errors=errors)
            self.count(tally, (self.batches_added, self.items_copied))

    def count(self, tally: Tally, place: TaskPlace = (0, 0)) -> None:
        """Add what user code has counted, skipped or warned of."""
        if tally != NO_TALLY:
            self.tally.add("map", place, tally)

    def fail(self, failure: Failure, place: TaskPlace = (0, 0)) -> None:
        """Cancel the tasks from this place on, unless an earlier one has failed, or the loop's
        failure is final already."""
        # A plain loop raises the error of its first bad item, so the position decides which failure
        # counts, and not the time of arrival.
        if self._failure is None or (self._open and place < self._failure[0]):
            self._failure = place, failure
            self._open = {known: task for known, task in self._open.items() if known < place}
