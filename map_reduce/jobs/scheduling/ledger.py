"""Keeps the state of a job's tasks, their outputs, and the sizes of the partitions.

The ledger decides nothing: the scheduler decides, and the ledger keeps the counts that make its
questions cheap. A copy in the ring lets another master continue.

**Partitions and reduce tasks.** The number of partitions is fixed before the first map task starts,
when the distribution of the keys is unknown. So there are many small partitions. Reduce tasks are
cut when all map output is measured. Each gets neighbouring partitions, so its share of a map output
is one range of bytes. The cuts are placed so that the tasks are about equally large, however skewed
the keys are.

    partitions   |▁|▁|▃|▁|█████|▁|▁|▂|▂|▁|▁|▁|       bytes measured
    reduce tasks |   0   |  1  |   2   |   3   |      contiguous, evened out

A single large partition cannot be cut: it gets its own task, and the others share the remaining
tasks.

**Committing** (:class:`Commits`). The first successful attempt of a task counts at once for this
master. But nothing that other nodes can see may follow from it until the copy contains it: another
master reads that, and could choose differently. So

- a reduce task is given out only when the copy contains all map outputs that it reads, and the
  cut that it is part of;
- the end is announced only when it is in the job's record;
- map tasks are given out without waiting, since they depend on no committed results.

One batch is written at a time while the next one collects. A batch is *due* when something waits
for it, after ``GATHER_S``, or when it is large. So a short job writes once or twice in all, and a
long phase now and then. If a master is lost before it writes a batch, the results are not lost: the
nodes that made them report them to the next master.

The batch also contains what failed attempts have shown about a task, so that an input record that
kills its worker does not do so again for each new master. Nothing waits for this part. If it is
lost, or left out for lack of room, the next master finds it out again.

**Restoring.** Committed tasks stay committed, even if the new master would have chosen other
attempts. A committed map output is made again if a reduce task still needs it and its node is no
longer listed, or the node says that it does not have it. Attempts that nodes say they run are in
flight, even if they have ended meanwhile: their ends are about to be reported. Knowledge from
failed attempts is restored as far as it was written.

The division of splits into several tasks is not written itself. It follows from the input records
of committed tasks and running attempts. All input records between those become one task, which can
be divided again.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, pairwise
from operator import add, sub

from map_reduce.errors import ProtocolError
from map_reduce.jobs.scheduling.stored import (
    SHARD_BYTES_MAX,
    WIN_BYTES,
    maps_per_shard,
)
from map_reduce.jobs.scheduling.tasks import (
    FinalTask,
    JobPhase,
    MapTask,
    ReduceTask,
    StoredOutput,
    Task,
    TaskState,
    TaskStep,
    WholeTask,
)
from map_reduce.messages import (
    BAD_RECORDS_KEPT_MAX,
    COUNT_MAX,
    COUNTERS_MAX,
    STACKS_MAX,
    AttemptId,
    BadRecord,
    Counts,
    JobSpec,
    MapOutput,
    MapWork,
    Outcome,
    OutputPart,
    Progress,
    ReduceOutput,
    ReduceWork,
    Source,
    Split,
    Tally,
    WholeWork,
    Work,
    path_of,
    records_of,
    size_bytes_of,
)
from map_reduce.messages.identifiers import Member

PARTITIONS_PER_SLOT = 8

PARTITION_INPUT_BYTES = 16 << 20
"""At least one partition for this much input."""

PARTITIONS_MAX = 4096

CELLS_MAX = 1 << 24
"""The limit of splits x partitions. The scheduler keeps 8 bytes for each."""

PARTED_CELLS_MAX = 2 * CELLS_MAX
"""The same limit if splits with slow input records were divided into several tasks."""

REDUCE_TASKS_PER_SLOT = 2

REDUCE_TASK_BYTES_MIN = 1 << 20
"""Smaller tasks are not worthwhile."""

LONG_REDUCE_TASKS_PER_SLOT = 4
"""More tasks, if each is still long: then slots wait less for the last ones."""

LONG_REDUCE_TASK_BYTES, LONG_BYTES_PER_MAP = 8 << 20, 256 << 10
"""A long task's size in all, and from each map output: each of these costs the master time."""

REDUCE_TASK_BYTES_MAX = 256 << 20
"""Larger tasks are cut further if the partitions allow it, whatever the number of slots. So tasks
end long before their time limit, and little is lost with each."""


def partitions_for(splits: int, slots: int, input_bytes: int) -> int:
    """The number of partitions of a job.

    ``input_bytes`` is 0 if unknown.
    """
    if not splits:
        return 1
    wanted = max(PARTITIONS_PER_SLOT * slots, -(-input_bytes // PARTITION_INPUT_BYTES))
    return max(1, min(wanted, PARTITIONS_MAX, CELLS_MAX // splits))


def check_cut(splits: int, partitions: int) -> None:
    """Raise ProtocolError if the scheduler would need too much memory for this many partitions."""
    if not (1 <= partitions <= PARTITIONS_MAX and splits * partitions <= max(CELLS_MAX, splits)):
        raise ProtocolError(f"no job has {partitions} partitions for each of {splits} splits")


def reduce_tasks_max(total_bytes: int, slots: int, maps: int = 1) -> int:
    """The largest useful number of reduce tasks for this many bytes from so many map tasks."""
    long_bytes = max(LONG_REDUCE_TASK_BYTES, maps * LONG_BYTES_PER_MAP)
    long_ones = total_bytes // long_bytes // max(1, slots)
    per_slot = max(REDUCE_TASKS_PER_SLOT, min(long_ones, LONG_REDUCE_TASKS_PER_SLOT))
    wanted = max(per_slot * slots, -(-total_bytes // REDUCE_TASK_BYTES_MAX))
    worthwhile = -(-total_bytes // REDUCE_TASK_BYTES_MIN)
    if slots < worthwhile < REDUCE_TASKS_PER_SLOT * slots:
        return slots  # with a few more, most slots would wait for the last ones
    return max(1, min(wanted, worthwhile))


def group_partitions(sizes: Sequence[int], tasks_max: int) -> tuple[tuple[int, int], ...]:
    """Cut partitions 0 … len(sizes) - 1 into at most ``tasks_max`` ranges (first, last + 1).

    The ranges follow one another and leave nothing out. Of the ranges with more than one non-empty
    partition, the largest is as small as possible. There are no ranges if all sizes are 0.
    """
    if not any(sizes):
        return ()
    low, high = 1, sum(sizes)
    while low < high:
        capacity = (low + high) // 2
        if len(_fill(sizes, capacity)) <= tasks_max:
            high = capacity
        else:
            low = capacity + 1
    return tuple(_fill(sizes, low))


def _fill(sizes: Sequence[int], capacity: int) -> list[tuple[int, int]]:
    """The fewest ranges that have at most ``capacity`` bytes or one non-empty partition each."""
    ranges: list[tuple[int, int]] = []
    first = held = 0
    for index, size in enumerate(sizes):
        if held and size and held + size > capacity:
            ranges.append((first, index))
            first = index
            held = 0
        held += size
    ranges.append((first, len(sizes)))
    return ranges


# ------------------------------------------------------------------ the ledger


SIZE_BYTES = 4
"""The approximate size of one partition's size in a record."""


class Ledger:
    """The state of one job's tasks. Empty until :meth:`cut`. Attributes are for reading."""

    def __init__(self) -> None:
        self.partitions = 0
        self.bounds = b""  # the key ranges that are the partitions, for workers
        self.maps: list[MapTask] = []  # the first task of each split; see map_tasks()
        self.maps_total = 0
        self.finals: list[FinalTask] = []  # the tasks whose outputs form the result
        self.maps_missing = 0  # map tasks that are not committed
        self.finals_missing = 0
        self.reduce_planned = False
        self.reduces_per_slot = 0  # at least so many reduce tasks for each slot; 0: any number
        self.replaced = 0  # reduce tasks that have no partitions any more
        self.cuts: tuple[int, ...] = ()  # the ends of the reduce tasks' ranges
        self.partition_bytes: list[int] = []  # in all map outputs that count
        self.tally = JobTally()  # of all attempts that count
        self.records = 0  # input records mapped by attempts that count
        self.keys = 0  # keys reduced by attempts that count
        self._splits: tuple[Split, ...] = ()
        self._parts: dict[tuple[int, int], MapTask] = {}  # tasks that begin inside a split
        self._parts_in_shard: Counter[int] = Counter()

    def cut(self, spec: JobSpec) -> None:
        """Create the first tasks of a job: one for each split."""
        splits = spec.splits
        self.bounds = spec.bounds
        self.partitions = spec.partitions
        self._splits = splits
        self.maps = [
            MapTask(
                index,
                size_bytes=size_bytes_of(split),
                records=records_of(split),
                readers_only=bool(path_of(split)),
            )
            for index, split in enumerate(splits)
        ]
        self.maps_missing = self.maps_total = len(splits)
        self.partition_bytes = [0] * self.partitions

    def map_tasks(self, first: int = 0, last: int | None = None) -> Iterable[MapTask]:
        """The tasks of the splits first … last - 1, in input order."""
        heads = self.maps if last is None and not first else self.maps[first:last]
        return _with_parts(heads) if self.is_parted else heads

    @property
    def is_parted(self) -> bool:
        """Whether any split has several tasks."""
        return bool(self._parts)

    @property
    def is_single(self) -> bool:
        """Whether one map task has the whole input, and also reduces."""
        return self.maps_total == 1 and not (self.reduces_per_slot or self.reduce_planned)

    def room_for_parts(self, task: MapTask) -> int:
        """How many more tasks a map task's input records can be divided into. The sizes of all
        their partitions must fit in memory, and their wins in one shard of the ring's ledger."""
        counters = sum(10 + len(name) for name in self.tally.counters)
        win_bytes = WIN_BYTES + SIZE_BYTES * self.partitions + counters
        of_shard = SHARD_BYTES_MAX // win_bytes - self._parts_in_shard[self._shard_of(task)]
        of_memory = PARTED_CELLS_MAX // self.partitions - self.maps_total
        return max(0, min(of_shard - maps_per_shard(self.partitions), of_memory))

    def _shard_of(self, task: MapTask) -> int:
        return task.index // maps_per_shard(self.partitions)

    def part(self, task: MapTask, at: int, kept_bytes: int) -> MapTask:
        """Cut a map task that is not committed before input record ``at`` of its split. Returns the
        new task for the rest."""
        rest = task.parted(at, kept_bytes)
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
        sizes = self.partition_bytes
        useful = reduce_tasks_max(sum(sizes), slots, len(self.maps))
        tasks_max = max(useful, self.reduces_per_slot * slots)
        ranges = group_partitions(sizes, tasks_max)
        self.cut_reduce(tuple(last for _, last in ranges))

    def cut_reduce(self, cuts: tuple[int, ...]) -> None:
        """Create the reduce tasks whose ranges of partitions end here; the first starts at 0."""
        self.cuts = cuts
        self.finals = [
            ReduceTask(index, first=first, last=last)
            for index, (first, last) in enumerate(pairwise((0, *cuts)))
        ]
        self.replaced = cuts.count(0)
        for task in self.finals[: self.replaced]:
            task.replaced()
        self.finals_missing = len(self.finals) - self.replaced
        self.reduce_planned = True

    def cut_again(self, slots: int) -> bool:
        """Replace the reduce tasks by as many as can be of use, because keys are slow.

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
            return ReduceWork.of(task.first, task.last, self.partitions, sources)
        assert isinstance(task, MapTask)
        split = self._splits[task.index]
        if self.is_single:
            return WholeWork(split, patience_s, self.partitions)
        part = task.first, task.last
        return MapWork(split, self.partitions, self.bounds, *part, patience_s, task.settled)

    def _sources(self, first: int, last: int) -> Iterable[Source]:
        for task in self.map_tasks():
            source = task.output.source(first, last) if task.output else None
            if source is not None:
                yield source

    def size_bytes(self, task: Task) -> int:
        """How many bytes an attempt at the task reads."""
        if isinstance(task, ReduceTask):
            return sum(self.partition_bytes[task.first : task.last])
        return task.size_bytes if isinstance(task, MapTask) else 0

    def fits(self, task: Task, outcome: Outcome) -> bool:
        """Whether an attempt at the task can have this outcome."""
        if isinstance(task, MapTask) and isinstance(outcome, MapOutput):
            return len(outcome.sizes) == self.partitions and min(outcome.sizes) >= 0
        may_reduce = self.is_single or not isinstance(task, MapTask)
        return may_reduce and isinstance(outcome, ReduceOutput)

    def commit(
        self, task: Task, winner: AttemptId, node: Member, made: MapOutput | ReduceOutput
    ) -> Task:
        """Make this attempt's output count. ``made`` fits the task.

        Returns the task, or the one that replaces it if a map task has also reduced.
        """
        if isinstance(task, MapTask) and isinstance(made, ReduceOutput):
            task = self._done_at_once(task)
        task.step(TaskStep.COMMITTED)
        task.winner = winner
        tally = self.tally.add(task.phase, task.place, made.tally)
        if isinstance(task, MapTask) and isinstance(made, MapOutput):
            task.output = StoredOutput(node, made.name, made.sizes, made.counts, tally)
            task.settled = True
            self.partition_bytes = list(map(add, self.partition_bytes, made.sizes))
            self.maps_missing -= 1
            self.records += made.counts.records_in
        elif isinstance(task, FinalTask) and isinstance(made, ReduceOutput):
            task.part, task.tally = made.part, tally
            task.winner_node, task.counts = node, made.counts
            self.keys += made.part.records
            if isinstance(task, WholeTask):
                self.records += made.counts.records_in
            self.finals_missing -= 1
        return task

    def _done_at_once(self, task: MapTask) -> WholeTask:
        """Replace the job's only map task, which has also reduced, by the job's only final task."""
        whole = WholeTask(task.index, task.state, attempts_begun=task.attempts_begun)
        whole.endings, whole.known_bad, whole.losses = task.endings, task.known_bad, task.losses
        self.maps, self.maps_missing, self.maps_total = [], 0, 0
        self.finals, self.finals_missing = [whole], 1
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
        task.step(TaskStep.OUTPUT_LOST)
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
        task = self.task_of(attempt)
        return task is not None and task.winner == attempt

    def parts(self) -> tuple[OutputPart, ...]:
        tasks = self.finals[self.replaced :]
        return tuple(task.part for task in tasks if task.part is not None)


def _with_parts(heads: Iterable[MapTask]) -> Iterator[MapTask]:
    """The first tasks of splits, each followed by the other tasks of its split."""
    for head in heads:
        task: MapTask | None = head
        while task is not None:
            yield task
            task = task.following


# ----------------------------------------------------------------------
# Counters and left-out input records of a job's user code, summed over the attempts that count.
#
# A task's tally is added when the task is committed, and subtracted when its output is lost. So
# each committed task is counted exactly once.


PlaceInJob = tuple[int, int]
"""A task within its phase. For a map task: its split and its first input record there."""

STACKS_HEARD_MAX = 5000
"""Limits the profile of a job, and so its master's memory."""


class JobTally:
    """Sums of tallies. Attributes are for reading.

    Keeps the left-out input records that arrive first, and shows them in task order. The profile is
    summed over all attempts that this master has heard of, whether they count or not.
    """

    def __init__(self) -> None:
        self._stacks: dict[str, float] = {}
        self.counters: dict[str, int] = {}
        self.records_skipped = 0
        self.keys_skipped = 0
        self._names: dict[str, str] = {}  # so that each name is in memory only once
        self._tasks_counting: dict[str, int] = {}  # how many committed tasks have used each counter
        self._kept: dict[tuple[str, PlaceInJob], tuple[BadRecord, ...]] = {}
        self._room = BAD_RECORDS_KEPT_MAX

    @property
    def skipped(self) -> int:
        return self.records_skipped + self.keys_skipped

    def add(self, phase: str, task: PlaceInJob, tally: Tally) -> Tally:
        """Add a task's tally. Returns what to subtract if its output is lost.

        The returned tally takes little memory: names are shared, and it has no input records.
        """
        counters = []
        for told, count in tally.counters:
            name = self._names.setdefault(told, told)
            self.counters[name] = self.counters.get(name, 0) + count
            self._tasks_counting[name] = self._tasks_counting.get(name, 0) + 1
            counters.append((name, count))
        for stack, seconds in tally.stacks:
            if stack in self._stacks or len(self._stacks) < STACKS_HEARD_MAX:
                self._stacks[stack] = self._stacks.get(stack, 0.0) + seconds
        self.records_skipped += tally.records_skipped
        self.keys_skipped += tally.keys_skipped
        if kept := tally.skipped[: self._room]:
            self._kept[phase, task] = kept
            self._room -= len(kept)
        return Tally(tuple(counters), tally.records_skipped, tally.keys_skipped)

    def whole(self, phase: str, task: PlaceInJob, tally: Tally) -> Tally:
        """The task's tally with its kept input records. ``tally`` is what :meth:`add` returned."""
        kept = self._kept.get((phase, task), ())
        return Tally(tally.counters, tally.records_skipped, tally.keys_skipped, kept)

    def take_back(self, phase: str, task: PlaceInJob, tally: Tally) -> None:
        """Subtract the tally of a lost output. ``tally`` is what :meth:`add` returned."""
        for name, count in tally.counters:
            self.counters[name] -= count
            self._tasks_counting[name] -= 1
            if not self._tasks_counting[name]:
                del self.counters[name], self._tasks_counting[name], self._names[name]
        self.records_skipped -= tally.records_skipped
        self.keys_skipped -= tally.keys_skipped
        self._room += len(self._kept.pop((phase, task), ()))

    def too_much(self) -> str:
        """Say which counter is too large or one too many, or return ""."""
        if len(self.counters) > COUNTERS_MAX:
            some = ", ".join(map(repr, islice(self.counters, 5)))
            return f"the job has more than {COUNTERS_MAX} counters, among them {some}"
        for name, count in self.counters.items():
            if not -COUNT_MAX <= count <= COUNT_MAX:
                return f"the counter {name!r} is too large: a counter has 62 bits"
        return ""

    def shown(self) -> Tally:
        """The sums, as one tally for a message."""
        kept = chain.from_iterable(self._kept[task] for task in sorted(self._kept))
        counters = tuple(sorted(self.counters.items()))
        stacks = sorted(self._stacks.items(), key=lambda item: -item[1])[:STACKS_MAX]
        left_out = self.records_skipped, self.keys_skipped, tuple(kept)
        return Tally(counters, *left_out, tuple(stacks))


# ----------------------------------------------------------------------
# The progress of a job, in numbers that never go down.
#
# A task that runs again subtracts what it had counted. Users see the highest value so far: the
# number stands still until the lost work has been repeated.


class ProgressCount:
    """Counts progress. ``records`` (input records) and ``input_bytes`` include those in flight."""

    def __init__(self, input_bytes_total: int, started_s: float) -> None:
        self.records = 0
        self.input_bytes = 0
        self.attempts_failed = 0
        self._input_bytes_total = input_bytes_total
        self._started_s = started_s
        self._ended_s: float | None = None
        self._shown = Progress(input_bytes_total=input_bytes_total)

    def add(self, counts: Counts) -> None:
        self.records += counts.records_in
        self.input_bytes += counts.bytes_in

    def take_back(self, counts: Counts) -> None:
        self.records -= counts.records_in
        self.input_bytes -= counts.bytes_in

    def close(self, now_s: float) -> None:
        """Stop the clock when the job ends."""
        self._ended_s = now_s

    def show(self, phase: JobPhase, ledger: Ledger, now_s: float) -> Progress:
        maps, finals = ledger.maps_total, len(ledger.finals) - ledger.replaced
        mapped, reduced = maps - ledger.maps_missing, finals - ledger.finals_missing
        if not maps:  # the one task that does both is shown as a map task
            maps, mapped, finals, reduced = finals, reduced, 0, 0
        shown, total = self._shown, self._input_bytes_total
        input_bytes = min(self.input_bytes, total) if total else self.input_bytes
        if maps > shown.map_tasks_total > 0:  # tasks were divided: progress must not drop
            input_bytes = max(input_bytes, total * shown.map_tasks_done // shown.map_tasks_total)
        if 0 < mapped == maps:
            input_bytes = max(input_bytes, total)
        elapsed_s = (now_s if self._ended_s is None else self._ended_s) - self._started_s
        self._shown = Progress(
            phase=phase.value,
            map_tasks_done=max(shown.map_tasks_done, mapped),
            map_tasks_total=maps,
            reduce_tasks_done=max(shown.reduce_tasks_done, reduced),
            reduce_tasks_total=finals,
            records=max(shown.records, self.records),
            input_bytes_done=max(shown.input_bytes_done, input_bytes),
            input_bytes_total=total,
            attempts_failed=self.attempts_failed,
            elapsed_s=max(shown.elapsed_s, elapsed_s),
        )
        return self._shown
