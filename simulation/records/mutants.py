"""Run the protocol of records without one of its rules.

A checker that finds no errors proves nothing. For each of these mutants, the tests show that it
finds one.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from map_reduce.dht.records.paxos import HeldAnswers, Proposer, RecordProcedure
from map_reduce.dht.records.quorums import distinct_members, is_quorum
from map_reduce.dht.records.record import Record
from map_reduce.errors import Unreachable
from map_reduce.messages.records import Ballot, Config, RecordState, Replica


class SkipsIdentityWrite(Proposer):
    """Members change on top of a state that was only seen, without an identity write."""

    def _committed(self, record: Record) -> RecordProcedure[RecordState]:
        held: HeldAnswers = {}
        if (yield from self._collect(record, None, held, ())):
            return self._latest(record, held)[1]
        raise Unreachable(f"record {record.name}: no majority")


class EpochlessBallots(Proposer):
    """Ballots are (number, proposer)."""

    def _next_ballot(self, epoch: int) -> Ballot:
        return super()._next_ballot(0)

    def _is_stale(self, record: Record, ballot: Ballot | None, held: HeldAnswers) -> bool:
        return False


class SkipsIdentityWriteEpochless(SkipsIdentityWrite, EpochlessBallots):
    """Both of these mutants."""


class NewMajorityOnly(Proposer):
    """While members change, a majority of the new ones is enough."""

    def _deciding(self, state: RecordState) -> tuple[Config, ...]:
        return state.configs[-1:]


class UnitedMajority(Proposer):
    """While members change, a majority of old and new ones together is enough."""

    def _is_quorum(self, agreeing: Collection[Replica], configs: tuple[Config, ...]) -> bool:
        return is_quorum(agreeing, [distinct_members(configs)])


class CurrentSuccessors(Proposer):
    """A majority of the nodes that seem to be at the record's place is enough."""

    view: Config = ()

    def _deciding(self, state: RecordState) -> tuple[Config, ...]:
        return (self.view or state.configs[-1],)


class BackAndForth(Proposer):
    """A half-done change of another node is undone instead of finished."""

    def _way_out(self, joint: RecordState) -> tuple[Config, ...]:
        return (joint.configs[0],)


class BlindRetry(Proposer):
    """A change is repeated without a search for the first one."""

    def _found_own(
        self, record: Record, own_writes: dict[Ballot, RecordState], read: RecordState
    ) -> RecordState | None:
        return None


class LaterWrite(Proposer):
    """The next write without a first phase is at a ballot that leaves room for others."""

    def _next_step(self, ballot: Ballot) -> Ballot:
        return self._next_ballot(ballot.epoch)


class AnyoneFirst(Proposer):
    """Every process may write first without asking for promises."""

    def _may_begin(self, record: Record) -> bool:
        return record.name not in self._begun


class HastyReader(Proposer):
    """A read returns the latest state of a majority, without committing it."""

    def _read(self, record: Record) -> RecordProcedure[RecordState]:
        held: HeldAnswers = {}
        if (yield from self._collect(record, None, held, ())):
            return self._latest(record, held)[1]
        raise Unreachable(f"record {record.name}: no majority")


@dataclass(frozen=True)
class RecordMutant:
    """A proposer with a fault, or flags for the nodes: replies leave before the disk has their
    data; a node that lost its disk keeps its identity; a replica with a full disk continues without
    it; a tombstone is buried without being committed; buried names are forgotten. ``drifts`` gives
    CurrentSuccessors its view."""

    proposer: type[Proposer] = Proposer
    replies_first: bool = False
    keeps_identity: bool = False
    goes_on_when_full: bool = False
    buries_unread: bool = False
    forgets: bool = False
    drifts: bool = False


UNMUTATED = RecordMutant()

MUTANTS = {
    "no-identity-write": RecordMutant(SkipsIdentityWrite),
    "no-epoch-in-ballots": RecordMutant(EpochlessBallots),
    "no-identity-write-and-no-epoch": RecordMutant(SkipsIdentityWriteEpochless),
    "new-majority-only": RecordMutant(NewMajorityOnly),
    "united-majority": RecordMutant(UnitedMajority),
    "current-successors": RecordMutant(CurrentSuccessors, drifts=True),
    "undo-half-done-changes": RecordMutant(BackAndForth),
    "blind-retry": RecordMutant(BlindRetry),
    "write-again-at-a-later-ballot": RecordMutant(LaterWrite),
    "anyone-writes-first": RecordMutant(AnyoneFirst),
    "hasty-read": RecordMutant(HastyReader),
    "reply-before-persist": RecordMutant(replies_first=True),
    "same-identity-without-disk": RecordMutant(keeps_identity=True),
    "go-on-with-a-full-disk": RecordMutant(goes_on_when_full=True),
    "bury-what-is-merely-seen": RecordMutant(buries_unread=True),
    "forget-tombstones": RecordMutant(forgets=True),
}
"""The names for the command line."""
