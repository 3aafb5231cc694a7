"""Holds the state of a job's tasks in the master's memory.

The ledger makes no decisions. It maintains the counters that let the scheduler query it cheaply.
A copy is stored in the ring (``commits.py``), so that another master can resume the job
(``recovery.py``).
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from operator import add, sub
from typing import cast

from msgspec.structs import replace

from map_reduce.messages import (
    AttemptId,
    Counts,
    JobSpec,
    KeptOutput,
    MapOutput,
    MapWork,
    Outcome,
    OutputPart,
    PartSpan,
    ReduceOutput,
    ReduceWork,
    Source,
    Split,
    Tally,
    WholeWork,
    Work,
    count_split_records,
    get_split_bytes,
    get_split_path,
)
from map_reduce.messages.identifiers import Member
from map_reduce.messages.splits import SourcePart, SplitGroup, get_largest_block_name
from map_reduce.scheduling.jobs.attempt_counts import AttemptCounts
from map_reduce.scheduling.jobs.cache_work import StageCache
from map_reduce.scheduling.jobs.partitioning import (
    DIVIDED_CELLS_MAX,
    PARTITIONS_PER_SLOT,
    SHARED_SHUFFLE_BYTES_MAX,
    group_partitions,
    reduce_tasks_max,
)
from map_reduce.scheduling.jobs.states import TaskState, TaskStep
from map_reduce.scheduling.jobs.stored_state import (
    KEPT_BYTES,
    SHARD_BYTES_MAX,
    WIN_BYTES,
    maps_per_shard,
)
from map_reduce.scheduling.jobs.tally import JobTally
from map_reduce.scheduling.jobs.tasks import (
    NO_STAGE,
    FinalTask,
    LostOutput,
    MapTask,
    ReduceTask,
    StageTasks,
    StoredOutput,
    Task,
    WholeTask,
)
from map_reduce.scheduling.jobs.unread_input import UnreadInput, estimate_unread_input

SIZE_BYTES = 6
"""Approximate bytes needed to encode one partition's compressed and uncompressed sizes."""


class Ledger:
    """The state of one job's tasks. Attributes are read-only.

    The ledger is empty until :meth:`create_map_tasks` is called.
    """

    def __init__(self, stage: StageTasks = NO_STAGE, epoch: int = 1) -> None:
        self.stage = stage
        self.attempt_counts = AttemptCounts(epoch)
        self.partitions = 0
        # The partitions' key ranges, which only workers interpret.
        self.bounds = b""
        self.maps: list[MapTask] = []  # the first task of each split; see map_tasks()
        self.maps_total = 0
        self.finals: list[FinalTask] = []  # the tasks whose outputs form the result
        self.maps_missing = 0  # map tasks that are not committed
        self.finals_missing = 0
        self.reduce_planned = False
        # Minimum number of reduce tasks per slot, or 0 for no minimum.
        self.reduces_per_slot = 0
        # Whether reduce attempts can release partitions to idle slots. They then have no backups.
        self.can_share_partitions = False
        # Number of reduce tasks that were replaced when the partitions were redistributed.
        self.replaced = 0
        # The end of each reduce task's partition range, by task index.
        self.cuts: tuple[int, ...] = ()
        # Sorted partition boundaries at which long reduce tasks are divided.
        self._fine_boundaries: tuple[int, ...] = ()
        self.partition_bytes: list[int] = []  # summed over all committed map outputs
        self.tally = JobTally(stage.earlier)  # summed over all committed attempts
        self.records = 0  # input records mapped by committed attempts
        self.keys = 0  # keys reduced by committed attempts
        # The size of the stage's output, summed over all committed attempts.
        self.output_bytes = 0
        self.output_items = 0
        self.splits: tuple[Split, ...] = ()
        # The splits from which idle slots have taken records.
        self.shared_splits: set[int] = set()
        # Whether a shared task has predicted that one task would reduce the undivided stage.
        self._expects_small_shuffle = False
        self._cache: StageCache | None = None
        # (split, first record) -> task, for the tasks that start in the middle of a split.
        self._parts: dict[tuple[int, int], MapTask] = {}
        self._parts_in_shard: Counter[int] = Counter()
        self._has_runs = False

    def create_map_tasks(self, spec: JobSpec) -> None:
        """Create the job's initial map tasks, one per split."""
        self.bounds = spec.bounds
        self.partitions = spec.partitions
        self._input_ends = spec.input_ends
        self._cache = None if spec.cache is None else StageCache(spec, self.stage)
        self.partition_bytes = [0] * self.partitions
        self.splits = spec.splits
        self.maps = [
            MapTask(
                index,
                size_bytes=get_split_bytes(split),
                records=count_split_records(split),
                readers_only=bool(get_split_path(split)),
                block=get_largest_block_name(split),
            )
            for index, split in enumerate(spec.splits)
        ]
        self.maps_missing = self.maps_total = len(spec.splits)

    def map_tasks(self, first: int = 0, last: int | None = None) -> Iterable[MapTask]:
        """Return the map tasks of the splits in ``range(first, last)``, in input order."""
        heads = self.maps if last is None and not first else self.maps[first:last]
        if self._has_runs:
            heads = [head for head in heads if head.parts]
        return _iter_with_subtasks(heads) if self.is_divided else heads

    @property
    def is_divided(self) -> bool:
        """Whether any split has several tasks."""
        return bool(self._parts)

    @property
    def is_single_task(self) -> bool:
        """Whether a single task maps the entire input and also reduces it."""
        must_shuffle = self.reduces_per_slot or self.reduce_planned or self.stage.number
        return self.maps_total == 1 and not must_shuffle and self._cache is None

    def count_divisions_left(self, task: MapTask, *, with_samples: bool = True) -> int:
        """Return how many additional tasks can be split off from a map task.

        The partition sizes of all tasks must fit in memory, and the entries of the new tasks must
        fit in one shard of the stored ledger.
        """
        counters = sum(10 + len(name) for name in self.tally.counters)
        win_bytes = WIN_BYTES + SIZE_BYTES * self.partitions + counters + self.tally.step_bytes_max
        win_bytes += self.tally.clean_up_bytes_max
        if self.stage.is_map_only:
            win_bytes += KEPT_BYTES if with_samples else KEPT_BYTES // 2
        shard_limit = SHARD_BYTES_MAX // win_bytes - self._parts_in_shard[self._shard_of(task)]
        memory_limit = DIVIDED_CELLS_MAX // self.partitions - self.maps_total
        return max(0, min(shard_limit - maps_per_shard(self.partitions), memory_limit))

    def _shard_of(self, task: MapTask) -> int:
        return task.index // maps_per_shard(self.partitions)

    def part(self, task: MapTask, at: int, kept_bytes: int) -> MapTask:
        """Divide an uncommitted map task before record ``at``, and return the new second task."""
        rest = task.divide(at, kept_bytes)
        self._parts[rest.index, rest.first] = rest
        self._parts_in_shard[self._shard_of(task)] += 1
        self.maps_missing += 1
        self.maps_total += 1
        return rest

    def reads_source(self, task: Task) -> bool:
        """Return whether a task calls the function of a ``Source``. See ``spools.py``."""
        is_first = isinstance(task, MapTask) and not task.first
        return is_first and isinstance(self.splits[task.index], SourcePart)

    def merge_run(self, head: MapTask, parts: int) -> None:
        """Make a task cover ``parts`` splits, whose tasks must be pending. See ``part_runs.py``."""
        for task in self.maps[head.index + 1 : head.index + parts]:
            task.parts = 0
            head.size_bytes += task.size_bytes
        head.parts = parts
        self.maps_missing -= parts - 1
        self.maps_total -= parts - 1
        self._has_runs = True

    def shorten_run(self, head: MapTask, parts: int) -> list[MapTask]:
        """Truncate an uncommitted run to ``parts`` splits, and return the other splits' tasks."""
        tasks = self.maps[head.index + parts : head.index + head.parts]
        for task in tasks:
            task.parts = 1
            head.size_bytes -= task.size_bytes
        head.parts = parts
        # A lost output must not be reclaimed, because it covers the other splits too.
        head.lost = None
        self.maps_missing += len(tasks)
        self.maps_total += len(tasks)
        return tasks

    def rejoin(self, head: MapTask) -> None:
        """Remove all tasks of a split but the first, which must have lost its output."""
        for task in [*self.map_tasks(head.index, head.index + 1)][1:]:
            if task.output is not None:
                self.lose_output(task)
            del self._parts[task.place]
            self._parts_in_shard[self._shard_of(task)] -= 1
            self.maps_missing -= 1
            self.maps_total -= 1
            head.size_bytes += task.size_bytes
        # The lost output must not be reclaimed, because it covers only the first records.
        head.lost = head.following = head.last = head.records = None

    def task_for_range(self, split: int, first: int, last: int | None) -> MapTask | None:
        """Return the task for exactly this range of a split, dividing a larger task if necessary.

        Return None if the range spans several tasks, or lies inside a task that is running or has
        been committed.
        """
        if not (0 <= split < len(self.maps) and self.maps[split].parts):
            return None
        task: MapTask | None = self.maps[split]
        while task is not None and not task.has(first, last):
            task = task.following
        if task is None or (task.first, task.last) == (first, last):
            return task
        if task.state is not TaskState.PENDING or task.settled:
            return None
        if task.first < first:
            task = self.part(task, first, task.bytes_before(first))
        if last is not None and last != task.end:
            self.part(task, last, task.bytes_before(last))
        return task

    def plan_reduce(self, slots: int) -> None:
        """Create reduce tasks based on the map output sizes. Create none if there are no pairs."""
        self.plan_fine_boundaries(slots)
        per_slot = 0 if self.stage.begins_small else self.reduces_per_slot
        self.create_reduce_tasks(self._choose_boundaries(slots, per_slot))

    def plan_fine_boundaries(self, slots: int) -> None:
        """Precompute finer reduce task boundaries, in case a small job's keys prove slow."""
        if self.stage.begins_small and self.reduces_per_slot and slots > 1:
            self._fine_boundaries = self._choose_boundaries(slots, self.reduces_per_slot)

    def _choose_boundaries(self, slots: int, per_slot_min: int) -> tuple[int, ...]:
        total_bytes = sum(self.partition_bytes)
        useful = reduce_tasks_max(total_bytes, slots, len(self.maps), self.stage.task_bytes_max)
        # The parts of a shared task repeat the same keys, which must not add reduce tasks.
        if total_bytes <= SHARED_SHUFFLE_BYTES_MAX and self._expects_small_shuffle:
            useful = 1
        ranges = group_partitions(self.partition_bytes, max(useful, per_slot_min * slots))
        return tuple(last for _, last in ranges)

    def _fine_boundaries_between(self, first: int, last: int) -> tuple[int, ...]:
        cuts = self._fine_boundaries
        return cuts[bisect_right(cuts, first) : bisect_right(cuts, last - 1)]

    def divide_reduce(self, task: ReduceTask, at: int) -> list[ReduceTask]:
        """Truncate an uncommitted reduce task before partition ``at``.

        Return new tasks for the remaining partitions, largest first. They get new indices, so that
        no existing task is renumbered.
        """
        cuts = self._fine_boundaries_between(at, task.last)
        if not self._fine_boundaries_between(task.first, task.last):
            # The task has released its partitions because slots are idle.
            ranges = group_partitions(self.partition_bytes[at : task.last], PARTITIONS_PER_SLOT)
            cuts = tuple(at + first for first, _ in ranges[1:])
        ends = (*cuts, task.last)
        rest = [
            ReduceTask(index, first=first, last=last)
            for index, (first, last) in enumerate(pairwise((at, *ends)), len(self.finals))
        ]
        task.last = at
        self.cuts = (*self.cuts[: task.index], at, *self.cuts[task.index + 1 :], *ends)
        self.finals += rest
        self.finals_missing += len(rest)
        return sorted(rest, key=self.size_bytes, reverse=True)

    def create_reduce_tasks(self, cuts: tuple[int, ...]) -> None:
        """Create one reduce task per boundary. Each task starts at the next lower boundary."""
        self.cuts = cuts
        starts = {last: first for first, last in pairwise((0, *sorted(cuts)))}
        self.finals = [
            ReduceTask(index, first=starts[last], last=last) for index, last in enumerate(cuts)
        ]
        self.replaced = cuts.count(0)
        for task in self.finals[: self.replaced]:
            task.mark_replaced()
        self.finals_missing = len(self.finals) - self.replaced
        self.reduce_planned = True

    def repartition_reduces(self, slots: int) -> bool:
        """Redistribute the partitions over more reduce tasks, so that slow keys use all slots.

        Return False if this would not add tasks, or if a reduce task has already finished or
        failed. The old tasks lose their partitions but keep their indices, so that even another
        master cannot mistake an old attempt for an attempt at a new task.
        """
        tasks = self.finals[self.replaced :]
        if self.maps_missing or any(task.winner or task.endings for task in tasks):
            return False
        ranges = group_partitions(self.partition_bytes, PARTITIONS_PER_SLOT * slots)
        if len(ranges) <= len(tasks):
            return False
        self.create_reduce_tasks((0,) * len(self.finals) + tuple(last for _, last in ranges))
        return True

    def order_final_tasks(self) -> list[FinalTask]:
        """Return the tasks that produce the result, in scheduling order: largest first."""
        sizes = self.partition_bytes

        def size(task: FinalTask) -> int:
            return sum(sizes[task.first : task.last]) if isinstance(task, ReduceTask) else 0

        return sorted(self.finals, key=size, reverse=True)

    def work(self, task: Task, patience_s: float = math.inf) -> Work:
        """Describe the work for a new attempt at a task. See WholeWork for ``patience_s``."""
        if isinstance(task, ReduceTask):
            sources = self._sources(task.first, task.last)
            work = ReduceWork.of(task.first, task.last, self.partitions, sources)
            is_divisible = bool(self._fine_boundaries_between(task.first, task.last))
            return replace(work, is_divisible=is_divisible, can_share=self.can_share_partitions)
        assert isinstance(task, MapTask)
        split = self.splits[task.index]
        head_output = self.maps[task.index].output
        if head_output is not None and head_output.spool is not None:
            split = head_output.spool
        elif task.parts > 1:
            split = SplitGroup(
                cast("tuple[SourcePart, ...]", self.splits[task.index : task.index + task.parts])
            )
        input_ = bisect_right(self.stage.input_ends or self._input_ends, task.index)
        if self.is_single_task:
            return WholeWork(split, patience_s, self.partitions, input_)
        # The cache treats all inputs of a plain job as a single feed.
        feed = input_ if self.stage.input_ends else 0
        cache = None if self._cache is None else self._cache.work(task, feed)
        return MapWork(
            split,
            self.partitions,
            self.bounds,
            task.first,
            task.last,
            patience_s,
            task.settled,
            input_,
            cache,
            splits=len(self.splits),
            is_shared=task.index in self.shared_splits,
        )

    def _sources(self, first: int, last: int) -> Iterable[Source]:
        for task in self.map_tasks():
            source = task.output.source(first, last) if task.output else None
            if source is not None:
                yield source

    def estimate_unread_input(self) -> UnreadInput:
        """Estimate the stage's loss from damaged files. All records must have been mapped."""
        tally = self.tally
        return estimate_unread_input(
            self.splits, self.records, tally.unread_files, tally.unread_bytes
        )

    def final_tally(self, parts: Sequence[OutputPart] | None) -> Tally:
        """Return the stage's final tally. ``parts`` is its output, or None if the stage failed."""
        tally = self.tally.build_final_tally()
        earlier = self.stage.earlier
        records_skipped = tally.records_skipped - earlier.records_skipped
        unread = self.estimate_unread_input()
        tally = replace(
            tally,
            unread_share=max(tally.unread_share, unread.share),
            unread_records=tally.unread_records + unread.records,
        )
        has_items = self.stage.saved_items or any(part.records for part in parts or ())
        if parts is None or tally.total_loss or has_items:
            return tally
        if tally.keys_skipped > earlier.keys_skipped and not self.keys:
            return replace(tally, total_loss="keys")
        bad_items = tally.further_items - earlier.further_items
        if records_skipped and records_skipped - bad_items >= self.records:
            return replace(tally, total_loss="records")
        # A batch function that only writes, as to a database, is expected to produce no items.
        only_writes = any(
            step.name.startswith("map_batches") and step.items_in and not step.items_out
            for step in tally.steps
        )
        return replace(tally, total_loss="items") if records_skipped and not only_writes else tally

    def size_bytes(self, task: Task) -> int:
        """Return the size of a task's input."""
        if isinstance(task, ReduceTask):
            return sum(self.partition_bytes[task.first : task.last])
        return task.size_bytes if isinstance(task, MapTask) else 0

    def is_valid_outcome(self, task: Task, outcome: Outcome) -> bool:
        """Return whether an outcome has the right type and shape for a task."""
        if isinstance(task, MapTask) and isinstance(outcome, MapOutput):
            if (outcome.kept is not None) != self.stage.is_map_only:
                return False
            if self.reads_source(task) and (outcome.rest is None) != (outcome.spool is None):
                return False
            if outcome.parts != task.parts:
                return False
            if len(outcome.stored_sizes) not in (0, self.partitions):
                return False
            return len(outcome.sizes) == self.partitions and min(outcome.sizes) >= 0
        may_reduce = self.is_single_task or not isinstance(task, MapTask)
        return may_reduce and isinstance(outcome, ReduceOutput)

    def commit(
        self, task: Task, winner: AttemptId, node: Member, output: MapOutput | ReduceOutput
    ) -> Task:
        """Commit an attempt's output, which must have been validated with :meth:`is_valid_outcome`.

        Return the task, or the task that replaces it if a map task has also reduced.
        """
        if isinstance(task, MapTask) and isinstance(output, ReduceOutput):
            task = self._promote_to_whole_task(task)
        task.step(TaskStep.COMMITTED)
        task.winner = winner
        task.held = None
        tally = self.tally.add(task.phase, task.rank, output.tally)
        if isinstance(task, MapTask) and isinstance(output, MapOutput):
            task.output = StoredOutput(node, self._mark_if_shared(task, output), tally)
            task.settled = True
            task.lost = None
            self.partition_bytes = list(map(add, self.partition_bytes, output.sizes))
            self._expects_small_shuffle |= bool(output.rest and output.rest.expects_small_shuffle)
            self.maps_missing -= 1
            self.records += output.counts.records_in
            if output.kept is not None:
                self._count_output(output.kept.part, 1)
        elif isinstance(task, FinalTask) and isinstance(output, ReduceOutput):
            task.part = output.part
            task.tally = tally
            task.winner_node, task.counts = node, output.counts
            self.keys += output.part.records
            self._count_output(output.part, 1)
            if isinstance(task, WholeTask):
                self.records += output.counts.records_in
            self.finals_missing -= 1
        return task

    def _mark_if_shared(self, task: MapTask, output: MapOutput) -> MapOutput:
        """Set ``is_shared`` in an output's part, which a master that takes over also sees."""
        kept = output.kept
        if kept is None or not kept.part.joining or task.index not in self.shared_splits:
            return output
        return replace(output, kept=replace(kept, part=replace(kept.part, is_shared=True)))

    def _count_output(self, part: OutputPart, sign: int) -> None:
        """Add a part to the size of the stage's output, or subtract it if ``sign`` is -1."""
        self.output_bytes += sign * part.size_bytes
        self.output_items += sign * part.records

    def _promote_to_whole_task(self, task: MapTask) -> WholeTask:
        """Convert a job's only map task to a final task, because it has also done the reducing."""
        whole = WholeTask(
            task.index, task.state, attempts_begun=task.attempts_begun, withdrawn=task.withdrawn
        )
        whole.endings, whole.known_bad, whole.losses = task.endings, task.known_bad, task.losses
        self.maps = []
        self.maps_missing = 0
        self.maps_total = 0
        self.finals = [whole]
        self.finals_missing = 1
        self.reduce_planned = True
        return whole

    def counts_of(self, task: Task) -> Counts:
        if isinstance(task, MapTask):
            return Counts() if task.output is None else task.output.counts
        return task.counts if isinstance(task, FinalTask) else Counts()

    def lose_output(self, task: MapTask) -> StoredOutput:
        """Mark the output of a committed map task as lost, so that the task runs again."""
        output = task.output
        assert output is not None
        assert task.winner is not None
        task.step(TaskStep.OUTPUT_LOST)
        tally = self.tally.whole(task.phase, task.place, output.tally)
        task.lost = LostOutput(task.winner, output, tally)
        task.output = task.winner = None
        self.tally.subtract(task.phase, task.place, output.tally)
        self.records -= output.counts.records_in
        if output.kept is not None:
            self._count_output(output.kept.part, -1)
        self.partition_bytes = list(map(sub, self.partition_bytes, output.sizes()))
        self.maps_missing += 1
        return output

    def needs(self, task: MapTask) -> bool:
        """Return whether an uncommitted reduce task still needs this map task's output."""
        output = task.output
        assert output is not None
        if not self.reduce_planned:
            return output.size_bytes > 0
        return any(
            final.state is not TaskState.COMMITTED
            and isinstance(final, ReduceTask)
            and output.length_bytes(final.first, final.last) > 0
            for final in self.finals
        )

    def task_of(self, attempt: AttemptId) -> Task | None:
        """Return the task that an attempt belongs to, or None if it is unknown."""
        if attempt.stage != self.stage.number:
            return None
        return self.task_at(attempt.phase, attempt.task, attempt.first)

    def task_at(self, phase: str, index: int, first: int = 0) -> Task | None:
        """Look up a task by phase and index. ``first`` is a map task's first input record."""
        if first and phase == MapTask.phase:
            return self._parts.get((index, first))
        tasks = self.maps if self.maps and phase == MapTask.phase else self.finals
        if not 0 <= index < len(tasks):
            return None
        task = tasks[index]
        return task if task.phase == phase else None

    def is_winner(self, attempt: AttemptId) -> bool:
        """Return whether an attempt is known to have finished with a committed output.

        This is always False in a stage with partial outputs, where a winning attempt can still be
        running.
        """
        task = self.task_of(attempt)
        return task is not None and task.winner == attempt and not self.stage.has_partial_outputs

    def parts(self) -> tuple[OutputPart, ...]:
        """Return the parts of the result, in order."""
        # Include the spans, so that the client can merge the parts that belong to one split.
        is_joined = self.is_divided and any(
            kept.part.form or kept.part.is_shared for kept in self._kept()
        )
        if self.stage.streams or is_joined:
            return tuple(part_with_span(task) for task in self.map_tasks() if task.output)
        if self.stage.is_map_only:
            return tuple(kept.part for kept in self._kept())
        tasks = sorted(self.finals[self.replaced :], key=lambda task: task.rank)
        return tuple(task.part for task in tasks if task.part is not None)

    def samples(self) -> tuple[OutputPart, ...]:
        """Return the key samples of the output parts, if the map tasks collected any."""
        return tuple(kept.sample for kept in self._kept() if kept.sample is not None)

    def _kept(self) -> list[KeptOutput]:
        return [task.output.kept for task in self.map_tasks() if task.output and task.output.kept]


def part_with_span(task: MapTask) -> OutputPart:
    """Return a committed task's output part, annotated with the input range that it covers."""
    assert task.output is not None
    assert task.output.kept is not None
    end = 0 if task.following is None else task.following.first
    span = PartSpan(task.index, task.first, end)
    return replace(task.output.kept.part, span=span)


def _iter_with_subtasks(heads: Iterable[MapTask]) -> Iterator[MapTask]:
    """Yield each split's first task, followed by the other tasks of that split."""
    for head in heads:
        task: MapTask | None = head
        while task is not None:
            yield task
            task = task.following
