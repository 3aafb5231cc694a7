"""Measures each member's maintenance traffic as a function of the ring size N and of churn.

Maintaining the successor list, probing peers and checking candidates cost the same in every ring.
Only the number of fingers beyond the list grows, with log2(N / L). The statistics cover the
requests and replies that a member sends, in their wire encoding (msgpack;
``dht/transport/wire.py``). They exclude Pyro4's header of about 40 bytes, and the TCP header.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import msgspec

from map_reduce.messages import Message, Request
from map_reduce.messages.identifiers import Member
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream
from simulation.figures.static_ring import address_of
from simulation.figures.table import Table
from simulation.figures.traffic import Lookups, Traffic
from simulation.ring.plan import RingRunSettings
from simulation.ring.world import RingWorld

CLUSTER_ID = "0" * 32

FIRST_INCARNATION = 1_700_000_000_000_000_000
"""A realistic incarnation number (nanoseconds since 1970), because it affects message sizes."""

WARM_UP_S = 10
"""Warm-up time before measuring, in which the failure detectors find the first dead members."""

COLUMNS = (
    *("members", "list", "session s", "seconds", "messages each s", "bytes each s", "fingers"),
    *("Neighbours", "Route", "other"),
)
"""Columns of the maintenance table.

The last three are bytes per second: for ``Neighbours`` replies, ``Route`` replies, and all other
messages.
"""


class MessageMeter:
    """Counts the sent messages and their encoded bytes, by message type."""

    def __init__(self) -> None:
        self.messages: Counter[str] = Counter()
        self.bytes: Counter[str] = Counter()
        self._encode = msgspec.msgpack.Encoder().encode

    def request(self, sender: Member | None, message: Message) -> None:
        self._count(message, Request(CLUSTER_ID, sender, message))

    def reply(self, message: Message) -> None:
        self._count(message, message)

    def _count(self, message: Message, sent: Request | Message) -> None:
        name = type(message).__name__
        self.messages[name] += 1
        self.bytes[name] += len(self._encode(sent))


def upkeep(
    sizes: Iterable[int],
    sessions_s: Iterable[float],
    successors_max: int,
    seconds: int,
    seed: int,
    view_max: int | None = None,
) -> Table:
    """Tabulate the mean number of messages and bytes that one member sends per second.

    Args:
        sessions_s: the mean times until a member crashes. Members join at the same rate as they
            crash. A time of 0 means no churn.
    """
    table = Table(COLUMNS)
    for session_s in sessions_s:
        for members in sizes:
            table.add(*_row(members, session_s, successors_max, seconds, seed, view_max))
    return table


def _row(
    members: int,
    session_s: float,
    successors_max: int,
    seconds: int,
    seed: int,
    view_max: int | None,
) -> tuple[float, ...]:
    rate = members / session_s if session_s else 0.0
    end_us = (WARM_UP_S + seconds) * SECOND_US
    newcomers = 100 + int(2 * rate * (WARM_UP_S + seconds))
    world = RingWorld(
        RingRunSettings(
            seed,
            members=members,
            successors_max=successors_max,
            view_max=view_max or successors_max,
        ),
        [address_of(number) for number in range(members + newcomers)],
        first_incarnation=FIRST_INCARNATION,
    )
    world.settle(members)
    traffic = Traffic(world, RandomStream(seed, "upkeep"), Lookups())
    traffic.at_rate(rate, traffic.join, end_us)
    traffic.at_rate(rate, traffic.crash, end_us)
    world.run_until(WARM_UP_S * SECOND_US)
    world.meter = meter = MessageMeter()
    world.run_until(end_us)
    scale = 1 / seconds / members
    fingers = sum(len(process.ring.fingers.members()) for process in world.processes())
    lists = meter.bytes["Neighbours"]
    routes = meter.bytes["Route"]
    return (
        members,
        successors_max,
        session_s,
        seconds,
        meter.messages.total() * scale,
        meter.bytes.total() * scale,
        fingers / members,
        lists * scale,
        routes * scale,
        (meter.bytes.total() - lists - routes) * scale,
    )
