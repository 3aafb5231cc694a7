"""Implements CASPaxos, by which any node changes a record without a leader.

**Acceptors.** For each record, the replica remembers the highest ballot that it promised, and the
last state that it accepted with its ballot. Three rules are the whole acceptor of single-decree
Paxos (Lamport, "Paxos Made Simple", section 2.2), applied to a register that is written repeatedly
(Rystsov, "CASPaxos", section 2.2):

1. A request with a ballot below the promised one is refused; the answer names the promised one.
2. PrepareRecord raises the promise; the answer is the last accepted state.
3. AcceptRecord also raises the promise, and replaces the accepted state.

An acceptor ignores configurations, epochs and majorities: proposers count. When it is no longer a
member of a record, it keeps the record. Its last accepted state then leads a proposer with old
knowledge to the current members.

**Burying.** A deletion is final, so of a record that was certainly deleted, the replica needs to
remember only that: :meth:`Acceptor.bury`. It then gives one answer to every request about the
record, and this answer needs no majority. So a replica can bury a record before the others do.

**Persist before reply.** :meth:`Acceptor.handle` changes the memory and returns effects, *to be
executed in this order*: a :class:`Persist` if anything changed, then a :class:`Reply`. No effect
may overtake an earlier one of the same replica, not even a reply without a Persist: it can report a
change that an earlier effect has yet to make durable. If a Persist fails, no Reply may be sent any
more. The replica must end; its successor starts from the data on disk, or empty with a new
identity.

**Proposers.** A record is a CASPaxos register (Rystsov, "CASPaxos: Replicated State Machines
without logs", arXiv 1802.07000) whose value also names its members, the replicas that decide. A
change takes two phases::

    proposer                       members of the configuration(s)
       ── PrepareRecord(b) ──▶  each promises b, and returns the last state that it accepted
       ◀──── RecordHeld ──────
    read = the state with the highest ballot among the answers
    new  = change(read)             or read itself: the *identity write*
       ── AcceptRecord(b, new) ─▶  each accepts, unless it has promised a higher ballot
       ◀── RecordAccepted ────

A state is **committed** at b once a majority of each of its configurations has accepted it at b.
The simulator finds a failure if any of these rules is removed (``docs/internals/records.md`` has
the examples and the argument):

1. **Each phase needs a majority of each configuration of the state read, and of the state to be
   written.** Members that a reply reveals are asked as well. The caller's knowledge of the members
   only decides which are asked first. If no replica has accepted anything, the members of the birth
   certificate decide.
2. **The members change C → (C, C') → C'**, by ordinary writes that each raise the epoch by one, and
   only **from an epoch that is known to be committed**. A state that was only *seen* may not be. So
   :meth:`Proposer.reconfigure` begins with an identity write.
3. **A joint configuration only leads forwards**, to C'. A proposer that wants other members
   finishes the current change first.
4. **A ballot's epoch is at least that of the state read.** A proposer that learns of a higher epoch
   begins again with a ballot of that epoch, which proposers in an older epoch cannot outbid.
5. **A change with an unknown outcome is searched for before it is made again.** A replica may have
   accepted it, and a later reader can commit it. Each state carries the ballots of its last
   versions. A proposer that finds its own there is done; otherwise its old and new writes exclude
   each other.
6. **A deletion is final.** A tombstone is a state like any other. One replica that has *buried* the
   record proves that a tombstone was committed.
7. **A proposer may write again without the first phase**, at the next *step* of the ballot at which
   its last write was committed. No other ballot is between the two. So a replica that accepted that
   write has promised all that the next one needs, and the state read is that write.
8. **The process that the birth certificate names may write first without the first phase**, once,
   at the lowest ballot. Below that one nothing can have been accepted.

If :meth:`Proposer.read` finds one ballot at a majority of each configuration, it needs no second
phase and writes nothing: that state is committed, and no later one is.

The proposer's procedures yield an ``AskAll`` and receive the replies by replica, or yield a
:class:`BackOff` and receive ``{}`` after the wait.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable
from typing import NamedTuple, TypeVar

import msgspec

from map_reduce.dht.records.quorums import distinct_members, is_quorum, may_become_quorum
from map_reduce.dht.records.record import Record
from map_reduce.dht.transport.effects import AskAll
from map_reduce.errors import Refused, Undecided, Unreachable
from map_reduce.messages import Message, No
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.names import NamesByJob
from map_reduce.messages.records import (
    NO_BALLOT,
    AcceptRecord,
    Ballot,
    Config,
    GetRecord,
    PrepareRecord,
    RecordAccepted,
    RecordBuried,
    RecordConflict,
    RecordHeld,
    RecordState,
    Replica,
)

T = TypeVar("T")

FORGET_INTERVAL_S = 60.0
"""How often a node forgets records that were buried long ago."""

WRITERS_MAX = 8
"""A state names the writers of this many of its last versions."""

HINTS_MAX = 10_000
"""Records whose members a proposer remembers: the last ones used."""

OWN_WRITES_MAX = 256
"""Records for which a proposer remembers its last write: the last ones written."""

BEGUN_MAX = 10_000
"""Records that a process began by rule 8 and that are not buried. At this number it uses the first
phase again."""

ASKED_MAX = 32
"""Replicas that are asked first, at most."""

ROUNDS_MAX = 4
"""How often a ballot's first phase can be extended by members that the change adds. Two are usual;
more are needed only if the new members' states change what is read."""


class Held(msgspec.Struct, frozen=True, array_like=True):
    """The state of one record at one replica. This is the entry that the journal stores."""

    name: str
    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    state: RecordState | None = None  # None while ``accepted`` is NO_BALLOT
    buried_s: int = 0  # when (seconds since 1970); then nothing else is held

    @property
    def is_nothing(self) -> bool:
        """Whether it is equivalent to no entry at all."""
        return self == Held(self.name)


class Persist(NamedTuple):
    """Make ``held`` durable in place of the record's earlier entry."""

    held: Held


class Reply(NamedTuple):
    """Answer the request that was handled."""

    message: Message


ReplicaEffect = Persist | Reply


class Acceptor:
    """Keeps the records of one replica, and answers requests.

    Not thread-safe: the caller executes one request's effects, or queues them in order, before
    it handles the next request.

    Args:
        me: has the identity that was found with ``held``, or a new one if nothing was found.
        held: the records on disk.
    """

    def __init__(self, me: Replica, held: Iterable[Held] = ()) -> None:
        self.me = me
        self._held = {entry.name: entry for entry in held}
        self._unburied = NamesByJob()
        for entry in self._held.values():
            if not entry.buried_s:
                self._unburied.add(entry.name)

    def held(self, name: str) -> Held:
        """The current knowledge of a record, durable or not."""
        return self._held.get(name) or Held(name)

    def handle(self, message: Message) -> tuple[ReplicaEffect, ...] | None:
        """The effects of a request, in order; None if the message is not about records."""
        if not isinstance(message, GetRecord | PrepareRecord | AcceptRecord):
            return None
        if message.identity != self.me.identity:
            return (Reply(No(f"{self.me} has lost the requested records")),)
        held = self.held(message.name)
        if held.buried_s:
            return (Reply(RecordBuried()),)
        if isinstance(message, GetRecord):
            return (Reply(RecordHeld(held.accepted, held.state)),)
        if message.ballot < held.promised:
            return (Reply(RecordConflict(held.promised)),)
        if isinstance(message, PrepareRecord):
            new = Held(held.name, message.ballot, held.accepted, held.state)
            return (*self._replaced(held, new), Reply(RecordHeld(held.accepted, held.state)))
        new = Held(held.name, message.ballot, message.ballot, message.state)
        return (*self._replaced(held, new), Reply(RecordAccepted()))

    def all_entries(self) -> tuple[Held, ...]:
        """The current knowledge of every record."""
        return tuple(self._held.values())

    def bury(self, name: str, now_s: int) -> tuple[Persist, ...]:
        """Remember only that the record was deleted.

        Call this only after reading a *committed* tombstone: an unfinished deletion may never
        happen.
        """
        return self._put(Held(name, buried_s=max(1, now_s)))

    def bury_job(self, job_id: str, now_s: int) -> tuple[Persist, ...]:
        """:meth:`bury` all records of a job that are not buried yet."""
        names = self._unburied.of_job(job_id)
        return tuple(effect for name in names for effect in self.bury(name, now_s))

    def forget(self, name: str) -> tuple[Persist, ...]:
        """Forget a record that was buried long ago."""
        return self._put(Held(name)) if self.held(name).buried_s else ()

    def _put(self, new: Held) -> tuple[Persist, ...]:
        self._held.pop(new.name, None)
        if not new.is_nothing:
            self._held[new.name] = new
        if new.is_nothing or new.buried_s:
            self._unburied.discard(new.name)
        else:
            self._unburied.add(new.name)
        return (Persist(new),)

    def _replaced(self, old: Held, new: Held) -> tuple[Persist, ...]:
        if (old.promised, old.accepted) == (new.promised, new.accepted):
            return ()  # a repetition
        return self._put(new)


def find_recorded_address(identity: int, entries: Iterable[Held]) -> Address | None:
    """The address under which records know a replica, if it holds any.

    Replicas are identified by a number that is stored beside their records. The address in a record
    only says where to ask first. It stays until the record's members change, even if the replica
    has moved.
    """
    addresses = Counter(
        member.address
        for entry in entries
        if entry.state is not None
        for member in distinct_members(entry.state.configs)
        if member.identity == identity
    )
    return addresses.most_common(1)[0][0] if addresses else None


class RecordWasBuried(Exception):
    """A replica has buried the record: it was deleted, and cannot change any more.

    ``wrote``: this call had sent a write before, which may have taken effect.
    """

    def __init__(self, *, wrote: bool = False) -> None:
        super().__init__()
        self.wrote = wrote


StateChange = Callable[[RecordState], RecordState | None]
"""Turns the state read into the state to write, or None to leave it. The proposer sets version and
writers. It can be called several times, so it must have no side effects."""


class ChangeOutcome(NamedTuple):
    """The outcome of an attempt to change a record: ``state`` is committed."""

    state: RecordState
    changed: bool  # by this call, which wrote ``state``


class MembersHint(NamedTuple):
    """The members that a record last had, as far as the proposer knows."""

    epoch: int = 0
    members: Config = ()


class OwnWrite(NamedTuple):
    """A write of this proposer that was committed. No later one has begun."""

    ballot: Ballot
    state: RecordState


HeldAnswers = dict[Replica, RecordHeld]


class Proposer:
    """Reads and changes records, for one process.

    Not thread-safe: the caller holds one lock around each step of a procedure, and releases it
    while replicas are asked. Many procedures can be under way at once.

    Args:
        me: address and incarnation of this process. Ballots contain them, so no other process may
            ever have the same.
        attempts_max: ballots that one call can prepare before it gives up.
    """

    def __init__(self, me: Member, *, attempts_max: int = 10) -> None:
        self.me = me
        self._attempts_max = attempts_max
        self._number = 0
        self._known: dict[str, MembersHint] = {}
        self._names = NamesByJob()  # names of the known records
        self._own: dict[str, OwnWrite] = {}
        self._begun: set[str] = set()  # records that were begun by rule 8

    def read(self, record: Record) -> RecordProcedure[RecordState]:
        """The committed state. A record never written has version 0 and the value None.

        Raises:
            Unreachable: no majority of the members answers.
        """
        try:
            return (yield from self._read(record))
        except RecordWasBuried:
            return record.buried

    def _read(self, record: Record) -> RecordProcedure[RecordState]:
        answers: HeldAnswers = {}
        if (yield from self._collect(record, None, answers, ())):
            accepted, state = self._latest(record, answers)
            agreeing = [replica for replica, reply in answers.items() if reply.accepted == accepted]
            if self._is_quorum(agreeing, self._deciding(state)):
                return state
        return (yield from self._change(record, lambda state: None)).state

    def compare_and_set(
        self, record: Record, change: Callable[[bytes | None], bytes | None]
    ) -> RecordProcedure[ChangeOutcome]:
        """Set the value to ``change(value)``, or leave it if that is None.

        ``change`` can be called several times, but takes effect once or not at all.

        Raises:
            Unreachable: no majority of the members answers; nothing was changed.
            Undecided: the change may take effect, now or later; read before you retry.
            Refused: the record was deleted.
        """

        def replaced(state: RecordState) -> RecordState | None:
            value = None if state.deleted else change(state.value)
            return None if value is None else msgspec.structs.replace(state, value=value)

        try:
            outcome = yield from self._change(record, replaced)
        except RecordWasBuried as end:
            if not end.wrote:
                raise _deleted(record) from None
            raise Undecided(
                f"record {record.name} was deleted; it is unknown whether it had been changed "
                "before"
            ) from None
        if outcome.state.deleted:
            raise _deleted(record)
        return outcome

    def delete(self, record: Record) -> RecordProcedure[None]:
        """Leave a tombstone, which is final. Deleting twice has no further effect.

        Raises:
            Unreachable, Undecided: see :meth:`compare_and_set`.
        """

        def buried(state: RecordState) -> RecordState | None:
            if state.deleted:
                return None
            return msgspec.structs.replace(state, value=None, deleted=True)

        try:
            yield from self._change(record, buried)
        except RecordWasBuried:
            return

    def reconfigure(self, record: Record, members: Config) -> RecordProcedure[RecordState]:
        """Replace the members. If another node's change is half done, finish that one first.

        Raises:
            Refused: another node changed the members at the same time and came first.
            Unreachable, Undecided: see :meth:`compare_and_set`. The record still works; the next
                reconfiguration finishes this one.
        """
        if not members or len(set(members)) != len(members):
            raise Refused(f"record {record.name} cannot be decided by {_names(members)}")
        try:
            return (yield from self._replace_members(record, members))
        except RecordWasBuried:
            raise _deleted(record) from None

    def _replace_members(self, record: Record, members: Config) -> RecordProcedure[RecordState]:
        state = yield from self._committed(record)
        if len(state.configs) == 2:
            state = yield from self._move(record, state, self._way_out(state))
        if state.configs != (members,):
            state = yield from self._move(record, state, (state.configs[0], members))
            state = yield from self._move(record, state, (members,))
        return state

    def known(self, record: Record) -> MembersHint:
        """The members that this proposer last saw: a hint."""
        return self._known.get(record.name) or MembersHint(0, record.members)

    def hint(self, record: Record, members: Config) -> None:
        """Ask ``members`` first if nothing better is known. The hint can be wrong."""
        known = self._known.get(record.name) or MembersHint()
        self._remember(record, known._replace(members=known.members or members))

    def also_ask(self, record: Record, replicas: Config) -> None:
        """Also ask ``replicas``, since the known members do not answer. The hint can be wrong."""
        known = self.known(record)
        both = distinct_members([replicas, known.members])
        self._remember(record, known._replace(members=both[:ASKED_MAX]))

    def forget(self, record: Record) -> None:
        """Drop the hint, because this process no longer uses the record."""
        self._known.pop(record.name, None)
        self._own.pop(record.name, None)
        self._names.discard(record.name)

    def forget_job(self, job_id: str) -> None:
        """Drop what is known of all records of a job, which are buried."""
        self._begun.discard(job_id)
        for name in self._names.of_job(job_id):
            self._names.discard(name)
            self._own.pop(name, None)
            del self._known[name]

    def _committed(self, record: Record) -> RecordProcedure[RecordState]:
        """Commit the state that is read before a change builds on it (rule 2)."""
        return (yield from self._change(record, lambda state: None)).state

    def _way_out(self, joint: RecordState) -> tuple[Config, ...]:
        """The next configuration after a joint one (rule 3)."""
        return (joint.configs[1],)

    def _move(
        self, record: Record, committed: RecordState, configs: tuple[Config, ...]
    ) -> RecordProcedure[RecordState]:
        """One step of C → (C, C') → C', from a committed epoch to the next."""

        def moved(state: RecordState) -> RecordState | None:
            if state.epoch != committed.epoch:
                return None
            return msgspec.structs.replace(state, configs=configs, epoch=state.epoch + 1)

        outcome = yield from self._change(record, moved)
        if not outcome.changed and outcome.state.configs != configs:
            raise Refused(
                f"the members of record {record.name} were changed by another node: it is at "
                f"epoch {outcome.state.epoch}, decided by {_names(outcome.state.configs[-1])}"
            )
        return outcome.state

    def _change(self, record: Record, change: StateChange) -> RecordProcedure[ChangeOutcome]:
        """Commit ``change`` of the current state, or the current state itself."""
        sent_writes: dict[Ballot, RecordState] = {}  # sent out by this call, outcome unknown
        try:
            return (yield from self._attempt(record, change, sent_writes))
        except RecordWasBuried:
            raise RecordWasBuried(wrote=bool(sent_writes)) from None

    def _attempt(
        self, record: Record, change: StateChange, sent_writes: dict[Ballot, RecordState]
    ) -> RecordProcedure[ChangeOutcome]:
        if (outcome := (yield from self._write_at_once(record, change, sent_writes))) is not None:
            return outcome
        backed_off = 0
        for _ in range(self._attempts_max):
            epoch = self.known(record).epoch
            ballot = self._next_ballot(epoch)
            plan = yield from self._prepare(record, ballot, change, sent_writes)
            if plan is not None:
                read, new, outcome = plan
                if new is not read:
                    sent_writes[ballot] = new
                if (yield from self._accept(record, ballot, read, new)):
                    return outcome
            elif self.known(record).epoch > epoch:
                continue  # only the epoch was old: no other proposer is in the way
            backed_off += 1
            yield BackOff(backed_off)
        members = _names(self.known(record).members)
        if sent_writes:
            raise Undecided(
                f"record {record.name} may or may not have been changed: no majority of {members} "
                f"confirmed it in {self._attempts_max} attempts; read it before you try again"
            )
        raise Unreachable(
            f"record {record.name}: no majority of {members} agreed in {self._attempts_max} "
            "attempts; nothing was changed"
        )

    def _write_at_once(
        self, record: Record, change: StateChange, sent_writes: dict[Ballot, RecordState]
    ) -> RecordProcedure[ChangeOutcome | None]:
        """Write in one round trip by rule 7 or 8; None if that is impossible or failed."""
        own = self._own.pop(record.name, None)  # each step is used once
        if own is not None:
            read = own.state
            ballot = self._next_step(own.ballot)
        elif self._may_begin(record):
            self._begun.add(record.name)
            read = record.initial_state
            ballot = Ballot(0, 0, self.me)
        else:
            return None
        new = change(read)
        if new is None or new.configs != read.configs:
            return None
        new = sent_writes[ballot] = _following(read, new, ballot)
        accepted = yield from self._accept(record, ballot, read, new)
        return ChangeOutcome(new, True) if accepted else None

    def _may_begin(self, record: Record) -> bool:
        unused = record.name not in self._begun and len(self._begun) < BEGUN_MAX
        return unused and record.first == self.me

    def _prepare(
        self,
        record: Record,
        ballot: Ballot,
        change: StateChange,
        sent_writes: dict[Ballot, RecordState],
    ) -> RecordProcedure[tuple[RecordState, RecordState, ChangeOutcome] | None]:
        """Phase 1: the state read, the state to write, and the outcome if that commits; or None."""
        answers: HeldAnswers = {}
        extra_configs: tuple[Config, ...] = ()
        for _ in range(ROUNDS_MAX):
            if not (yield from self._collect(record, ballot, answers, extra_configs)):
                return None
            _, read = self._latest(record, answers)
            own = self._found_own(record, sent_writes, read)
            new = change(read) if own is None else None
            if new is None:
                return read, read, ChangeOutcome(own or read, own is not None)
            new = _following(read, new, ballot)
            if self._is_quorum(answers, self._deciding(new)):
                return read, new, ChangeOutcome(new, True)
            extra_configs = self._deciding(new)
        return None

    def _found_own(
        self, record: Record, sent_writes: dict[Ballot, RecordState], read: RecordState
    ) -> RecordState | None:
        """The state that an earlier attempt wrote, if the state read builds on it (rule 5)."""
        for ballot, state in sent_writes.items():
            since = read.version - state.version
            if since >= len(read.writers):
                raise Undecided(
                    f"record {record.name} may or may not have been changed: other nodes have "
                    f"changed it {since} times since then; read it before you try again"
                )
            if since >= 0 and read.writers[-1 - since] == ballot:
                return state
        return None

    def _accept(
        self, record: Record, ballot: Ballot, read: RecordState, new: RecordState
    ) -> RecordProcedure[bool]:
        """Phase 2: whether ``new`` is certainly committed."""
        configs = self._deciding(read) + self._deciding(new)

        def enough(replies: Replies) -> bool:
            if _any_buried(replies):
                return True
            accepting = [r for r, reply in replies.items() if isinstance(reply, RecordAccepted)]
            if self._is_quorum(accepting, configs):
                return True
            return not may_become_quorum(replies.keys() - set(accepting), configs)

        messages: dict[Replica, Message] = {
            replica: AcceptRecord(record.name, replica.identity, ballot, new)
            for replica in distinct_members(configs)
        }
        replies = yield AskAll(messages, enough=enough)
        _check_buried(replies)
        self._learn_conflicts(record, replies)
        accepting = [r for r, reply in replies.items() if isinstance(reply, RecordAccepted)]
        if not self._is_quorum(accepting, configs):
            return False
        self._learn(record, new)
        self._note_own(record, OwnWrite(ballot, new))
        return True

    def _note_own(self, record: Record, write: OwnWrite) -> None:
        own = self._own.pop(record.name, write)
        if write.state.epoch <= write.ballot.epoch:  # rule 4
            self._own[record.name] = max(own, write, key=lambda candidate: candidate.ballot)
        if len(self._own) > OWN_WRITES_MAX:
            del self._own[next(iter(self._own))]

    def _collect(
        self,
        record: Record,
        ballot: Ballot | None,
        answers: HeldAnswers,
        extra_configs: tuple[Config, ...],
    ) -> RecordProcedure[bool]:
        """Fill ``answers`` until it is a quorum of its latest state's configurations and of
        ``extra_configs``.

        With a ballot, the replicas promise it. False: refused, unanswered, or of an old epoch.
        """

        def deciding(known: HeldAnswers) -> tuple[Config, ...]:
            return self._deciding(self._latest(record, known)[1]) + extra_configs

        def enough(replies: Replies) -> bool:
            if _any_buried(replies):
                return True
            known = answers | _only_held(replies)
            configs = deciding(known)
            if self._is_quorum(known, configs) or self._is_stale(record, ballot, known):
                return True
            if not all(replica in replicas_to_ask for replica in distinct_members(configs)):
                return True
            # A replica that has lost its memory does not count here: others can name more members.
            outbid = [r for r, reply in replies.items() if isinstance(reply, RecordConflict)]
            return not may_become_quorum(outbid, configs)

        replicas_to_ask: dict[Replica, None] = dict.fromkeys(self.known(record).members)
        while True:
            replicas_to_ask |= dict.fromkeys(distinct_members(deciding(answers)) if answers else ())
            unanswered = [replica for replica in replicas_to_ask if replica not in answers]
            replies = yield AskAll(
                {r: _request(record, r, ballot) for r in unanswered}, enough=enough
            )
            _check_buried(replies)
            answers |= _only_held(replies)
            self._learn_conflicts(record, replies)
            configs = deciding(answers)
            if self._is_stale(record, ballot, answers):
                self._learn(record, self._latest(record, answers)[1])
                return False
            if self._is_quorum(answers, configs):
                return True
            if any(isinstance(reply, RecordConflict) for reply in replies.values()):
                return False
            unasked = [
                replica for replica in distinct_members(configs) if replica not in replicas_to_ask
            ]
            unasked += [replica for replica in record.members if replica not in replicas_to_ask]
            if not unasked:
                return False
            replicas_to_ask |= dict.fromkeys(unasked)

    def _latest(self, record: Record, answers: HeldAnswers) -> tuple[Ballot, RecordState]:
        """Return the state accepted at the highest ballot; the initial state if none was
        accepted."""
        accepted = NO_BALLOT
        state = record.initial_state
        for reply in answers.values():
            if reply.state is not None and reply.accepted > accepted:
                accepted = reply.accepted
                state = reply.state
        return accepted, state

    def _is_stale(self, record: Record, ballot: Ballot | None, answers: HeldAnswers) -> bool:
        """Whether the ballot's epoch is older than that of the latest state (rule 4)."""
        return ballot is not None and self._latest(record, answers)[1].epoch > ballot.epoch

    def _next_ballot(self, epoch: int) -> Ballot:
        self._number += 1
        return Ballot(epoch, self._number, self.me)

    def _next_step(self, ballot: Ballot) -> Ballot:
        return msgspec.structs.replace(ballot, step=ballot.step + 1)

    def _learn(self, record: Record, state: RecordState) -> None:
        if state.epoch >= self.known(record).epoch:
            members = distinct_members(state.configs[::-1])
            self._remember(record, MembersHint(state.epoch, members))

    def _learn_conflicts(self, record: Record, replies: Replies) -> None:
        """Learn the higher ballots of other proposers, to outbid them next time."""
        for reply in replies.values():
            if isinstance(reply, RecordConflict):
                self._number = max(self._number, reply.promised.number)
                known = self.known(record)
                if reply.promised.epoch > known.epoch:
                    self._remember(record, known._replace(epoch=reply.promised.epoch))

    def _remember(self, record: Record, known: MembersHint) -> None:
        self._known.pop(record.name, None)
        self._known[record.name] = known
        self._names.add(record.name)
        if len(self._known) > HINTS_MAX:
            oldest = next(iter(self._known))
            del self._known[oldest]
            self._names.discard(oldest)

    def _deciding(self, state: RecordState) -> tuple[Config, ...]:
        """The configurations that must each have a majority (rule 1)."""
        return state.configs

    def _is_quorum(self, agreeing: Collection[Replica], configs: tuple[Config, ...]) -> bool:
        return is_quorum(agreeing, configs)


def _following(read: RecordState, new: RecordState, ballot: Ballot) -> RecordState:
    writers = (*read.writers[1 - WRITERS_MAX :], ballot)
    return msgspec.structs.replace(new, version=read.version + 1, writers=writers)


def _request(record: Record, replica: Replica, ballot: Ballot | None) -> Message:
    if ballot is None:
        return GetRecord(record.name, replica.identity)
    return PrepareRecord(record.name, replica.identity, ballot)


def _only_held(replies: Replies) -> HeldAnswers:
    return {r: reply for r, reply in replies.items() if isinstance(reply, RecordHeld)}


def _any_buried(replies: Replies) -> bool:
    return any(isinstance(reply, RecordBuried) for reply in replies.values())


def _check_buried(replies: Replies) -> None:
    if _any_buried(replies):
        raise RecordWasBuried


def _deleted(record: Record) -> Refused:
    return Refused(f"record {record.name} was deleted")


def _names(members: Config) -> str:
    return ", ".join(map(str, members)) or "nobody"


Replies = dict[Replica, Message]


class BackOff(NamedTuple):
    """Another proposer was in the way: wait for a random time, longer with each ``attempt``.

    The core has neither a clock nor random numbers. A good wait is drawn evenly from 0 to a few
    round trips times 2^attempt, and at most about a second.
    """

    attempt: int  # from 1


RecordProcedure = Generator[AskAll | BackOff, Replies, T]
