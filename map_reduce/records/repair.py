"""Look after records: find those that have lost members, replace these, and bury deleted records.

A record has no leader. Each current member regularly checks whether another member is gone, and
replaces it by :meth:`Proposer.reconfigure`: identity write, joint configuration, final one. Several
members can do this at once without harm, but they waste each other's time. So they take turns: the
first member that is not gone starts, and the next one follows later if work remains. Each waits for
a random part of its turn. A member also finishes a change that another one left half done.

**Gone** (:class:`Fellows`) is a replica if

- another replica has started at its address and answers there: the old one's memory is lost;
- or for ``gone_after_s``, it has not been in the ring, or its node has said that it keeps no
  records.

This is a guess, as always between computers. A wrong one costs a needless replacement: the replica
is then a former member with old knowledge, which is harmless.

A record never shrinks: without new candidates, gone members stay, and count again if they return.
It grows up to ``members_max`` as soon as there are nodes, so a record created on a ring of one
survives its first node. It grows to odd numbers: four members tolerate no more losses than three,
and cost one more request.

**Burying** (:class:`Burials`). A deleted record's tombstone takes about 1 kB on each member. After
a day, each holder makes sure that the tombstone is committed, and then remembers only the name
(``paxos.py``). That is enough to answer that the record was deleted. Former members regularly ask
about the records that they hold, and bury those that were deleted in their absence. Names are
remembered for ``NAMES_KEPT_S``, and at most the latest ``NAMES_MAX``.

**On a node** (:class:`RecordCare`), this is one thread. Each round checks which other members are
present, moves records away from lost members, and buries records that were deleted a day ago. A
node in the ring that keeps silent does not count as gone, because others may hear it. Each round is
bounded in work and time, so that all records get their turn, and a node that shares many records
with a dead one does not flood the others. It is written as steps (``records/paxos.py``), which the
simulator of records also runs.

**From outside** (:func:`records_health`), every node is asked which records it holds and who their
members are. Of each record, the holder with the highest epoch is right, as far as one can know
without a majority. A member counts as live if the node at its address answers as this replica. The
result can be slightly out of date.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

import msgspec

from map_reduce.errors import ClusterError
from map_reduce.messages import names
from map_reduce.messages.identifiers import Address, Member, identifier_of
from map_reduce.messages.records import Config, RecordState, Replica
from map_reduce.messages.timeouts import RECORD_MOVE_AFTER_S, RECORD_PAUSE_S_MAX
from map_reduce.records.health import odd
from map_reduce.records.paxos import FORGET_INTERVAL_S, Held, Record, members_of, next_config
from map_reduce.records.steps import (
    FindOwners,
    FindReplicas,
    ForgetRecord,
    MoveRecord,
    Pause,
    ReadRecord,
    RecordSteps,
    RecordWish,
    SeeReplicas,
)
from map_reduce.ring.placement import replica_group
from map_reduce.transport import Clock
from map_reduce.transport.peers import perform

log = logging.getLogger(__name__)

# ------------------------------------------------------------------ the rules


TURN_S = 5.0
RETRY_S_MAX = 300.0
TOMBSTONE_KEPT_S = 24 * 3600.0

LOOK_S = 6 * 3600.0
"""How often a node asks whether a record that it holds was deleted in its absence."""

NAMES_KEPT_S = 30 * 24 * 3600

NAMES_MAX = 100_000
"""Buried names remembered: about 10 MB."""

Now = Callable[[], float]


class Fellows:
    """One node's observations of the replicas that share records with it.

    Args:
        now_s: monotonic seconds.
        pause_s_max: after a longer time between two rounds, this node itself was stopped, so the
            absence of other replicas is counted from the new round on.
    """

    def __init__(
        self,
        now_s: Now,
        *,
        gone_after_s: float = RECORD_MOVE_AFTER_S,
        pause_s_max: float = RECORD_PAUSE_S_MAX,
    ) -> None:
        self._now_s = now_s
        self._gone_after_s = gone_after_s
        self._pause_s_max = pause_s_max
        self._looked_s = now_s()
        self._identities: dict[Address, int] = {}
        self._unseen_since_s: dict[Address, float] = {}
        self._away: set[Replica] = set()  # replicas that answer at another address than their first

    def look(self) -> None:
        """Begin a round of observations."""
        now_s = self._now_s()
        if now_s - self._looked_s > self._pause_s_max:
            self._unseen_since_s.clear()
        self._looked_s = now_s

    def saw(self, replica: Replica, *, away: bool = False) -> None:
        """The replica answered as itself; ``away``: at another address than its first."""
        if away:
            self._away.add(replica)
            return
        self._identities[replica.address] = replica.identity
        self._unseen_since_s.pop(replica.address, None)

    def missed(self, address: Address) -> None:
        """The replica is not at its address, or keeps no records."""
        self._away = {replica for replica in self._away if replica.address != address}
        self._unseen_since_s.setdefault(address, self._now_s())

    def keep(self, addresses: Iterable[Address]) -> None:
        """Forget all other addresses."""
        kept = set(addresses)
        self._away = {replica for replica in self._away if replica.address in kept}
        for address in self._identities.keys() - kept:
            del self._identities[address]
        for address in self._unseen_since_s.keys() - kept:
            del self._unseen_since_s[address]

    def gone(self, replica: Replica) -> bool:
        """Whether to replace the replica."""
        if replica in self._away:
            return False
        if self._identities.get(replica.address, replica.identity) != replica.identity:
            return True
        since_s = self._unseen_since_s.get(replica.address)
        return since_s is not None and self._now_s() - since_s >= self._gone_after_s


class _Turn(msgspec.Struct):
    epoch: int
    due_s: float
    failures: int = 0


class Care:
    """Decides which members a record should have, and when this node makes the change.

    Args:
        me: this node's replica.
        now_s: monotonic seconds.
        draw: a random number, evenly from 0 to 1.
        members_max: how many members a record should have.
    """

    def __init__(
        self,
        me: Replica,
        now_s: Now,
        draw: Callable[[], float],
        *,
        members_max: int,
        turn_s: float = TURN_S,
    ) -> None:
        self._me = me
        self._now_s = now_s
        self._draw = draw
        self._members_max = members_max
        self._turn_s = turn_s
        self._turns: dict[str, _Turn] = {}

    def needed(self, held: Held, gone: Callable[[Replica], bool], nodes: int) -> bool:
        """Whether a change can be due, in a ring of ``nodes`` nodes."""
        state = held.state
        if state is None or self._me not in members_of(state.configs):
            return False
        wanted = odd(min(self._members_max, nodes))
        last = state.configs[-1]
        return len(state.configs) == 2 or len(last) < wanted or any(map(gone, last))

    def wanted(
        self, held: Held, gone: Callable[[Replica], bool], candidates: Sequence[Replica]
    ) -> Config | None:
        """The members that the record should get; None if this node has nothing to do yet.

        ``candidates``: live replicas, the preferred ones first.
        """
        state = held.state
        assert state is not None
        last = state.configs[-1]
        lost = [replica for replica in last if gone(replica)]
        target = next_config(last, lost, candidates, self._members_max)
        if len(target) > len(last):
            target = target[: max(len(last), odd(len(target)))]
        if len(state.configs) == 1 and set(target) == set(last):
            self._turns.pop(held.name, None)
            return None
        turn = self._turns.get(held.name)
        if turn is None or turn.epoch != state.epoch:  # first seen, or another member changes it
            wait_s = self._turn_s * (self._place(state, gone) + self._draw())
            turn = self._turns[held.name] = _Turn(state.epoch, self._now_s() + wait_s)
        return target if self._now_s() >= turn.due_s else None

    def moved(self, name: str) -> None:
        """The record has its new members."""
        self._turns.pop(name, None)

    def failed(self, name: str) -> None:
        """The change failed: try again later, with growing pauses."""
        turn = self._turns.get(name)
        if turn is not None:
            turn.failures += 1
            wait_s = min(self._turn_s * 2.0 ** min(turn.failures, 20), RETRY_S_MAX)
            turn.due_s = self._now_s() + wait_s * (0.5 + self._draw())

    def _place(self, state: RecordState, gone: Callable[[Replica], bool]) -> int:
        """How many present members come before this one."""
        present = [replica for replica in members_of(state.configs) if not gone(replica)]
        return present.index(self._me) if self._me in present else len(present)


class Burials:
    """Decides when this node checks whether a record was deleted.

    Args:
        now_s: monotonic seconds.
        draw: a random number, evenly from 0 to 1.
    """

    def __init__(self, now_s: Now, draw: Callable[[], float]) -> None:
        self._now_s = now_s
        self._draw = draw
        self._due_s: dict[str, tuple[bool, float]] = {}

    def due(self, held: Held) -> bool:
        """Whether to read the record; the caller buries it if a tombstone is committed."""
        if held.state is None:
            return False
        now_s, deleted = self._now_s(), held.state.deleted
        noted = self._due_s.get(held.name)
        if noted is None or noted[0] != deleted:
            wait_s = TOMBSTONE_KEPT_S if deleted else LOOK_S * self._draw()
            self._due_s[held.name] = deleted, now_s + wait_s
            return False
        if now_s < noted[1]:
            return False
        self._due_s[held.name] = deleted, now_s + LOOK_S * (0.5 + self._draw())
        return True

    def keep(self, names: Iterable[str]) -> None:
        """Forget all other names."""
        for name in self._due_s.keys() - set(names):
            del self._due_s[name]


def forget_old(own: CaredReplica, names_max: int) -> None:
    """Forget the buried names that need not be remembered any longer."""
    for name in forgettable(own.all_held(), int(time.time()), names_max):
        own.forget(name)


def forgettable(all_held: Iterable[Held], now_s: int, names_max: int = NAMES_MAX) -> list[str]:
    """The buried names that need not be remembered any longer.

    ``now_s``: seconds since 1970, because names outlive restarts.
    """
    buried = sorted(
        ((held.buried_s, held.name) for held in all_held if held.buried_s), reverse=True
    )
    return [
        name
        for place, (buried_s, name) in enumerate(buried)
        if place >= names_max or now_s - buried_s > NAMES_KEPT_S
    ]


# ------------------------------------------------------------------ a node's care


STEP_S_MAX = 2.0

PAUSE_S = 0.02
"""Between two records that are moved or read: at most 50 a second."""

WITHIN_S = 4.0
LEAVE_WITHIN_S = 1.0

SIGHT_S_MAX = 30.0
"""After this time, a node in the ring is asked again whether it is still the same replica."""

SIGHTS_MAX = 64


class CaredReplica(Protocol):
    """The part of the node's ``OwnReplica`` that is used here."""

    me: Replica
    leaving: bool

    def all_held(self) -> tuple[Held, ...]: ...

    def bury(self, name: str, now_s: int) -> None: ...

    def forget(self, name: str) -> None: ...


class RecordCare:
    """Looks after a node's records.

    Args:
        carry_out: answers the requests of the steps, in this thread.
        ring: returns the last known members of the ring.
        members_max: how many members a record should have.
        gone_after_s: how long a replica must have been away.
        place_of: returns a replica's last known address; FindReplicas updates it.
    """

    def __init__(
        self,
        *,
        carry_out: Callable[[RecordWish], object],
        own: CaredReplica,
        ring: Callable[[], Iterable[Member]],
        clock: Clock,
        members_max: int,
        gone_after_s: float,
        dice: random.Random,
        buried_max: int = NAMES_MAX,
        pause_s_max: float = RECORD_PAUSE_S_MAX,
        place_of: Callable[[Replica], Address] = lambda replica: replica.address,
    ) -> None:
        self._place_of = place_of
        self._carry_out = carry_out
        self._own = own
        self._ring = ring
        self._clock = clock
        self._members_max = members_max
        self._dice = dice
        self._buried_max = buried_max
        self._fellows = Fellows(clock.now_s, gone_after_s=gone_after_s, pause_s_max=pause_s_max)
        turn_s = min(5.0, gone_after_s / 6)
        self._care = Care(own.me, clock.now_s, dice.random, members_max=members_max, turn_s=turn_s)
        self._burials = Burials(clock.now_s, dice.random)
        self._sights: dict[Replica, tuple[Member, float]] = {}  # of replicas in the ring
        self._stop = threading.Event()
        self._next_forget_s = clock.now_s() + FORGET_INTERVAL_S
        self.interval_s = min(2.0, gone_after_s / 6)

    # ------------------------------------------------------------------ the thread

    def step(self) -> None:
        """Run one round. Only one thread calls this."""
        perform(self.steps(), self._carry_out)

    def steps(self) -> RecordSteps[None]:
        until_s = self._clock.now_s() + STEP_S_MAX
        held = [one for one in self._own.all_held() if one.state is not None]
        self._dice.shuffle(held)
        ring = {member.address: member for member in self._ring()}
        yield from self._look(held, ring)
        self._burials.keep(one.name for one in held)
        needed: dict[tuple[Config, ...], bool] = {}  # many records have the same members
        for one in held:
            if self._stop.is_set() or self._clock.now_s() >= until_s:
                break
            configs = () if one.state is None else one.state.configs
            if configs not in needed:
                needed[configs] = self._care.needed(one, self._fellows.gone, len(ring))
            if needed[configs]:
                yield from self._move(one, ring)
            elif self._burials.due(one):
                yield from self._bury(one)
        if self._clock.now_s() >= self._next_forget_s:
            self._next_forget_s = self._clock.now_s() + FORGET_INTERVAL_S
            forget_old(self._own, self._buried_max)

    def stop(self) -> None:
        """Make a running step end soon."""
        self._stop.set()

    # ------------------------------------------------------------------ who is present

    def _look(self, held: Iterable[Held], ring: dict[Address, Member]) -> RecordSteps[None]:
        self._fellows.look()
        me, now_s = self._own.me, self._clock.now_s()
        fellows: dict[Replica, None] = {}  # in a fixed order
        for configs in dict.fromkeys(one.state.configs for one in held if one.state is not None):
            members = members_of(configs)
            if me in members:
                fellows.update(dict.fromkeys(members))
        fellows.pop(me, None)
        self._fellows.keep([*(replica.address for replica in fellows), me.address])
        self._fellows.saw(me, away=self._place_of(me) != me.address)
        unsure = [replica for replica in fellows if not self._is_fresh(replica, ring, now_s)]
        self._dice.shuffle(unsure)
        seen = yield SeeReplicas(unsure[:SIGHTS_MAX])
        displaced = False
        for replica in unsure[:SIGHTS_MAX]:
            place, is_now = self._place_of(replica), seen.get(replica)
            if is_now is not None and is_now.identity == replica.identity:
                self._fellows.saw(replica, away=place != replica.address)
            elif is_now is not None and is_now.address == replica.address:
                self._fellows.saw(is_now)  # a new replica started there: the old memory is lost,
                displaced = True  # unless it has moved
            elif is_now is not None:  # another node has its address now
                self._fellows.missed(replica.address)
                displaced = True
            elif place not in ring or replica in seen:  # away, or its node keeps no records
                self._fellows.missed(replica.address)
                displaced = displaced or place not in ring
            if is_now is not None and place in ring:
                self._sights[replica] = ring[place], now_s
        self._sights = {one: sight for one, sight in self._sights.items() if one in fellows}
        if displaced:
            yield FindReplicas(tuple(ring.values()))  # they can be at other addresses

    def _is_fresh(self, replica: Replica, ring: dict[Address, Member], now_s: float) -> bool:
        member, seen_s = self._sights.get(replica, (None, 0.0))
        return (
            member is not None
            and ring.get(self._place_of(replica)) == member
            and now_s - seen_s < SIGHT_S_MAX
        )

    # ------------------------------------------------------------------ moving

    def _move(self, held: Held, ring: dict[Address, Member]) -> RecordSteps[None]:
        try:
            candidates = yield from self._candidates(held, ring)
        except ClusterError as error:
            log.info("the members for record %s could not be found: %s", held.name, error)
            return
        members = self._care.wanted(held, self._fellows.gone, candidates)
        if members is None:
            return
        if (yield from self._reconfigure(held, members)):
            self._care.moved(held.name)
        else:
            self._care.failed(held.name)

    def _candidates(self, held: Held, ring: dict[Address, Member]) -> RecordSteps[Config]:
        """Live replicas, from the record's place on the ring on."""
        assert held.state is not None
        line = yield FindOwners(identifier_of(names.job_of(held.name)))
        wanted = self._members_max + len(members_of(held.state.configs))
        here = self._place_of(self._own.me)
        members = tuple(
            member
            for member in replica_group(line, wanted)
            if ring.get(member.address) == member and member.address != here
        )
        replicas = yield FindReplicas(members)
        found = [replicas[member] for member in members if member in replicas]
        there = yield SeeReplicas(found)  # the others are about to leave
        return tuple(replica for replica in found if there.get(replica) == replica)

    def _reconfigure(self, held: Held, members: Config) -> RecordSteps[bool]:
        assert held.state is not None
        record = Record(held.name, held.state.born)
        within_s = LEAVE_WITHIN_S if self._own.leaving else WITHIN_S
        try:
            yield MoveRecord(record, members, within_s)
        except ClusterError as error:
            log.info("record %s could not be moved: %s", held.name, error)
            yield Pause(PAUSE_S, self._stop)
            return False
        yield Pause(PAUSE_S, self._stop)
        log.info("record %s is now stored on %s", held.name, ", ".join(map(str, members)))
        return True

    def leave(self, within_s: float) -> None:
        """Hand this node's memberships to other nodes, as far as time and nodes allow.

        Call this after the last step. From then on, no other node chooses this one as a member.
        """
        perform(self._leave(within_s), self._carry_out)

    def _leave(self, within_s: float) -> RecordSteps[None]:
        self._own.leaving = True
        until_s = self._clock.now_s() + within_s
        ring = {member.address: member for member in self._ring()}
        for held in self._own.all_held():
            state, me = held.state, self._own.me
            if state is None or state.deleted or me not in state.configs[-1]:
                continue
            if self._clock.now_s() >= until_s:
                log.warning(
                    "this node leaves, but some of its records were not moved to other nodes"
                )
                return
            try:
                candidates = yield from self._candidates(held, ring)
            except ClusterError as error:
                log.info("the members for record %s could not be found: %s", held.name, error)
                continue
            members = next_config(state.configs[-1], [me], candidates, self._members_max)
            if me not in members and not (yield from self._reconfigure(held, members)):
                return  # the others are leaving too, or there is no majority

    # ------------------------------------------------------------------ burying

    def _bury(self, held: Held) -> RecordSteps[None]:
        assert held.state is not None
        try:
            record = Record(held.name, held.state.born)
            state: RecordState = yield ReadRecord(record, WITHIN_S)
        except ClusterError as error:
            log.info("record %s could not be checked: %s", held.name, error)
        else:
            if state.deleted:
                self._own.bury(held.name, int(time.time()))
                yield ForgetRecord(record)
        yield Pause(PAUSE_S, self._stop)
