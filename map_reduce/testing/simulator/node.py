"""Simulate nodes in virtual time, under faults, and run a job on them; one seed decides all.

Masters, schedulers, journals, watchers, attempts and records run the code of a real node, in the
world of ``world.py``. The worker processes, and the fetching of map outputs, are simulated. The
driver carries out the steps of jobs (``jobs/steps.py``) and of records
(``records/paxos.py``).

A plan is a list of faults and other events from outside. So a plan that fails can be made smaller
by leaving some out, and a command line can name the remaining ones by their numbers.

The faults of a job's run are drawn from its seed. With a seed divisible by 3, only masters die:
then only work that was lost with them can run again. Other seeds also have pauses, partitions, lost
and doubled messages, and nodes that die and return as new ones.

:class:`UserWork` runs a user's functions with the code of worker processes, in this process and in
no virtual time. Each node loads its own copy of the functions, as its worker processes would, so
nodes do not share what a function stores in its globals.

A run of one job under one plan (:class:`JobRun`) checks these rules:

J1  The scheduler's invariants hold, after each event of each master. Among them: nothing follows
    from an output before it is in the ledger, the end is written before it is reported, and no slot
    is free while a task waits. Only the project's own simulations check this.
J2  The result is right: it has each piece of map output once, in the order of the splits. The
    result of a user's job equals that of the sequential run.
J3  The job ends at most ``PATIENCE_S`` after the last fault is over.
J4  If only masters die, and no node is asked to cancel the job: records are mapped again only if
    their output or attempt was lost with its node or, once in the whole job, for reduce attempts
    that cannot use sums. (Cancelling stops attempts, even if the master dies before it has written
    that down.)
J5  All nodes learn that the job has ended.
J6  Each map attempt, of any master, gets the bounds of the specification, so that all attempts of a
    sorting job agree on the partition of each key.
J7  If a node was asked to cancel the job, and lives, soon no more attempts begin, and the reported
    end is either the cancellation or the result.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

import msgspec

from map_reduce.blocks.store import MemoryBlockStore
from map_reduce.errors import ClusterError, MapReduceError
from map_reduce.execution.attempt import run_attempt
from map_reduce.execution.batches import batches_of
from map_reduce.execution.functions import LoadedFunctions, prepared
from map_reduce.execution.map.sort_sample import sample_bounds
from map_reduce.execution.progress import Tracker
from map_reduce.jobs.executor.executor import Attempts
from map_reduce.jobs.executor.fetch import LostSource
from map_reduce.jobs.master.context import Changes, Leases, Surroundings, inquire
from map_reduce.jobs.master.registry import Masters
from map_reduce.jobs.master.watcher import Specifications
from map_reduce.jobs.scheduling.ledger import partitions_for
from map_reduce.jobs.scheduling.scheduler import JobScheduler
from map_reduce.jobs.scheduling.stored import JobEnd, JobState, decode_parts
from map_reduce.jobs.scheduling.tasks import NodeSlots
from map_reduce.jobs.steps import (
    AskEach,
    AskNode,
    Crew,
    FetchBlock,
    PutFile,
    Steps,
    StoreBlock,
    TakeTurn,
    Wish,
)
from map_reduce.messages import (
    OVER,
    Answer,
    Answers,
    AttemptId,
    BlockRef,
    Done,
    EndJob,
    Failed,
    Functions,
    GetPiece,
    JobSpec,
    MapOutput,
    MapWork,
    Message,
    NoBlock,
    OrderAttempts,
    Outcome,
    OutputPart,
    Piece,
    ReduceOutput,
    ReduceWork,
    ReportAttempts,
    Rest,
    Running,
    Sampled,
    Split,
    StartAttempt,
    WholeWork,
    names,
    records_of,
)
from map_reduce.messages.identifiers import Address, Identifier, Member
from map_reduce.messages.local_files import LocalInput, LocalSource
from map_reduce.messages.records import (
    GetRecord,
    GetReplica,
    RecordHeld,
    RecordState,
    Replica,
    ReplicaIs,
)
from map_reduce.messages.timeouts import JOB_UNKNOWN_S, LEASE_S, TASKS_SILENT_S
from map_reduce.records.lease import Lease
from map_reduce.records.paxos import (
    Acceptor,
    AskAll,
    BackOff,
    Birth,
    Persist,
    Proposer,
    RecordProcedure,
)
from map_reduce.records.steps import (
    ChangeRecord,
    FindOwners,
    FindReplicas,
    FindSilent,
    ForgetRecord,
    MoveRecord,
    Pause,
    ReadRecord,
    RecordSteps,
    SeeReplicas,
)
from map_reduce.server.driver import JobsHere, Round
from map_reduce.testing.simulator.plan import TROUBLE_S, JobFault, JobPlan
from map_reduce.testing.simulator.world import (
    SECOND_US,
    TIMEOUT_S,
    AskNodes,
    Draws,
    Host,
    Network,
    Sleep,
    VirtualProcess,
    World,
    in_silence,
)
from map_reduce.transport import Ask, refusal, translated
from map_reduce.transport.batching import AnswerHeard, Outbox
from map_reduce.workers.protocol import Assignment, Made, matches

T = TypeVar("T")


# ------------------------------------------------------------------ the work of attempts


class SimulatedWork(Protocol):
    """The work of one job in one run."""

    def spec(self, birth: Birth, plan: JobPlan) -> JobSpec:
        """Return the specification to submit."""

    def records(self, split: Split) -> int:
        """Return how many records of a split other attempts can take over; 0 if it cannot be
        divided."""

    def outcome(self, order: StartAttempt, node: int) -> Outcome:
        """Return the outcome of an attempt whose map outputs are available."""

    def wrong(self, ending: JobEnd) -> str | None:
        """Return what is wrong with the result of a finished job, or None."""


def spec_of(birth: Birth, plan: JobPlan, splits: Sequence[Split]) -> JobSpec:
    return JobSpec(
        job_id=birth.name,
        birth=birth.encode(),
        name="a job",
        functions=Functions(b"", None, b""),
        combines=False,
        splits=tuple(splits),
        partitions=partitions_for(len(splits), plan.nodes * plan.slots, 0),
        readers=(),
        input_bytes=0,
        python="",
        submitted_at_s=0.0,
        bounds=b"of the ranges of keys",
    )


class UserWork:
    """See the module's docstring.

    Args:
        load: unpickles a new copy of the functions, in the form that :func:`prepared` takes.
        cut: returns the input, in about this many splits.
        judge: returns what is wrong with the results (pickled parts, in order) and the counters.
        folder: an empty folder for map outputs.
    """

    def __init__(
        self,
        load: Callable[[], tuple[Any, ...]],
        cut: Callable[[int], Sequence[Split]],
        judge: Callable[[list[bytes], dict[str, int]], str | None],
        folder: Path,
    ) -> None:
        self._load = load
        self._cut = cut
        self._judge = judge
        self._folder = folder
        self._loaded: dict[int, LoadedFunctions] = {}
        self._numbers = count()
        self._outputs: dict[str, Path] = {}
        self._large: dict[str, bytes] = {}  # results that a real node would store as blocks

    def spec(self, birth: Birth, plan: JobPlan) -> JobSpec:
        splits = self._cut(plan.splits)
        spec = spec_of(birth, plan, splits)
        functions = prepared(*self._load())
        sampled = Sampled(b"", 0)
        if functions.sorts and splits:
            some = batches_of(splits[len(splits) // 2], None)
            sampled = sample_bounds([some], functions, spec.partitions)
        if functions.sorts:
            spec = msgspec.structs.replace(spec, partitions=sampled.bounds + 1)
        return msgspec.structs.replace(spec, bounds=sampled.pickled)

    def records(self, split: Split) -> int:
        return records_of(split) or 0

    def outcome(self, order: StartAttempt, node: int) -> Outcome:
        if node not in self._loaded:
            self._loaded[node] = prepared(*self._load())
        functions = self._loaded[node]
        output = self._folder / f"{node}-{next(self._numbers)}"
        made, path = run_attempt(
            order, self._local(order), output, Tracker(), functions, f"node {node}"
        )
        if isinstance(made, MapOutput):
            name = names.map_output(order.attempt)
            self._outputs[name] = output
            return msgspec.structs.replace(made, name=name)
        if isinstance(made, ReduceOutput) and made.part.ref is not None and path is not None:
            name = names.result(order.attempt)
            self._large[name] = path.read_bytes()
            path.unlink()
            ref = msgspec.structs.replace(made.part.ref, name=name)
            part = msgspec.structs.replace(made.part, ref=ref)
            return msgspec.structs.replace(made, part=part)
        return made

    def _local(self, order: StartAttempt) -> LocalInput:
        if not isinstance(order.work, ReduceWork):
            return LocalInput()
        return LocalInput(
            sources=tuple(
                LocalSource(self._outputs[source.name], source.offset, source.length_bytes)
                for source in order.work.sources
            )
        )

    def wrong(self, ending: JobEnd) -> str | None:
        data = [
            part.inline if part.ref is None else self._large[part.ref.name] for part in ending.parts
        ]
        return self._judge(data, dict(ending.tally.counters))


# ------------------------------------------------------------------ steps


TURN_S = 0.001
"""Pause between two checks whether another process's turn is over."""

BACK_OFF_US = 5_000
BACK_OFF_US_MAX = 500_000


class RingAround(Protocol):
    """The ring around a node: owners of places, and blocks."""

    def owners(self, place: Identifier) -> VirtualProcess[tuple[Member, ...]]: ...

    def fetch_block(self, ref: BlockRef) -> VirtualProcess[bytes]: ...

    def store_block(self, name: str, data: bytes) -> VirtualProcess[BlockRef]: ...


class VirtualDriver:
    """The driver of one host; its processes end with the host.

    Args:
        timeout_s: limit for each request to replicas.
    """

    def __init__(
        self,
        host: Host,
        proposer: Proposer,
        around: RingAround,
        draws: Draws,
        *,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        self.proposer = proposer
        self._host = host
        self._around = around
        self._draws = draws
        self._timeout_s = timeout_s

    def start(self, crew: Crew, steps: Steps[None]) -> None:
        self._host.world.begin(self._host, self.carry_out(steps))

    def finish(self, steps: Steps[T]) -> T:
        """Run steps that ask for nothing, because this call must not wait."""
        try:
            wish = next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        raise AssertionError(f"{wish} takes its time")

    def close(self) -> None:
        """Do nothing: the node's processes end with it."""

    def carry_out(self, steps: Steps[T] | RecordSteps[T]) -> VirtualProcess[T]:
        return translated(steps, self._grant)

    def _grant(self, wish: Wish) -> VirtualProcess[Any]:
        proposer, around = self.proposer, self._around
        match wish:
            case ChangeRecord(record, change, within_s):
                return (yield from self.settle(proposer.compare_and_set(record, change), within_s))
            case ReadRecord(record, within_s):
                return (yield from self.settle(proposer.read(record), within_s))
            case MoveRecord(record, members, within_s):
                return (yield from self.settle(proposer.reconfigure(record, members), within_s))
            case ForgetRecord(record):
                proposer.forget(record)
            case TakeTurn(turn):
                while not turn.acquire(blocking=False):
                    yield Sleep(TURN_S)
            case AskNode(address, message, kinds):
                ask = Ask(address, message)
                if isinstance(reply := (yield ask), kinds):
                    return reply
                raise refusal(ask, reply)
            case AskEach(messages, within_s):
                return (yield from _ask_each(messages, within_s))
            case FindOwners(place):
                return (yield from around.owners(place))
            case FetchBlock(ref):
                return (yield from around.fetch_block(ref))
            case StoreBlock(name, data):
                return (yield from around.store_block(name, data))
            case PutFile(ref, path):
                yield from around.store_block(ref.name, Path(path).read_bytes())
                Path(path).unlink()
            case FindSilent(record):
                replicas = proposer.known(record).members
                ask_all = {one: GetRecord(record.name, one.identity) for one in replicas}
                replies = yield from _ask_each(ask_all, self._timeout_s)
                return tuple(
                    one.address for one in replicas if not isinstance(replies.get(one), RecordHeld)
                )
            case FindReplicas(nodes):
                found = yield from _ask_each(dict.fromkeys(nodes, GetReplica()), self._timeout_s)
                return {
                    node: reply.replica
                    for node, reply in found.items()
                    if isinstance(reply, ReplicaIs)
                }
            case SeeReplicas(replicas):
                seen = yield from _ask_each(dict.fromkeys(replicas, GetReplica()), self._timeout_s)
                return {
                    one: reply.replica if isinstance(reply, ReplicaIs) else None
                    for one, reply in seen.items()
                }
            case Pause(seconds):
                yield Sleep(seconds)
        return None

    def settle(
        self, procedure: RecordProcedure[T], within_s: float = float("inf")
    ) -> VirtualProcess[T]:
        """Run a procedure of the proposer. When the time is over, no more nodes are asked, as in a
        real node (``records/service.py``)."""
        until_s = self._host.world.now_s() + within_s
        return translated(procedure, partial(self._ask_replicas, until_s))

    def _ask_replicas(
        self, until_s: float, wanted: AskAll | BackOff
    ) -> VirtualProcess[dict[Any, Any]]:
        left_s = until_s - self._host.world.now_s()
        if left_s <= 0:
            return {}
        if isinstance(wanted, AskAll):
            asks = {one: Ask(one.address, message) for one, message in wanted.messages.items()}
            found: dict[Any, Any]
            found = yield AskNodes(asks, min(self._timeout_s, left_s), wanted.enough)
            return found
        most_us = min(BACK_OFF_US << min(wanted.attempt, 10), BACK_OFF_US_MAX)
        yield Sleep(min(self._draws.within(0, most_us) / 1_000_000, left_s))
        return {}


def _ask_each(
    messages: Mapping[Any, Message], within_s: float
) -> VirtualProcess[dict[Any, Message]]:
    """Ask members or replicas; return the replies that arrived in time, by member or replica."""
    asks = {one: Ask(one.address, message) for one, message in messages.items()}
    replies: dict[Any, Message] = yield AskNodes(asks, within_s)
    return replies


# ------------------------------------------------------------------ worker processes


WORK_MS = (40, 900)

SHARE_MS = (20, 200)
"""With heavy records, an attempt gives back its remaining records after this time."""

RECORD_S = 0.05


class SimulatedFetcher:
    """Checks that the map outputs exist; here they have no bytes."""

    def functions_of(self, job_id: str) -> None: ...

    def fetch(self, order: StartAttempt) -> Steps[LocalInput]:
        for source in order.work.sources if isinstance(order.work, ReduceWork) else ():
            try:
                yield AskNode(source.node, GetPiece(source.name, 0, 0), (Piece,))
            except MapReduceError as error:
                raise LostSource(source, error) from error
        return LocalInput()

    def forget(self, attempt: AttemptId) -> None: ...

    def stop(self, attempt: AttemptId) -> None: ...

    def forget_job(self, job_id: str) -> None: ...

    def close(self) -> None: ...


class BegunAttempt(msgspec.Struct):
    """An attempt that has begun, for the judge."""

    attempt: AttemptId
    node: int
    began_s: float
    ended_s: float | None = None
    failed: bool = False
    found_useless: bool = False  # map outputs that it had
    bounds: bytes | None = None  # of the partitions, as sent to a map
    records: range = range(0)  # the records that a map kept in the end


class SimulatedPool:
    """The ``WorkerPool`` for one life of a node. The run decides what attempts do."""

    def __init__(self, cluster: SimulatedCluster, node: Host, draws: Draws, slots: int) -> None:
        self.slots = slots
        self._cluster = cluster
        self._node = node
        self._draws = draws
        self._waiting: list[Assignment] = []
        self._running: dict[AttemptId, BegunAttempt] = {}

    def submit(self, task: Assignment) -> None:
        self._waiting.append(task)
        self._fill_slots()

    def stop(self, job_id: str, *further: str | int) -> None:
        self._waiting = [
            given for given in self._waiting if not matches(given.order.attempt, job_id, *further)
        ]
        for attempt in [one for one in self._running if matches(one, job_id, *further)]:
            del self._running[attempt]
        self._fill_slots()

    def running(self) -> tuple[Running, ...]:
        return tuple(Running(attempt, 0, 0) for attempt in self._running)

    def busy(self) -> int:
        return len(self._running) + len(self._waiting)

    def close(self) -> None:
        """Do nothing: running attempts end with the node."""

    def _fill_slots(self) -> None:
        while self._waiting and len(self._running) < self.slots:
            given = self._waiting.pop(0)
            order = given.order
            run = BegunAttempt(order.attempt, self._node.number, self._cluster.world.now_s())
            if isinstance(order.work, MapWork):
                run.bounds = order.work.bounds
            self._running[order.attempt] = run
            self._cluster.runs.append(run)
            self._cluster.world.begin(self._node, self._run(given, run))

    def _run(self, given: Assignment, run: BegunAttempt) -> VirtualProcess[None]:
        does, rest = yield from self._share(given, run)
        outcome = self._cluster.work.outcome(does, self._node.number)
        made: Made = None
        if isinstance(outcome, MapOutput):
            outcome, made = msgspec.structs.replace(outcome, rest=rest), b""
        yield Sleep(self._draws.within(*WORK_MS) / 1000)
        if self._running.get(run.attempt) is run:  # otherwise it was stopped
            del self._running[run.attempt]
            run.ended_s, run.failed = self._cluster.world.now_s(), isinstance(outcome, Failed)
            run.found_useless = isinstance(outcome, Failed) and bool(outcome.lost_sources)
            given.ended(outcome, made)
            self._fill_slots()

    def _share(
        self, given: Assignment, run: BegunAttempt
    ) -> VirtualProcess[tuple[StartAttempt, Rest | None]]:
        """Return the work of the attempt, perhaps after it has given back some records."""
        order, rest = given.order, None
        work = order.work
        if self._cluster.heavy and not isinstance(work, MapWork) and self._draws.chance(0.5):
            yield Sleep(self._draws.within(*SHARE_MS) / 1000)
            if self._running.get(run.attempt) is run:
                given.gave_back(Rest(0, 0, 0, RECORD_S, 0.0))  # slow keys
        if not isinstance(work, MapWork | WholeWork):
            return order, None
        if isinstance(work, WholeWork):
            bounds = self._cluster.spec.bounds
            mapping = MapWork(work.split, work.partitions, bounds, patience_s=work.patience_s)
        else:
            mapping = work
        total = self._cluster.work.records(work.split)
        end = total if mapping.last is None else min(mapping.last, total)
        run.records = range(mapping.first, end)
        gives = self._cluster.heavy and math.isfinite(work.patience_s)
        while gives and len(run.records) > 1 and self._draws.chance(0.7):
            yield Sleep(self._draws.within(*SHARE_MS) / 1000)
            if self._running.get(run.attempt) is not run:
                break
            at = run.records[self._draws.within(1, len(run.records) - 1)]
            known = self._draws.within(at, run.records.stop)
            rest = Rest(at, known, 10 * (at - mapping.first), RECORD_S, 0.0)
            run.records = range(mapping.first, at)
            given.gave_back(rest)
        if rest is None:
            return order, None
        mapping = msgspec.structs.replace(mapping, last=rest.first)
        return msgspec.structs.replace(order, work=mapping), rest


# ------------------------------------------------------------------ the node


RESULT_TTL_S = 3600.0
REPLICAS = 5


@dataclass
class SimulatedCluster:
    """The state that all nodes of a run share: the job, and notes about it."""

    world: World
    work: SimulatedWork
    spec: Any = None
    birth: Birth | None = None
    listed: Callable[[], tuple[NodeSlots, ...]] = tuple
    runs: list[BegunAttempt] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    blocks: dict[str, bytes] = field(default_factory=dict)  # all blocks of the ring
    takeovers: int = 0
    heavy: bool = False  # attempts give back records that they have not begun
    backups: bool = False  # slow tasks get a second attempt

    def scheduler(self, spec: JobSpec, **settings: Any) -> JobScheduler:
        scheduler = JobScheduler(spec, **settings)
        self.takeovers += scheduler.epoch > 1
        return scheduler

    def members(self) -> tuple[Member, ...]:
        """Return the members of the ring; all nodes agree on them."""
        return tuple(node.member for node in self.listed())

    def owners(self, place: Identifier) -> VirtualProcess[tuple[Member, ...]]:
        """As in ``RingAround``, like the next two. The first node owns every place, and no block
        is ever lost."""
        yield from ()
        return self.members()

    def fetch_block(self, ref: BlockRef) -> VirtualProcess[bytes]:
        yield from ()
        return self.blocks[ref.name]

    def store_block(self, name: str, data: bytes) -> VirtualProcess[BlockRef]:
        yield from ()
        return self.hold(name, data)

    def hold(self, name: str, data: bytes) -> BlockRef:
        self.blocks[name] = data
        return self.ref_of(name)

    def ref_of(self, name: str) -> BlockRef:
        return BlockRef(name, len(self.blocks[name]), b"")

    def refs(self) -> tuple[BlockRef, ...]:
        return tuple(map(self.ref_of, self.blocks))


class _Me(NamedTuple):
    member: Member
    allowance_s: float = 0.0


class JobService:
    """The masters and attempts of one host.

    Args:
        nodes: returns the nodes of the ring, as this host sees them.
        blocks: the specifications that this host holds.
    """

    def __init__(
        self,
        cluster: SimulatedCluster,
        host: Host,
        driver: VirtualDriver,
        draws: Draws,
        slots: int,
        nodes: Callable[[], tuple[NodeSlots, ...]],
        blocks: Specifications,
    ) -> None:
        assert host.sender is not None, "only a node has jobs"
        self._cluster = cluster
        self._host = host
        self._driver = driver
        self._told_over = False
        self._store = MemoryBlockStore()
        me, clock = _Me(host.sender), host.world
        attempts = Attempts(
            me=me,
            driver=driver,
            fetching=lambda wanted: SimulatedFetcher(),
            reports=SimulatedPost(host, ReportAttempts),
            store=self._store,
            choose=lambda names, size_bytes: names[0],
            pool=SimulatedPool(cluster, host, draws, slots),
            clock=clock,
            attempts_max=8 * slots,
            give_up_s=JOB_UNKNOWN_S,
            inquire=partial(inquire, REPLICAS),
            is_over=lambda job_id: self._told_over,
        )
        around = Surroundings(
            me=me,
            clock=clock,
            nodes=nodes,
            alone=False,
            orders=SimulatedPost(host, OrderAttempts),
            driver=driver,
            lease_s=LEASE_S,
            leases=Leases(LEASE_S),
            attempts_max=3,
            task_timeout_s=60.0,
            backups=cluster.backups,
            node_silence_s_max=TASKS_SILENT_S,
            changes=Changes(),
            scheduler=cluster.scheduler,
        )
        self.masters = Masters(around, blocks, result_ttl_s=RESULT_TTL_S)
        self._here = JobsHere(self.masters, attempts)
        self._answers = self._here.answers()
        first_s = draws.within(0, 250) / 1000
        for each in self._here.rounds().values():
            host.world.begin(host, self._repeat(each, first_s))

    def handle(self, message: Any) -> Message | None:
        """Answer a request about jobs or map outputs; return None for others."""
        if (answer := self._answers.get(type(message))) is not None:
            reply: Message = answer(message)
            return reply
        match message:
            case EndJob(job_id, blocks):
                self.end(job_id, blocks)
                return Done()
            case GetPiece(name):
                return Piece(b"", 0) if self.has_output(name) else NoBlock(name)
        return None

    def has_output(self, name: str) -> bool:
        return self._store.bytes_of(name) is not None

    def end(self, job_id: str, blocks: bool) -> None:
        self._told_over = True
        self._here.end(job_id, blocks)

    @property
    def over(self) -> bool:
        """Whether this node knows that the job has ended."""
        return self._told_over or self._epoch() == OVER

    @property
    def leads(self) -> bool:
        """Whether this node is the job's master, or about to become it."""
        return self._epoch() > 0

    def _epoch(self) -> int:
        spec = self._cluster.spec
        return 0 if spec is None else self.masters.epoch_of(spec.job_id)

    def _repeat(self, each: Round, first_s: float) -> VirtualProcess[None]:
        yield Sleep(first_s)
        while True:
            yield from self._driver.carry_out(each.steps())
            yield Sleep(each.pause_s())


class SimulatedNode(Host):
    """A node with a replica of records and with jobs. Its ring is not simulated."""

    def __init__(self, cluster: SimulatedCluster, number: int, slots: int, draws: Draws) -> None:
        self.member = Member(cluster.world.addresses[number], 1)
        super().__init__(cluster.world, number, self.member)
        self.replica = Replica(self.member.address, 100 + number)
        self._acceptor = Acceptor(self.replica)
        self.driver = VirtualDriver(self, Proposer(self.member), cluster, draws)
        self.jobs = JobService(
            cluster, self, self.driver, draws, slots, lambda: cluster.listed(), cluster
        )
        self.masters = self.jobs.masters

    def handle(self, message: Message, sender: Member | None) -> Message | None:
        if (reply := self.jobs.handle(message)) is not None:
            return reply
        effects = self._acceptor.handle(message) or ()
        return next((e.message for e in effects if not isinstance(e, Persist)), None)


ITEMS_MAX = 3
"""The most items in a batch: few, so that even a small job has several batches."""

SENDERS_MAX = 3


class SimulatedPost:
    """Sends the orders and reports of one life of a node in batches, as ``transport/peers.py``
    does.
    Its processes end with the node."""

    def __init__(self, host: Host, envelope: Callable[[tuple[Any, ...]], Message]) -> None:
        self._host = host
        self._envelope = envelope
        self._outbox: Outbox[Address, tuple[Any, AnswerHeard]] = Outbox(
            items_max=ITEMS_MAX, bytes_max=ITEMS_MAX, senders_max=SENDERS_MAX
        )

    def put(self, peer: Address, key: Hashable, item: Any, heard: AnswerHeard) -> None:
        self._outbox.put(peer, key, (item, heard), 1)

    def flush(self) -> None:
        while self._outbox.wants_sender():
            self._host.world.begin(self._host, self._send())

    def has(self, peer: Address, key: Hashable) -> bool:
        return self._outbox.has(peer, key)

    def withdraw(self, peer: Address, key: Hashable) -> bool:
        return self._outbox.withdraw(peer, key)

    def close(self) -> None:
        """Do nothing: the node's processes end with it."""

    def _send(self) -> VirtualProcess[None]:
        while (batch := self._outbox.take()) is not None:
            message = self._envelope(tuple(item for item, _ in batch.items))
            answers: Sequence[Answer | ClusterError]
            try:
                reply = yield Ask(batch.peer, message)
                if not isinstance(reply, Answers):
                    raise refusal(Ask(batch.peer, message), reply)
                answers = reply.answers
            except ClusterError as error:
                answers = (error,) * len(batch.items)
            for (_, heard), answer in zip(batch.items, answers, strict=True):
                heard(answer)
            self._outbox.done(batch.peer)


# ------------------------------------------------------------------ one job


PATIENCE_S = 60.0

CANCEL_S_MAX = 1.5
"""After this time the master knows that the job must end, if no fault happens."""

RECOVERY_S = 8.0
"""After this time another master is at work, after any fault."""

LATENCY_US = (1_000, 30_000)

NOTICED_S = 1.5
"""After this time the other nodes' lists no longer contain a dead node."""


class JobVerdict(NamedTuple):
    """The outcome of a run."""

    violation: str | None
    events: int
    seconds: float  # in virtual time
    takeovers: int
    attempts: int
    digest: str  # of the trace
    lines: tuple[str, ...] = ()  # of a readable trace


class JobRun:
    """A run of a plan.

    Args:
        cluster: what the nodes share. ``simulation/jobs/checks.py`` has one that checks J1.
    """

    def __init__(
        self,
        plan: JobPlan,
        work: SimulatedWork,
        *,
        readable: bool = False,
        cluster: type[SimulatedCluster] = SimulatedCluster,
    ) -> None:
        self.plan = plan
        draws = Draws(plan.seed, "job network")
        self.network = Network(draws, delay_us=LATENCY_US, loss=plan.loss, doubling=plan.doubling)
        addresses = [Address(f"n{number}", 1) for number in range(plan.nodes)]
        self.world = World(addresses, self.network, readable=readable)
        self.cluster = cluster(
            self.world, work, listed=self.listed, heavy=plan.heavy, backups=not plan.calm
        )
        self.nodes = [
            SimulatedNode(self.cluster, number, plan.slots, Draws(plan.seed, f"node {number}"))
            for number in range(plan.nodes)
        ]
        for node in self.nodes:
            self.world.place(node)
        self.gone_s: dict[int, float] = {}
        self.cancelled_s: float | None = None  # when a node agreed to cancel the job
        self.judged = False  # after this there are no more faults
        members = tuple(node.replica for node in self.nodes[:5])
        self.cluster.birth = birth = Birth(b"about", b"nonce", members)
        self.cluster.spec = work.spec(birth, plan)
        self.specification = self.cluster.hold(
            birth.name, msgspec.msgpack.encode(self.cluster.spec)
        )
        for node in self.nodes:
            node.masters.watcher.changed(birth.name)

    def listed(self) -> tuple[NodeSlots, ...]:
        """Return the nodes, as all nodes see them: dead ones disappear after a while."""
        return tuple(
            NodeSlots(node.member, self.plan.slots)
            for node in self.nodes
            if node.up or self.world.now_s() < self.gone_s[node.number]
        )

    def run(self) -> JobVerdict:
        plan, world = self.plan, self.world
        for act in plan.acts:
            world.at(act.at_us, None, self._do, act)
        world.after(TROUBLE_S + 7, self.network.heal)
        if plan.submitted:
            self.nodes[0].masters.submit(self.cluster.spec.job_id, self.specification)
        world.run((TROUBLE_S + 7 + PATIENCE_S) * SECOND_US, self._is_over)
        self.judged = True
        self.network.heal()
        return JobVerdict(
            self._violation(),
            world.trace.events,
            world.now_s(),
            self.cluster.takeovers,
            len(self.cluster.runs),
            world.trace.digest(),
            tuple(world.trace.lines or ()),
        )

    # ------------------------------------------------------------------ acts

    def _do(self, act: JobFault) -> None:
        world, (number, *others) = self.world, act.nodes
        node = self._master() if number < 0 else self.nodes[number]
        if node is None or not node.up or self.judged:
            return
        if act.kind in ("crash", "vanish"):
            node.up, node.vanished = False, act.kind == "vanish"
            self.gone_s[node.number] = world.now_s() + NOTICED_S
            world.after(NOTICED_S, self._tell_masters)
        elif act.kind == "cancel":
            if isinstance(node.masters.cancel(self.cluster.spec.job_id), Done):
                self.cancelled_s = world.now_s()
        elif act.kind == "pause":
            node.pause(act.duration_us)
        elif others != [node.number]:
            self.network.part(node.number, *others)
            world.at(act.duration_us, None, self.network.join, node.number, *others)

    def _master(self) -> SimulatedNode | None:
        masters = [node for node in self.nodes if node.up and node.jobs.leads]
        return masters[-1] if masters else None

    def _tell_masters(self) -> None:
        for node in self.nodes:
            self.world.at(0, node, self._tell, node)

    def _tell(self, node: SimulatedNode) -> None:
        node.masters.nodes_changed(self.listed())

    # ------------------------------------------------------------------ the judge

    def _is_over(self) -> bool:
        return bool(self.cluster.problems) or all(n.jobs.over for n in self.nodes if n.up)

    def _violation(self) -> str | None:
        if self.cluster.problems:
            return f"J1: {self.cluster.problems[0]}"
        ending = self._ending()
        if ending is None:
            return f"J3: the job has not ended after {self.world.now_s():.0f} s"
        if (problem := self._not_cancelled()) is not None:
            return f"J7: {problem}"
        if self.cancelled_s is not None and ending.progress.phase == "cancelled":
            return None if self._is_over() else "J5: a node does not know that the job has ended"
        if ending.failure is not None:
            return f"J2: the job has failed: {ending.failure.message}"
        if (problem := self.cluster.work.wrong(ending)) is not None:
            return f"J2: {problem}"
        if not self._is_over():
            return "J5: a node does not know that the job has ended"
        if (problem := self._told_otherwise()) is not None:
            return f"J6: {problem}"
        only_masters_die = self.plan.calm and self.cancelled_s is None
        if only_masters_die and (problem := self._run_again()) is not None:
            return f"J4: {problem}"
        return None

    def _ending(self) -> JobEnd | None:
        """Return the end of the job, as its record shows it to a new reader."""
        found: list[JobEnd | None] = []
        node = next(node for node in self.nodes if node.up)
        assert self.cluster.birth is not None
        record = self.cluster.birth.record()

        def looked(state: RecordState | None, error: ClusterError | None) -> None:
            payload = b"" if state is None else Lease.decode(state.value).payload
            found.append(JobState.decode(payload).ending if payload else None)

        node.paused_until_us = 0
        driver = node.driver
        node.run(driver.settle(driver.proposer.read(record), PATIENCE_S), looked)
        self.world.run(self.world.now_us + 30 * SECOND_US, lambda: bool(found))
        ending = found[0] if found else None
        if ending is None:
            return None
        parts = ending.parts
        if ending.parts_ref is not None:
            parts = decode_parts(self.cluster.blocks[ending.parts_ref.name])
        parts = tuple(map(self._with_bytes, parts))
        return msgspec.structs.replace(ending, parts=parts, parts_ref=None)

    def _with_bytes(self, part: OutputPart) -> OutputPart:
        """Return the part with its bytes, if they are in a block of the ring."""
        if part.ref is None or part.ref.name not in self.cluster.blocks:
            return part
        data = self.cluster.blocks[part.ref.name]
        return msgspec.structs.replace(part, inline=data, ref=None)

    def _not_cancelled(self) -> str | None:
        cancelled_s, acts = self.cancelled_s, self.plan.acts
        asked = {act.nodes[0] for act in acts if act.kind == "cancel"}
        if cancelled_s is None or not any(self.nodes[number].up for number in asked):
            return None
        ends_us = [act.at_us + act.duration_us for act in acts if act.kind != "cancel"]
        recovered_s = max(ends_us) / SECOND_US + RECOVERY_S if ends_us else 0.0
        last_s = max(cancelled_s, recovered_s) + CANCEL_S_MAX
        late = [run for run in self.cluster.runs if run.began_s > last_s]
        return f"cancelled at {cancelled_s:g} s, and {late[0].attempt} began" if late else None

    def _told_otherwise(self) -> str | None:
        bounds = {run.bounds for run in self.cluster.runs if run.bounds is not None}
        return (
            f"maps had the bounds {sorted(bounds)}" if bounds - {self.cluster.spec.bounds} else None
        )

    def _run_again(self) -> str | None:
        dead = {node.number for node in self.nodes if not node.up}
        useless = len({run.attempt.epoch for run in self.cluster.runs if run.found_useless})
        runs: dict[tuple[int, int], list[BegunAttempt]] = {}
        for run in self.cluster.runs:
            for record in run.records:
                runs.setdefault((run.attempt.task, record), []).append(run)
        for (split, record), attempts in runs.items():
            alive = [run for run in attempts if run.node not in dead and not run.failed]
            if len(alive) > 1 + useless:
                when = ", ".join(f"{r.attempt} in epoch {r.attempt.epoch}" for r in attempts)
                return f"record {record} of split {split} was mapped again: {when}"
        return None


def carry_out(
    plan: JobPlan,
    work: SimulatedWork,
    *,
    readable: bool = False,
    cluster: type[SimulatedCluster] = SimulatedCluster,
) -> JobVerdict:
    with in_silence():
        return JobRun(plan, work, readable=readable, cluster=cluster).run()
