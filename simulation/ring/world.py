"""Simulate the members of a ring: their addresses, the faults that befall them, their traces."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import cast

from map_reduce.messages import FindSuccessor, Leaving, Neighbours, Notify, Pong, Route
from map_reduce.messages.identifiers import RING_SIZE, Address, Member
from map_reduce.ring.member import RingMember, RingState, Standing
from map_reduce.testing.simulator.plan import Act
from map_reduce.testing.simulator.world import SECOND_US, Draws, Network, World
from simulation.ring.judge import RingJudge
from simulation.ring.plan import Settings
from simulation.ring.process import MemberProcess
from simulation.ring.settled import settle

NAMES = "abcdefghijkl"


def in_ring_order(number: int) -> tuple[Address, ...]:
    """``a``, ``b``, …: one in each of ``number`` equal arcs, clockwise from 0."""
    return tuple(_address_in_arc(NAMES[i], i, number) for i in range(number))


def _address_in_arc(host: str, arc: int, arcs: int) -> Address:
    addresses = (Address(host, port) for port in count(1))
    return next(a for a in addresses if a.identifier * arcs // RING_SIZE == arc)


# ------------------------------------------------------------------ for readable traces


def in_words(message: object) -> str:
    """A message of the ring on one line."""
    name = type(message).__name__
    match message:
        case Neighbours(_, predecessor, successors):
            return f"{name}: {_place(predecessor, successors)}"
        case Route(owns, members):
            return f"{name}: {'mine, then' if owns else 'ask'} {_hosts(members)}"
        case Notify(member) | Leaving(member) | Pong(member):
            return f"{name} {member.address.host}"
        case FindSuccessor():
            return name
        case _:
            return name


def state_in_words(state: RingState) -> str:
    """A member's place on one line."""
    if not state.joined:
        return f"{state.me.address.host} is {state.standing.value}"
    cut_off = ", cut off" if state.cut_off else ""
    return f"{state.me.address.host}: {_place(state.predecessor, state.successors)}{cut_off}"


def _place(predecessor: Member | None, successors: tuple[Member, ...]) -> str:
    before = predecessor.address.host if predecessor else "?"
    return f"{before} ← · → {_hosts(successors)}"


def _hosts(members: tuple[Member, ...]) -> str:
    return " ".join(member.address.host for member in members) or "nobody"


# ------------------------------------------------------------------ faults of any simulated world


STORM_DELAY_US = (200, 700_000)
STORM_LOSS = 0.25
STORM_DOUBLE = 0.2


class StormyNetwork(Network):
    """A network with storms and splits, and connections that are cut in one direction. Clients have
    number -1 and are never cut off."""

    def __init__(self, draws: Draws) -> None:
        super().__init__(draws)
        self._splits: list[frozenset[int]] = []
        self._storms = 0

    def deafen(self, sender: int, receiver: int) -> None:
        self._deaf.append((sender, receiver))

    def undeafen(self, sender: int, receiver: int) -> None:
        self._deaf.remove((sender, receiver))

    def split(self, part: frozenset[int]) -> None:
        self._splits.append(part)

    def unsplit(self, part: frozenset[int]) -> None:
        self._splits.remove(part)

    def storm(self) -> None:
        self._storms += 1

    def calm(self) -> None:
        self._storms -= 1

    def heal(self) -> None:
        super().heal()
        self._splits.clear()
        self._storms = 0

    def fate(self, sender: int, receiver: int) -> tuple[int, ...]:
        if sender == receiver or not (self._splits or self._storms):
            return super().fate(sender, receiver)
        apart = min(sender, receiver) >= 0 and any(
            (sender in part) != (receiver in part) for part in self._splits
        )
        if apart or (sender, receiver) in self._deaf:
            return ()
        draws = self._draws
        if not self._storms:
            return super().fate(sender, receiver)
        if draws.chance(STORM_LOSS):
            return ()
        delay_us = draws.heavy_tailed(*STORM_DELAY_US)
        if draws.chance(STORM_DOUBLE):
            return delay_us, draws.heavy_tailed(*STORM_DELAY_US)
        return (delay_us,)


def befall(world: World, act: Act) -> bool:
    """Carry out an act that any world knows; return False for other kinds."""
    network = world.network
    assert isinstance(network, StormyNetwork)
    match act.kind:
        case "pause":  # (node,) is paused for the duration
            if (host := world.host(act.nodes[0])) is not None:
                host.pause(act.duration_us)
        case "deafen":  # (from, to): no message arrives this way for the duration
            network.deafen(*act.nodes)
            world.at(act.duration_us, None, network.undeafen, *act.nodes)
        case "split":  # these nodes and the others are cut off from each other for the duration
            part = frozenset(act.nodes)
            network.split(part)
            world.at(act.duration_us, None, network.unsplit, part)
        case "storm":  # messages are lost, doubled and slow for the duration
            network.storm()
            world.at(act.duration_us, None, network.calm)
        case _:
            return False
    return True


# ------------------------------------------------------------------ the world of a ring


class RingWorld(World):
    """The complete state of one run."""

    def __init__(
        self,
        settings: Settings,
        addresses: list[Address],
        *,
        readable: bool = False,
        kind: type[RingMember] = RingMember,
        first_incarnation: int = 1,
    ) -> None:
        network = StormyNetwork(Draws(settings.seed, "network"))
        timeout_s = settings.timeout_us / SECOND_US
        super().__init__(addresses, network, timeout_s=timeout_s, readable=readable)
        self.settings = settings
        self.kind = kind
        self.judge = RingJudge(self)
        self._incarnations = count(first_incarnation)
        if settings.accurate:
            self.watched, self.follows = True, Neighbours

    def start(self, number: int) -> MemberProcess:
        """Start a new incarnation at a node's address."""
        process = self.new_process(number, next(self._incarnations))
        self.place(process)
        return process

    def new_process(self, number: int, incarnation: int) -> MemberProcess:
        return MemberProcess(self, number, incarnation)

    def settle(self, count: int) -> None:
        """Make nodes 0 … count - 1 an ideal ring (``settled.py``)."""
        processes = [self.start(number) for number in range(count)]
        settle([process.ring for process in processes], self.settings.successors_max)
        self.judge.settled([process.ring for process in processes])
        for process in processes:
            process.go_on()

    def process(self, number: int) -> MemberProcess | None:
        """The node's process, or None if it is down."""
        return cast("MemberProcess | None", self.host(number))

    def processes(self) -> Iterator[MemberProcess]:
        """The processes that are up."""
        return cast("Iterator[MemberProcess]", self.hosts())

    def is_up(self, member: Member) -> bool:
        """Whether this incarnation is up and has not left."""
        process = self.process(self.number_of(member.address))
        return (
            process is not None
            and process.ring.me == member
            and process.ring.standing is not Standing.LEFT
        )

    def stopped_lately(self, member: Member) -> bool:
        """Whether the member's process is paused, or was until a moment ago."""
        process = self.process(self.number_of(member.address))
        return process is not None and process.paused_until_us > self.now_us - 3 * SECOND_US

    def views_on_their_way(self) -> Iterator[tuple[Member, Neighbours]]:
        """Answers to GetNeighbours on their way, with their receivers."""
        for question, view in self.on_their_way.values():
            if question.open and question.host.sender is not None:
                yield question.host.sender, cast("Neighbours", view)

    def in_words(self, message: object) -> str:
        return in_words(message)

    def tell_state(self, process: MemberProcess) -> None:
        """Add a line to the trace if the member's place has changed."""
        words = state_in_words(process.ring)
        if words != process.told:
            process.told = words
            self.tell(f"    {words}")
