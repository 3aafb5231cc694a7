"""Implements CASPaxos, which lets any node change a record without a leader.

**Acceptors.** For each record, a replica stores the highest ballot that it has promised, and the
last state that it accepted, together with that state's ballot. The acceptor consists of the three
rules of single-decree Paxos (Lamport, "Paxos Made Simple", section 2.2), applied to a register that
is written repeatedly (Rystsov, "CASPaxos", section 2.2):

1. A request whose ballot is below the promised one is rejected. The reply has the promised ballot.
2. PrepareRecord raises the promise. The reply has the last accepted state.
3. AcceptRecord also raises the promise, and replaces the accepted state.

An acceptor knows nothing of configurations, epochs or majorities, because proposers do the
counting. It keeps a record even after it has ceased to be a member. Its last accepted state can
then direct a proposer with stale information to the current members.

**Burying.** Deletion is final, so once a record has definitely been deleted, a replica needs to
store only that fact (:meth:`Acceptor.bury`). It then gives the same reply to every request for the
record, and this reply needs no majority. A replica can therefore bury a record before others do.

**Persist before reply.** :meth:`Acceptor.handle` updates the in-memory state, and returns effects
*that must be executed in order*: a :class:`Persist` if anything changed, and then a :class:`Reply`.
No effect may overtake an earlier effect of the same replica. This includes a reply without a
Persist, which can reveal a change that an earlier effect has not yet made durable. If a Persist
fails, no further Reply may be sent. The replica must stop, and its successor starts either from the
data on disk, or empty with a new identity.

**Proposers.** A record is a CASPaxos register (Rystsov, "CASPaxos: Replicated State Machines
without logs", arXiv 1802.07000) whose value also lists its members, which are the replicas that
vote. A change has two phases::

    proposer                       members of the configuration(s)
       ── PrepareRecord(b) ──▶  each promises b, and returns the last state that it accepted
       ◀─── LastAccepted ─────
    read = the state with the highest ballot among the replies
    new  = change(read)             or read itself: the *identity write*
       ── AcceptRecord(b, new) ─▶  each accepts, unless it has promised a higher ballot
       ◀── RecordAccepted ────

A state is **committed** at b once a majority of each of its configurations has accepted it at b.
The simulator finds a failure if any of the following rules is removed
(``docs/internals/records.md`` has examples and the safety argument):

1. **Each phase needs a majority of each configuration, both of the state that was read and of the
   state to be written.** Members that are discovered through a reply are queried as well. The
   caller's cached members only determine who is queried first. If no replica has accepted anything,
   the members in the birth certificate decide.
2. **Members change in the steps C → (C, C') → C'**, through ordinary writes that each increment the
   epoch, and only **from an epoch that is known to be committed**. A state that was merely *seen*
   might not be committed, so :meth:`Proposer.reconfigure` starts with an identity write.
3. **A joint configuration can only move forward**, to C'. A proposer that wants different members
   must complete the current change first.
4. **A ballot's epoch is at least the epoch of the state that was read.** A proposer that learns of
   a higher epoch restarts with a ballot in that epoch, which proposers in older epochs cannot
   outbid.
5. **Before retrying a change whose outcome is unknown, the proposer checks whether it took
   effect.** A replica might have accepted the change, and a later reader can commit it. Each state
   carries the ballots of its most recent versions. A proposer that finds its own ballot there is
   done. Otherwise, its old and new writes are mutually exclusive.
6. **Deletion is final.** A tombstone is a state like any other. A single replica that has *buried*
   the record proves that a tombstone was committed.
7. **A proposer may skip the first phase when it writes again**, by using the next *step* of the
   ballot at which its last write was committed. No other ballot lies between the two. A replica
   that accepted the last write has thus already made the necessary promise, and that write serves
   as the state that was read.
8. **The process named in the birth certificate may skip the first phase for the first write**, only
   once, and at the lowest ballot. Nothing can have been accepted below that ballot.

If :meth:`Proposer.read` finds the same ballot at a majority of each configuration, it skips the
second phase and writes nothing, because that state is committed and no later state is.

The proposer's procedures either yield an ``AskAll`` and receive the replies by replica, or yield a
:class:`BackOff` and receive ``{}`` after the delay.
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
from map_reduce.messages import Message, Rejected
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.names import NamesByJob
from map_reduce.messages.records import (
    NO_BALLOT,
    AcceptRecord,
    Ballot,
    Config,
    GetRecord,
    LastAccepted,
    PrepareRecord,
    RecordAccepted,
    RecordConflict,
    RecordState,
    RecordTombstoned,
    Replica,
)

T = TypeVar("T")

FORGET_INTERVAL_S = 60.0
"""Interval at which a node purges the names of records that were deleted long ago."""

WRITERS_MAX = 8
"""Number of recent versions for which a record's state stores the writer's ballot."""

HINTS_MAX = 10_000
"""Maximum number of records in a proposer's LRU cache of record members."""

OWN_WRITES_MAX = 256
"""Maximum number of records whose latest write a proposer caches."""

FAST_FIRST_WRITES_MAX = 10_000
"""Maximum number of live records that a process creates without a prepare phase (rule 8).

Buried records do not count. Once a process reaches this limit, it runs the prepare phase for new
records too.
"""

ASKED_MAX = 32
"""Maximum number of replicas that a proposer remembers as likely members of one record."""

ROUNDS_MAX = 4
"""Maximum number of request rounds in one prepare phase.

Another round is needed if a change adds members. Two rounds are usually enough. More are needed
only if the new members report a newer state.
"""


class Held(msgspec.Struct, frozen=True, array_like=True):
    """An acceptor's Paxos state for one record. It is also the format of a journal entry."""

    name: str
    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    state: RecordState | None = None  # None if ``accepted`` is NO_BALLOT
    # The Unix time at which the record was buried, or 0. A buried entry keeps no other state.
    buried_s: int = 0

    @property
    def is_empty(self) -> bool:
        """Whether this entry has only default values, and is thus equivalent to having no entry."""
        return self == Held(self.name)


class Persist(NamedTuple):
    """An effect that durably stores ``held``, replacing the record's previous entry."""

    held: Held


class Reply(NamedTuple):
    """An effect that sends the response to the request that the acceptor has just handled."""

    message: Message


ReplicaEffect = Persist | Reply


class Acceptor:
    """The Paxos acceptor, which holds one replica's records and responds to proposers.

    This class is not thread-safe. The caller must execute a request's effects, or queue them in
    order, before it handles the next request.

    Args:
        me: this replica. Its identity must be the one stored with ``held``, or new if there is
            none.
        held: the records that were loaded from disk.
    """

    def __init__(self, me: Replica, held: Iterable[Held] = ()) -> None:
        self.me = me
        self._held = {entry.name: entry for entry in held}
        self._unburied = NamesByJob()
        for entry in self._held.values():
            if not entry.buried_s:
                self._unburied.add(entry.name)

    def held(self, name: str) -> Held:
        """Return the acceptor's current entry for a record, which might not be durable yet."""
        return self._held.get(name) or Held(name)

    def handle(self, message: Message) -> tuple[ReplicaEffect, ...] | None:
        """Handle a record request, and return its effects in order, or None for other messages."""
        if not isinstance(message, GetRecord | PrepareRecord | AcceptRecord):
            return None
        if message.identity != self.me.identity:
            return (Reply(Rejected(f"{self.me} has lost the requested records")),)
        held = self.held(message.name)
        if held.buried_s:
            return (Reply(RecordTombstoned()),)
        if isinstance(message, GetRecord):
            return (Reply(LastAccepted(held.accepted, held.state)),)
        if message.ballot < held.promised:
            return (Reply(RecordConflict(held.promised)),)
        if isinstance(message, PrepareRecord):
            new = Held(held.name, message.ballot, held.accepted, held.state)
            return (*self._replace_entry(held, new), Reply(LastAccepted(held.accepted, held.state)))
        new = Held(held.name, message.ballot, message.ballot, message.state)
        return (*self._replace_entry(held, new), Reply(RecordAccepted()))

    def all_entries(self) -> tuple[Held, ...]:
        """Return the acceptor's current entries for all records."""
        return tuple(self._held.values())

    def bury(self, name: str, now_s: int) -> tuple[Persist, ...]:
        """Discard a deleted record's state, and keep only the fact that it was deleted.

        Call this only after reading a *committed* tombstone, because an unfinished deletion might
        never take effect.
        """
        return self._put(Held(name, buried_s=max(1, now_s)))

    def bury_job(self, job_id: str, now_s: int) -> tuple[Persist, ...]:
        """Call :meth:`bury` for each of a job's records that is not buried yet."""
        names = self._unburied.of_job(job_id)
        return tuple(effect for name in names for effect in self.bury(name, now_s))

    def forget(self, name: str) -> tuple[Persist, ...]:
        """Remove the last trace of a buried record. Records that are not buried are unaffected."""
        return self._put(Held(name)) if self.held(name).buried_s else ()

    def _put(self, new: Held) -> tuple[Persist, ...]:
        self._held.pop(new.name, None)
        if not new.is_empty:
            self._held[new.name] = new
        if new.is_empty or new.buried_s:
            self._unburied.discard(new.name)
        else:
            self._unburied.add(new.name)
        return (Persist(new),)

    def _replace_entry(self, old: Held, new: Held) -> tuple[Persist, ...]:
        if (old.promised, old.accepted) == (new.promised, new.accepted):
            # This is a duplicate request, so there is nothing new to persist.
            return ()
        return self._put(new)


def find_recorded_address(identity: int, entries: Iterable[Held]) -> Address | None:
    """Return the address that the stored records list for a replica, or None if none list it.

    A replica is identified by a number that is stored alongside its records. The address in a
    record only says where to try first. It stays the same until the record's members change, even
    if the replica has moved.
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
    """Raised when a replica reports that a record has been permanently deleted.

    ``wrote`` is true if the current call had already sent a write, which might have taken effect.
    """

    def __init__(self, *, wrote: bool = False) -> None:
        super().__init__()
        self.wrote = wrote


StateChange = Callable[[RecordState], RecordState | None]
"""A function that maps a record's current state to its new state, or to None for no change.

The proposer fills in the version and writers. The function can be called several times, so it must
have no side effects.
"""


class ChangeOutcome(NamedTuple):
    """The committed state of a record after an attempt to change it."""

    state: RecordState
    # True if this call wrote ``state``.
    changed: bool


class MembersHint(NamedTuple):
    """A proposer's cached information about a record's latest epoch and members."""

    epoch: int = 0
    members: Config = ()


class OwnWrite(NamedTuple):
    """A proposer's latest committed write to a record, which is cached until the next write."""

    ballot: Ballot
    state: RecordState


HeldReplies = dict[Replica, LastAccepted]


class Proposer:
    """The Paxos proposer, which reads and changes records on behalf of one process.

    This class is not thread-safe. The caller must hold a lock during each step of a procedure, and
    release the lock while it waits for replicas. Many procedures can be in progress concurrently.

    Args:
        me: this process's address and incarnation. They are part of each ballot, so no other
            process may ever use the same values.
        attempts_max: maximum number of ballots that one call prepares before it fails.
    """

    def __init__(self, me: Member, *, attempts_max: int = 10) -> None:
        self.me = me
        self._attempts_max = attempts_max
        self._number = 0
        self._known: dict[str, MembersHint] = {}
        # The keys of ``_known``, indexed by job.
        self._names = NamesByJob()
        self._own: dict[str, OwnWrite] = {}
        # Records for which this process has already skipped the first prepare phase (rule 8).
        self._begun: set[str] = set()

    def read(self, record: Record) -> RecordProcedure[RecordState]:
        """Return a record's committed state. An unwritten record has version 0 and the value None.

        Raises:
            Unreachable: no majority of the members responds.
        """
        try:
            return (yield from self._read(record))
        except RecordWasBuried:
            return record.buried

    def _read(self, record: Record) -> RecordProcedure[RecordState]:
        answers: HeldReplies = {}
        if (yield from self._collect(record, None, answers, ())):
            accepted, state = self._find_latest_accepted(record, answers)
            agreeing = [replica for replica, reply in answers.items() if reply.accepted == accepted]
            if self._is_quorum(agreeing, self._quorum_configs(state)):
                return state
        return (yield from self._change(record, lambda state: None)).state

    def compare_and_set(
        self, record: Record, change: Callable[[bytes | None], bytes | None]
    ) -> RecordProcedure[ChangeOutcome]:
        """Set a record's value to ``change(value)``, or leave it unchanged if that returns None.

        ``change`` can be called several times, but takes effect at most once.

        Raises:
            Unreachable: no majority of the members responds, and nothing was changed.
            Undecided: the change might take effect, now or later. Read the record before retrying.
            Refused: the record was deleted.
        """

        def with_new_value(state: RecordState) -> RecordState | None:
            value = None if state.deleted else change(state.value)
            return None if value is None else msgspec.structs.replace(state, value=value)

        try:
            outcome = yield from self._change(record, with_new_value)
        except RecordWasBuried as end:
            if not end.wrote:
                raise _make_deleted_error(record) from None
            raise Undecided(
                f"record {record.name} was deleted; it is unknown whether it had been changed "
                "before"
            ) from None
        if outcome.state.deleted:
            raise _make_deleted_error(record)
        return outcome

    def delete(self, record: Record) -> RecordProcedure[None]:
        """Permanently delete a record by writing a tombstone. This operation is idempotent.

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
        """Replace a record's members, after completing any unfinished reconfiguration.

        Raises:
            Refused: another node changed the members concurrently, and won.
            Unreachable, Undecided: see :meth:`compare_and_set`. The record remains usable, and the
                next reconfiguration completes this one.
        """
        if not members or len(set(members)) != len(members):
            raise Refused(f"record {record.name} cannot be decided by {_names(members)}")
        try:
            return (yield from self._replace_members(record, members))
        except RecordWasBuried:
            raise _make_deleted_error(record) from None

    def _replace_members(self, record: Record, members: Config) -> RecordProcedure[RecordState]:
        state = yield from self._commit_current_state(record)
        if len(state.configs) == 2:
            state = yield from self._move(record, state, self._configs_after_joint(state))
        if state.configs != (members,):
            state = yield from self._move(record, state, (state.configs[0], members))
            state = yield from self._move(record, state, (members,))
        return state

    def known(self, record: Record) -> MembersHint:
        """Return the record's members as this proposer last saw them, which might be stale."""
        return self._known.get(record.name) or MembersHint(0, record.members)

    def hint(self, record: Record, members: Config) -> None:
        """Suggest members to contact first if none are cached. A wrong hint is harmless."""
        known = self._known.get(record.name) or MembersHint()
        self._cache_members_hint(record, known._replace(members=known.members or members))

    def add_hints(self, record: Record, replicas: Config) -> None:
        """Add replicas to contact if the known members do not respond. A wrong hint is harmless."""
        known = self.known(record)
        both = distinct_members([replicas, known.members])
        self._cache_members_hint(record, known._replace(members=both[:ASKED_MAX]))

    def forget(self, record: Record) -> None:
        """Discard the cached state of a record that this process no longer uses."""
        self._known.pop(record.name, None)
        self._own.pop(record.name, None)
        self._names.discard(record.name)

    def forget_job(self, job_id: str) -> None:
        """Discard the cached state of all records of a job, once these records are buried."""
        self._begun.discard(job_id)
        for name in self._names.of_job(job_id):
            self._names.discard(name)
            self._own.pop(name, None)
            del self._known[name]

    def _commit_current_state(self, record: Record) -> RecordProcedure[RecordState]:
        """Commit and return the current state, as the basis of a reconfiguration (rule 2)."""
        return (yield from self._change(record, lambda state: None)).state

    def _configs_after_joint(self, joint: RecordState) -> tuple[Config, ...]:
        """Return the configuration that must follow a joint configuration (rule 3)."""
        return (joint.configs[1],)

    def _move(
        self, record: Record, committed: RecordState, configs: tuple[Config, ...]
    ) -> RecordProcedure[RecordState]:
        """Advance a reconfiguration by one step, which increments the record's epoch.

        A reconfiguration goes from the old members, through a joint configuration, to the new
        members: C → (C, C') → C'.
        """

        def with_next_config(state: RecordState) -> RecordState | None:
            if state.epoch != committed.epoch:
                return None
            return msgspec.structs.replace(state, configs=configs, epoch=state.epoch + 1)

        outcome = yield from self._change(record, with_next_config)
        if not outcome.changed and outcome.state.configs != configs:
            raise Refused(
                f"the members of record {record.name} were changed by another node: it is at "
                f"epoch {outcome.state.epoch}, decided by {_names(outcome.state.configs[-1])}"
            )
        return outcome.state

    def _change(self, record: Record, change: StateChange) -> RecordProcedure[ChangeOutcome]:
        """Commit the result of ``change``, or the current state if ``change`` returns None."""
        # The writes that this call has sent, and whose outcome is still unknown.
        sent_writes: dict[Ballot, RecordState] = {}
        try:
            return (yield from self._attempt(record, change, sent_writes))
        except RecordWasBuried:
            raise RecordWasBuried(wrote=bool(sent_writes)) from None

    def _attempt(
        self, record: Record, change: StateChange, sent_writes: dict[Ballot, RecordState]
    ) -> RecordProcedure[ChangeOutcome]:
        if (outcome := (yield from self._try_fast_write(record, change, sent_writes))) is not None:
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
                # Our epoch was stale, which does not indicate contention, so do not back off.
                continue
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

    def _try_fast_write(
        self, record: Record, change: StateChange, sent_writes: dict[Ballot, RecordState]
    ) -> RecordProcedure[ChangeOutcome | None]:
        """Try to write in one round trip (rules 7 and 8). Return None if that does not succeed."""
        # Remove the cached write, because each step of a ballot may be used only once.
        own = self._own.pop(record.name, None)
        if own is not None:
            read = own.state
            ballot = self._next_step(own.ballot)
        elif self._can_skip_first_prepare(record):
            self._begun.add(record.name)
            read = record.initial_state
            ballot = Ballot(0, 0, self.me)
        else:
            return None
        new = change(read)
        if new is None or new.configs != read.configs:
            return None
        new = sent_writes[ballot] = _with_next_version(read, new, ballot)
        accepted = yield from self._accept(record, ballot, read, new)
        return ChangeOutcome(new, changed=True) if accepted else None

    def _can_skip_first_prepare(self, record: Record) -> bool:
        unused = record.name not in self._begun and len(self._begun) < FAST_FIRST_WRITES_MAX
        return unused and record.first == self.me

    def _prepare(
        self,
        record: Record,
        ballot: Ballot,
        change: StateChange,
        sent_writes: dict[Ballot, RecordState],
    ) -> RecordProcedure[tuple[RecordState, RecordState, ChangeOutcome] | None]:
        """Run the prepare phase, and return None if it fails.

        Otherwise return the state that was read, the state to write, and the outcome to report if
        that write commits.
        """
        answers: HeldReplies = {}
        extra_configs: tuple[Config, ...] = ()
        for _ in range(ROUNDS_MAX):
            if not (yield from self._collect(record, ballot, answers, extra_configs)):
                return None
            _, read = self._find_latest_accepted(record, answers)
            own = self._find_own_write(record, sent_writes, read)
            new = change(read) if own is None else None
            if new is None:
                return read, read, ChangeOutcome(own or read, own is not None)
            new = _with_next_version(read, new, ballot)
            if self._is_quorum(answers, self._quorum_configs(new)):
                return read, new, ChangeOutcome(new, changed=True)
            extra_configs = self._quorum_configs(new)
        return None

    def _find_own_write(
        self, record: Record, sent_writes: dict[Ballot, RecordState], read: RecordState
    ) -> RecordState | None:
        """Return the entry of ``sent_writes`` that has already taken effect, or None (rule 5).

        A write has taken effect if its ballot appears in the history of the state ``read``.
        """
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
        """Run the accept phase, and return whether ``new`` is definitely committed."""
        configs = self._quorum_configs(read) + self._quorum_configs(new)

        def enough(replies: Replies) -> bool:
            if _any_reply_is_purged(replies):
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
        _raise_if_purged(replies)
        self._learn_conflicts(record, replies)
        accepting = [r for r, reply in replies.items() if isinstance(reply, RecordAccepted)]
        if not self._is_quorum(accepting, configs):
            return False
        self._update_members_hint(record, new)
        self._record_own_write(record, OwnWrite(ballot, new))
        return True

    def _record_own_write(self, record: Record, write: OwnWrite) -> None:
        own = self._own.pop(record.name, write)
        # By rule 4, the ballot can be reused only if its epoch is at least the state's epoch.
        if write.state.epoch <= write.ballot.epoch:
            self._own[record.name] = max(own, write, key=lambda candidate: candidate.ballot)
        if len(self._own) > OWN_WRITES_MAX:
            del self._own[next(iter(self._own))]

    def _collect(
        self,
        record: Record,
        ballot: Ballot | None,
        answers: HeldReplies,
        extra_configs: tuple[Config, ...],
    ) -> RecordProcedure[bool]:
        """Query replicas and add their replies to ``answers``, until these form a quorum.

        The quorum must cover the latest state's configurations and ``extra_configs``. If a ballot
        is given, the replicas are asked to promise it. Return False if the ballot was rejected or
        has a stale epoch, or if too few replicas responded.
        """

        def get_deciding_configs(known: HeldReplies) -> tuple[Config, ...]:
            return (
                self._quorum_configs(self._find_latest_accepted(record, known)[1]) + extra_configs
            )

        def enough(replies: Replies) -> bool:
            if _any_reply_is_purged(replies):
                return True
            known = answers | _select_record_state_replies(replies)
            configs = get_deciding_configs(known)
            if self._is_quorum(known, configs) or self._is_stale(record, ballot, known):
                return True
            if not all(replica in replicas_to_ask for replica in distinct_members(configs)):
                return True
            # Only conflicts count as rejections. A replica that has lost its state does not count,
            # because the other replicas can still report additional members.
            outbid = [r for r, reply in replies.items() if isinstance(reply, RecordConflict)]
            return not may_become_quorum(outbid, configs)

        replicas_to_ask: dict[Replica, None] = dict.fromkeys(self.known(record).members)
        while True:
            replicas_to_ask |= dict.fromkeys(
                distinct_members(get_deciding_configs(answers)) if answers else ()
            )
            unanswered = [replica for replica in replicas_to_ask if replica not in answers]
            replies = yield AskAll(
                {r: _request(record, r, ballot) for r in unanswered}, enough=enough
            )
            _raise_if_purged(replies)
            answers |= _select_record_state_replies(replies)
            self._learn_conflicts(record, replies)
            configs = get_deciding_configs(answers)
            if self._is_stale(record, ballot, answers):
                self._update_members_hint(record, self._find_latest_accepted(record, answers)[1])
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

    def _find_latest_accepted(
        self, record: Record, answers: HeldReplies
    ) -> tuple[Ballot, RecordState]:
        """Return the highest accepted ballot and its state, defaulting to the initial state."""
        accepted = NO_BALLOT
        state = record.initial_state
        for reply in answers.values():
            if reply.state is not None and reply.accepted > accepted:
                accepted = reply.accepted
                state = reply.state
        return accepted, state

    def _is_stale(self, record: Record, ballot: Ballot | None, answers: HeldReplies) -> bool:
        """Return whether the ballot's epoch is older than the latest state's epoch (rule 4)."""
        return (
            ballot is not None
            and self._find_latest_accepted(record, answers)[1].epoch > ballot.epoch
        )

    def _next_ballot(self, epoch: int) -> Ballot:
        self._number += 1
        return Ballot(epoch, self._number, self.me)

    def _next_step(self, ballot: Ballot) -> Ballot:
        return msgspec.structs.replace(ballot, step=ballot.step + 1)

    def _update_members_hint(self, record: Record, state: RecordState) -> None:
        if state.epoch >= self.known(record).epoch:
            members = distinct_members(state.configs[::-1])
            self._cache_members_hint(record, MembersHint(state.epoch, members))

    def _learn_conflicts(self, record: Record, replies: Replies) -> None:
        """Record competing proposers' ballots, so that the next ballot outbids them."""
        for reply in replies.values():
            if isinstance(reply, RecordConflict):
                self._number = max(self._number, reply.promised.number)
                known = self.known(record)
                if reply.promised.epoch > known.epoch:
                    self._cache_members_hint(record, known._replace(epoch=reply.promised.epoch))

    def _cache_members_hint(self, record: Record, known: MembersHint) -> None:
        self._known.pop(record.name, None)
        self._known[record.name] = known
        self._names.add(record.name)
        if len(self._known) > HINTS_MAX:
            oldest = next(iter(self._known))
            del self._known[oldest]
            self._names.discard(oldest)

    def _quorum_configs(self, state: RecordState) -> tuple[Config, ...]:
        """Return the configurations in each of which a state needs a majority (rule 1)."""
        return state.configs

    def _is_quorum(self, agreeing: Collection[Replica], configs: tuple[Config, ...]) -> bool:
        return is_quorum(agreeing, configs)


def _with_next_version(read: RecordState, new: RecordState, ballot: Ballot) -> RecordState:
    writers = (*read.writers[1 - WRITERS_MAX :], ballot)
    return msgspec.structs.replace(new, version=read.version + 1, writers=writers)


def _request(record: Record, replica: Replica, ballot: Ballot | None) -> Message:
    if ballot is None:
        return GetRecord(record.name, replica.identity)
    return PrepareRecord(record.name, replica.identity, ballot)


def _select_record_state_replies(replies: Replies) -> HeldReplies:
    return {r: reply for r, reply in replies.items() if isinstance(reply, LastAccepted)}


def _any_reply_is_purged(replies: Replies) -> bool:
    return any(isinstance(reply, RecordTombstoned) for reply in replies.values())


def _raise_if_purged(replies: Replies) -> None:
    if _any_reply_is_purged(replies):
        raise RecordWasBuried


def _make_deleted_error(record: Record) -> Refused:
    return Refused(f"record {record.name} was deleted")


def _names(members: Config) -> str:
    return ", ".join(map(str, members)) or "nobody"


Replies = dict[Replica, Message]


class BackOff(NamedTuple):
    """An effect that waits for a random time after a failed attempt, such as a ballot conflict.

    The protocol code has no clock or random numbers, so the driver chooses the delay. A good delay
    is uniformly distributed between 0 and a few round trips times 2^attempt, capped at about a
    second.
    """

    attempt: int  # starts at 1


RecordProcedure = Generator[AskAll | BackOff, Replies, T]
