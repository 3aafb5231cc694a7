"""Read and change records and choose their members, on a node or a client.

Example::

    members = records.choose_members(place)            # Config: the first replicas
    birth = Birth(digest_of_specification, nonce, members)
    record = birth.record()                            # nothing is sent: it exists, empty
    shard = birth.record("ledger/0")                   # another record of the same job

    settled = records.change(record, lambda value: b"new" if value is None else None)
    settled.changed                                    # whether this call wrote the value
    settled.state.value                                # the committed value
    records.read(record).value                         # the latest committed value
    records.delete(record)                             # a tombstone; change() then raises Refused

Any process that has ``birth.encode()`` and the id can do the same (``Birth.decode``). Masters take
over and write by the changes of ``records/paxos.py``: ``records.change(record, taken_over(epoch,
me, lease_s))``, ``records.change(record, fenced(epoch, payload))``. After :class:`Undecided`, read
the record.

``docs/design/records.md`` has the guarantees. In short: always linearizable, and available if a
majority of the record's members can be reached. A node answers others by :meth:`Records.handle`.

Each step of a procedure runs under one lock, which is never held while replicas are asked. All
replicas are asked at the same time, and the call continues once enough have answered. This node's
own replica is asked without the transport.
"""

from __future__ import annotations

import contextlib
import math
import os
import random
import select
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Generic, Protocol, TypeVar

from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import Message, No, names
from map_reduce.messages.identifiers import Address, Identifier, Member, identifier_of
from map_reduce.messages.records import (
    AcceptRecord,
    Config,
    GetRecord,
    GetReplica,
    ListRecords,
    RecordHeld,
    RecordState,
    Replica,
    ReplicaIs,
)
from map_reduce.records.lease import ValueChange
from map_reduce.records.paxos import (
    Acceptor,
    AskAll,
    BackOff,
    Held,
    Persist,
    Proposer,
    Record,
    RecordProcedure,
    ReplicaEffect,
    Replies,
    Settled,
    home_of,
)
from map_reduce.ring.placement import replica_group
from map_reduce.transport import Clock, Posted
from map_reduce.transport.lanes import LaneCall, Lanes
from map_reduce.transport.peers import Peers, perform
from map_reduce.util.lazy import Log

# ----------------------------------------------------------------------
# The store that keeps a node's records: its interface, and one in memory.


class RecordStore(Protocol):
    """One replica's memory of its records (``records``). Safe to use from many threads.

    After any method has raised OSError, nothing more can be made durable until :meth:`renew` has
    written all that the replica knows.
    """

    @property
    def identity(self) -> int:
        """The identity of this memory: random, created with it and lost with it."""

    @property
    def incarnation(self) -> int:
        """The incarnation of the node that opened the store: larger than every earlier one."""

    @property
    def waits_for_disk(self) -> bool:
        """Whether :meth:`sync` can be slow."""

    def held(self) -> tuple[Held, ...]:
        """The records that the store had when it was opened."""

    def append(self, held: Held) -> int:
        """Replace the record of the same name; return the place up to which to :meth:`sync`.

        Raises:
            OSError: the write failed.
        """

    def sync(self, place: int) -> None:
        """Return once everything appended up to ``place`` is durable.

        Raises:
            OSError: it is unknown whether it is durable.
        """

    def renew(self, held: Iterable[Held]) -> None:
        """After a failure, store exactly these records, and make them durable.

        Raises:
            OSError: the disk still fails.
        """

    def close(self) -> None:
        """Release everything. Appends that were not synchronised can be lost."""


IDENTITY_BITS = 63


def new_identity() -> int:
    """A random identity that practically no other replica has ever had."""
    return int.from_bytes(os.urandom(8), "big") >> (64 - IDENTITY_BITS)


class MemoryRecordStore:
    """A RecordStore that stores nothing: the acceptor's own memory is enough."""

    waits_for_disk = False

    def __init__(self) -> None:
        self.identity = new_identity()
        self.incarnation = time.time_ns()

    def held(self) -> tuple[Held, ...]:
        return ()

    def append(self, held: Held) -> int:
        return 0

    def sync(self, place: int) -> None:
        """Do nothing: memory does not survive a crash."""

    def renew(self, held: Iterable[Held]) -> None:
        """Do nothing: writes to memory cannot fail."""

    def close(self) -> None:
        """Do nothing: there is nothing to release."""


# ----------------------------------------------------------------------
# A node's own replica: the acceptor, its lock and its disk.
#
# Requests are handled one after the other, and their changes are appended to the store in the same
# order. A request is answered once everything appended until then is durable. Many threads can wait
# for the disk at the same time; no lock is held meanwhile.
#
# If the disk fails, the replica's memory is ahead of its disk, so its answers cannot be relied on.
# It keeps no records, and answers No to every request, even to those that are waiting. Once the
# disk has taken all of that memory, the failure looks like lost answers, and the replica continues
# (:meth:`OwnReplica.renew`).


log = Log(__name__)


class OwnReplica:
    """This node's replica; see above. Safe to use from many threads.

    Args:
        store: for this replica alone; the creator closes it.
    """

    def __init__(self, address: Address, store: RecordStore) -> None:
        self.address = address
        self.me = Replica(home_of(store.identity, store.held()) or address, store.identity)
        self.waits_for_disk = store.waits_for_disk
        self._store = store
        self._lock = threading.Lock()
        self._acceptor = Acceptor(self.me, store.held())
        self._place = 0  # of the last append
        self._failure: OSError | None = None
        self.leaving = False
        """If true, the replica still answers, but refuses to become a member of records."""

    def handle(self, message: Message) -> Message | None:
        """The answer to a request about records, once it is durable; None for other messages."""
        if isinstance(message, GetReplica):
            if self.leaving:
                return No(f"{self.me} is leaving the ring")
            return self._refusal() or ReplicaIs(self.me)
        if isinstance(message, ListRecords):
            from map_reduce.records.health import answer_list  # late: only to inspect a ring

            return answer_list(self.me, self.all_held(), message)
        replies: list[Message] = []
        if not self._carry_out(lambda: self._acceptor.handle(message) or (), replies):
            return self._refusal()
        return replies[0] if replies else None

    @property
    def failure(self) -> str:
        """Why the replica keeps no records; "" if it does."""
        return "" if self._failure is None else str(self._failure)

    def all_held(self) -> tuple[Held, ...]:
        """The current knowledge of every record, durable or not."""
        with self._lock:
            return self._acceptor.all_held()

    def count(self) -> int:
        """Number of records that are kept here, without deleted ones."""
        return sum(not held.buried_s for held in self.all_held())

    def value_of(self, name: str) -> bytes | None:
        """The last value that this replica accepted; the record's value can differ."""
        with self._lock:
            state = self._acceptor.held(name).state
        return None if state is None else state.value

    def bury(self, name: str, now_s: int) -> None:
        """Remember only that the record was deleted; see ``Acceptor.bury``."""
        self._carry_out(lambda: self._acceptor.bury(name, now_s), [])

    def bury_job(self, job_id: str, now_s: int) -> None:
        """Bury all records of a job."""
        self._carry_out(lambda: self._acceptor.bury_job(job_id, now_s), [])

    def forget(self, name: str) -> None:
        self._carry_out(lambda: self._acceptor.forget(name), [])

    def _carry_out(
        self, step: Callable[[], tuple[ReplicaEffect, ...]], replies: list[Message]
    ) -> bool:
        """Run a step of the acceptor. Only if this returns True may the replies be sent."""
        try:
            with self._lock:
                if self._failure is not None:
                    return False
                for effect in step():
                    if isinstance(effect, Persist):
                        self._place = self._store.append(effect.held)
                    else:
                        replies.append(effect.message)
                place = self._place
            self._store.sync(place)
        except OSError as error:
            self._fail(error)
            return False
        return True

    def _fail(self, error: OSError) -> None:
        first, self._failure = self._failure is None, error
        if first and not self.leaving:  # otherwise, the store was closed before the last request
            log.error("%s cannot store records until its disk works again: %s", self.me, error)

    def renew(self) -> bool:
        """After a failure, write all records to the disk again; return whether that worked."""
        with self._lock:
            if self._failure is None or self.leaving:
                return False
            try:
                self._store.renew(self._acceptor.all_held())
            except OSError as error:
                self._failure = error
                return False
            self._failure = None
        log.warning("%s stores records again", self.me)
        return True

    def _refusal(self) -> No | None:
        if self._failure is None:
            return None
        return No(f"{self.me} cannot store records at the moment: {self._failure}")


# ----------------------------------------------------------------------

WITHIN_S = 10.0
"""Default limit for the duration of a call."""

BACK_OFF_S = 0.005
BACK_OFF_S_MAX = 0.5

LOOK_UP_AT = 2
"""After this many failed attempts, the nodes at the record's place on the ring are asked, too."""

THREADS_MAX = 32
REPLICAS_KNOWN_MAX = 4096

T = TypeVar("T")


class Records:
    """Records for a node or a client; see above. Safe to use from many threads.

    Args:
        peers: asks replicas. On a node, its handler answers this node's requests to itself.
        me: address and incarnation of this process; no other may ever have the same.
        locate: returns the owner of a place on the ring, and the owner's successors.
        own: this node's replica; None for a client.
        members_max: how many members :meth:`choose_members` chooses.
        timeout_s: how long one request waits for replicas that are not busy.
        dice: draws the waits between attempts that other proposers outbid.
        everybody: returns all members of the ring, to find replicas whose addresses have changed.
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
        own: OwnReplica | None = None,
        members_max: int = 5,
        timeout_s: float,
        dice: random.Random,
        everybody: Callable[[], Iterable[Member]] = tuple,
        alone: bool = False,
    ) -> None:
        self._alone = alone
        self._clock = clock
        self.locate = locate
        self._own = own
        self._members_max = members_max
        self._timeout_s = timeout_s
        self._peers = peers
        self._dice = dice
        self._lock = threading.Lock()
        self._proposer = Proposer(me)
        self._everybody = everybody
        self._replicas: dict[Member, Replica] = {}
        self._places: dict[int, Address] = {}  # by identity: where each replica last answered
        self.last_places: Mapping[int, Address] = {}
        """The same before this process began: only to name replicas that are silent since then."""
        self._closing = threading.Event()
        if own is not None:
            self._places[own.me.identity] = own.address
        self._parallel = Parallel(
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

    # ------------------------------------------------------------------ for handlers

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

    # ------------------------------------------------------------------ for threads

    def silent(self, record: Record) -> tuple[Address, ...]:
        """The last known members of a record that do not answer now."""
        with self._lock:
            members = self._proposer.known(record).members
        ask = {member: GetRecord(record.name, member.identity) for member in members}
        replies = self._parallel.ask(ask, self._ask_s, lambda replies: False)
        held = [member for member, reply in replies.items() if isinstance(reply, RecordHeld)]
        known = {**self.last_places, **self._places}
        return tuple(known.get(m.identity, m.address) for m in members if m not in held)

    def identities_of(self, members: tuple[Member, ...]) -> dict[Member, int]:
        """The identities of the replicas of the nodes that answer."""
        return {member: one.identity for member, one in self.replicas_of(members).items()}

    def read(self, record: Record, *, within_s: float = WITHIN_S) -> RecordState:
        """The committed state. A record never written has version 0 and the value None.

        Raises:
            Unreachable: no majority of the members answers.
        """
        return self._run(record, self._proposer.read(record), within_s)

    def change(self, record: Record, change: ValueChange, *, within_s: float = WITHIN_S) -> Settled:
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
        found = self._first_replicas(replica_group(self.locate(place), self._members_max))
        return tuple(found)

    def choose_odd_members(self, line: Sequence[Member]) -> Config:
        """Like :meth:`choose_members`, from the first of these nodes that answer, but an odd
        number: one more member costs a request and tolerates no more losses."""
        found = self._first_replicas(replica_group(line, len(line)))
        return tuple(found[: len(found) - 1 + len(found) % 2])

    def _first_replicas(self, members: tuple[Member, ...]) -> list[Replica]:
        found: list[Replica] = []
        for start in range(0, len(members), self._members_max):
            if len(found) < self._members_max:
                asked = members[start : start + self._members_max]
                replicas = self.replicas_of(asked)
                found += [replicas[member] for member in asked if member in replicas]
        if not found:
            names = ", ".join(map(str, members)) or "no nodes"
            raise Unreachable(f"none of {names} can store records, or none answers")
        return found[: self._members_max]

    def replicas_of(self, members: tuple[Member, ...]) -> dict[Member, Replica]:
        """The replicas of the nodes that answer. Each incarnation is asked once."""
        with self._lock:
            known = {m: self._replicas[m] for m in members if m in self._replicas}
        ask = {member: GetReplica() for member in members if member not in known}
        replies = self._parallel.ask(ask, self._ask_s, lambda replies: False)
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

    def look_for_replicas(self) -> None:
        """Learn where each replica of the ring is. Each incarnation of a node is asked once."""
        self.replicas_of(tuple(self._everybody()))

    def forget_replicas(self) -> None:
        """Ask nodes for their replicas again, since known ones may be gone."""
        with self._lock:
            self._replicas.clear()

    def sights(self, replicas: Sequence[Replica]) -> dict[Replica, Replica | None]:
        """The replica that answers at each last address; None if a node says that it has none.

        Replicas that do not answer are left out.
        """
        ask: dict[Replica, Message] = {replica: GetReplica() for replica in replicas}
        replies = self._parallel.ask(ask, self._ask_s, lambda replies: False)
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

    # ------------------------------------------------------------------ driving a procedure

    def _run(self, record: Record, procedure: RecordProcedure[T], within_s: float) -> T:
        """Run a procedure to its end.

        Once the time is over or this object is closed, no replica is asked any more. The procedure
        then gets no answers, and raises the error that fits its state.
        """
        until_s = math.inf if self._alone else self._clock.now_s() + within_s

        def left_s() -> float:
            return 0.0 if self._closing.is_set() else until_s - self._clock.now_s()

        def carry_out(wanted: AskAll | BackOff) -> Replies:
            return ask_all(wanted) if isinstance(wanted, AskAll) else back_off(wanted)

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
            self._closing.wait(max(0.0, min(self._dice.uniform(0, most_s), left_s())))
            return {}

        return perform(procedure, carry_out, self._lock)

    def _look_up(self, record: Record) -> None:
        """Also ask the replicas at the record's place on the ring: the known ones are silent."""
        try:
            self.look_for_replicas()
            around = self.choose_members(identifier_of(names.job_of(record.name)))
        except ClusterError as error:
            log.info("record %s could not be searched for on the ring: %s", record.name, error)
            return
        with self._lock:
            self._proposer.also_ask(record, around)


def _forget_oldest(known: dict[Any, Any]) -> None:
    while len(known) > REPLICAS_KNOWN_MAX:
        del known[next(iter(known))]


# ----------------------------------------------------------------------
# Asking several peers at the same time.
#
# If there is a quiet connection to each peer, the calling thread sends all requests, and reads the
# replies as they come. Otherwise the requests run in threads of a pool, at most ``PER_PEER_MAX`` at
# a time for one peer. So a silent peer delays only its own requests. There, a request is not sent
# if the caller no longer waits, unless it should reach all peers, and never after its time is over.


PER_PEER_MAX = 4

P = TypeVar("P", Member, Replica)


class Parallel:
    """Asks many peers at once. Safe to use from many threads.

    Args:
        name: of the threads.
        here: an address whose requests this process answers at once, so that a thread would cost
            more than it saves.
        place_of: returns where to ask a peer; by default, its address.
    """

    def __init__(
        self,
        peers: Peers,
        name: str,
        *,
        threads_max: int,
        here: Address | None = None,
        place_of: Callable[[Member | Replica], Address] | None = None,
    ) -> None:
        self._place_of = place_of or _address_of
        self._peers = peers
        self._here = here
        self._lanes = Lanes(name, threads_max=threads_max, per_lane_max=lambda peer: PER_PEER_MAX)
        self._lock = threading.Lock()
        self._unread: list[Posted] = []  # whose replies nobody waits for

    def ask(
        self,
        messages: Mapping[P, Message],
        timeout_s: float,
        enough: Callable[[dict[P, Message]], bool],
        *,
        for_all: bool = False,
    ) -> dict[P, Message]:
        """The replies that came before they were enough, complete, or out of time.

        Later replies are dropped. ``for_all``: send all requests, even if there are enough replies
        already.
        """
        gathering = _Replies[P](len(messages), enough, timeout_s, for_all=for_all)
        inline: list[LaneCall] = []
        elsewhere: dict[P, tuple[Address, LaneCall]] = {}
        for peer, message in messages.items():
            place = self._place_of(peer)
            call: LaneCall = partial(self._ask, gathering, peer, place, message, timeout_s)
            if place == self._here or len(messages) == 1:
                inline.append(call)
            else:
                elsewhere[peer] = place, call
        posted: dict[P, Posted] = {}
        try:
            if not self._post(posted, messages, elsewhere, timeout_s):
                self._read_in_threads(gathering, posted, elsewhere)
            for call in inline:
                call()
            self._read(gathering, posted, elsewhere)
        except BaseException:  # Ctrl-C, too, must not leave connections behind
            _drop(posted.values())
            raise
        if not gathering.wait(timeout_s):
            self._peers.note_silence(timeout_s)  # the threads that ask notice it later
        return gathering.replies

    def close(self) -> None:
        """Send no more requests, and return when the running ones have ended."""
        self._lanes.close()
        with self._lock:
            unread, self._unread = self._unread, []
        _drop(unread)

    # ------------------------------------------------------------------ in the calling thread

    def _post(
        self,
        posted: dict[P, Posted],
        messages: Mapping[P, Message],
        elsewhere: Mapping[P, tuple[Address, LaneCall]],
        timeout_s: float,
    ) -> bool:
        """Send each request over a quiet connection. False if there was none for a peer."""
        self._read_late_ones()
        for peer, (place, _) in elsewhere.items():
            letter = self._peers.post(place, messages[peer], timeout_s)
            if letter is None:
                return False
            posted[peer] = letter
        return True

    def _read(
        self,
        gathering: _Replies[P],
        posted: dict[P, Posted],
        elsewhere: Mapping[P, tuple[Address, LaneCall]],
    ) -> None:
        """Read replies until there are enough, or time is over."""
        if not posted:
            return
        poller = select.poll()
        senders = {letter.fileno(): peer for peer, letter in posted.items()}
        for number in senders:
            poller.register(number, select.POLLIN)
        while senders and not gathering.over and gathering.left_s:
            for number, _ in poller.poll(math.ceil(1000 * gathering.left_s)):
                poller.unregister(number)
                peer = senders.pop(number)
                if not self._take(gathering, peer, posted.pop(peer)):
                    rest = {one: elsewhere[one] for one in posted}
                    rest[peer] = elsewhere[peer]
                    self._read_in_threads(gathering, posted, rest)
                    return
        with self._lock:
            self._unread += posted.values()
        posted.clear()

    def _read_late_ones(self) -> None:
        """Read the replies that have come since nobody waits for them, to use their connections."""
        with self._lock:
            unread, self._unread = self._unread, []
        if not unread:
            return
        poller = select.poll()
        for letter in unread:
            poller.register(letter, select.POLLIN)
        ready = {number for number, _ in poller.poll(0)}
        late = []
        for letter in unread:
            if letter.fileno() in ready or letter.deadline <= time.monotonic():
                with contextlib.suppress(ClusterError):
                    self._peers.read(letter)
            else:
                late.append(letter)
        with self._lock:
            self._unread += late

    def _take(self, gathering: _Replies[P], peer: P, letter: Posted) -> bool:
        """Read a reply that has come. False if the connection has ended instead."""
        try:
            gathering.take(peer, self._peers.read(letter))
        except Unreachable:
            return False
        except ClusterError:  # another cluster, or nonsense: no answer
            gathering.take(peer, None)
        return True

    # ------------------------------------------------------------------ in threads

    def _read_in_threads(
        self,
        gathering: _Replies[P],
        posted: dict[P, Posted],
        elsewhere: Mapping[P, tuple[Address, LaneCall]],
    ) -> None:
        """Read the replies to posted requests in threads, and send the other requests there."""
        for peer, (place, call) in elsewhere.items():
            letter = posted.pop(peer, None)
            if letter is not None:
                call = partial(self._take_or_ask, gathering, peer, letter, call)
            self._lanes.run(place, call)

    def _take_or_ask(self, gathering: _Replies[P], peer: P, letter: Posted, call: LaneCall) -> bool:
        return not self._take(gathering, peer, letter) and call()

    def _ask(
        self,
        gathering: _Replies[P],
        peer: P,
        place: Address,
        message: Message,
        timeout_s: float,
    ) -> bool:
        if not gathering.open:
            return False
        try:
            reply = self._peers.send(place, message, timeout_s)
        except ClusterError:  # unreachable, another cluster, or nonsense: no answer
            gathering.take(peer, None)
        else:
            gathering.take(peer, reply)
        return False


def _drop(letters: Iterable[Posted]) -> None:
    for letter in letters:
        letter.drop()


def _address_of(peer: Member | Replica) -> Address:
    return peer.address


class _Replies(Generic[P]):
    """The replies to one question."""

    def __init__(
        self,
        asked: int,
        enough: Callable[[dict[P, Message]], bool],
        timeout_s: float,
        *,
        for_all: bool,
    ) -> None:
        self._until_s = time.monotonic() + timeout_s
        self._for_all = for_all
        self._changed = threading.Condition()
        self._missing = asked
        self._enough: Callable[[dict[P, Message]], bool] = enough
        self.replies: dict[P, Message] = {}
        self.over = asked == 0

    @property
    def left_s(self) -> float:
        return max(0.0, self._until_s - time.monotonic())

    @property
    def open(self) -> bool:
        """Whether requests should still be sent."""
        return (self._for_all or not self.over) and time.monotonic() < self._until_s

    def take(self, peer: P, reply: Message | None) -> None:
        with self._changed:
            if self.over:
                return
            self._missing -= 1
            if reply is not None:
                self.replies[peer] = reply
            if self._missing == 0 or (reply is not None and self._enough(self.replies)):
                self.over = True
                self._changed.notify_all()

    def wait(self, timeout_s: float) -> bool:
        """Whether there were enough replies in time."""
        with self._changed:
            enough = self._changed.wait_for(lambda: self.over, timeout_s)
            self.over = True
            return enough
