"""Defines the scheduler's view of tasks, attempts and nodes.

A task has attempts in flight, and each attempt belongs to a node. Only the scheduler mutates these
objects. A job can have 100,000 tasks, so rarely used fields (failed attempts, nodes to avoid) have
shared, immutable defaults that take no extra memory.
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
from map_reduce.messages.tally import Handover
from map_reduce.messages.work import Failed, Unconfirmed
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
"""A node counts as slow if its tasks take at least this multiple of the expected time."""

REST_S_MIN = 0.25

REST_S_MAX = 5.0


class StageTasks(NamedTuple):
    """The properties of a stage that its scheduler needs in addition to the job specification.

    Attributes:
        input_ends: for each of the stage's inputs, the index after its last split.
        earlier: the combined tally of all earlier stages.
        calls: the stage's call limits, if any.
        label: the stage number that users see, or 0 if the stage is not shown.
        is_intermediate: whether the output can have fewer replicas, or stay in an engine. Such
            output is read only by later stages.
        streams, has_loop, begins_small, task_bytes_max, groups_parts: as in ``StagePlan``.
        step_items: the step's item count before deduplication, or 0 if it is not deduplicated.
        saved_items: the number of the stage's items that earlier reduce tasks have already saved.
        broadcast_step, is_write: as in ``Stage``.
        batched_items: if the records are batches, the total number of items in them (0 if unknown).
            Otherwise None.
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
    task_bytes_max: int = 0
    saved_items: int = 0
    batched_items: int | None = None
    broadcast_step: str = ""
    is_write: bool = False
    groups_parts: bool = False

    @property
    def has_partial_outputs(self) -> bool:
        """Whether the stage's attempts can deliver partial outputs while they run."""
        is_concurrent = self.calls is not None and self.calls.concurrency > 0
        return self.streams and is_concurrent and self.records_at_a_time == 1


NO_STAGE = StageTasks()


class Attempt(msgspec.Struct, eq=False):
    """An attempt in flight: sent to a node, and neither finished nor abandoned."""

    id: AttemptId
    task: Task
    node: NodeState
    # When the attempt was sent, or last listed in a heartbeat.
    heard_s: float
    size_bytes: int = 0  # input size
    # When the attempt got its slot. While it is queued, when it was sent.
    since_s: float = 0.0
    # Whether the attempt is queued behind this job's other attempts on its node.
    waits: bool = False
    # When the node last reported that the attempt is queued behind other jobs, or 0.0.
    behind_others_s: float = 0.0
    # Index of the slot on the node. Only meaningful once the attempt is no longer queued.
    slot: int = 0
    # Whether the task already had an attempt in flight when this one started.
    backup: bool = False
    taken: bool = False
    # Progress so far. Always empty for reduce tasks.
    counts: Counts = Counts()
    bytes_done: int = 0
    progressed_s: float = 0.0  # when bytes_done last increased
    # Totals over the attempt's committed partial outputs: input bytes, failed items and all items.
    piece_bytes: int = 0
    piece_skips: int = 0
    piece_items: int = 0
    report: Running | None = None  # latest heartbeat status
    # Number of parts for the records that it releases. 0 until it is notified of idle slots.
    parts_offered: int = 0
    # The round in which the attempt was sent (connectivity.py).
    round: int = 0

    @property
    def is_queued(self) -> bool:
        """Whether the attempt is waiting for a slot, behind its own job or other jobs."""
        return self.waits or self.behind_others_s > 0


class HeldOutput(NamedTuple):
    """An output that is committed only if probes confirm its unconfirmed failures.

    See ``bad_record_evidence.py``.
    """

    attempt: Attempt
    output: MapOutput | ReduceOutput
    unconfirmed: Unconfirmed

    @property
    def doubtful(self) -> tuple[int, ...]:
        """The identifiers of the records whose failures are unconfirmed."""
        return self.unconfirmed.failed.doubtful


class Disconnect(NamedTuple):
    """A record that could not connect from a node, with the round in which its call started."""

    node: NodeState
    number: int
    round: int


class Task(msgspec.Struct, eq=False):
    """Base class for map tasks and final tasks."""

    phase: ClassVar[str]
    transitions: ClassVar[Mapping[TaskState, Mapping[TaskStep, TaskState]]]

    index: int
    state: TaskState = TaskState.PENDING
    attempts: tuple[Attempt, ...] = ()  # attempts in flight
    attempts_begun: int = 0
    # How often the task was moved because it was queued behind other jobs.
    moves: int = 0
    # Number of attempts that never ran, for example because they were queued or their node was
    # busy.
    withdrawn: int = 0
    winner: AttemptId | None = None  # the attempt whose output counts
    endings: tuple[Ending, ...] = ()
    # Records that caused attempts to fail, and are now skipped.
    known_bad: tuple[Suspect, ...] = ()
    # How many of them no other part of a divided task can have reported as skipped.
    unreported_bad: int = 0
    # Number of attempts and outputs that were lost for reasons unrelated to the task.
    losses: int = 0
    # Number of attempts that were killed while other workers or records held the memory.
    crowded_kills: int = 0
    # Nodes that get the task only if no other node is available.
    avoid: frozenset[Member] = frozenset()
    # Nodes that are unsuitable for the task: either it failed there with an error that might be
    # specific to the node, or it is a loop's batch that avoids them.
    unfit: frozenset[Member] = frozenset()
    # The record with the highest position at which the task has crashed on an unfit node.
    last_crash: Suspect | None = None
    # Number of attempts that failed because their worker was broken.
    broken_workers: int = 0
    # Number of failed attempts that replaced a worker, including those that handed records over.
    replaced_workers: int = 0
    # The records whose next calls need a new worker.
    handovers: tuple[Handover, ...] = ()
    # For each record that has declared two workers broken, the number of calls that preceded it.
    worker_lifetimes: tuple[int, ...] = ()
    # The records that may have broken a worker once. A second time confirms it.
    culprits: tuple[Suspect, ...] = ()
    # The first failure that counted against the task.
    first_failed: Failed | None = None
    evidence: Evidence = NO_EVIDENCE
    # While an output is held, all of the task's attempts are probes.
    held: HeldOutput | None = None
    # Whether the task needs a node that can access the job's input files.
    readers_only: bool = False
    block: str = ""  # name of the task's largest input block
    # Whether an earlier attempt at the same input finished without being committed.
    is_repeat: bool = False
    # One record for each attempt that had connection errors.
    disconnects: tuple[Disconnect, ...] = ()
    # The numbers of the records that have moved to another node for their last call.
    moved: frozenset[int] = frozenset()

    def step(self, step: TaskStep) -> None:
        self.state = next_state(self.transitions, self.state, step)

    def move_records(self, numbers: Collection[int], avoid: frozenset[Member]) -> None:
        """Record that these records make their last call on a node that is not in ``avoid``."""
        # Earlier records that were not held again have their final outcomes.
        last = max(numbers)
        self.moved = frozenset(number for number in self.moved if number > last).union(numbers)
        self.avoid = self.unfit | avoid

    @property
    def needs_tracing(self) -> bool:
        """Whether the next attempt traces its records, so that a crash can be attributed to one."""
        has_failed = self.endings or self.known_bad or self.unfit
        return bool(has_failed) or self.crowded_kills > 1 or any(one.call for one in self.culprits)

    def list_handovers(self) -> tuple[Handover, ...]:
        """Return the handovers of the records that the task still covers."""
        return self.handovers

    def list_causes(self) -> tuple[tuple[int, str], ...]:
        """Return the position and the error class of each record that has failed an attempt."""
        suspects = (ending.suspect for ending in self.endings)
        return tuple((one.position, one.cause) for one in suspects if one is not None)

    def hand_over(self, *handovers: Handover) -> None:
        """Add handovers, which replace any earlier ones of the same records."""
        by_number = {handover.number: handover for handover in (*self.handovers, *handovers)}
        self.handovers = tuple(by_number.values())

    @property
    def own_failures(self) -> tuple[Ending, ...]:
        """The task's failed attempts, excluding any inherited from the task it was split from."""
        return tuple(ending for ending in self.endings if ending.attempt.first == self.place[1])

    @property
    def place(self) -> tuple[int, int]:
        """The task's index and first record, which identify it in attempt ids and the ledger."""
        return self.index, 0

    @property
    def rank(self) -> tuple[int, int]:
        """Sort key that orders the task's output among the outputs of its phase."""
        return self.place


class MapTask(Task, eq=False, kw_only=True):
    """A task that maps all or part of a split. Its output stays on the node that produced it.

    Initially there is one task per split. If records are slow, a task is divided, possibly several
    times: it keeps the first records, and ``following`` points to the task with the next ones.
    """

    phase: ClassVar[str] = "map"
    transitions: ClassVar[Mapping[TaskState, Mapping[TaskStep, TaskState]]] = MAP_TASK_TRANSITIONS

    size_bytes: int  # approximate input size
    records: int | None = None  # number of records in the whole split, if known
    first: int = 0
    # The task covers the records in range(first, last). None means up to the end of the split.
    last: int | None = None
    following: MapTask | None = None
    output: StoredOutput | None = None
    # The task's lost output, which is remembered until the task is committed again.
    lost: LostOutput | None = None
    # Set once the task has been committed. From then on, it cannot be divided.
    settled: bool = False
    # Time limit per record. It is set only if the task was split off as a long part, which is not
    # shortened again when it is assigned.
    patience_s: float | None = None
    # The number of splits that the task covers: several for the first task of a run, and 0 for the
    # run's other tasks (part_runs.py).
    parts: int = 1

    @property
    def place(self) -> tuple[int, int]:
        return self.index, self.first

    @property
    def end(self) -> int | None:
        """The index after the task's last input record, or None if unknown."""
        return self.records if self.last is None else self.last

    def bytes_before(self, at: int) -> int:
        """Estimate the task's input bytes before record ``at``. Return 0 if unknown."""
        end = self.end
        return 0 if end is None else self.size_bytes * (at - self.first) // max(1, end - self.first)

    def has(self, first: int, last: int | None) -> bool:
        """Return whether the task covers all input records in ``range(first, last)``."""
        if first < self.first:
            return False
        return self.last is None or (last is not None and last <= self.last)

    def list_handovers(self) -> tuple[Handover, ...]:
        return tuple(
            handover
            for handover in self.handovers
            if handover.number < 0 or self.has(handover.number, handover.number + 1)
        )

    def divide(self, at: int, kept_bytes: int) -> MapTask:
        """Truncate this task before record ``at``, and return a new task for the remaining records.

        ``kept_bytes`` is the size of the input that this task keeps. Both tasks retain the failure
        history, but earlier failures count only against this task's retry limit.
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
            handovers=self.handovers,
            # The records after the moved ones can run on any node again.
            avoid=self.unfit if at > max(self.moved, default=at) else self.avoid,
            unfit=self.unfit,
            evidence=self.evidence,
            readers_only=self.readers_only,
            block=self.block,
            is_repeat=self.is_repeat,
            disconnects=self.disconnects,
            moved=self.moved,
        )
        # Only the records up to the failed one are being repeated.
        if self.first_failed is not None and at <= self.first_failed.record:
            rest.first_failed = self.first_failed
        self.unreported_bad = 0
        self.last = at
        self.following = rest
        self.size_bytes = kept_bytes
        # A held output would cover the records of both tasks.
        self.held = None
        return rest


class FinalTask(Task, eq=False):
    """A task whose output is part of the job's result."""

    transitions: ClassVar[Mapping[TaskState, Mapping[TaskStep, TaskState]]] = FINAL_TASK_TRANSITIONS

    part: OutputPart | None = None
    tally: Tally = Tally()
    winner_node: Member | None = None
    counts: Counts = Counts()  # metrics of the winning attempt

    def mark_replaced(self) -> None:
        """Mark the task as committed with no output, because other tasks took its partitions."""
        self.state, self.part = TaskState.COMMITTED, OutputPart(0, b"", None)
        self.winner = AttemptId("", self.phase, self.index, 0)


class ReduceTask(FinalTask, eq=False, kw_only=True):
    """A task that reduces a contiguous range of partitions.

    Once a reduce task has been divided, task indices no longer follow partition order.
    """

    phase: ClassVar[str] = "reduce"

    first: int
    # The task covers the partitions in range(first, last).
    last: int

    @property
    def rank(self) -> tuple[int, int]:
        return self.first, 0


class WholeTask(FinalTask, eq=False):
    """The only task of a single-split job, once it has both mapped and reduced."""

    phase: ClassVar[str] = "map"


def filter_pending_tasks(tasks: Iterable[Task]) -> list[Task]:
    return [task for task in tasks if task.state is TaskState.PENDING]


class StoredOutput:
    """The location of a map task's output, and the offset of each partition within it."""

    __slots__ = ("_plain_sizes", "counts", "kept", "name", "node", "offsets", "spool", "tally")

    def __init__(self, node: Member, output: MapOutput, tally: Tally) -> None:
        # A kept output is stored in the ring, so it is never lost.
        self.kept = output.kept
        self.spool = output.spool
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
        """Return the uncompressed size of each partition."""
        return list(self._plain_sizes or self._lengths())

    def stored_sizes(self) -> tuple[int, ...]:
        """Return the compressed size of each partition, or () if the output is uncompressed."""
        return self._lengths() if self._plain_sizes else ()

    def _lengths(self) -> tuple[int, ...]:
        return tuple(end - start for start, end in pairwise(self.offsets))

    def source(self, first: int, last: int) -> Source | None:
        """Return the location of partitions ``range(first, last)``, or None if they are empty."""
        length = self.length_bytes(first, last)
        if not length:
            return None
        return Source(self.node.address, self.name, self.offsets[first], length)


class LostOutput(NamedTuple):
    """A committed map output that was lost. It is reused if a restarted node finds it on disk."""

    winner: AttemptId
    output: StoredOutput
    tally: Tally  # includes the skipped records


class NodeState(msgspec.Struct, eq=False):
    """The scheduler's view of one node."""

    member: Member
    slots: int
    # Cleared once the node has reported a missing input file.
    reader: bool
    # Time of the last heartbeat, or of the first attempt that was sent to the node.
    heard_s: float
    attempts: dict[AttemptId, Attempt] = msgspec.field(default_factory=dict)  # attempts in flight
    # Ordered set of the tasks whose output is stored on this node.
    outputs: dict[MapTask, None] = msgspec.field(default_factory=dict)
    # Map outputs that the node recovered after a restart: name -> whether it is still unclaimed.
    restored: dict[str, bool] = msgspec.field(default_factory=dict)
    # Set when the node stops responding and its attempts are abandoned. Cleared when the node
    # responds again.
    silent_since_s: float | None = None
    rest_until_s: float = 0.0
    # Number of rejections since the node last accepted or finished an attempt.
    refusals: int = 0
    fetches_failed: int = 0  # number of failed fetches from this node
    # Last reported memory usage of the workers that run this job's attempts on the node.
    memory_bytes: int = 0
    # Until this time, other jobs are assumed to occupy all of the node's slots.
    taken_until_s: float = 0.0
    # Moving average of the ratio of actual to expected task duration.
    lag: float = 1.0
    # Number of finished tasks that had an expected duration, and how many took much longer.
    tasks_timed: int = 0
    tasks_late: int = 0
    group: int = -1  # the node's current group in NodeTable

    @property
    def is_slow(self) -> bool:
        return self.lag >= SLOW_LAG

    @property
    def load(self) -> float:
        return len(self.attempts) / self.slots

    @property
    def queued(self) -> int:
        """The number of attempts that are waiting for a slot. Negative if slots are free."""
        return len(self.attempts) - self.slots

    def next_to_run(self) -> Attempt | None:
        """Return the queued attempt for which a slot has just become free, or None."""
        newest = next(islice(self.attempts.values(), max(0, self.slots - 1), None), None)
        return newest if newest is not None and newest.waits else None

    def free_slot(self) -> int:
        """Return the index of the first unoccupied slot."""
        taken = {attempt.slot for attempt in self.attempts.values() if not attempt.waits}
        return next(slot for slot in range(len(taken) + 1) if slot not in taken)

    def find_output_owners(self, names: Collection[str]) -> list[MapTask]:
        """Return the tasks that own the named outputs. Identical outputs can share one file."""
        return [task for task in self.outputs if task.output and task.output.name in names]

    def record_rejection(self) -> float:
        """Record a rejection or connection failure, and return the backoff delay in seconds.

        The delay grows exponentially. A busy node sends a notification when it has capacity again.
        """
        rest_s = min(REST_S_MAX, REST_S_MIN * 2.0 ** min(self.refusals, 16))
        self.refusals += 1
        return rest_s
