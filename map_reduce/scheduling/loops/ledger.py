"""Tracks the items of a loop until each has exactly one outcome.

Items are added in batches. Each batch starts as one task, and can be divided like a split of a job.
Only a task's first outcome counts. A task that fails permanently fails the loop, but only after all
earlier items have their results.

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

LoopTaskPosition = tuple[int, int]
"""A task's position: its batch index, and the index of its first item within that batch."""

RESULT_BYTES = 64
"""Approximate memory overhead of one result, excluding its data."""

OUTCOMES_BYTES = 256
"""Approximate memory overhead of an :class:`ItemOutcomes`, excluding its results."""


class LoopBatch(NamedTuple):
    """A batch of consecutive items, with everything that a worker needs to map them.

    Attributes:
        item_s: the expected time per item, or 0 if unknown.
        data: an object to keep alive until all items have their outcomes.
        digest, tokens: stored with the call result of the batch's only item, if the loop is cached.
        avoided: nodes that are missing a required package. They are used only as a last resort.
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
    """The outcomes and duration of the items in ``range(first, end)``.

    Attributes:
        results: the pickled results of all items that are not in ``left_out``.
        bad: the errors of the first few skipped items.
        stored_id: the id of the cached result that a call stream found for the only item.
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
        """Approximate memory that these outcomes use until the reader consumes them."""
        return len(self.results) + OUTCOMES_BYTES + RESULT_BYTES * (self.end - self.first)


class LoopLedger:
    """Tracks the tasks and outcomes of one loop.

    Args:
        untaken_bytes_max: the memory limit for outcomes that the reader has not consumed. If it is
            finite, the reader must call :meth:`record_taken`.

    Attributes:
        untaken_bytes: the memory used by unconsumed outcomes.
        bytes_done: the total input size of the finished batches.
        batches: the unfinished batches, by index.
        outcomes: new outcomes, which the reader removes.
        tally: the sum of the tallies of all completed tasks.
        items_reused: how many of ``items_done`` had a cached result.
        items_copied: how many of ``items_done`` received the outcome of an equal item.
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
        self._untaken: dict[int, int] = {}  # first item -> memory usage of its outcomes
        # A min-heap of the keys of _untaken. It can contain stale entries, but never at the top.
        self._untaken_firsts: list[int] = []
        self._open: dict[LoopTaskPosition, MapTask] = {}
        self._missing: dict[int, int] = {}  # batch index -> number of unfinished items
        # A min-heap of the waiting tasks' positions. It can contain tasks that have finished.
        self._waiting: list[LoopTaskPosition] = []
        self._failure: tuple[LoopTaskPosition, Failure] | None = None

    def __len__(self) -> int:
        """Return the number of unfinished tasks."""
        return len(self._open)

    @property
    def open_tasks(self) -> Iterable[MapTask]:
        """The unfinished tasks, in arbitrary order."""
        return self._open.values()

    @property
    def is_failing(self) -> bool:
        return self._failure is not None

    @property
    def failure(self) -> Failure | None:
        """The loop's failure, or None until all items before the failed one have finished."""
        return None if self._failure is None or self._open else self._failure[1]

    def add(self, batch: LoopBatch) -> None:
        """Queue a batch as one task. After a failure, only count it, since it will never run."""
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

    def first_item_index(self, task: MapTask) -> int:
        """Return the loop-wide index of an unfinished task's first item."""
        return self.batches[task.index].split.first_index + task.first

    def peek(self) -> MapTask | None:
        """Return the first waiting task, or None if there is none or it is held back."""
        while self._waiting:
            if (task := self._open.get(self._waiting[0])) is not None:
                return None if self._is_held_back(task) else task
            heapq.heappop(self._waiting)
        return None

    def _is_held_back(self, task: MapTask) -> bool:
        is_full = self.untaken_bytes >= self._untaken_bytes_max
        return is_full and self._untaken_firsts[0] < self.first_item_index(task)

    def record_taken(self, firsts: Iterable[int]) -> None:
        """Record that the reader has consumed the outcomes that start at these item indices.

        Outcomes that did not come from this ledger are ignored.
        """
        for first in firsts:
            self.untaken_bytes -= self._untaken.pop(first, 0)
        # A heap can only remove its smallest entry cheaply, so consumed items stay until they reach
        # the top. If they are the majority, rebuild it: a sorted list is a valid heap.
        heap = self._untaken_firsts
        if len(heap) > 2 * len(self._untaken):
            heap[:] = sorted(self._untaken)
        while heap and heap[0] not in self._untaken:
            heapq.heappop(heap)

    def pop(self) -> None:
        """Remove the task that :meth:`peek` returned from the queue."""
        heapq.heappop(self._waiting)

    def put_back(self, task: MapTask) -> None:
        heapq.heappush(self._waiting, task.place)

    def divide(self, task: MapTask, at: int) -> MapTask | None:
        """Divide a task before item ``at``, and queue and return the second part.

        Return None if either part would be empty.
        """
        if not task.first < at < (task.end or 0):
            return None
        rest = task.divide(at, 0)
        self._open[task.index, at] = rest
        # Unlink the tasks, or the first one would keep all later ones alive.
        task.following = None
        self.put_back(rest)
        return rest

    def complete(self, task: MapTask, output: MapOutput, repeated: int = 0) -> None:
        """Complete a task with an attempt's output. See :class:`ItemOutcomes` for ``repeated``."""
        tally = output.tally
        part = None if output.kept is None else output.kept.part
        results = b"" if part is None else part.inline
        self.count(tally, task.place)
        self.complete_with_outcomes(
            task, results, output.counts.wall_s, tally.left_out, tally.skipped
        )
        self.outcomes[-1] = self.outcomes[-1]._replace(repeated=repeated)

    def complete_before(self, task: MapTask, end: int, results: bytes) -> None:
        """Complete a task's items before position ``end``. The task keeps its remaining items."""
        done = MapTask(task.index, size_bytes=0, first=task.first, last=end)
        task.first = end
        self._open[task.place] = task
        self.complete_with_outcomes(
            done, results, self.batches[task.index].item_s * (end - done.first)
        )

    def complete_with_outcomes(
        self,
        task: MapTask,
        results: bytes,
        wall_s: float = 0.0,
        left_out: Sequence[int] = (),
        bad: Sequence[BadRecord] = (),
    ) -> None:
        """Complete a task with the fields of :class:`ItemOutcomes`, without counting a tally."""
        first = self.first_item_index(task)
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
        """Record that the most recently completed item used the cached result with this id."""
        self.items_reused += 1
        self.outcomes[-1] = self.outcomes[-1]._replace(stored_id=stored_id)

    def record_reused(self, count: int, counters: Mapping[str, int]) -> None:
        """Count cached items that needed no task, and add the counters stored with them."""
        self.items_reused += count
        self.items_done += count
        self.results += count
        self.count(Tally(tuple(sorted(counters.items()))))

    def record_copies(self, count: int, skipped: Sequence[BadRecord]) -> None:
        """Count items that received the outcome of an equal item, including skipped ones."""
        self.items_done += count
        self.items_copied += count
        self.results += count - len(skipped)
        if skipped:
            errors = ((skipped[0].kind, len(skipped)),)
            tally = Tally(records_skipped=len(skipped), skipped=(skipped[0],), errors=errors)
            self.count(tally, (self.batches_added, self.items_copied))

    def count(self, tally: Tally, place: LoopTaskPosition = (0, 0)) -> None:
        """Add a tally of counters, skipped items and warnings to the loop's total."""
        if tally != NO_TALLY:
            self.tally.add("map", place, tally)

    def fail(self, failure: Failure, place: LoopTaskPosition = (0, 0)) -> None:
        """Record a failure, and cancel all tasks from position ``place`` onwards.

        This has no effect if an earlier task has failed, or if the loop's failure is already final.
        """
        # A plain loop raises the error of its first bad item, so the failure with the lowest
        # position wins, regardless of which was received first.
        if self._failure is None or (self._open and place < self._failure[0]):
            self._failure = place, failure
            self._open = {known: task for known, task in self._open.items() if known < place}
