"""Defines a job's records, its tasks and attempts, and the scheduler's input and output.

The records' leases (``records/paxos.py``) have these payloads. A *win* says which attempt's output
counts for a task. Wins are written in **shards** of a fixed number of tasks. Shards stay small,
because each change writes a whole shard. The number follows from the specification alone, so every
reader of the ledger knows where to look.

Until the job ends, its own record contains only what must not be decided twice: how the partitions
were cut into reduce tasks. At the end it contains the outcome, and the shards are no longer needed.

**Ended jobs.** The job's record contains all that is remembered before any node learns of the end,
so every node that reads the record remembers the same. The master sends it with the end of the job,
which every node hears anyway. A node that was away later asks, in turn, the members at the
distances 1, 2, 4, 8 … from it, as in Chord. So news reaches all n nodes in about log n rounds.

**Tasks.** Only the scheduler changes tasks and attempts. There can be 100,000 tasks, so fields that
few of them need (endings, nodes to avoid) take no memory in the others.

Events go into the scheduler, and effects come out: plain values without times. What nodes report
about attempts is an event as it comes: a message.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable, Mapping
from enum import Enum
from itertools import accumulate, islice, pairwise
from typing import TYPE_CHECKING, ClassVar, NamedTuple, TypeVar

import msgspec

from map_reduce.jobs.scheduling.evidence import NO_EVIDENCE, Evidence
from map_reduce.jobs.scheduling.stored import Ending, FinalWin, JobEnd, MapWin, Shard, Trouble
from map_reduce.messages import (
    AttemptId,
    AttemptReport,
    AttemptsRunning,
    Counts,
    JobAdopted,
    OutputPart,
    Skipping,
    Source,
    Suspect,
    Tally,
    Work,
)
from map_reduce.messages.identifiers import Member

if TYPE_CHECKING:
    pass


# ----------------------------------------------------------------------
# The states of a job and of its tasks, and all transitions between them.
#
#     job      waiting ──planned──▶ map ──all_mapped──▶ reduce ──all_committed──▶ done
#                 │                  └────────────────all_committed────────────────▲
#                 └───────────────────────────────────all_committed────────────────┘
#              waiting, map, reduce ──failed──▶ failed      ──cancelled──▶ cancelled
#
#     task     pending ──started──▶ running ──committed──▶ committed
#                 ▲                    │                       │
#                 ├──all_attempts_gone─┘                       │
#                 └────────────────output_lost (map only)──────┘
#
# A job goes from map to done if its only task maps and reduces, or if the maps gave no pairs, and
# from waiting to done if it has no input. It never goes back: if the output of a map task is lost,
# the task runs again while the job is in its reduce phase.
#
# A running task can be started again: then it has a second attempt besides the first.


class JobPhase(Enum):
    """The phases of a job. The values are those of ``Progress.phase``."""

    WAITING = "waiting"
    MAP = "map"
    REDUCE = "reduce"
    DONE = "done"
    FAILED = "failed"
    CANCELLED = "cancelled"

    @property
    def ended(self) -> bool:
        return not JOB_TRANSITIONS[self]


class JobStep(Enum):
    PLANNED = "planned"
    ALL_MAPPED = "all_mapped"
    ALL_COMMITTED = "all_committed"
    FAILED = "failed"
    CANCELLED = "cancelled"


class TaskState(Enum):
    PENDING = "pending"
    RUNNING = "running"
    COMMITTED = "committed"


class TaskStep(Enum):
    STARTED = "started"
    ALL_ATTEMPTS_GONE = "all_attempts_gone"
    COMMITTED = "committed"
    OUTPUT_LOST = "output_lost"


_ENDINGS = {JobStep.FAILED: JobPhase.FAILED, JobStep.CANCELLED: JobPhase.CANCELLED}
JOB_TRANSITIONS: Mapping[JobPhase, Mapping[JobStep, JobPhase]] = {
    JobPhase.WAITING: {
        JobStep.PLANNED: JobPhase.MAP,
        JobStep.ALL_COMMITTED: JobPhase.DONE,
        **_ENDINGS,
    },
    JobPhase.MAP: {
        JobStep.ALL_MAPPED: JobPhase.REDUCE,
        JobStep.ALL_COMMITTED: JobPhase.DONE,
        **_ENDINGS,
    },
    JobPhase.REDUCE: {JobStep.ALL_COMMITTED: JobPhase.DONE, **_ENDINGS},
    JobPhase.DONE: {},
    JobPhase.FAILED: {},
    JobPhase.CANCELLED: {},
}

LAST_STEP: Mapping[JobPhase, JobStep] = {
    JobPhase.DONE: JobStep.ALL_COMMITTED,
    JobPhase.FAILED: JobStep.FAILED,
    JobPhase.CANCELLED: JobStep.CANCELLED,
}
"""The step that leads to each end."""

FINAL_TASK_TRANSITIONS: Mapping[TaskState, Mapping[TaskStep, TaskState]] = {
    TaskState.PENDING: {TaskStep.STARTED: TaskState.RUNNING},
    TaskState.RUNNING: {
        TaskStep.STARTED: TaskState.RUNNING,
        TaskStep.ALL_ATTEMPTS_GONE: TaskState.PENDING,
        TaskStep.COMMITTED: TaskState.COMMITTED,
    },
    TaskState.COMMITTED: {},
}
"""For reduce tasks and the only task of a small job: their output is stored permanently."""

MAP_TASK_TRANSITIONS: Mapping[TaskState, Mapping[TaskStep, TaskState]] = {
    **FINAL_TASK_TRANSITIONS,
    TaskState.COMMITTED: {TaskStep.OUTPUT_LOST: TaskState.PENDING},
}
"""For map tasks: their output is on one node and can be lost with it."""

State = TypeVar("State", bound=Enum)
Step = TypeVar("Step", bound=Enum)


def after(table: Mapping[State, Mapping[Step, State]], state: State, step: Step) -> State:
    """The state that ``step`` leads to.

    Raises:
        AssertionError: the table does not allow the step, so the scheduler has a defect.
    """
    try:
        return table[state][step]
    except KeyError:
        raise AssertionError(
            f"illegal transition: {step.value} of something that is {state.value}"
        ) from None


# ----------------------------------------------------------------------


class Attempt(msgspec.Struct, eq=False):
    """An attempt in flight: sent to a node, and neither ended nor given up."""

    id: AttemptId
    task: Task
    node: NodeState
    heard_s: float  # when it was sent, or last named in a sign of life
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


class Task(msgspec.Struct, eq=False):
    """The common fields of all kinds of tasks."""

    phase: ClassVar[str]
    transitions: ClassVar[Mapping[TaskState, Mapping[TaskStep, TaskState]]]

    index: int
    state: TaskState = TaskState.PENDING
    attempts: tuple[Attempt, ...] = ()  # in flight
    attempts_begun: int = 0
    moves: int = 0  # of attempts that waited behind those of other jobs
    winner: AttemptId | None = None  # the attempt whose output counts
    endings: tuple[Ending, ...] = ()
    known_bad: tuple[Suspect, ...] = ()  # they ended attempts and are now left out
    losses: int = 0  # attempts and outputs lost without the task's fault
    avoid: frozenset[Member] = frozenset()  # nodes that get it only if there is no other
    unfit: frozenset[Member] = frozenset()  # those of them on which it failed for a local reason
    last_crash: Suspect | None = None  # the furthest record at which one of these crashed
    evidence: Evidence = NO_EVIDENCE
    readers_only: bool = False  # only nodes that see the job's input files can run it

    def step(self, step: TaskStep) -> None:
        self.state = after(self.transitions, self.state, step)

    @property
    def own_endings(self) -> tuple[Ending, ...]:
        """Its endings without those from the task that it was divided from."""
        return tuple(one for one in self.endings if one.attempt.first == self.place[1])

    @property
    def place(self) -> tuple[int, int]:
        """The position of its output among those of its phase."""
        return self.index, 0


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
    settled: bool = False  # it was committed once, and is no longer divided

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

    def parted(self, at: int, kept_bytes: int) -> MapTask:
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
        )
        self.last, self.following, self.size_bytes = at, rest, kept_bytes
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
    phase: ClassVar[str] = "reduce"

    first: int
    last: int  # its partitions are first … last - 1


class WholeTask(FinalTask, eq=False):
    """The only map task of a job with one split, after it has also reduced."""

    phase: ClassVar[str] = "map"


def still_pending(tasks: Iterable[Task]) -> list[Task]:
    return [task for task in tasks if task.state is TaskState.PENDING]


class StoredOutput:
    """Where a map task's output is, and where each partition begins in it."""

    __slots__ = ("counts", "name", "node", "offsets", "tally")

    def __init__(
        self, node: Member, name: str, sizes: Iterable[int], counts: Counts, tally: Tally
    ) -> None:
        self.node = node
        self.name = name
        self.counts = counts
        self.tally = tally
        self.offsets = array("Q", accumulate(sizes, initial=0))

    @property
    def size_bytes(self) -> int:
        return self.offsets[-1]

    def length_bytes(self, first: int, last: int) -> int:
        return self.offsets[last] - self.offsets[first]

    def sizes(self) -> list[int]:
        offsets = self.offsets
        return [end - start for start, end in pairwise(offsets)]

    def source(self, first: int, last: int) -> Source | None:
        """The place of partitions first … last - 1, or None if they are empty."""
        length = self.length_bytes(first, last)
        if not length:
            return None
        return Source(self.node.address, self.name, self.offsets[first], length)


class NodeSlots(msgspec.Struct, frozen=True):
    """A node that can be given tasks, and how many it runs at once (0: none for now)."""

    member: Member
    slots: int


class NodesKnown(msgspec.Struct, frozen=True):
    """The whole list of usable nodes. A node that is missing since the last list is lost."""

    nodes: tuple[NodeSlots, ...]


class Written(NamedTuple):
    """The contents of a job's ledger."""

    cuts: tuple[int, ...] | None
    maps: tuple[MapWin, ...]
    finals: tuple[FinalWin, ...]
    troubles: tuple[Trouble, ...] = ()


class TakenOver(msgspec.Struct, frozen=True):
    """The first event of a job that had another master: the contents of its ledger, the answers of
    the nodes, and the usable nodes."""

    nodes: tuple[NodeSlots, ...]
    written: Written
    holdings: Mapping[Member, JobAdopted]


class Committed(msgspec.Struct, frozen=True):
    """The batch with this number is in the ledger."""

    number: int


class AttemptTaken(msgspec.Struct, frozen=True):
    """The node accepted a Start: the attempt runs, or waits in the node's queue.

    ``behind_others``: attempts of other jobs have all its slots.
    """

    attempt: AttemptId
    node: Member
    behind_others: bool = False


class AttemptRefused(msgspec.Struct, frozen=True):
    """The node refused a Start, or did not answer.

    ``busy``: it has no room now. Otherwise it refused or could not be reached, and the attempt may
    even have started. ``reason`` is a sentence for users.
    """

    attempt: AttemptId
    node: Member
    busy: bool
    reason: str = ""


class Tick(msgspec.Struct, frozen=True):
    """Time has passed. Needed at least every quarter of ``node_silence_s_max``."""


class Cancel(msgspec.Struct, frozen=True):
    """A client wants the job to end. ``reason`` is a sentence for users."""

    reason: str


Event = (
    NodesKnown
    | TakenOver
    | Committed
    | AttemptTaken
    | AttemptRefused
    | AttemptReport
    | AttemptsRunning
    | Tick
    | Cancel
)


# ----------------------------------------------------------------------
# The scheduler's decisions, as values. The master carries them out in the given order.
#
# A Start is answered by AttemptTaken or AttemptRefused, and can fail. If a Stop is lost, that only
# costs a slot some time. A Commit must be written, however long that takes, and is answered by
# Committed; only one is under way at a time. Exactly one Finish follows after the Commit
# with the job's end is written, and after it only Stops.


class Start(msgspec.Struct, frozen=True):
    """Start an attempt on the node. ``careful``: an earlier attempt ended badly, so the worker
    notes each input record. ``skipping``: which bad ones can be left out."""

    node: Member
    attempt: AttemptId
    work: Work
    careful: bool
    skipping: Skipping | None = None


class Stop(msgspec.Struct, frozen=True):
    """Stop an attempt that is no longer needed. Never one whose output counts."""

    node: Member
    attempt: AttemptId


class Commit(msgspec.Struct, frozen=True):
    """Write this to the ledger, before anything that follows from it.

    Each shard replaces the one that the ledger had under its label. ``cuts`` and ``ending`` go to
    the job's own record if they are not None. ``map_tasks`` are the map tasks that are new in the
    shards.
    """

    number: int
    shards: tuple[tuple[str, Shard], ...]
    cuts: tuple[int, ...] | None
    ending: JobEnd | None
    map_tasks: tuple[int, ...]


class Finish(msgspec.Struct, frozen=True):
    """The job has ended, and its record says so."""

    ending: JobEnd


Effect = Start | Stop | Commit | Finish

SLOW_LAG = 2.0
"""A node is slow if its tasks take this many times the expected time."""

REST_S_MIN = 0.25
REST_S_MAX = 5.0


class NodeState(msgspec.Struct, eq=False):
    """The scheduler's knowledge of one node."""

    member: Member
    slots: int
    reader: bool
    heard_s: float  # the last sign of life, or when it got its first attempt
    attempts: dict[AttemptId, Attempt] = msgspec.field(default_factory=dict)  # in flight
    # Tasks whose output this node has, in order
    outputs: dict[MapTask, None] = msgspec.field(default_factory=dict)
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
