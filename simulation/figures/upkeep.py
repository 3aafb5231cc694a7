"""Measure the messages and bytes that maintenance costs each member, against N and churn.

A member's lists, probes and candidates cost the same in every ring. Only the fingers beyond its
list grow, with log2(N / L). The figures are what a member sends, as requests and replies, encoded
as on the wire (msgpack; ``dht/transport/wire.py``). They exclude Pyro4's header of about 40 bytes,
and TCP's.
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
"""Nanoseconds since 1970, as in production, because the length of messages depends on it."""

WARM_UP_S = 10
"""Time for detectors to find the first dead members."""

COLUMNS = (
    *("members", "list", "session s", "seconds", "messages each s", "bytes each s", "fingers"),
    *("Neighbours", "Route", "other"),
)
"""The last three: bytes per second for these replies, and for all other messages."""


class MessageMeter:
    """Counts the messages that are sent."""

    def __init__(self) -> None:
        self.messages: Counter[str] = Counter()
        self.bytes: Counter[str] = Counter()
        self._encode = msgspec.msgpack.Encoder().encode

    def request(self, sender: Member | None, message: Message) -> None:
        """A request is sent."""
        self._count(message, Request(CLUSTER_ID, sender, message))

    def reply(self, message: Message) -> None:
        """A reply is sent."""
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
    """What one member sends per second, on average.

    ``sessions_s``: the average time until a member crashes; as many join as crash. 0: no member
    joins or crashes.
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
    share = 1 / seconds / members
    fingers = sum(len(process.ring.fingers.members()) for process in world.processes())
    lists = meter.bytes["Neighbours"]
    routes = meter.bytes["Route"]
    return (
        members,
        successors_max,
        session_s,
        seconds,
        meter.messages.total() * share,
        meter.bytes.total() * share,
        fingers / members,
        lists * share,
        routes * share,
        (meter.bytes.total() - lists - routes) * share,
    )
