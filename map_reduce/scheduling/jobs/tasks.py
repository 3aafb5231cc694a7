"""Defines the objects that a scheduler keeps for a job's tasks.

A task has attempts in flight, and each attempt is on a node. Only the scheduler changes them. There
can be 100,000 tasks, so fields that few of them need (endings, nodes to avoid) take no memory in
the others.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable, Mapping
from itertools import accumulate, islice, pairwise
from typing import ClassVar, NamedTuple

import msgspec

from map_reduce.messages import (
    AttemptId,
    CallLimits,
    Counts,
    MapOutput,
    OutputPart,
    ReduceOutput,
    Running,
    SideInput,
    Source,
    Suspect,
    Tally,
)
from map_reduce.messages.identifiers import Member
from map_reduce.messages.work import Unconfirmed
from map_reduce.scheduling.jobs.bad_record_evidence import NO_EVIDENCE, Evidence
from map_reduce.scheduling.jobs.states import (
    FINAL_TASK_TRANSITIONS,
    MAP_TASK_TRANSITIONS,
    TaskState,
    TaskStep,
    next_state,
)
from map_reduce.scheduling.jobs.stored_state import Ending

SLOW_LAG = 2.0
"""A node is slow if its tasks take this many times the expected time."""

REST_S_MIN = 0.25

REST_S_MAX = 5.0


class StageTasks(NamedTuple):
    """What a scheduler has to know of its stage, besides the splits in its specification.

    Attributes:
        input_ends: for each input of the stage, the index after its last split.
        earlier: the tally of all earlier stages.
        calls: the limits of its calls, if it has any.
        label: the number under which people see it; 0 if there is none.
        is_intermediate: whether its output can have fewer copies, or stay in an engine. Only later
            stages read such an output.
        streams, has_loop, begins_small: as in ``StagePlan``.
        step_items: the number of items of its step, if it gets only the different ones; else 0.
        saved_items: how many of its items the reduce tasks before it have saved already.
        has_default: as in ``Stage``.
        batched_items: the items in its records, or 0 if unknown; None unless these are batches.
    """

    number: int = 0
    is_map_only: bool = False
    records_at_a_time: int = 1
    input_ends: tuple[int, ...] = ()
    side_inputs: tuple[SideInput, ...] = ()
    earlier: Tally = Tally()
    calls: CallLimits | None = None
    label: int = 0
    is_intermediate: bool = False
    reduces_quickly: bool = False
    streams: bool = False
    has_loop: bool = False
    step_items: int = 0
    begins_small: bool = False
    saved_items: int = 0
    has_default: bool = False
    batched_items: int | None = None

    @property
    def can_have_pieces(self) -> bool:
        """Whether its attempts can hand over pieces of their output while they run."""
        is_concurrent = self.calls is not None and self.calls.concurrency > 0
        return self.streams and is_concurrent and self.records_at_a_time == 1


NO_STAGE = StageTasks()


class Attempt(msgspec.Struct, eq=False):
    """An attempt in flight: sent to a node, and neither ended nor given up."""

    id: AttemptId
    task: Task
    node: NodeState
    heard_s: float  # when it was sent, or last named in a heartbeat
    size_bytes: int = 0  # of its input
    since_s: float = 0.0  # when it got its slot, or while it waits for one, when it was sent
    waits: bool = False  # for a slot of its node, as far as this job uses them
    # When its node last said that it waits behind attempts of other jobs, or 0.0
    behind_others_s: float = 0.0
    slot: int = 0  # of its node, if it does not wait
    backup: bool = False  # started besides another attempt
    taken: bool = False
    counts: Counts = Counts()  # so far; always empty for reduce tasks
    bytes_done: int = 0
    progressed_s: float = 0.0  # when bytes_done last grew
    piece_bytes: int = 0  # of the input of its committed pieces
    piece_skips: int = 0  # the items that have failed in these
    piece_items: int = 0  # and all their items
    report: Running | None = None  # the latest one
    slots_offered: int = 0  # how many can share its records; 0 until it is told of idle slots

    @property
    def is_queued(self) -> bool:
        """Whether it waits for a slot, behind attempts of its own job or of others."""
        return self.waits or self.behind_others_s > 0


class HeldOutput(NamedTuple):
    """An output that counts only if probes confirm its doubtful records
    (``bad_record_evidence.py``)."""

    attempt: Attempt
    output: MapOutput | ReduceOutput
    unconfirmed: Unconfirmed

    @property
    def doubtful(self) -> tuple[int, ...]:
        """The identifiers of its doubtful records."""
        return self.unconfirmed.failed.doubtful


class Task(msgspec.Struct, eq=False):
    """The common fields of all kinds of tasks."""

    phase: ClassVar[str]
    transitions: ClassVar[Mapping[TaskState, Mapping[TaskStep, TaskState]]]

    index: int
    state: TaskState = TaskState.PENDING
    attempts: tuple[Attempt, ...] = ()  # in flight
    attempts_begun: int = 0
    moves: int = 0  # of attempts that waited behind those of other jobs
    withdrawn: int = 0  # attempts that only waited for a slot, or found no room on their node
    winner: AttemptId | None = None  # the attempt whose output counts
    endings: tuple[Ending, ...] = ()
    known_bad: tuple[Suspect, ...] = ()  # they ended attempts and are now skipped
    losses: int = 0  # attempts and outputs lost without the task's fault
    avoid: frozenset[Member] = frozenset()  # nodes that get it only if there is no other
    unfit: frozenset[Member] = frozenset()  # those of them on which it failed for a local reason
    last_crash: Suspect | None = None  # the furthest record at which one of these crashed
    evidence: Evidence = NO_EVIDENCE
    held: HeldOutput | None = None  # while it has one, all its attempts are probes
    readers_only: bool = False  # only nodes that see the job's input files can run it
    block: str = ""  # the name of the largest block that it reads
    is_repeat: bool = False  # an attempt at its input has ended without an output that counts

    def step(self, step: TaskStep) -> None:
        self.state = next_state(self.transitions, self.state, step)

    @property
    def own_endings(self) -> tuple[Ending, ...]:
        """Its endings without those from the task that it was divided from."""
        return tuple(ending for ending in self.endings if ending.attempt.first == self.place[1])

    @property
    def place(self) -> tuple[int, int]:
        """Its number and its first record, by which attempts and the ledger name it."""
        return self.index, 0

    @property
    def rank(self) -> tuple[int, int]:
        """The position of its output among those of its phase."""
        return self.place


class MapTask(Task, eq=False, kw_only=True):
    """Maps a split, or some of its input records; the output stays on the node that made it.

    There is a task for each split from the start. If input records are slow, it is divided,
    perhaps several times: it keeps the first ones, and ``following`` maps the next ones.
    """

    phase: ClassVar[str] = "map"
    transitions: ClassVar[Mapping[TaskState, Mapping[TaskStep, TaskState]]] = MAP_TASK_TRANSITIONS

    size_bytes: int  # about how much it reads
    records: int | None = None  # of its split, if known
    first: int = 0
    last: int | None = None  # it has the input records first … last - 1; None: to the end
    following: MapTask | None = None
    output: StoredOutput | None = None
    lost: LostOutput | None = None  # until it is committed again
    settled: bool = False  # it was committed once, and is no longer divided
    patience_s: float | None = None  # set if it is a long part, which is given out whole

    @property
    def place(self) -> tuple[int, int]:
        return self.index, self.first

    @property
    def end(self) -> int | None:
        """The number after its last input record, or None if unknown."""
        return self.records if self.last is None else self.last

    def bytes_before(self, at: int) -> int:
        """About how many bytes it reads before this input record; 0 if unknown."""
        end = self.end
        return 0 if end is None else self.size_bytes * (at - self.first) // max(1, end - self.first)

    def has(self, first: int, last: int | None) -> bool:
        """Whether the task has the input records first … last - 1."""
        if first < self.first:
            return False
        return self.last is None or (last is not None and last <= self.last)

    def divide(self, at: int, kept_bytes: int) -> MapTask:
        """Keep the input records before ``at``, of ``kept_bytes``. Returns a task for the others.

        Both keep what failed attempts have shown, but these count only against this task.
        """
        kept_bytes = max(0, min(kept_bytes, self.size_bytes))
        rest = MapTask(
            self.index,
            size_bytes=self.size_bytes - kept_bytes,
            records=self.records,
            first=at,
            last=self.last,
            following=self.following,
            endings=self.endings,
            known_bad=self.known_bad,
            avoid=self.avoid,
            unfit=self.unfit,
            evidence=self.evidence,
            readers_only=self.readers_only,
            block=self.block,
            is_repeat=self.is_repeat,
        )
        self.last = at
        self.following = rest
        self.size_bytes = kept_bytes
        self.held = None  # that output has the records of both
        return rest


class FinalTask(Task, eq=False):
    """A task whose output is a part of the result."""

    transitions: ClassVar[Mapping[TaskState, Mapping[TaskStep, TaskState]]] = FINAL_TASK_TRANSITIONS

    part: OutputPart | None = None
    tally: Tally = Tally()
    winner_node: Member | None = None
    counts: Counts = Counts()  # of the winner

    def replaced(self) -> None:
        """Count as done, without any output: other tasks have its partitions."""
        self.state, self.part = TaskState.COMMITTED, OutputPart(0, b"", None)
        self.winner = AttemptId("", self.phase, self.index, 0)


class ReduceTask(FinalTask, eq=False, kw_only=True):
    """Reduces neighbouring partitions. After a division, the numbers are not in their order."""

    phase: ClassVar[str] = "reduce"

    first: int
    last: int  # its partitions are first … last - 1

    @property
    def rank(self) -> tuple[int, int]:
        return self.first, 0


class WholeTask(FinalTask, eq=False):
    """The only map task of a job with one split, after it has also reduced."""

    phase: ClassVar[str] = "map"


def still_pending(tasks: Iterable[Task]) -> list[Task]:
    return [task for task in tasks if task.state is TaskState.PENDING]


class StoredOutput:
    """Where a map task's output is, and where each partition begins in it."""

    __slots__ = ("_plain_sizes", "counts", "kept", "name", "node", "offsets", "tally")

    def __init__(self, node: Member, output: MapOutput, tally: Tally) -> None:
        self.kept = output.kept  # in the ring, so it is never lost
        self.node = node
        self.name = output.name
        self.counts = output.counts
        self.tally = tally
        self.offsets = array("Q", accumulate(output.stored_sizes or output.sizes, initial=0))
        self._plain_sizes = array("Q", output.sizes) if output.stored_sizes else None

    @property
    def size_bytes(self) -> int:
        return self.offsets[-1]

    def length_bytes(self, first: int, last: int) -> int:
        return self.offsets[last] - self.offsets[first]

    def sizes(self) -> list[int]:
        """The sizes of the partitions before any compression."""
        return list(self._plain_sizes or self._lengths())

    def stored_sizes(self) -> tuple[int, ...]:
        """As in :class:`MapOutput`."""
        return self._lengths() if self._plain_sizes else ()

    def _lengths(self) -> tuple[int, ...]:
        return tuple(end - start for start, end in pairwise(self.offsets))

    def source(self, first: int, last: int) -> Source | None:
        """The place of partitions first … last - 1, or None if they are empty."""
        length = self.length_bytes(first, last)
        if not length:
            return None
        return Source(self.node.address, self.name, self.offsets[first], length)


class LostOutput(NamedTuple):
    """A map output that counted, and can count again if a restarted node finds it on its disk."""

    winner: AttemptId
    output: StoredOutput
    tally: Tally  # with its left-out input records


class NodeState(msgspec.Struct, eq=False):
    """The scheduler's knowledge of one node."""

    member: Member
    slots: int
    reader: bool  # false once it has lacked an input file
    heard_s: float  # the last heartbeat, or when it got its first attempt
    attempts: dict[AttemptId, Attempt] = msgspec.field(default_factory=dict)  # in flight
    # Tasks whose output this node has, in order
    outputs: dict[MapTask, None] = msgspec.field(default_factory=dict)
    # Names of the map outputs from before its start; False for those that have counted since
    restored: dict[str, bool] = msgspec.field(default_factory=dict)
    silent_since_s: float | None = None  # if its attempts were given up, until it is heard again
    rest_until_s: float = 0.0
    refusals: int = 0  # since it last accepted or ended an attempt
    fetches_failed: int = 0  # how often an output could not be fetched from it
    memory_bytes: int = 0  # of the processes that run its attempts, by its last report
    taken_until_s: float = 0.0  # until when other jobs are assumed to have its slots
    lag: float = 1.0  # how many times longer its tasks took lately than others
    group: int = -1  # where Nodes has it

    @property
    def is_slow(self) -> bool:
        return self.lag >= SLOW_LAG

    @property
    def load(self) -> float:
        return len(self.attempts) / self.slots

    @property
    def queued(self) -> int:
        """How many attempts wait for a slot; negative if slots are free."""
        return len(self.attempts) - self.slots

    def next_to_run(self) -> Attempt | None:
        """The attempt that has waited and now has a slot, or None."""
        newest = next(islice(self.attempts.values(), max(0, self.slots - 1), None), None)
        return newest if newest is not None and newest.waits else None

    def free_slot(self) -> int:
        """The lowest slot without an attempt."""
        taken = {attempt.slot for attempt in self.attempts.values() if not attempt.waits}
        return next(slot for slot in range(len(taken) + 1) if slot not in taken)

    def outputs_named(self, names: Collection[str]) -> list[MapTask]:
        """The tasks with these outputs: a node can keep one file for equal outputs."""
        return [task for task in self.outputs if task.output and task.output.name in names]

    def refused(self) -> float:
        """Note a refusal, or a failure to reach the node. Returns how long to leave it alone,
        longer each time. A busy node says itself when it has room again."""
        rest_s = min(REST_S_MAX, REST_S_MIN * 2.0 ** min(self.refusals, 16))
        self.refusals += 1
        return rest_s
