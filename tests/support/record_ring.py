"""Record replicas and proposers on an in-memory network, without the rest of their nodes."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial

from transport_in_memory import MemoryNetwork, MemoryTransport

from map_reduce.dht.records.effects import execute_record_effect
from map_reduce.dht.records.record import Birth, Record
from map_reduce.dht.records.repair import RecordRepair
from map_reduce.dht.records.replica import LocalReplica
from map_reduce.dht.records.service import Records
from map_reduce.dht.records.store import MemoryRecordStore, RecordStore
from map_reduce.dht.transport.clock import MonotonicClock
from map_reduce.dht.transport.peers import Peers
from map_reduce.messages import Message, Rejected, Request
from map_reduce.messages.identifiers import Address, Member

GONE_AFTER_S = 30.0
STEP_S = 3.0


class Clock:
    """A fake clock that tests advance manually."""

    def __init__(self) -> None:
        self.now = 1000.0

    def now_s(self) -> float:
        return self.now


class RecordNode:
    """The record-storage part of a node. The ``before`` hook runs for each remote request."""

    def __init__(self, ring: RecordRing, number: int, store: RecordStore) -> None:
        self.transport = MemoryTransport(ring.network)
        address = self.transport.listen(Address(f"n{number}", 1))
        self.before: Callable[[Message], None] = lambda message: None
        self.me = Member(address, random.getrandbits(60))
        self.own = LocalReplica(address, store)
        peers = Peers(self.transport, timeout_s=ring.timeout_s, me=self.me, handler=self.answer)
        self.records = ring.make_records(peers, self.me, self.own)
        self.repair = RecordRepair(
            carry_out=partial(execute_record_effect, self.records),
            own=self.own,
            ring=lambda: [node.me for node in ring.nodes],
            clock=ring.clock,
            members_max=ring.members_max,
            gone_after_s=GONE_AFTER_S,
            rng=random.Random(number),
            address_of=self.records.address_of,
            nodes_expected=lambda: ring.nodes_expected,
        )
        self.transport.serve(self.heard)

    def heard(self, request: Request) -> Message:
        self.before(request.body)
        return self.answer(request)

    def answer(self, request: Request) -> Message:
        return self.records.handle(request.body) or Rejected("not about records")

    def close(self) -> None:
        self.records.close()
        self.transport.close()


class RecordRing:
    """A client and ``size`` nodes named n1, n2, …. Every lookup returns the nodes in that order."""

    def __init__(
        self,
        size: int,
        *,
        timeout_s: float = 0.5,
        members_max: int = 3,
        make_store: Callable[[int], RecordStore] = lambda number: MemoryRecordStore(),
    ) -> None:
        self.timeout_s = timeout_s
        self.members_max = members_max
        # A manually advanced clock, which drives the maintenance of records.
        self.clock = Clock()
        self._make_store = make_store
        self.network = MemoryNetwork()
        self.nodes: list[RecordNode] = []
        self.nodes_expected = 0
        for number in range(1, size + 1):
            self.add(number)
        self._transport = MemoryTransport(self.network)
        me = Member(Address("a client", 0), random.getrandbits(60))
        self.client = self.make_records(Peers(self._transport, timeout_s=timeout_s), me, None)

    def add(self, number: int) -> RecordNode:
        """Add a node at the end of the lookup order."""
        node = RecordNode(self, number, self._make_store(number))
        self.nodes.append(node)
        self.nodes_expected = max(self.nodes_expected, len(self.nodes))
        return node

    def lose(self, node: RecordNode) -> None:
        """Stop a node, and remove it from the ring."""
        self.nodes.remove(node)
        node.close()

    def accept(self) -> None:
        """Reduce the expected node count, so that lost nodes count as permanently removed."""
        self.nodes_expected = len(self.nodes)

    def run_repair(self, span_s: float) -> None:
        """Advance the clock by ``span_s``, running each node's record repair at every step."""
        until_s = self.clock.now + span_s
        while self.clock.now < until_s:
            self.clock.now += min(STEP_S, span_s)
            for node in [*self.nodes]:
                node.repair.step()

    def make_records(self, peers: Peers, me: Member, own: LocalReplica | None) -> Records:
        return Records(
            peers=peers,
            clock=MonotonicClock(),
            me=me,
            locate=lambda place: tuple(node.me for node in self.nodes),
            own=own,
            members_max=5,
            timeout_s=self.timeout_s,
            rng=random.Random(1),
            ring_members=lambda: [node.me for node in self.nodes],
        )

    def record(self, about: bytes = b"about", members: int = 5) -> Record:
        """Create a record whose initial replicas are the first ``members`` nodes."""
        config = tuple(node.own.me for node in self.nodes[:members])
        return Birth(about, b"nonce", config).record()

    def close(self) -> None:
        self.client.close()
        self._transport.close()
        for node in self.nodes:
            node.close()

    def __enter__(self) -> RecordRing:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
