"""A model checker that tries every interleaving of a few proposers and replicas, up to a depth.

The random search in ``run.py`` is deep but sparse, whereas this search is shallow but exhaustive.
It runs the proposers and acceptors of ``dht/records`` unchanged. It uses no simulated world, whose
queue and clock would distinguish states that have the same future. In any state, these steps are
possible:

- A replica receives a request, and the proposer receives the response. This is a single step,
  because a lost response is indistinguishable from a proposer that continues without it.
- A proposer times out, and continues with the replies that it has, if any. Unanswered requests are
  lost, except that up to ``late`` writes are delivered later.

A crash is modelled as a proposer that takes no more steps. Two states are equal if all replicas
hold the same data, all proposers have received the same replies, and the same replicas have
accepted the same record states. Equal states allow the same steps. After each step, the explorer
checks that each ballot has one record state, and that each committed state builds on the previous
one.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from map_reduce.dht.records.paxos import (
    Acceptor,
    Held,
    MembersHint,
    Proposer,
    RecordProcedure,
    Replies,
    Reply,
)
from map_reduce.dht.records.quorums import is_quorum
from map_reduce.dht.records.record import Birth, Record
from map_reduce.dht.transport.effects import AskAll
from map_reduce.errors import ClusterError
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.records import (
    AcceptRecord,
    Ballot,
    Config,
    RecordAccepted,
    RecordState,
    Replica,
)
from simulation.records.judge import builds_on

Call = Callable[[Proposer, Record], RecordProcedure[Any]]


def write(value: bytes) -> Call:
    return lambda proposer, record: proposer.compare_and_set(record, lambda old: value)


def change_members(*numbers: int) -> Call:
    return lambda proposer, record: proposer.reconfigure(record, _replicas(numbers))


def with_hint(epoch: int, numbers: tuple[int, ...], call: Call) -> Call:
    """Wrap a call so that it starts with a possibly wrong hint of the epoch and the replicas."""

    def hinted(proposer: Proposer, record: Record) -> RecordProcedure[Any]:
        proposer._cache_members_hint(record, MembersHint(epoch, _replicas(numbers)))
        return call(proposer, record)

    return hinted


@dataclass(frozen=True)
class Scenario:
    """The replicas and proposers whose interleavings are explored.

    A proposer makes its calls in order, whatever their outcome, with one ballot per call. If
    another proposer outbids it, its next call uses what it has learned.

    Attributes:
        replicas: the number of replicas, which are named n1, n2, and so on.
        born: the replicas in the record's initial configuration.
        calls: the calls of each proposer.
        late: the maximum number of delayed writes that can be pending.
    """

    replicas: int
    born: tuple[int, ...]
    calls: tuple[tuple[Call, ...], ...]
    late: int = 0


SCENARIOS = {
    "two-writers": Scenario(3, (1, 2, 3), ((write(b"a"),), (write(b"b"), write(b"c")))),
    "late-writes": Scenario(3, (1, 2, 3), ((write(b"a"),), (write(b"b"),)), late=1),
    "one-of-three-replaced": Scenario(3, (1, 2), ((change_members(2, 3),), (write(b"b"),))),
    "the-only-one-replaced": Scenario(
        2, (1,), ((change_members(2), with_hint(2, (2,), write(b"a"))), (write(b"b"), write(b"c")))
    ),
    "the-only-one-replaced-in-two-goes": Scenario(
        2,
        (1,),
        (
            (
                change_members(2),
                with_hint(1, (2,), change_members(2)),
                with_hint(2, (2,), write(b"a")),
            ),
            (write(b"b"), write(b"c")),
        ),
    ),
}
"""The scenarios to explore, by their names on the command line."""


class PendingRequests(NamedTuple):
    """A proposer's outstanding requests by replica index, or None if all its calls are over."""

    requests: dict[int, Message] | None


Votes = frozenset[tuple[Ballot, int, RecordState]]
"""All acceptances so far, as tuples of ballot, replica index and record state."""


class State(NamedTuple):
    """The combined state of all replicas and proposers: one vertex of the search graph."""

    held: tuple[Held, ...]
    # For each proposer, an id for the sequence of all replies that it has received.
    histories: tuple[int, ...]
    # For each proposer, the replies to its current requests, with their replica indexes.
    replies: tuple[tuple[tuple[int, Message], ...], ...]
    late: frozenset[tuple[int, AcceptRecord]]
    votes: Votes


@dataclass
class Explored:
    """The result of an exploration: the number of new states at each depth, and any violation."""

    new: list[int] = field(default_factory=list)
    violation: str | None = None
    whole: bool = False  # whether all reachable states were visited

    @property
    def states(self) -> int:
        return sum(self.new)


class Explorer:
    """A breadth-first search of a scenario's states. ``kind`` is the proposer class or a mutant."""

    def __init__(self, scenario: Scenario, kind: type[Proposer] = Proposer) -> None:
        self._scenario = scenario
        self._kind = kind
        self._replicas = _replicas(range(1, scenario.replicas + 1))
        self._places = {replica: index for index, replica in enumerate(self._replicas)}
        self.record = Birth(b"explored", b"", _replicas(scenario.born)).record()
        self._histories: list[tuple[int, Replies] | None] = [None]
        self._numbers: dict[Hashable, int] = {}
        self._paused: dict[tuple[int, int], PendingRequests] = {}
        self._judged: dict[Votes, str | None] = {}

    def explore(self, depth_max: int, states_max: int = 10_000_000) -> Explored:
        """Check all states within ``depth_max`` steps, stopping at the first violation."""
        count = len(self._scenario.calls)
        held = tuple(Held(self.record.name) for _ in self._replicas)
        first = State(held, (0,) * count, ((),) * count, frozenset(), frozenset())
        seen = {first}
        frontier = [first]
        explored = Explored([1])
        for _ in range(depth_max):
            following = []
            for state in frontier:
                for new in self._successors(state):
                    if new not in seen:
                        seen.add(new)
                        following.append(new)
                        explored.violation = self._judge(new.votes)
                        if explored.violation is not None:
                            explored.new.append(len(following))
                            return explored
                if len(seen) > states_max:
                    return explored
            explored.new.append(len(following))
            frontier = following
        explored.whole = not frontier
        return explored

    def _successors(self, state: State) -> Iterator[State]:
        for number, history in enumerate(state.histories):
            requests = self._wait(number, history).requests
            if requests is None:
                continue
            replies = state.replies[number]
            responded = {index for index, _ in replies}
            for index, request in requests.items():
                if index not in responded:
                    new, reply = self._deliver(state, index, request)
                    received = tuple(sorted([*replies, (index, reply)], key=lambda item: item[0]))
                    yield new._replace(replies=_with(new.replies, number, received))
            yield self._advance(state, number, requests)
        for index, request in state.late:
            new, _ = self._deliver(state, index, request)
            yield new._replace(late=state.late - {(index, request)})

    def _deliver(self, state: State, index: int, request: Message) -> tuple[State, Message]:
        acceptor = Acceptor(self._replicas[index], [state.held[index]])
        *_, reply = acceptor.handle(request) or ()
        assert isinstance(reply, Reply)
        votes = state.votes
        if isinstance(request, AcceptRecord) and isinstance(reply.message, RecordAccepted):
            votes |= {(request.ballot, index, request.state)}
        held = _with(state.held, index, acceptor.held(self.record.name))
        return state._replace(held=held, votes=votes), reply.message

    def _advance(self, state: State, number: int, requests: dict[int, Message]) -> State:
        replies = state.replies[number]
        history = self._number_of(state.histories[number], replies)
        late = state.late
        for index, request in requests.items():
            missed = all(index != responder for responder, _ in replies)
            if missed and isinstance(request, AcceptRecord) and len(late) < self._scenario.late:
                late |= {(index, request)}
        return state._replace(
            histories=_with(state.histories, number, history),
            replies=_with(state.replies, number, ()),
            late=late,
        )

    def _number_of(self, before: int, replies: tuple[tuple[int, Message], ...]) -> int:
        key = before, replies
        if key not in self._numbers:
            self._numbers[key] = len(self._histories)
            by_replica = {self._replicas[index]: reply for index, reply in replies}
            self._histories.append((before, by_replica))
        return self._numbers[key]

    def _wait(self, number: int, history: int) -> PendingRequests:
        """Replay a proposer's history to find its outstanding requests, and cache the result."""
        key = number, history
        if key not in self._paused:
            sent: list[Replies] = []
            while (step := self._histories[history]) is not None:
                history, replies = step
                sent.append(replies)
            self._paused[key] = self._replay(number, sent[::-1])
        return self._paused[key]

    def _replay(self, number: int, sent: list[Replies]) -> PendingRequests:
        me = Member(Address(f"p{number}", 1), 1)
        proposer = self._kind(me, attempts_max=1)
        calls = self._all_calls(proposer, self._scenario.calls[number])
        try:
            wanted = _next_ask(calls, None)
            for replies in sent:
                wanted = _next_ask(calls, dict(replies))
        except StopIteration:
            return PendingRequests(None)
        return PendingRequests({self._places[r]: message for r, message in wanted.messages.items()})

    def _all_calls(self, proposer: Proposer, calls: tuple[Call, ...]) -> RecordProcedure[None]:
        for call in calls:
            try:
                yield from call(proposer, self.record)
            except ClusterError:
                # A failed call is a valid outcome, and the proposer moves on to its next call.
                continue

    def _judge(self, votes: Votes) -> str | None:
        if votes not in self._judged:
            self._judged[votes] = self._problem(votes)
        return self._judged[votes]

    def _problem(self, votes: Votes) -> str | None:
        states: dict[Ballot, RecordState] = {}
        for ballot, _, state in votes:
            if states.setdefault(ballot, state) != state:
                return f"at {ballot}, both {states[ballot]} and {state} were accepted"
        before: RecordState | None = None
        for ballot, state in sorted(states.items(), key=lambda item: item[0]):
            voters = [self._replicas[index] for voted, index, _ in votes if voted == ballot]
            if not is_quorum(voters, state.configs):
                continue
            if before is not None and not builds_on(state, before):
                return f"{state} was committed after {before} and does not build on it"
            before = state
        return None


def _next_ask(calls: RecordProcedure[None], replies: Replies | None) -> AskAll:
    wanted = next(calls) if replies is None else calls.send(replies)
    while not isinstance(wanted, AskAll):
        wanted = calls.send({})
    return wanted


def _replicas(numbers: Any) -> Config:
    return tuple(Replica(Address(f"n{number}", 1), number) for number in numbers)


def _with(values: tuple[Any, ...], index: int, value: Any) -> tuple[Any, ...]:
    return (*values[:index], value, *values[index + 1 :])
