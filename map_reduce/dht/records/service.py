"""Reads and changes records on behalf of a node or a client.

Example::

    members = records.choose_members(position)         # a Config with the initial replicas
    birth = Birth(digest_of_specification, nonce, members)
    record = birth.record()                            # an empty record; nothing is sent
    shard = birth.record("ledger/0")                   # another record of the same job

    outcome = records.change(record, lambda value: b"new" if value is None else None)
    outcome.changed                                    # whether this call wrote the value
    outcome.state.value                                # the committed value
    records.read(record).value                         # the latest committed value
    records.delete(record)                             # a tombstone; change() then raises Refused

Any process that has ``birth.encode()`` and the id can do the same (``Birth.decode``). Masters take
over and write with the changes in ``dht/records/lease.py``, as in
``records.change(record, fenced(epoch, payload))``. After :class:`Undecided`, read the record.

``docs/internals/records.md`` describes the guarantees. In short, a record is always linearizable,
and is available if a majority of its members is reachable. A node serves other processes' requests
through :meth:`Records.handle`.

Each step of a procedure runs under a lock, which is never held while waiting for replicas. All
replicas are queried concurrently, and the call continues once enough of them have responded.
Requests to this node's own replica bypass the transport.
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
from map_reduce.dht.transport.effects import AskAll, wait_for_all_replies
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import Message, names
from map_reduce.messages.identifiers import Address, Identifier, Member, identifier_of
from map_reduce.messages.records import (
    AcceptRecord,
    Config,
    GetRecord,
    GetReplica,
    LastAccepted,
    RecordState,
    Replica,
    ReplicaInfo,
)

log = logging.getLogger(__name__)

T = TypeVar("T")

WITHIN_S = 10.0
"""Default time limit for one operation on a record."""

BACK_OFF_S = 0.005
BACK_OFF_S_MAX = 0.5

LOOKUP_AFTER_ATTEMPTS = 2
"""Number of failed attempts after which the ring is searched for a record's members."""

THREADS_MAX = 32
REPLICAS_KNOWN_MAX = 4096


class Records:
    """Reads and changes records, and chooses their members. Thread-safe.

    Args:
        peers: sends requests to replicas. On a node, its handler serves requests to the node
            itself.
        me: this process's address and incarnation. No other process may ever use the same values.
        locate: returns the owner of a ring position, followed by the owner's successors.
        own: this node's replica, or None on a client.
        members_max: the number of members that :meth:`choose_members` selects.
        timeout_s: the timeout for one request to replicas that are not busy.
        rng: generates the backoff delays after other proposers have outbid this one.
        ring_members: returns all members of the ring, in order to find replicas that have moved.
        alone: whether this node stores all records by itself. If so, calls never time out, however
            slowly this process runs.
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
        # Maps each replica's identity to the address at which the replica last responded.
        self._addresses: dict[int, Address] = {}
        self.last_addresses: Mapping[int, Address] = {}
        """The addresses that replicas had before this process started.

        They are used only to report replicas that do not respond.
        """
        self._closing = threading.Event()
        if own is not None:
            self._addresses[own.me.identity] = own.address
        self._parallel = ParallelRequester(
            peers,
            "map-reduce-records",
            threads_max=THREADS_MAX,
            here=own.address if own is not None and not own.waits_for_disk else None,
            address_of=self.address_of,
        )

    @property
    def _request_timeout_s(self) -> float:
        """The current timeout for one request to replicas, in seconds."""
        return math.inf if self._alone else self._timeout_s + self._peers.allowance_s

    def handle(self, message: Message) -> Message | None:
        """Persist a record request and return its response, or None for other messages."""
        return None if self._own is None else self._own.handle(message)

    def bury_job(self, job_id: str) -> None:
        """Bury the records of a job that no client needs. This requires no majority."""
        with self._lock:
            self._proposer.forget_job(job_id)
        if self._own is not None:
            self._own.bury_job(job_id, int(time.time()))

    def silent(self, record: Record) -> tuple[Address, ...]:
        """Return the addresses of the record's last known members that are not responding."""
        with self._lock:
            members = self._proposer.known(record).members
        ask = {member: GetRecord(record.name, member.identity) for member in members}
        replies = self._parallel.ask(ask, self._request_timeout_s, wait_for_all_replies)
        answering = [member for member, reply in replies.items() if isinstance(reply, LastAccepted)]
        known = {**self.last_addresses, **self._addresses}
        return tuple(known.get(m.identity, m.address) for m in members if m not in answering)

    def find_identities(self, members: tuple[Member, ...]) -> dict[Member, int]:
        """Return the identity of each responding node's replica."""
        return {member: replica.identity for member, replica in self.find_replicas(members).items()}

    def read(self, record: Record, *, within_s: float = WITHIN_S) -> RecordState:
        """Return a record's committed state. An unwritten record has version 0 and the value None.

        Raises:
            Unreachable: no majority of the members responds.
        """
        return self._run(record, self._proposer.read(record), within_s)

    def change(
        self, record: Record, change: ValueChange, *, within_s: float = WITHIN_S
    ) -> ChangeOutcome:
        """Set a record's value to ``change(value)``, or leave it unchanged if that returns None.

        ``change`` can be called several times, but takes effect at most once. It runs with a lock
        held, so it must be fast and must not access any record.

        Raises:
            Unreachable: no majority of the members responds, and nothing was changed.
            Undecided: the change might take effect, now or later. Read the record before retrying.
            Refused: the record was deleted.
        """
        return self._run(record, self._proposer.compare_and_set(record, change), within_s)

    def delete(self, record: Record, *, within_s: float = WITHIN_S) -> None:
        """Permanently delete a record. This is idempotent. See :meth:`change` for errors."""
        self._run(record, self._proposer.delete(record), within_s)

    def reconfigure(
        self, record: Record, members: Config, *, within_s: float = WITHIN_S
    ) -> RecordState:
        """Replace a record's members, after completing any unfinished reconfiguration.

        Raises:
            Refused: another node changed the members concurrently, and won.
            Unreachable, Undecided: see :meth:`change`. The record remains usable, and the next
                reconfiguration completes this one.
        """
        return self._run(record, self._proposer.reconfigure(record, members), within_s)

    def choose_members(self, place: Identifier) -> Config:
        """Choose a new record's initial members from the replicas that follow a ring position.

        There are fewer than ``members_max`` if the ring is small, or if nodes do not respond.

        Raises:
            Unreachable: no replica responds, or the nodes at that position cannot be found.
        """
        replicas = self._first_replicas(replica_group(self.locate(place), self._members_max))
        return tuple(replicas)

    def choose_odd_members(self, line: Sequence[Member]) -> Config:
        """Choose an odd number of initial members from the first nodes in ``line`` that respond.

        An even number would cost one more request without tolerating any more failures.
        """
        replicas = self._first_replicas(replica_group(line, len(line)))
        return tuple(replicas[: len(replicas) - 1 + len(replicas) % 2])

    def _first_replicas(self, members: tuple[Member, ...]) -> list[Replica]:
        chosen: list[Replica] = []
        for start in range(0, len(members), self._members_max):
            if len(chosen) < self._members_max:
                asked = members[start : start + self._members_max]
                replicas = self.find_replicas(asked)
                chosen += [replicas[member] for member in asked if member in replicas]
                # A cloned or moved node can be listed at two addresses.
                chosen = [*dict.fromkeys(chosen)]
        if not chosen:
            names = ", ".join(map(str, members)) or "no nodes"
            raise Unreachable(
                f"none of {names} can store records, or none responded; "
                "`map-reduce ring` shows whether their disks are full"
            )
        return chosen[: self._members_max]

    def find_replicas(self, members: tuple[Member, ...]) -> dict[Member, Replica]:
        """Return the replica of each responding node. Results are cached per incarnation."""
        with self._lock:
            known = {m: self._replicas[m] for m in members if m in self._replicas}
        ask = {member: GetReplica() for member in members if member not in known}
        replies = self._parallel.ask(ask, self._request_timeout_s, wait_for_all_replies)
        new = {m: reply.replica for m, reply in replies.items() if isinstance(reply, ReplicaInfo)}
        with self._lock:
            self._replicas.update(new)
            known |= new
            # Apply cached responses too, because the last known address can be a stopped clone's.
            for member in sorted(known, key=lambda member: member.incarnation):
                self._addresses[known[member].identity] = member.address
            _forget_oldest(self._replicas)
            _forget_oldest(self._addresses)
        return known

    def address_of(self, peer: Member | Replica) -> Address:
        """Return a peer's current address, which can change when a replica's node restarts."""
        if isinstance(peer, Replica):
            return self._addresses.get(peer.identity, peer.address)
        return peer.address

    def discover_replicas(self) -> None:
        """Find the current address of every replica in the ring, querying each incarnation once."""
        self.find_replicas(tuple(self._ring_members()))

    def forget_replicas(self) -> None:
        """Clear the cache of the nodes' replicas, because some of them might be gone."""
        with self._lock:
            self._replicas.clear()

    def probe_replicas(self, replicas: Sequence[Replica]) -> dict[Replica, Replica | None]:
        """Check which replica is currently running at each given replica's last known address.

        The value is None if the node there has no replica. Addresses that do not respond are
        omitted.
        """
        ask: dict[Replica, Message] = {replica: GetReplica() for replica in replicas}
        replies = self._parallel.ask(ask, self._request_timeout_s, wait_for_all_replies)
        return {
            asked: reply.replica if isinstance(reply, ReplicaInfo) else None
            for asked, reply in replies.items()
        }

    def forget(self, record: Record) -> None:
        """Discard the cached members of a record that this process no longer uses."""
        with self._lock:
            self._proposer.forget(record)

    def close(self) -> None:
        """Abort the running calls, and wait for the request threads to finish."""
        self._closing.set()
        self._parallel.close()

    def _run(self, record: Record, procedure: RecordProcedure[T], within_s: float) -> T:
        """Run a proposer's procedure to completion, and return its result.

        After the deadline, or once this object is closed, no more requests are sent. The procedure
        then receives no replies, and raises the error that is appropriate for its state.
        """
        until_s = math.inf if self._alone else self._clock.now_s() + within_s

        def remaining_s() -> float:
            return 0.0 if self._closing.is_set() else until_s - self._clock.now_s()

        def execute(effect: AskAll | BackOff) -> Replies:
            return ask_all(effect) if isinstance(effect, AskAll) else back_off(effect)

        def ask_all(ask: AskAll) -> Replies:
            timeout_s = min(self._request_timeout_s, remaining_s())
            if timeout_s <= 0:
                return {}
            # Send writes to all replicas, not just to a quorum. Otherwise, the next reader might
            # have to repeat the write.
            writes = any(isinstance(message, AcceptRecord) for message in ask.messages.values())
            return self._parallel.ask(ask.messages, timeout_s, ask.enough, for_all=writes)

        def back_off(wait: BackOff) -> Replies:
            if wait.attempt == LOOKUP_AFTER_ATTEMPTS and remaining_s() > 0:
                self._look_up(record)
            delay_s_max = min(BACK_OFF_S * 2.0**wait.attempt, BACK_OFF_S_MAX)
            self._closing.wait(max(0.0, min(self._rng.uniform(0, delay_s_max), remaining_s())))
            return {}

        return perform(procedure, execute, self._lock)

    def _look_up(self, record: Record) -> None:
        """Search the ring for replicas that might hold the record now, and add them as hints."""
        try:
            self.discover_replicas()
            nearby = self.choose_members(identifier_of(names.get_job_id(record.name)))
        except ClusterError as error:
            log.info("record %s could not be searched for on the ring: %s", record.name, error)
            return
        with self._lock:
            self._proposer.add_hints(record, nearby)


def _forget_oldest(known: dict[Any, Any]) -> None:
    while len(known) > REPLICAS_KNOWN_MAX:
        del known[next(iter(known))]
