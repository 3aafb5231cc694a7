"""Checks the invariants of the record protocol whenever a replica replies.

    Q1  A record's history is linearizable (checked after the run, by linearizability.py).
    Q2  Each ballot has one state. A committed state builds on all earlier committed states.
    Q3  Each epoch has one committed configuration. A state of an epoch is accepted only after
        the previous epoch is committed, and the configurations follow the order C, (C, C'), C'.
    Q4  No replica breaks a promise: promised and accepted ballots only grow, even across
        restarts.
    Q5  In a record that holds a lease, the master's epoch never decreases, and each epoch has
        one master.
    Q7  A record is buried only if its deletion was committed. A client that has seen the
        deletion never sees another state afterwards (checked in run.py).
    Q8  The nodes eventually replace all of a record's lost members (checked in run.py).

Q6 (a task has one committed output) follows from Q5 and Q1, because the ledger's value is the
payload of a lease.
"""

from __future__ import annotations

from collections.abc import Iterable

from map_reduce.dht.records.lease import Lease
from map_reduce.dht.records.paxos import Held
from map_reduce.dht.records.quorums import distinct_members, is_quorum
from map_reduce.dht.records.record import Record
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Member
from map_reduce.messages.records import (
    NO_BALLOT,
    AcceptRecord,
    Ballot,
    Config,
    LastAccepted,
    PrepareRecord,
    RecordAccepted,
    RecordState,
    Replica,
)
from simulation.verdict import Violation


def builds_on(later: RecordState, earlier: RecordState) -> bool:
    """Return whether one committed state derives from another, judging by its list of writers."""
    since = later.version - earlier.version
    writer = earlier.writers[-1] if earlier.writers else NO_BALLOT
    same = since >= len(later.writers) or later.writers[-1 - since] == writer
    return since >= 0 and later.epoch >= earlier.epoch and (not earlier.version or same)


class RecordJudge:
    """Observes the replicas of one record, and checks the protocol's invariants.

    Args:
        strict: whether to check Q2 to Q5. If false, the judge only tracks the state, which shows
            how a broken protocol affects the histories that clients see.
    """

    def __init__(self, record: Record, *, strict: bool, leases: bool) -> None:
        self._strict = strict
        self._leases = leases
        self._states: dict[Ballot, RecordState] = {}
        self._votes: dict[Ballot, set[Replica]] = {}
        self._committed: set[Ballot] = {NO_BALLOT}
        self._configs: dict[int, tuple[Config, ...]] = {}
        self._masters: dict[int, Member | None] = {0: None}
        self._promises: dict[Replica, tuple[Ballot, Ballot]] = {}
        self.writers: dict[int, Ballot] = {}  # committed version -> ballot that wrote it
        self.latest = (NO_BALLOT, record.initial_state)
        self.checks = 0

    def received(self, replica: Replica, held: Held) -> None:
        """Check that a replica still remembers its promises before it handles a message (Q4)."""
        if not self._strict:
            return
        promised, accepted = self._promises.get(replica, (NO_BALLOT, NO_BALLOT))
        if held.buried_s:
            return
        if held.promised < promised or held.accepted < accepted:
            raise Violation(f"Q4: {replica} promised {promised} and has forgotten it")

    def buries(self, replica: Replica) -> None:
        """Check that a replica buries a record only after the deletion is committed (Q7)."""
        if self._strict and not self.latest[1].deleted:
            raise Violation(f"Q7: {replica} buries a record that is not deleted")

    def replied(self, replica: Replica, request: Message, reply: Message) -> None:
        """Record the promise or acceptance in a replica's reply, and check the invariants."""
        self.checks += 1
        if isinstance(reply, LastAccepted) and isinstance(request, PrepareRecord):
            self._record_promise(replica, request.ballot, reply.accepted)
        elif isinstance(reply, RecordAccepted) and isinstance(request, AcceptRecord):
            self._record_promise(replica, request.ballot, request.ballot)
            self._accepted(replica, request.ballot, request.state)

    def recoverable(self, copies: Iterable[Held], alive: set[Replica]) -> bool:
        """Return whether every state that a proposer could find has a quorum of live replicas."""
        ballot, state = self.latest
        later = [copy.state for copy in copies if copy.state and copy.accepted >= ballot]
        configs = [config for copy in [state, *later] for config in copy.configs]
        return is_quorum(alive, configs)

    def members(self, copies: Iterable[Held]) -> Config:
        """Return all replicas that a proposer might have to query."""
        states = [self.latest[1], *(copy.state for copy in copies if copy.state)]
        return distinct_members([config for state in states for config in state.configs])

    def _record_promise(self, replica: Replica, promised: Ballot, accepted: Ballot) -> None:
        before = self._promises.get(replica, (NO_BALLOT, NO_BALLOT))
        self._promises[replica] = (max(before[0], promised), max(before[1], accepted))

    def _accepted(self, replica: Replica, ballot: Ballot, state: RecordState) -> None:
        known = self._states.setdefault(ballot, state)
        if self._strict and known != state:
            raise Violation(f"Q2: at {ballot}, both {known} and {state} were accepted")
        votes = self._votes.setdefault(ballot, set())
        if not votes and self._strict:
            self._check_epoch(state)
        votes.add(replica)
        if ballot not in self._committed and is_quorum(votes, state.configs):
            self._committed.add(ballot)
            self._commit(ballot, state)

    def _check_epoch(self, state: RecordState) -> None:
        """Check Q3 for a state that was accepted for the first time."""
        if state.epoch == 0 or state.epoch in self._configs:
            return
        before = self._configs.get(state.epoch - 1)
        if before is None:
            raise Violation(f"Q3: epoch {state.epoch} begins before the one before is committed")
        joint = len(state.configs) == 2
        if joint != bool(state.epoch % 2) or state.configs[0] != before[-1]:
            raise Violation(f"Q3: epoch {state.epoch} does not follow from the one before")

    def _commit(self, ballot: Ballot, state: RecordState) -> None:
        if self._strict:
            if self._configs.setdefault(state.epoch, state.configs) != state.configs:
                raise Violation(f"Q3: epoch {state.epoch} was committed with two configurations")
            self._check_order(ballot, state)
        for since, writer in enumerate(reversed(state.writers)):
            self.writers[state.version - since] = writer
        if ballot > self.latest[0]:
            self.latest = ballot, state

    def _check_order(self, ballot: Ballot, state: RecordState) -> None:
        """Check Q2 and Q5 for a state that was just committed."""
        earlier, later = sorted([self.latest, (ballot, state)], key=lambda commit: commit[0])
        if not builds_on(later[1], earlier[1]):
            raise Violation(f"Q2: {later} was committed after {earlier} and does not build on it")
        if self._leases:
            old, new = Lease.decode(earlier[1].value), Lease.decode(later[1].value)
            if new.epoch < old.epoch or self._masters.setdefault(new.epoch, new.master) != (
                new.master
            ):
                raise Violation(f"Q5: after {old} came {new}")
