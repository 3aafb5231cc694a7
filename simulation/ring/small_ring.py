"""The transition system of a small ring, computed with the production procedures.

A ring's state has one integer per member. It identifies the member's snapshot (``small_member.py``)
and any response in transit to it, or marks the member as dead or not yet joined. A few snapshots
combine into a great many states, so the production code's result for each snapshot is memoized.

From each state, all of the following steps are explored:

- An idle member starts to stabilize, and runs until it has handled the first response.
- A running ``stabilize`` receives its next response, and continues until its next request.
- A new member joins. This is a single step, because only the join's last request matters.
- A member crashes, if the assumptions of the published proof allow it (see ``judge.py``).
- With ``by_asking``, a member pings its dead predecessor and learns of its death. Otherwise, all
  deaths are known immediately.
- With ``wrong_drops``, a member briefly believes a live neighbour to be dead. It either drops its
  successor, or disregards its predecessor when it receives a notification.

As in the published model, a request, its response and the reaction to it form one step. With
``late_replies``, sending and receiving the response are separate steps.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Generic, TypeVar

from map_reduce.dht.ring.invariants import (
    RingStates,
    find_violations,
    index_by_member,
    is_ideal,
    principals,
)
from map_reduce.dht.ring.member import RingMember
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import Done, Message, Neighbours, Notify
from map_reduce.messages.identifiers import Address, Member
from simulation.ring.judge import has_live_successor
from simulation.ring.small_member import MemberEvent, MemberReplayer, MemberValue, at_rest

SmallState = tuple[int, ...]
"""A small ring's state. For each member, it has OUTSIDE, DEAD, or the id of a ``_Live``."""

OUTSIDE = -1
DEAD = -2

HEALING_ROUNDS_MAX = 48


class SmallRingStep(IntEnum):
    """The action that a member takes in one step of the model."""

    BEGINS = 0
    DROPS_WRONGLY = 1
    CONTINUES = 2
    CONTINUES_WITH_FALSE_VERDICT = 3
    CRASHES = 4
    JOINS = 5
    PINGS = 6


STEP_DESCRIPTIONS = {
    SmallRingStep.BEGINS: "begins to stabilize",
    SmallRingStep.DROPS_WRONGLY: "wrongly drops",
    SmallRingStep.CONTINUES: "goes on",
    SmallRingStep.CONTINUES_WITH_FALSE_VERDICT: (
        "goes on, and the notified wrongly doubts its predecessor"
    ),
    SmallRingStep.CRASHES: "crashes",
    SmallRingStep.JOINS: "joins",
    SmallRingStep.PINGS: "pings its dead predecessor",
}

Label = tuple[SmallRingStep, int]
"""A transition's label: the action, and the index of the member that takes it."""

T = TypeVar("T")


class _InternTable(Generic[T]):
    """Assigns consecutive integer ids to values. Equal keys get the same id."""

    def __init__(self) -> None:
        self.values: list[T] = []
        self._numbers: dict[Hashable, int] = {}

    def number(self, key: Hashable, value: T) -> int:
        index = self._numbers.setdefault(key, len(self.values))
        if index == len(self.values):
            self.values.append(value)
        return index


@dataclass(frozen=True)
class _Live:
    """The state of a live member in the model, mostly as ids in the intern tables."""

    local: int  # id of the member's snapshot
    place: int  # id of its current predecessor and successors
    view: int  # id of its current membership view
    knows: int  # id of the set of deaths that it knows of
    asks: int  # index of the member that it is querying, or -1 if it is idle
    notifies: bool  # whether its pending request is a Notify
    has_choice: bool  # whether its successor list has a second entry
    reply: int = -1  # id of the response in transit to it, or -1


@dataclass(frozen=True)
class _NoResponse:
    """Placeholder for the reply of a member that is dead or does not respond."""


class SmallRing:
    """A model of a small ring, which enumerates the possible steps from each state.

    Args:
        places: the members' addresses, in clockwise order. The first member creates the ring, and
            the others can join. With ``settled``, all of them start as an ideal ring.
    """

    def __init__(
        self,
        places: tuple[Address, ...],
        successors_max: int,
        *,
        crashes: bool = True,
        wrong_drops: bool = False,
        late_replies: bool = False,
        settled: bool = False,
        by_asking: bool = False,
        kind: type[RingMember] = RingMember,
    ) -> None:
        if by_asking and wrong_drops:
            raise ValueError("by_asking is never wrong, so it excludes wrong_drops")
        self._members = tuple(Member(address, 1) for address in places)
        self._index = {member.address: i for i, member in enumerate(self._members)}
        self._successors_max = successors_max
        self._crashes = crashes
        self._wrong_drops = wrong_drops
        self._late_replies = late_replies
        self._settled = settled
        self._by_asking = by_asking
        self._replayer = MemberReplayer(kind, successors_max, by_asking=by_asking)
        self._locals: _InternTable[MemberValue] = _InternTable()
        self._neighbours: _InternTable[Neighbours] = _InternTable()
        self._views: _InternTable[tuple[Member, ...]] = _InternTable()
        self._known: _InternTable[frozenset[Member]] = _InternTable()
        self._messages: _InternTable[Message | _NoResponse] = _InternTable()
        self._lives: _InternTable[_Live] = _InternTable()
        self._begun: dict[tuple[int, int, bool], int] = {}
        self._replied: dict[tuple[int, int, int], int] = {}
        self._answered: dict[tuple[int, int, int, int, bool], tuple[int, int]] = {}
        self._after_events: dict[tuple[int, MemberEvent], int] = {}
        self._joined: dict[tuple[SmallState, int], int] = {}
        self._spares: dict[tuple[SmallState, int], bool] = {}
        self._wrong: dict[SmallState, list[str]] = {}
        self._ideal: dict[SmallState, bool] = {}

    def start(self) -> SmallState:
        """Return the initial state: one member or, with ``settled``, the whole ideal ring."""
        members = self._members if self._settled else self._members[:1]
        state = [OUTSIDE] * len(self._members)
        for i, member in enumerate(members):
            others = members[i + 1 :] + members[:i]
            successors = others[: self._successors_max] or (member,)
            predecessor = others[-1] if others else member
            now = Neighbours(member, predecessor, successors)
            state[i] = self._intern(MemberValue(predecessor, successors, others, now))
        return tuple(state)

    def describe_message(self, label: Label) -> str:
        step, i = label
        return f"{self._members[i].address.host} {STEP_DESCRIPTIONS[step]}"

    def ring(self, state: SmallState) -> RingStates:
        """Return the predecessor and successors of each live member."""
        return index_by_member([self._neighbours.values[p] for p in self._shape(state) if p >= 0])

    def violations_in(self, state: SmallState) -> list[str]:
        """Describe the violated invariants. With wrong drops, only healing is guaranteed."""
        if self._wrong_drops:
            return []
        shape = self._shape(state)
        if (known := self._wrong.get(shape)) is None:
            ring = self.ring(state)
            lost = [] if principals(ring) else ["R5: no principal is left"]
            known = self._wrong[shape] = find_violations(ring) + lost
        return known

    def heals(self, state: SmallState, known: set[SmallState]) -> bool:
        """Return whether fault-free rounds make the ring ideal, starting from ``state``.

        ``known`` caches the states that are known to heal, and is updated.
        """
        passed: list[SmallState] = []
        for _ in range(HEALING_ROUNDS_MAX):
            if state in known or self._is_ideal(state):
                known.update(passed, [state])
                return True
            passed.append(state)
            for i in range(len(state)):
                if state[i] >= 0:
                    state = self._finished(state, i)
                    if self._learns_by_ping(state, i):
                        state = self._ping(state, i)
                    state = self._finished(self._begin(state, i), i)
        return False

    def _is_ideal(self, state: SmallState) -> bool:
        shape = self._shape(state)
        if (known := self._ideal.get(shape)) is None:
            known = self._ideal[shape] = is_ideal(self.ring(state), self._successors_max)
        return known

    def _shape(self, state: SmallState) -> SmallState:
        """Return the id of each member's neighbours, which is all that the invariants depend on."""
        lives = self._lives.values
        return tuple([lives[n].place if n >= 0 else n for n in state])

    def steps(self, state: SmallState) -> Iterator[tuple[Label, SmallState]]:
        """Yield each possible step, with the state that results from it."""
        for i, number in enumerate(state):
            if number == OUTSIDE:
                if (joined := self._join(state, i)) != OUTSIDE:
                    yield (SmallRingStep.JOINS, i), _with(state, i, joined)
                continue
            if number == DEAD:
                continue
            live = self._lives.values[number]
            if live.asks < 0:
                yield (SmallRingStep.BEGINS, i), self._begin(state, i)
                if self._wrong_drops and live.has_choice:
                    yield (SmallRingStep.DROPS_WRONGLY, i), self._begin(state, i, wrongly=True)
            else:
                yield (SmallRingStep.CONTINUES, i), self._advance(state, i)
                if self._wrong_drops and live.notifies:
                    yield (
                        (SmallRingStep.CONTINUES_WITH_FALSE_VERDICT, i),
                        self._advance(state, i, doubted=True),
                    )
            if self._learns_by_ping(state, i):
                yield (SmallRingStep.PINGS, i), self._ping(state, i)
            if self._crashes and self._may_crash(state, i):
                yield (SmallRingStep.CRASHES, i), _with(state, i, DEAD)

    def _learns_by_ping(self, state: SmallState, i: int) -> bool:
        if not self._by_asking:
            return False
        local = self._local(state[i])
        before = local.now.predecessor
        if before is None or before in local.knows:
            return False
        return state[self._index[before.address]] == DEAD

    def _ping(self, state: SmallState, i: int) -> SmallState:
        after = self._after_event(state[i], MemberEvent("ping", None, self._dead(state)))
        return _with(state, i, after)

    def _may_crash(self, state: SmallState, victim: int) -> bool:
        lives = self._lives.values
        shape = tuple([(lives[n].place, lives[n].reply) if n >= 0 else (n, n) for n in state])
        flat = tuple([part for pair in shape for part in pair])
        if (known := self._spares.get((flat, victim))) is None:
            known = self._spares[flat, victim] = self._meets_assumptions(_with(state, victim, DEAD))
        return known

    def _meets_assumptions(self, rest: SmallState) -> bool:
        """Return whether a state has a principal, and a live successor in every list."""
        ring = self.ring(rest)
        if not ring or not principals(ring):
            return False
        lists = [(neighbours.member, neighbours.successors) for neighbours in ring.values()]
        for i, number in enumerate(rest):
            reply = self._lives.values[number].reply if number >= 0 else -1
            view = self._messages.values[reply] if reply >= 0 else None
            if isinstance(view, Neighbours):
                chain = (view.member, *view.successors)[: self._successors_max]
                lists.append((self._members[i], chain))
        return all(has_live_successor(owner, chain, ring) for owner, chain in lists)

    def _begin(self, state: SmallState, i: int, wrongly: bool = False) -> SmallState:
        key = (state[i], _dead_bits(state), wrongly)
        if (after := self._begun.get(key)) is None:
            local = self._local(state[i])
            doubted = {local.successors[0]} if wrongly else set()
            event = MemberEvent("begin", None, self._dead(state), frozenset(doubted))
            after = self._begun[key] = self._intern(self._replayer.after(local, event))
        state = _with(state, i, after)
        return state if wrongly else self._advance(state, i)

    def _advance(self, state: SmallState, i: int, doubted: bool = False) -> SmallState:
        """Deliver member ``i``'s request and the response, and run until its next request."""
        live = self._lives.values[state[i]]
        if live.asks < 0:
            return state
        reply = live.reply
        if reply < 0:
            peer_index = live.asks
            peer, reply = self._cached_response(state, i, peer_index, doubted)
            state = _with(state, peer_index, peer)
            if self._late_replies and self._messages.values[reply] != _NoResponse():
                return _with(state, i, self._awaiting(state[i], reply))
        key = (state[i], reply, _dead_bits(state))
        if (after := self._replied.get(key)) is None:
            message = self._messages.values[reply]
            received = None if isinstance(message, _NoResponse) else message
            event = MemberEvent("reply", received, self._dead(state))
            after = self._intern(self._replayer.after(self._local(state[i]), event))
            self._replied[key] = after
        return _with(state, i, after)

    def _finished(self, state: SmallState, i: int) -> SmallState:
        """Advance member ``i`` until its running ``stabilize`` has finished."""
        while state[i] >= 0 and self._lives.values[state[i]].asks >= 0:
            state = self._advance(state, i)
        return state

    def _cached_response(
        self, state: SmallState, asker: int, peer: int, doubted: bool
    ) -> tuple[int, int]:
        """Deliver a request, and return the ids of the peer's new state and of its response."""
        key = (state[asker], peer, state[peer], _dead_bits(state), doubted)
        if (known := self._answered.get(key)) is None:
            ask = self._local(state[asker]).ask
            assert ask is not None
            known = self._answered[key] = self._respond_to(state, ask, doubted)
        return known

    def _respond_to(self, state: SmallState, ask: Ask, doubted: bool = False) -> tuple[int, int]:
        peer = self._index[ask.address]
        dead = self._dead(state)
        number = state[peer]
        if number == DEAD:
            return number, self._messages.number(None, _NoResponse())
        if number == OUTSIDE:
            reply = self._replayer.new(self._members[peer], dead).handle(ask.message)
        elif isinstance(ask.message, Notify):
            local = self._local(number)
            doubts = {local.now.predecessor} if doubted and local.now.predecessor else set()
            event = MemberEvent(
                "handle", ask.message, dead, frozenset(doubts - {self._members[peer]})
            )
            number = self._after_event(number, event)
            reply = Done()
        else:
            reply = self._replayer.answer(self._local(number), ask.message, dead)
        if reply is None:
            return number, self._messages.number(None, _NoResponse())
        return number, self._messages.number(reply, reply)

    def _after_event(self, number: int, event: MemberEvent) -> int:
        """Return a member's id after a non-response event, keeping any response in transit."""
        key = (number, event)
        if (known := self._after_events.get(key)) is None:
            after = self._intern(self._replayer.after(self._local(number), event))
            reply = self._lives.values[number].reply
            known = after if reply < 0 else self._awaiting(after, reply)
            self._after_events[key] = known
        return known

    def _join(self, state: SmallState, joiner: int) -> int:
        """Return the id of a new member's state after joining, or OUTSIDE if the join fails."""
        lives = self._lives.values
        seen = [
            (lives[n].place, lives[n].view, lives[n].knows, lives[n].asks >= 0)
            if n >= 0
            else (n, n, n, False)
            for n in state
        ]
        key = (tuple([int(part) for entry in seen for part in entry]), joiner)
        if (known := self._joined.get(key)) is None:
            known = self._joined[key] = self._perform_join(state, joiner)
        return known

    def _perform_join(self, state: SmallState, joiner: int) -> int:
        def ask(question: Ask) -> Message:
            after, reply = self._respond_to(state, question)
            assert after == state[self._index[question.address]], "a join changes nobody else"
            message = self._messages.values[reply]
            if isinstance(message, _NoResponse):
                raise Unreachable(f"{question.address} does not answer")
            return message

        member = self._replayer.new(self._members[joiner], self._dead(state))
        seeds = [m.address for m, n in zip(self._members, state, strict=True) if n >= 0][:1]
        try:
            perform(member.join(seeds), ask)
        except ClusterError:
            return OUTSIDE
        return self._intern(at_rest(member))

    def _intern(self, local: MemberValue) -> int:
        number = self._locals.number(local.key(), local)
        local = self._locals.values[number]
        view = local.view if not local.log else local.frames[0]
        live = _Live(
            number,
            self._neighbours.number(local.now, local.now),
            self._views.number(view, view),
            self._known.number(local.knows, local.knows),
            self._index[local.ask.address] if local.ask is not None else -1,
            local.ask is not None and isinstance(local.ask.message, Notify),
            len(local.now.successors) > 1,
        )
        return self._lives.number(live, live)

    def _awaiting(self, number: int, reply: int) -> int:
        live = self._lives.values[number]
        late = dataclasses.replace(live, reply=reply)
        return self._lives.number(late, late)

    def _local(self, number: int) -> MemberValue:
        return self._locals.values[self._lives.values[number].local]

    def _dead(self, state: SmallState) -> frozenset[Member]:
        return frozenset(m for m, n in zip(self._members, state, strict=True) if n == DEAD)


def _with(state: SmallState, i: int, number: int) -> SmallState:
    return (*state[:i], number, *state[i + 1 :])


def _dead_bits(state: SmallState) -> int:
    bits = 0
    for i, number in enumerate(state):
        if number == DEAD:
            bits |= 1 << i
    return bits
