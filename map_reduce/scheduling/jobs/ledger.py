"""Keeps the state of a job's tasks in the master's memory.

The ledger decides nothing: the scheduler decides, and the ledger keeps the counts that make its
questions cheap. A copy in the ring (``commits.py``) lets another master continue (``recovery.py``).
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from operator import add, sub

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
    UnreadFiles,
    WholeWork,
    Work,
    count_split_records,
    get_split_bytes,
    get_split_path,
)
from map_reduce.messages.identifiers import Member
from map_reduce.messages.splits import name_largest_block
from map_reduce.scheduling.jobs.attempt_counts import AttemptCounts
from map_reduce.scheduling.jobs.cache_work import StageCache
from map_reduce.scheduling.jobs.partitioning import (
    DIVIDED_CELLS_MAX,
    PARTITIONS_PER_SLOT,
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

SIZE_BYTES = 6
"""The approximate size of a partition's sizes in a record, before and after compression."""


class Ledger:
    """The state of one job's tasks. Empty until :meth:`cut`. Attributes are for reading."""

    def __init__(self, stage: StageTasks = NO_STAGE, epoch: int = 1) -> None:
        self.stage = stage
        self.attempt_counts = AttemptCounts(epoch)
        self.partitions = 0
        self.bounds = b""  # the key ranges that are the partitions, for workers
        self.maps: list[MapTask] = []  # the first task of each split; see map_tasks()
        self.maps_total = 0
        self.finals: list[FinalTask] = []  # the tasks whose outputs form the result
        self.maps_missing = 0  # map tasks that are not committed
        self.finals_missing = 0
        self.reduce_planned = False
        self.reduces_per_slot = 0  # the minimum number of reduce tasks per slot; 0: no minimum
        self.replaced = 0  # reduce tasks that have no partitions any more
        self.cuts: tuple[int, ...] = ()  # the ends of the reduce tasks' ranges, by task number
        self._wide_cuts: tuple[int, ...] = ()  # where long reduce tasks are divided, in order
        self.partition_bytes: list[int] = []  # in all map outputs that count
        self.tally = JobTally(stage.earlier)  # of all attempts that count
        self.records = 0  # input records mapped by attempts that count
        self.keys = 0  # keys reduced by attempts that count
        self.splits: tuple[Split, ...] = ()
        self._cache: StageCache | None = None
        self._parts: dict[tuple[int, int], MapTask] = {}  # tasks that begin inside a split
        self._parts_in_shard: Counter[int] = Counter()

    def cut(self, spec: JobSpec) -> None:
        """Create the first tasks of a job: one for each split."""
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
                block=name_largest_block(split),
            )
            for index, split in enumerate(spec.splits)
        ]
        self.maps_missing = self.maps_total = len(spec.splits)

    def map_tasks(self, first: int = 0, last: int | None = None) -> Iterable[MapTask]:
        """The tasks of the splits first … last - 1, in input order."""
        heads = self.maps if last is None and not first else self.maps[first:last]
        return _with_parts(heads) if self.is_divided else heads

    @property
    def is_divided(self) -> bool:
        """Whether any split has several tasks."""
        return bool(self._parts)

    @property
    def is_single(self) -> bool:
        """Whether one map task has the whole input, and also reduces."""
        must_shuffle = self.reduces_per_slot or self.reduce_planned or self.stage.number
        return self.maps_total == 1 and not must_shuffle and self._cache is None

    def room_for_parts(self, task: MapTask, *, with_samples: bool = True) -> int:
        """How many more tasks a map task's input records can be divided into. The sizes of all
        their partitions must fit in memory, and their wins in one shard of the ring's ledger."""
        counters = sum(10 + len(name) for name in self.tally.counters)
        win_bytes = WIN_BYTES + SIZE_BYTES * self.partitions + counters + self.tally.step_bytes_max
        if self.stage.is_map_only:
            win_bytes += KEPT_BYTES if with_samples else KEPT_BYTES // 2
        of_shard = SHARD_BYTES_MAX // win_bytes - self._parts_in_shard[self._shard_of(task)]
        of_memory = DIVIDED_CELLS_MAX // self.partitions - self.maps_total
        return max(0, min(of_shard - maps_per_shard(self.partitions), of_memory))

    def _shard_of(self, task: MapTask) -> int:
        return task.index // maps_per_shard(self.partitions)

    def part(self, task: MapTask, at: int, kept_bytes: int) -> MapTask:
        """Cut a map task that is not committed before input record ``at`` of its split. Returns the
        new task for the rest."""
        rest = task.divide(at, kept_bytes)
        self._parts[rest.index, rest.first] = rest
        self._parts_in_shard[self._shard_of(task)] += 1
        self.maps_missing += 1
        self.maps_total += 1
        return rest

    def part_of(self, split: int, first: int, last: int | None) -> MapTask | None:
        """The task for exactly these input records of a split, cut from a larger one if necessary.
        None if they are in several tasks, or in a task that has begun or is done."""
        if not 0 <= split < len(self.maps):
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
        """Create the reduce tasks from the measured map outputs; none if there are no pairs."""
        self.plan_wide_cuts(slots)
        per_slot = 0 if self.stage.begins_small else self.reduces_per_slot
        self.cut_reduce(self._choose_cuts(slots, per_slot))

    def plan_wide_cuts(self, slots: int) -> None:
        """Choose the reduce tasks that a job which begins small gets if its keys prove slow."""
        if self.stage.begins_small and self.reduces_per_slot and slots > 1:
            self._wide_cuts = self._choose_cuts(slots, self.reduces_per_slot)

    def _choose_cuts(self, slots: int, per_slot_min: int) -> tuple[int, ...]:
        useful = reduce_tasks_max(sum(self.partition_bytes), slots, len(self.maps))
        ranges = group_partitions(self.partition_bytes, max(useful, per_slot_min * slots))
        return tuple(last for _, last in ranges)

    def _wide_cuts_between(self, first: int, last: int) -> tuple[int, ...]:
        cuts = self._wide_cuts
        return cuts[bisect_right(cuts, first) : bisect_right(cuts, last - 1)]

    def divide_reduce(self, task: ReduceTask, at: int) -> list[ReduceTask]:
        """Let a task that is not committed end before partition ``at``. Returns the new tasks for
        the rest, largest first. They get new numbers, so that all other tasks keep theirs."""
        ends = (*self._wide_cuts_between(at, task.last), task.last)
        rest = [
            ReduceTask(index, first=first, last=last)
            for index, (first, last) in enumerate(pairwise((at, *ends)), len(self.finals))
        ]
        task.last = at
        self.cuts = (*self.cuts[: task.index], at, *self.cuts[task.index + 1 :], *ends)
        self.finals += rest
        self.finals_missing += len(rest)
        return sorted(rest, key=self.size_bytes, reverse=True)

    def cut_reduce(self, cuts: tuple[int, ...]) -> None:
        """Create the reduce tasks whose partitions end here. Each starts at the next lower cut."""
        self.cuts = cuts
        starts = {last: first for first, last in pairwise((0, *sorted(cuts)))}
        self.finals = [
            ReduceTask(index, first=starts[last], last=last) for index, last in enumerate(cuts)
        ]
        self.replaced = cuts.count(0)
        for task in self.finals[: self.replaced]:
            task.replaced()
        self.finals_missing = len(self.finals) - self.replaced
        self.reduce_planned = True

    def repartition_reduces(self, slots: int) -> bool:
        """Divide the partitions among more reduce tasks, so that slow keys use all slots.

        Returns False if that gives no more tasks, or if one has ended or failed. The old tasks keep
        their numbers and lose their partitions, so that no attempt can be taken for one at a new
        task, even by another master.
        """
        tasks = self.finals[self.replaced :]
        if self.maps_missing or any(task.winner or task.endings for task in tasks):
            return False
        ranges = group_partitions(self.partition_bytes, PARTITIONS_PER_SLOT * slots)
        if len(ranges) <= len(tasks):
            return False
        self.cut_reduce((0,) * len(self.finals) + tuple(last for _, last in ranges))
        return True

    def finals_in_order(self) -> list[FinalTask]:
        """The tasks that form the result, in the order in which to start them: largest first."""
        sizes = self.partition_bytes

        def size(task: FinalTask) -> int:
            return sum(sizes[task.first : task.last]) if isinstance(task, ReduceTask) else 0

        return sorted(self.finals, key=size, reverse=True)

    def work(self, task: Task, patience_s: float = math.inf) -> Work:
        """The work of an attempt at the task, as of now. ``patience_s``: see WholeWork."""
        if isinstance(task, ReduceTask):
            sources = self._sources(task.first, task.last)
            work = ReduceWork.of(task.first, task.last, self.partitions, sources)
            return replace(work, is_divisible=bool(self._wide_cuts_between(task.first, task.last)))
        assert isinstance(task, MapTask)
        split = self.splits[task.index]
        input_ = bisect_right(self.stage.input_ends or self._input_ends, task.index)
        if self.is_single:
            return WholeWork(split, patience_s, self.partitions, input_)
        part = task.first, task.last, patience_s, task.settled
        feed = input_ if self.stage.input_ends else 0  # a job's inputs are one feed of the cache
        cache = None if self._cache is None else self._cache.work(task, feed)
        return MapWork(split, self.partitions, self.bounds, *part, input_, cache)

    def _sources(self, first: int, last: int) -> Iterable[Source]:
        for task in self.map_tasks():
            source = task.output.source(first, last) if task.output else None
            if source is not None:
                yield source

    def final_tally(self, parts: Sequence[OutputPart] | None) -> Tally:
        """The tally at the end of the stage, whose output is ``parts``; None if it has failed."""
        tally = self.tally.final()
        earlier = self.stage.earlier
        records_skipped = tally.records_skipped - earlier.records_skipped
        if self.stage.has_default:
            tally = replace(tally, defaults=earlier.defaults + records_skipped)
        splits = self.splits
        unplanned = sum(
            file.size_bytes for one in splits if isinstance(one, UnreadFiles) for file in one.files
        )
        if unread_bytes := unplanned + self.tally.unread_bytes:
            share = unread_bytes / (unplanned + sum(map(get_split_bytes, splits)))
            tally = replace(tally, unread_share=max(share, tally.unread_share))
        has_items = self.stage.saved_items or any(part.records for part in parts or ())
        if parts is None or tally.total_loss or has_items:
            return tally
        if tally.keys_skipped > earlier.keys_skipped and not self.keys:
            return replace(tally, total_loss="keys")
        if records_skipped and records_skipped >= self.records:
            return replace(tally, total_loss="records")
        return replace(tally, total_loss="items") if records_skipped else tally

    def size_bytes(self, task: Task) -> int:
        """How many bytes an attempt at the task reads."""
        if isinstance(task, ReduceTask):
            return sum(self.partition_bytes[task.first : task.last])
        return task.size_bytes if isinstance(task, MapTask) else 0

    def fits(self, task: Task, outcome: Outcome) -> bool:
        """Whether an attempt at the task can have this outcome."""
        if isinstance(task, MapTask) and isinstance(outcome, MapOutput):
            if (outcome.kept is not None) != self.stage.is_map_only:
                return False
            if len(outcome.stored_sizes) not in (0, self.partitions):
                return False
            return len(outcome.sizes) == self.partitions and min(outcome.sizes) >= 0
        may_reduce = self.is_single or not isinstance(task, MapTask)
        return may_reduce and isinstance(outcome, ReduceOutput)

    def commit(
        self, task: Task, winner: AttemptId, node: Member, output: MapOutput | ReduceOutput
    ) -> Task:
        """Make this attempt's output count. ``output`` fits the task.

        Returns the task, or the one that replaces it if a map task has also reduced.
        """
        if isinstance(task, MapTask) and isinstance(output, ReduceOutput):
            task = self._promote_to_whole(task)
        task.step(TaskStep.COMMITTED)
        task.winner = winner
        task.held = None
        tally = self.tally.add(task.phase, task.rank, output.tally)
        if isinstance(task, MapTask) and isinstance(output, MapOutput):
            task.output = StoredOutput(node, output, tally)
            task.settled = True
            task.lost = None
            self.partition_bytes = list(map(add, self.partition_bytes, output.sizes))
            self.maps_missing -= 1
            self.records += output.counts.records_in
        elif isinstance(task, FinalTask) and isinstance(output, ReduceOutput):
            task.part = output.part
            task.tally = tally
            task.winner_node, task.counts = node, output.counts
            self.keys += output.part.records
            if isinstance(task, WholeTask):
                self.records += output.counts.records_in
            self.finals_missing -= 1
        return task

    def _promote_to_whole(self, task: MapTask) -> WholeTask:
        """Replace the job's only map task, which has also reduced, by the job's only final task."""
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
        self.tally.take_back(task.phase, task.place, output.tally)
        self.records -= output.counts.records_in
        self.partition_bytes = list(map(sub, self.partition_bytes, output.sizes()))
        self.maps_missing += 1
        return output

    def needs(self, task: MapTask) -> bool:
        """Whether an uncommitted reduce task needs bytes of this committed output."""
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
        """The task of this attempt, or None if there is none."""
        if attempt.stage != self.stage.number:
            return None
        return self.task_at(attempt.phase, attempt.task, attempt.first)

    def task_at(self, phase: str, index: int, first: int = 0) -> Task | None:
        """The task with this number. ``first``: the first input record of a map task."""
        if first and phase == MapTask.phase:
            return self._parts.get((index, first))
        tasks = self.maps if self.maps and phase == MapTask.phase else self.finals
        if not 0 <= index < len(tasks):
            return None
        task = tasks[index]
        return task if task.phase == phase else None

    def is_winner(self, attempt: AttemptId) -> bool:
        """Whether the attempt has ended with an output that counts, as far as the ledger can tell.
        An attempt that has won with a piece can still run."""
        task = self.task_of(attempt)
        return task is not None and task.winner == attempt and not self.stage.can_have_pieces

    def parts(self) -> tuple[OutputPart, ...]:
        """The parts of the result, in order."""
        # The client joins the small files of one split.
        has_divided_files = self.is_divided and any(kept.part.form for kept in self._kept())
        if self.stage.streams or has_divided_files:
            return tuple(part_with_span(task) for task in self.map_tasks() if task.output)
        if self.stage.is_map_only:
            return tuple(kept.part for kept in self._kept())
        tasks = sorted(self.finals[self.replaced :], key=lambda task: task.rank)
        return tuple(task.part for task in tasks if task.part is not None)

    def samples(self) -> tuple[OutputPart, ...]:
        """The samples of the keys in these parts, if the map tasks have taken any."""
        return tuple(kept.sample for kept in self._kept() if kept.sample is not None)

    def _kept(self) -> list[KeptOutput]:
        return [task.output.kept for task in self.map_tasks() if task.output and task.output.kept]


def part_with_span(task: MapTask) -> OutputPart:
    """Return the part of a committed task, with the place of its records in the input."""
    assert task.output is not None
    assert task.output.kept is not None
    end = 0 if task.following is None else task.following.first
    span = PartSpan(task.index, task.first, end)
    return replace(task.output.kept.part, span=span)


def _with_parts(heads: Iterable[MapTask]) -> Iterator[MapTask]:
    """The first tasks of splits, each followed by the other tasks of its split."""
    for head in heads:
        task: MapTask | None = head
        while task is not None:
            yield task
            task = task.following
