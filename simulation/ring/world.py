"""The world of the ring simulator: all members, and the network between them."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import cast

from map_reduce.dht.ring.member import MemberStatus, RingMember
from map_reduce.messages import Neighbours
from map_reduce.messages.identifiers import RING_SIZE, Address, Member
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream
from simulation.network import StormyNetwork
from simulation.ring.judge import RingJudge
from simulation.ring.plan import RingRunSettings
from simulation.ring.process import MemberProcess, MemberWorld
from simulation.ring.settled import settle
from simulation.ring.trace import describe_message, describe_state

NAMES = "abcdefghijkl"


def in_ring_order(number: int) -> tuple[Address, ...]:
    """Return addresses with hosts ``a``, ``b``, …, one in each of ``number`` equal arcs, from 0."""
    return tuple(_address_in_arc(NAMES[i], i, number) for i in range(number))


def _address_in_arc(host: str, arc: int, arcs: int) -> Address:
    addresses = (Address(host, port) for port in count(1))
    return next(a for a in addresses if a.identifier * arcs // RING_SIZE == arc)


class RingWorld(MemberWorld):
    """The complete state of one ring simulation: members, network and judge."""

    def __init__(
        self,
        settings: RingRunSettings,
        addresses: list[Address],
        *,
        readable: bool = False,
        kind: type[RingMember] = RingMember,
        first_incarnation: int = 1,
    ) -> None:
        network = StormyNetwork(RandomStream(settings.seed, "network"))
        timeout_s = settings.timeout_us / SECOND_US
        super().__init__(addresses, network, timeout_s=timeout_s, readable=readable)
        self.settings = settings
        self.kind = kind
        self.judge = RingJudge(self)
        self._incarnations = count(first_incarnation)
        if settings.accurate:
            self.watched = True
            self.follows = Neighbours

    def start(self, number: int) -> MemberProcess:
        """Start a new incarnation at a node's address."""
        process = self.new_process(number, next(self._incarnations))
        self.add_host(process)
        return process

    def new_process(self, number: int, incarnation: int) -> MemberProcess:
        return MemberProcess(self, number, incarnation)

    def settle(self, count: int) -> None:
        """Start the first ``count`` nodes as an ideal ring (see ``settled.py``)."""
        processes = [self.start(number) for number in range(count)]
        settle([process.ring for process in processes], self.settings.successors_max)
        self.judge.settled([process.ring for process in processes])
        for process in processes:
            process.start_rounds()

    def process(self, number: int) -> MemberProcess | None:
        """Return the node's process, or None if the node is down."""
        return cast("MemberProcess | None", self.host(number))

    def processes(self) -> Iterator[MemberProcess]:
        """Iterate over the processes that are up."""
        return cast("Iterator[MemberProcess]", self.hosts())

    def is_up(self, member: Member) -> bool:
        """Return whether this incarnation is up and has not left the ring."""
        process = self.process(self.number_of(member.address))
        return (
            process is not None
            and process.ring.me == member
            and process.ring.standing is not MemberStatus.LEFT
        )

    def paused_recently(self, member: Member) -> bool:
        """Return whether the member's process is paused, or was within the last three seconds."""
        process = self.process(self.number_of(member.address))
        return process is not None and process.paused_until_us > self.now_us - 3 * SECOND_US

    def views_in_flight(self) -> Iterator[tuple[Member, Neighbours]]:
        """Yield each response to GetNeighbours that is in transit, preceded by its receiver."""
        for request, view in self.replies_in_flight.values():
            if request.open and request.host.sender is not None:
                yield request.host.sender, cast("Neighbours", view)

    def describe_message(self, message: object) -> str:
        return describe_message(message)

    def trace_state(self, process: MemberProcess) -> None:
        """Add a line to the trace if the member's neighbours or status have changed."""
        description = describe_state(process.ring)
        if description != process.traced_state:
            process.traced_state = description
            self.log(f"    {description}")
