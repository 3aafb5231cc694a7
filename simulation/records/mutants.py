"""Mutants of the record protocol, each of which omits one rule.

A judge that never reports a violation proves nothing, so the tests use these mutants to show that
the judge detects bugs.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from map_reduce.dht.records.paxos import HeldReplies, Proposer, RecordProcedure
from map_reduce.dht.records.quorums import distinct_members, is_quorum
from map_reduce.dht.records.record import Record
from map_reduce.errors import Unreachable
from map_reduce.messages.records import Ballot, Config, RecordState, Replica


class SkipsIdentityWrite(Proposer):
    """A mutant that reconfigures without first committing the state that it has read."""

    def _commit_current_state(self, record: Record) -> RecordProcedure[RecordState]:
        held: HeldReplies = {}
        if (yield from self._collect(record, None, held, ())):
            return self._find_latest_accepted(record, held)[1]
        raise Unreachable(f"record {record.name}: no majority")


class EpochlessBallots(Proposer):
    """A mutant whose ballots have no epoch, but only a number and a proposer."""

    def _next_ballot(self, epoch: int) -> Ballot:
        return super()._next_ballot(0)

    def _is_stale(self, record: Record, ballot: Ballot | None, held: HeldReplies) -> bool:
        return False


class SkipsIdentityWriteEpochless(SkipsIdentityWrite, EpochlessBallots):
    """A mutant that combines :class:`SkipsIdentityWrite` and :class:`EpochlessBallots`."""


class NewMajorityOnly(Proposer):
    """A mutant that requires only a majority of the new members during a reconfiguration."""

    def _quorum_configs(self, state: RecordState) -> tuple[Config, ...]:
        return state.configs[-1:]


class CombinedMajority(Proposer):
    """A mutant whose joint quorum is a single majority of the old and new members combined."""

    def _is_quorum(self, agreeing: Collection[Replica], configs: tuple[Config, ...]) -> bool:
        return is_quorum(agreeing, [distinct_members(configs)])


class CurrentSuccessors(Proposer):
    """A mutant that forms quorums from the key's presumed successors, not the record's members."""

    view: Config = ()

    def _quorum_configs(self, state: RecordState) -> tuple[Config, ...]:
        return (self.view or state.configs[-1],)


class UndoesReconfiguration(Proposer):
    """A mutant that undoes another node's unfinished reconfiguration instead of finishing it."""

    def _configs_after_joint(self, joint: RecordState) -> tuple[Config, ...]:
        return (joint.configs[0],)


class BlindRetry(Proposer):
    """A mutant that retries a write without checking whether the first attempt took effect."""

    def _find_own_write(
        self, record: Record, own_writes: dict[Ballot, RecordState], read: RecordState
    ) -> RecordState | None:
        return None


class LaterWrite(Proposer):
    """A mutant that uses a new ballot, not the next step, for a write that skips phase 1.

    This leaves a gap into which another proposer's ballot can fall.
    """

    def _next_step(self, ballot: Ballot) -> Ballot:
        return self._next_ballot(ballot.epoch)


class AnyoneSkipsPrepare(Proposer):
    """A mutant in which any process, not only the record's creator, can skip phase 1 at first."""

    def _can_skip_first_prepare(self, record: Record) -> bool:
        return record.name not in self._begun


class ReadsUncommitted(Proposer):
    """A mutant whose reads return a majority's latest state without committing it."""

    def _read(self, record: Record) -> RecordProcedure[RecordState]:
        held: HeldReplies = {}
        if (yield from self._collect(record, None, held, ())):
            return self._find_latest_accepted(record, held)[1]
        raise Unreachable(f"record {record.name}: no majority")


@dataclass(frozen=True)
class RecordMutant:
    """The bugs to inject into a record simulation. The defaults are the production behaviour.

    Attributes:
        proposer: the proposer class, which can be a mutant.
        replies_first: replies are sent before their data is on disk.
        keeps_identity: a node keeps its replica identity after losing its disk.
        continues_when_full: a replica continues without persisting when its disk is full.
        buries_unread: a tombstone is buried without being committed.
        forgets: the names of buried records are forgotten.
        drifts: reconfigurations only update the views that :class:`CurrentSuccessors` uses.
    """

    proposer: type[Proposer] = Proposer
    replies_first: bool = False
    keeps_identity: bool = False
    continues_when_full: bool = False
    buries_unread: bool = False
    forgets: bool = False
    drifts: bool = False


UNMUTATED = RecordMutant()

MUTANTS = {
    "no-identity-write": RecordMutant(SkipsIdentityWrite),
    "no-epoch-in-ballots": RecordMutant(EpochlessBallots),
    "no-identity-write-and-no-epoch": RecordMutant(SkipsIdentityWriteEpochless),
    "new-majority-only": RecordMutant(NewMajorityOnly),
    "united-majority": RecordMutant(CombinedMajority),
    "current-successors": RecordMutant(CurrentSuccessors, drifts=True),
    "undo-half-done-changes": RecordMutant(UndoesReconfiguration),
    "blind-retry": RecordMutant(BlindRetry),
    "write-again-at-a-later-ballot": RecordMutant(LaterWrite),
    "anyone-writes-first": RecordMutant(AnyoneSkipsPrepare),
    "hasty-read": RecordMutant(ReadsUncommitted),
    "reply-before-persist": RecordMutant(replies_first=True),
    "same-identity-without-disk": RecordMutant(keeps_identity=True),
    "go-on-with-a-full-disk": RecordMutant(continues_when_full=True),
    "bury-what-is-merely-seen": RecordMutant(buries_unread=True),
    "forget-tombstones": RecordMutant(forgets=True),
}
"""The record mutants, by their names on the command line."""
