"""Reads and changes records on behalf of a node or a client.

Example::

    members = records.choose_members(place)            # Config: the first replicas
    birth = Birth(digest_of_specification, nonce, members)
    record = birth.record()                            # nothing is sent: it exists, empty
    shard = birth.record("ledger/0")                   # another record of the same job

    outcome = records.change(record, lambda value: b"new" if value is None else None)
    outcome.changed                                    # whether this call wrote the value
    outcome.state.value                                # the committed value
    records.read(record).value                         # the latest committed value
    records.delete(record)                             # a tombstone; change() then raises Refused

Any process that has ``birth.encode()`` and the id can do the same (``Birth.decode``). Masters take
over and write by the changes of ``dht/records/lease.py``: for example,
``records.change(record, fenced(epoch, payload))``. After :class:`Undecided`, read the record.

``docs/internals/records.md`` has the guarantees. In short: always linearizable, and available if a
majority of the record's members can be reached. A node answers others by :meth:`Records.handle`.

Each step of a procedure runs under one lock, which is never held while replicas are asked. All
replicas are asked at the same time, and the call continues once enough have answered. This node's
own replica is asked without the transport.
"""

from __future__ import annotations

import logging
import math
import random
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

from map_reduce.dht.records.lease import ValueChange
from map_reduce.dht.records.parallel import ParallelRequester
from map_reduce.dht.records.paxos import BackOff, ChangeOutcome, Proposer, RecordProcedure, Replies
from map_reduce.dht.records.record import Record
from map_reduce.dht.records.replica import LocalReplica
from map_reduce.dht.ring.placement import replica_group
from map_reduce.dht.transport import Clock
from map_reduce.dht.transport.effects import AskAll, never_enough
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import Message, names
from map_reduce.messages.identifiers import Address, Identifier, Member, identifier_of
from map_reduce.messages.records import (
    AcceptRecord,
    Config,
    GetRecord,
    GetReplica,
    RecordHeld,
    RecordState,
    Replica,
    ReplicaIs,
)

log = logging.getLogger("map_reduce.records.service")

T = TypeVar("T")

WITHIN_S = 10.0
"""Default limit for the duration of a call."""

BACK_OFF_S = 0.005
BACK_OFF_S_MAX = 0.5

LOOK_UP_AT = 2
"""After this many failed attempts, the nodes at the record's place on the ring are asked, too."""

THREADS_MAX = 32
REPLICAS_KNOWN_MAX = 4096


class Records:
    """Reads and changes records, and chooses their members. Safe to use from many threads.

    Args:
        peers: asks replicas. On a node, its handler answers this node's requests to itself.
        me: address and incarnation of this process; no other may ever have the same.
        locate: returns the owner of a place on the ring, and the owner's successors.
        own: this node's replica; None for a client.
        members_max: how many members :meth:`choose_members` chooses.
        timeout_s: how long one request waits for replicas that are not busy.
        rng: draws the waits between attempts that other proposers outbid.
        ring_members: returns all members of the ring, to find replicas that have moved.
        alone: whether this node keeps all records by itself. Then no call runs out of time, however
            late this process is.
    """

    def __init__(
        self,
        *,
        peers: Peers,
        clock: Clock,
        me: Member,
        locate: Callable[[Identifier], tuple[Member, ...]],
        own: LocalReplica | None = None,
        members_max: int = 5,
        timeout_s: float,
        rng: random.Random,
        ring_members: Callable[[], Iterable[Member]] = tuple,
        alone: bool = False,
    ) -> None:
        self._alone = alone
        self._clock = clock
        self.locate = locate
        self._own = own
        self._members_max = members_max
        self._timeout_s = timeout_s
        self._peers = peers
        self._rng = rng
        self._lock = threading.Lock()
        self._proposer = Proposer(me)
        self._ring_members = ring_members
        self._replicas: dict[Member, Replica] = {}
        self._places: dict[int, Address] = {}  # by identity: where each replica last answered
        self.last_addresses: Mapping[int, Address] = {}
        """The same before this process began: only to name replicas that are silent since then."""
        self._closing = threading.Event()
        if own is not None:
            self._places[own.me.identity] = own.address
        self._parallel = ParallelRequester(
            peers,
            "map-reduce-records",
            threads_max=THREADS_MAX,
            here=own.address if own is not None and not own.waits_for_disk else None,
            place_of=self.place_of,
        )

    @property
    def _ask_s(self) -> float:
        """How long one request waits for replicas at the moment."""
        return math.inf if self._alone else self._timeout_s + self._peers.allowance_s

    @property
    def replica(self) -> Replica:
        assert self._own is not None, "only a node stores records"
        return self._own.me

    def handle(self, message: Message) -> Message | None:
        """This node's answer, once it is durable; None for messages that are not about records."""
        return None if self._own is None else self._own.handle(message)

    def bury_job(self, job_id: str) -> None:
        """Bury all records of a job that no client needs: final, so without a majority."""
        with self._lock:
            self._proposer.forget_job(job_id)
        if self._own is not None:
            self._own.bury_job(job_id, int(time.time()))

    def silent(self, record: Record) -> tuple[Address, ...]:
        """The last known members of a record that do not answer now."""
        with self._lock:
            members = self._proposer.known(record).members
        ask = {member: GetRecord(record.name, member.identity) for member in members}
        replies = self._parallel.ask(ask, self._ask_s, never_enough)
        answering = [member for member, reply in replies.items() if isinstance(reply, RecordHeld)]
        known = {**self.last_addresses, **self._places}
        return tuple(known.get(m.identity, m.address) for m in members if m not in answering)

    def find_identities(self, members: tuple[Member, ...]) -> dict[Member, int]:
        """The identities of the replicas of the nodes that answer."""
        return {member: replica.identity for member, replica in self.find_replicas(members).items()}

    def read(self, record: Record, *, within_s: float = WITHIN_S) -> RecordState:
        """The committed state. A record never written has version 0 and the value None.

        Raises:
            Unreachable: no majority of the members answers.
        """
        return self._run(record, self._proposer.read(record), within_s)

    def change(
        self, record: Record, change: ValueChange, *, within_s: float = WITHIN_S
    ) -> ChangeOutcome:
        """Set the value to ``change(value)``, or leave it if that is None.

        ``change`` can be called several times, but takes effect once or not at all. A lock is held
        meanwhile: it must be quick and use no record.

        Raises:
            Unreachable: no majority of the members answers; nothing was changed.
            Undecided: the change may take effect, now or later; read before you retry.
            Refused: the record was deleted.
        """
        return self._run(record, self._proposer.compare_and_set(record, change), within_s)

    def delete(self, record: Record, *, within_s: float = WITHIN_S) -> None:
        """Delete the record for ever. Deleting twice has no further effect. Raises as
        :meth:`change`."""
        self._run(record, self._proposer.delete(record), within_s)

    def reconfigure(
        self, record: Record, members: Config, *, within_s: float = WITHIN_S
    ) -> RecordState:
        """Replace the members. If another node's change is half done, finish that one first.

        Raises:
            Refused: another node changed the members at the same time and came first.
            Unreachable, Undecided: see :meth:`change`. The record still works; the next
                reconfiguration finishes this one.
        """
        return self._run(record, self._proposer.reconfigure(record, members), within_s)

    def choose_members(self, place: Identifier) -> Config:
        """Choose the first members of a new record: replicas from a place on the ring on.

        Fewer than ``members_max`` if the ring is small or nodes do not answer.

        Raises:
            Unreachable: no replica answers, or the nodes at that place cannot be found.
        """
        replicas = self._first_replicas(replica_group(self.locate(place), self._members_max))
        return tuple(replicas)

    def choose_odd_members(self, line: Sequence[Member]) -> Config:
        """Like :meth:`choose_members`, from the first of these nodes that answer, but an odd
        number: one more member costs a request and tolerates no more losses."""
        replicas = self._first_replicas(replica_group(line, len(line)))
        return tuple(replicas[: len(replicas) - 1 + len(replicas) % 2])

    def _first_replicas(self, members: tuple[Member, ...]) -> list[Replica]:
        chosen: list[Replica] = []
        for start in range(0, len(members), self._members_max):
            if len(chosen) < self._members_max:
                asked = members[start : start + self._members_max]
                replicas = self.find_replicas(asked)
                chosen += [replicas[member] for member in asked if member in replicas]
        if not chosen:
            names = ", ".join(map(str, members)) or "no nodes"
            raise Unreachable(f"none of {names} can store records, or none responded")
        return chosen[: self._members_max]

    def find_replicas(self, members: tuple[Member, ...]) -> dict[Member, Replica]:
        """The replicas of the nodes that answer. Each incarnation is asked once."""
        with self._lock:
            known = {m: self._replicas[m] for m in members if m in self._replicas}
        ask = {member: GetReplica() for member in members if member not in known}
        replies = self._parallel.ask(ask, self._ask_s, never_enough)
        new = {m: reply.replica for m, reply in replies.items() if isinstance(reply, ReplicaIs)}
        with self._lock:
            self._replicas.update(new)
            self._places.update((replica.identity, m.address) for m, replica in new.items())
            _forget_oldest(self._replicas)
            _forget_oldest(self._places)
        return known | new

    def place_of(self, peer: Member | Replica) -> Address:
        """Where to ask a peer: a replica can have restarted at another address."""
        if isinstance(peer, Replica):
            return self._places.get(peer.identity, peer.address)
        return peer.address

    def discover_replicas(self) -> None:
        """Learn where each replica of the ring is. Each incarnation of a node is asked once."""
        self.find_replicas(tuple(self._ring_members()))

    def forget_replicas(self) -> None:
        """Ask nodes for their replicas again, since known ones may be gone."""
        with self._lock:
            self._replicas.clear()

    def probe_replicas(self, replicas: Sequence[Replica]) -> dict[Replica, Replica | None]:
        """Ask at the last address of each replica which replica is there now. The value is None if
        the node there has none.

        Replicas that do not answer are left out.
        """
        ask: dict[Replica, Message] = {replica: GetReplica() for replica in replicas}
        replies = self._parallel.ask(ask, self._ask_s, never_enough)
        return {
            asked: reply.replica if isinstance(reply, ReplicaIs) else None
            for asked, reply in replies.items()
        }

    def forget(self, record: Record) -> None:
        """Forget the record's members, because this process no longer uses the record."""
        with self._lock:
            self._proposer.forget(record)

    def close(self) -> None:
        """End running calls soon, and return when the threads have ended."""
        self._closing.set()
        self._parallel.close()

    def _run(self, record: Record, procedure: RecordProcedure[T], within_s: float) -> T:
        """Run a procedure to its end.

        Once the time is over or this object is closed, no replica is asked any more. The procedure
        then gets no answers, and raises the error that fits its state.
        """
        until_s = math.inf if self._alone else self._clock.now_s() + within_s

        def left_s() -> float:
            return 0.0 if self._closing.is_set() else until_s - self._clock.now_s()

        def execute(effect: AskAll | BackOff) -> Replies:
            return ask_all(effect) if isinstance(effect, AskAll) else back_off(effect)

        def ask_all(ask: AskAll) -> Replies:
            timeout_s = min(self._ask_s, left_s())
            if timeout_s <= 0:
                return {}
            # A replica that misses a write makes the next reader write it again.
            writes = any(isinstance(message, AcceptRecord) for message in ask.messages.values())
            return self._parallel.ask(ask.messages, timeout_s, ask.enough, for_all=writes)

        def back_off(wait: BackOff) -> Replies:
            if wait.attempt == LOOK_UP_AT and left_s() > 0:
                self._look_up(record)
            most_s = min(BACK_OFF_S * 2.0**wait.attempt, BACK_OFF_S_MAX)
            self._closing.wait(max(0.0, min(self._rng.uniform(0, most_s), left_s())))
            return {}

        return perform(procedure, execute, self._lock)

    def _look_up(self, record: Record) -> None:
        """Also ask the replicas at the record's place on the ring: the known ones are silent."""
        try:
            self.discover_replicas()
            nearby = self.choose_members(identifier_of(names.job_of(record.name)))
        except ClusterError as error:
            log.info("record %s could not be searched for on the ring: %s", record.name, error)
            return
        with self._lock:
            self._proposer.also_ask(record, nearby)


def _forget_oldest(known: dict[Any, Any]) -> None:
    while len(known) > REPLICAS_KNOWN_MAX:
        del known[next(iter(known))]
