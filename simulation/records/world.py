"""The world of the record simulator: nodes with disks, which replicate a single record."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import NamedTuple, TypeVar, cast

from map_reduce.dht.records.effects import RecordEffect
from map_reduce.dht.records.paxos import (
    Acceptor,
    Held,
    Persist,
    Proposer,
    RecordProcedure,
    ReplicaEffect,
    Reply,
)
from map_reduce.dht.records.record import Birth
from map_reduce.dht.records.repair import RecordRepair
from map_reduce.dht.transport.effects import AskAll, Sleep
from map_reduce.errors import Unreachable
from map_reduce.messages import BlockRef, Message, Rejected
from map_reduce.messages.identifiers import Address, Identifier, Member
from map_reduce.messages.records import (
    AcceptRecord,
    Ballot,
    Config,
    GetReplica,
    Replica,
    ReplicaInfo,
)
from map_reduce.testing.virtual_cluster.driver import VirtualDriver
from map_reduce.testing.virtual_cluster.world import (
    SECOND_US,
    WRITTEN,
    Host,
    RandomStream,
    VirtualProcess,
    World,
)
from simulation.network import StormyNetwork
from simulation.records.judge import RecordJudge
from simulation.records.mutants import UNMUTATED, RecordMutant
from simulation.records.plan import RecordPlan

TIMEOUT_S = 0.15
DISK_US = (50, 20_000)
DOWN_US = (1_000, 1_000_000)
SLOWNESS = 20
"""Factor by which a slow disk increases the write latency."""

GONE_AFTER_S = 0.15
PAUSE_S_MAX = 0.3
"""Timeouts for record repair, scaled down for a simulation that lasts only seconds."""

T = TypeVar("T")


class ReplicaProcess(Host):
    """One incarnation of a node that hosts a replica and a proposer. Its disk outlives it."""

    world: RecordWorld

    def __init__(self, world: RecordWorld, number: int, me: Member, replica: Replica) -> None:
        super().__init__(world, number, me)
        self.disk = world.disks[number]
        self.acceptor = Acceptor(replica, self.disk.values())
        self.proposer = world.mutant.proposer(me)
        self.driver = CrashingDriver(self)
        self.disk_busy_until_us = 0
        self.slow_until_us = 0
        self.disk_full = False
        # The replica shuts down when a disk write fails.
        self.replica_ended = False
        self.care: RecordRepair | None = None
        self.repairing = False
        # The last value that this node's client saw, which its next compare-and-set expects.
        self.seen = 0

    def handle(self, message: Message, sender: Member | None) -> Message | VirtualProcess[Message]:
        if isinstance(message, GetReplica):
            return self._refusal() or ReplicaInfo(self.acceptor.me)
        self.world.judge.received(self.acceptor.me, self.acceptor.held(self.world.record.name))
        effects = self.acceptor.handle(message)
        assert effects is not None
        return self._persist_and_reply(message, effects)

    def _persist_and_reply(
        self, request: Message, effects: tuple[ReplicaEffect, ...]
    ) -> VirtualProcess[Message]:
        """Persist a request's effects, and return the reply once all earlier writes are on disk."""
        *written, last = effects
        assert isinstance(last, Reply)
        replies_first = self.world.mutant.replies_first
        if not replies_first:
            self.persist(written)
            if (busy_us := self.disk_busy_until_us - self.world.now_us) > 0:
                yield Sleep(busy_us / SECOND_US)
        reply = self._refusal() or last.message
        self.world.judge.replied(self.acceptor.me, request, reply)
        if replies_first:
            self.persist(written)
        return reply

    def _refusal(self) -> Rejected | None:
        return Rejected("this replica has ended") if self.replica_ended else None

    def persist(self, effects: Iterable[ReplicaEffect]) -> None:
        """Schedule the disk writes for these effects, in order."""
        world = self.world
        for effect in effects:
            assert isinstance(effect, Persist)
            if self.disk_full:
                self.replica_ended = not world.mutant.continues_when_full
                continue
            slowness = SLOWNESS if self.slow_until_us > world.now_us else 1
            busy_us = max(self.disk_busy_until_us - world.now_us, 0)
            busy_us += world.draws.heavy_tailed_int(*DISK_US) * slowness
            self.disk_busy_until_us = world.now_us + busy_us
            world.at(busy_us, self, self._write, effect.held)

    def _write(self, held: Held) -> None:
        self.world.trace.record(self.world.now_us, WRITTEN, self.number, held.promised.number)
        self.disk.pop(held.name, None)
        if not held.is_empty:
            self.disk[held.name] = held


class CrashingDriver(VirtualDriver):
    """A driver that sometimes crashes its host in phase 2, after sending only one of the requests.

    It also records which procedure first wrote at each ballot.
    """

    def __init__(self, process: ReplicaProcess) -> None:
        world = process.world
        super().__init__(process, process.proposer, world, world.draws, timeout_s=TIMEOUT_S)
        self._process = process

    def settle(
        self, procedure: RecordProcedure[T], within_s: float = float("inf")
    ) -> VirtualProcess[T]:
        return super().settle(self._watched(procedure), within_s)

    def _watched(self, procedure: RecordProcedure[T]) -> RecordProcedure[T]:
        wanted = next(procedure)
        while True:
            if isinstance(wanted, AskAll):
                wanted = self._sent(procedure, wanted)
            replies = yield wanted
            try:
                wanted = procedure.send(replies)
            except StopIteration as end:
                result: T = end.value
                return result

    def _sent(self, procedure: RecordProcedure[T], wanted: AskAll) -> AskAll:
        world = self._process.world
        process = self._process
        messages = list(wanted.messages.items())
        first = messages[0][1]
        if not isinstance(first, AcceptRecord):
            return wanted
        if first.state.writers[-1:] == (first.ballot,):
            world.wrote[first.ballot] = procedure
        if not world.draws.chance(world.crash_chance):
            return wanted
        world.at(0, process, world.end, process.number)
        world.at(world.draws.heavy_tailed_int(*DOWN_US), None, world.start, process.number)
        return wanted._replace(messages=dict([world.draws.one_of(messages)]))


class RepairedReplica:
    """Adapter that exposes a simulated node's acceptor to :class:`RecordRepair`."""

    def __init__(self, acceptor: Acceptor) -> None:
        self.me = acceptor.me
        self.leaving = False
        self.all_entries = acceptor.all_entries

    def bury(self, name: str, now_s: int) -> None:
        """Do nothing, because the plan's events decide when a record is buried."""

    def forget(self, name: str) -> None:
        """Do nothing, because the plan's events decide when a record is forgotten."""


class _NodeClock(NamedTuple):
    """A node's local clock, which runs at ``rate`` times the speed of virtual time."""

    world: RecordWorld
    rate: float

    def now_s(self) -> float:
        return self.world.now_us * self.rate / SECOND_US


def reject_effect(effect: RecordEffect) -> object:
    """Fail, because the simulator must drive the steps of :class:`RecordRepair` in virtual time."""
    raise AssertionError(f"{effect} takes its time")


class RecordWorld(World):
    """The nodes of a record simulation, which all start up immediately, and their single record."""

    def __init__(
        self,
        plan: RecordPlan,
        *,
        mutant: RecordMutant = UNMUTATED,
        strict: bool = True,
        readable: bool = False,
    ) -> None:
        addresses = [Address(f"n{number}", 1) for number in range(plan.nodes)]
        super().__init__(
            addresses, StormyNetwork(RandomStream(plan.seed, "network")), readable=readable
        )
        self.mutant = mutant
        self.crash_chance = plan.crash_chance
        self.draws = RandomStream(plan.seed, "delays")
        self._repair_members = plan.care
        clocks = RandomStream(plan.seed, "clocks")
        self._clock_rates = [clocks.one_of((0.5, 0.9, 1.0, 1.1, 2.0)) for _ in range(plan.nodes)]
        self._started = 0
        self.disks: list[dict[str, Held]] = [{} for _ in range(plan.nodes)]
        self.wrote: dict[Ballot, object] = {}  # ballot -> procedure that first wrote at it
        self._replicas = [self._new_replica(number) for number in range(plan.nodes)]
        for number in range(plan.nodes):
            self.start(number)
        first = tuple(self._replicas[: plan.members])
        host = self.host(0)
        creator = None if host is None else host.sender
        self.record = Birth(b"simulated", plan.seed.to_bytes(8, "big"), first, creator).record()
        self.judge = RecordJudge(self.record, strict=strict, leases=plan.leases)
        if mutant.drifts:
            self.drift(first, 0)

    def _new_replica(self, number: int) -> Replica:
        self._started += 1
        return Replica(self.addresses[number], self._started)

    def start(self, number: int, hint: Config = ()) -> None:
        """Start a node, unless it is already up."""
        if self.host(number) is not None:
            return
        self._started += 1
        me = Member(self.addresses[number], self._started)
        process = ReplicaProcess(self, number, me, self._replicas[number])
        self.add_host(process)
        if self._repair_members:
            self._start_repair(process)
        if hint:
            process.proposer.hint(self.record, hint)
            if self.mutant.drifts:
                _set_view(process.proposer, hint)

    def _start_repair(self, process: ReplicaProcess) -> None:
        process.care = RecordRepair(
            carry_out=reject_effect,
            own=RepairedReplica(process.acceptor),
            ring=self.members,
            clock=_NodeClock(self, self._clock_rates[process.number]),
            members_max=self._repair_members,
            gone_after_s=GONE_AFTER_S,
            pause_s_max=PAUSE_S_MAX,
            rng=random.Random(self.draws.below(1 << 30)),
        )

    def process(self, number: int) -> ReplicaProcess | None:
        """Return the node's process, if it is up."""
        return cast("ReplicaProcess | None", self.host(number))

    def processes(self) -> list[ReplicaProcess]:
        """Return the processes that are up."""
        return [cast("ReplicaProcess", host) for host in self.hosts()]

    def members(self) -> list[Member]:
        """Return the ring's members. This idealized ring drops dead members immediately."""
        return [process.proposer.me for process in self.processes()]

    def end(self, number: int, *, disk_lost: bool = False) -> None:
        """Crash a node, losing its unwritten data. With ``disk_lost``, also wipe its disk."""
        if (process := self.process(number)) is not None:
            process.up = False
            if disk_lost:
                self.disks[number] = {}
                if not self.mutant.keeps_identity:
                    self._replicas[number] = self._new_replica(number)

    def replicas(self) -> set[Replica]:
        """Return the replicas that still have their disks, whether their nodes are up or down."""
        return set(self._replicas)

    def replica_of(self, number: int) -> Replica:
        return self._replicas[number]

    def held(self) -> list[Held]:
        """Return the record's state in the memory and on the disk of each surviving replica."""
        disks = [disk.get(self.record.name) for disk in self.disks]
        memories = [process.acceptor.held(self.record.name) for process in self.processes()]
        return memories + [held for held in disks if held]

    def drift(self, members: Config, lag_us_max: int) -> None:
        """Set each node's view of the record's successors to ``members``, after a random delay."""
        for process in self.processes():
            self.at(self.draws.within(0, lag_us_max), process, _set_view, process.proposer, members)

    def describe_message(self, message: object) -> str:
        return str(message)

    def owners(self, place: Identifier) -> VirtualProcess[tuple[Member, ...]]:
        yield from ()
        return tuple(self.members())

    def fetch_block(self, ref: BlockRef) -> VirtualProcess[bytes]:
        yield from ()
        raise Unreachable("there are no blocks here")

    def store_block(self, name: str, data: bytes) -> VirtualProcess[BlockRef]:
        yield from ()
        raise Unreachable("there are no blocks here")


def _set_view(proposer: Proposer, members: Config) -> None:
    proposer.view = members  # type: ignore[attr-defined]
