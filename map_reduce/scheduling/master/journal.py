"""Writes the records of a job on behalf of its master.

The journal writes the lease, the ledger and the end. Its writes carry the master's epoch. After
another master has taken over, the records refuse them, and the old master gets :class:`Fenced`. A
call that raises Unreachable or Undecided can be repeated as it is: each write replaces the whole
payload of a record, so writing it twice does no harm.

A record that was never written stays with its first members, and is lost with a majority of them:
members only look after records that exist. It cannot begin on other members instead, because two
masters could then write it on different ones. So if a stage takes longer than a moment, or its
master leaves, its shards are written once, a few at a time, long before they contain anything. From
then on they move away from lost nodes. Until then, the master reports their first members, so that
no further node is removed while one of these is missing.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable
from typing import Concatenate, ParamSpec, TypeVar

import msgspec

from map_reduce.dht.records.effects import ChangeRecord, FindSilentMembers
from map_reduce.dht.records.lease import (
    Lease,
    ValueChange,
    fenced,
    resign_lease,
    seal_record,
    take_over_lease,
    write_as_owner,
)
from map_reduce.dht.records.paxos import ChangeOutcome
from map_reduce.dht.records.record import Birth, Record
from map_reduce.dht.transport import Clock
from map_reduce.errors import ClusterError
from map_reduce.messages import AttemptsBegun, BlockRef, names
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.records import Config
from map_reduce.scheduling.effects import AcquireLock, FetchBlock, Steps, StoreBlock
from map_reduce.scheduling.jobs.effects import Commit
from map_reduce.scheduling.jobs.events import LedgerContents
from map_reduce.scheduling.jobs.stored_state import (
    PARTS_BYTES_MAX,
    FailureHistory,
    FinalWin,
    JobEnd,
    JobState,
    MapWin,
    Shard,
    StageEnd,
    encode_parts,
    part_bytes,
    shard_labels,
)
from map_reduce.scheduling.master.leases import JobLease

log = logging.getLogger("map_reduce.jobs.master.journal")

T = TypeVar("T")

P = ParamSpec("P")

WITHIN_S = 2.0
"""The time limit for a call about a record. If it is exceeded, the master tries again later."""

REQUESTS_PER_CALL = 4
"""The number of consecutive requests that fit in that limit, even with a busy node's extra time."""

RESIGN_WITHIN_S = 0.5
"""A master that leaves is in a hurry, and perhaps all other nodes leave too."""

CREATE_SHARDS_AFTER_S = 0.5
"""If a stage ends this soon after it has begun, its empty shards are never written."""

CREATE_SHARDS_RETRY_S = 5.0
"""The pause after a shard could not be written."""

SHARDS_CREATED_AT_ONCE_MAX = 16
"""Shards written at a time: those of a job of 100,000 tasks take 15 s at two renewals a second."""

BAD_BLOCKS_MAX = 64
"""If a job ends with more blocks of bad records, their list is stored in a block."""


class Fenced(ClusterError):
    """Another master has taken over, as ``lease`` shows."""

    def __init__(self, job_id: str, lease: Lease) -> None:
        super().__init__(f"job {job_id} has another master: {lease.master}, epoch {lease.epoch}")
        self.lease = lease


def call_limit_s(allowance_s: float) -> float:
    """Return the time limit for a call about a record, on a node that gives each request so much
    extra time. A call that is given up too early is repeated from its start, for ever."""
    return WITHIN_S + REQUESTS_PER_CALL * allowance_s


def with_journal_lock(
    method: Callable[Concatenate[Journal, P], Steps[T]],
) -> Callable[Concatenate[Journal, P], Steps[T]]:
    """Decorate steps of a journal, so that one thread at a time runs them."""

    def steps(journal: Journal, /, *args: P.args, **kwargs: P.kwargs) -> Steps[T]:
        yield AcquireLock(journal.lock)
        try:
            return (yield from method(journal, *args, **kwargs))
        finally:
            journal.lock.release()

    return steps


class Journal:
    """Reads and writes the records of one job, for one thread at a time.

    Args:
        lease: chooses the length of the leases that are written.
        allowance_s: how much extra time this node gives each request now.
    """

    def __init__(
        self,
        clock: Clock,
        birth: Birth,
        me: Member,
        lease: JobLease,
        allowance_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.wrote_s = clock.now_s()  # when a record last accepted a write
        self.renewed_s = self.wrote_s  # when the job's own record, with the lease, last did
        self.lease = lease
        self.lease_s = lease.length_s  # as last written
        self.epoch = 0
        self.state = JobState()
        self.stage = 0  # whose ledger is read and written
        self.restarts = 0  # of the job, as ``jobs/stages.py`` describes them
        self.had_gpus = False  # is stored with each write of the job's state
        self._clock = clock
        self._birth = birth
        self._members = birth.members  # of the job's own record, at its last change
        self._me = me
        self._allowance_s = allowance_s
        self.lock = threading.Lock()
        self._is_in_stage = False  # otherwise the next shards are not known yet
        self._create_at_s = 0.0
        self._uncreated: list[str] = []  # labels of shards that may not be written yet

    @property
    def job_id(self) -> str:
        return self._birth.name

    @property
    def naming_epoch(self) -> int:
        """The epoch in the names of attempts and of stages' ends, which a restart must not reuse.
        No other master can have that epoch: only a node that is alone restarts jobs."""
        return self.epoch + self.restarts

    @property
    def unwritten_on(self) -> Config:
        """The first members of the shards that may not be written yet; empty if there are none."""
        has_unwritten = self._uncreated or (self.epoch and not self._is_in_stage)
        return self._shard_members if has_unwritten else ()

    @property
    def _shard_members(self) -> Config:
        return self.state.shard_members or self._birth.members

    @with_journal_lock
    def claim(self, seen_epoch: int) -> Steps[JobState]:
        """Become the master after the one of ``seen_epoch``. Returns the state in the job's record.

        Raises:
            Fenced: another node did.
            Unreachable: no majority of the record's members answers.
        """
        take_over = take_over_lease(seen_epoch, self._me, self.lease.length_after_s)
        lease = yield from self._change("", take_over)
        if (lease.epoch, lease.master) != (seen_epoch + 1, self._me):
            raise Fenced(self.job_id, lease)
        self.epoch, self.lease_s = lease.epoch, lease.lease_s
        if seen_epoch:
            self.lease.note_claim(lease.lease_s)
        self.state = JobState.decode(lease.payload)
        self.had_gpus = self.state.had_gpus
        return self.state

    def read_stage_ends(self) -> Steps[list[tuple[StageEnd, BlockRef]]]:
        """Return the ends of the stages that are done, each with its block. Raises ClusterError."""
        ends = []
        for ref in self.state.stages:
            ends.append((StageEnd.decode((yield FetchBlock(ref))), ref))
        return ends

    def begin_stage(self, stage: int, splits: int, partitions: int) -> None:
        """Use the shards of this stage from now on. All that it can need will be created soon."""
        self.stage = stage
        self._create_at_s = self._clock.now_s() + CREATE_SHARDS_AFTER_S
        self._uncreated = list(reversed([*shard_labels(splits, partitions, partitions)]))
        self._is_in_stage = True

    @with_journal_lock
    def read_ledger(self, splits: int, partitions: int) -> Steps[LedgerContents]:
        """Seal the shards, and return what earlier masters committed. Raises as :meth:`claim`."""
        cuts = self.state.cuts
        maps: list[MapWin] = []
        finals: list[FinalWin] = []
        histories: list[FailureHistory] = []
        begun: list[AttemptsBegun] = []
        for label in shard_labels(splits, len(cuts or ()), partitions):
            lease = yield from self._change(label, seal_record(self.epoch, self._me))
            self._check(lease)
            shard = Shard.decode(lease.payload)
            maps += shard.maps
            finals += shard.finals
            histories += shard.troubles
            begun += shard.begun
        wins = tuple(maps), tuple(finals)
        return LedgerContents(
            cuts, *wins, tuple(histories), tuple(begun), self.state.calls_reserved
        )

    @with_journal_lock
    def write(self, batch: Commit) -> Steps[None]:
        """Write a batch. Raises as :meth:`claim`, and Undecided; then repeat the call."""
        for label, shard in batch.shards:
            change = write_as_owner(self.epoch, self._me, shard.encode())
            self._check((yield from self._change(label, change)))
        if batch.stage_end is not None:
            yield from self._write_stage_end(batch.stage_end)
            return
        if batch.ending is None:
            yield from self._create_shards()
        if batch.cuts is None and batch.ending is None and not batch.calls_reserved:
            return
        state = self.state
        if batch.calls_reserved:
            state = msgspec.structs.replace(state, calls_reserved=batch.calls_reserved)
        if batch.cuts is not None:
            state = msgspec.structs.replace(state, cuts=batch.cuts)
        if batch.ending is not None:
            ending = msgspec.structs.replace(batch.ending, ended_at_s=time.time())
            state = JobState(None, (yield from self._store_parts(ending)))
        yield from self._write_state(state)

    @with_journal_lock
    def renew(self) -> Steps[JobState]:
        """Renew the lease. Returns the record's state, in which other nodes can leave messages."""
        yield from self._write_state(self.state)
        self.lease.note_renewal()
        yield from self._create_shards()
        return self.state

    @with_journal_lock
    def resign(self) -> Steps[None]:
        """Let another node take over at once, and create the shards without further delay."""
        yield from self._change("", resign_lease(self.epoch, self._me), RESIGN_WITHIN_S)
        self._create_at_s = self._clock.now_s()
        with contextlib.suppress(Fenced):  # the next master creates the rest
            yield from self._create_shards(RESIGN_WITHIN_S)

    def find_silent_members(self) -> Steps[tuple[Address, ...]]:
        """Return the members of the job's record that do not answer now."""
        addresses: tuple[Address, ...] = yield FindSilentMembers(self._birth.record())
        return addresses

    def _create_shards(self, within_s: float | None = None) -> Steps[None]:
        """Write some of the shards that were never written, if that is due.

        If one cannot be written, the job goes on: it may never be needed.
        """
        if self._clock.now_s() < self._create_at_s:
            return
        uncreated = self._uncreated  # the next stage can begin meanwhile
        for label in uncreated[: -SHARDS_CREATED_AT_ONCE_MAX - 1 : -1]:
            try:
                lease = yield from self._change(label, seal_record(self.epoch, self._me), within_s)
            except ClusterError as error:
                log.info(
                    "job %s: its record %s could not be written yet: %s", self.job_id, label, error
                )
                self._create_at_s = self._clock.now_s() + CREATE_SHARDS_RETRY_S
                return
            self._check(lease)
            uncreated.pop()

    def _write_stage_end(self, end: StageEnd) -> Steps[None]:
        name = names.stage_end(self.job_id, self.naming_epoch, self.stage)
        ref: BlockRef = yield StoreBlock(name, end.encode())
        self._is_in_stage = False
        self._uncreated = []
        stages = (*self.state.stages[: self.stage - 1], ref)
        members: Config = ()
        while members != self._members:  # a write can show that the job's record has moved
            members = self._members
            yield from self._write_state(JobState(stages=stages, shard_members=members))

    def _write_state(self, state: JobState) -> Steps[None]:
        def payload(stored: bytes) -> bytes:
            cancel = JobState.decode(stored).cancel
            return msgspec.structs.replace(state, cancel=cancel, had_gpus=self.had_gpus).encode()

        lease_s = self.lease.length_s
        lease = yield from self._change("", fenced(self.epoch, payload, lease_s))
        self._check(lease)
        self.lease_s = lease_s
        self.state = JobState.decode(lease.payload)

    def _store_parts(self, ending: JobEnd) -> Steps[JobEnd]:
        """Return the ending, with its parts moved to a block if there are many, and likewise
        the list of its blocks with bad records."""
        if len(blocks := ending.tally.bad_blocks) > BAD_BLOCKS_MAX:
            name = names.bad_record_list(self.job_id, self.epoch)
            listed: BlockRef = yield StoreBlock(name, msgspec.msgpack.encode(blocks))
            tally = msgspec.structs.replace(ending.tally, bad_blocks=(), bad_list=listed)
            ending = msgspec.structs.replace(ending, tally=tally)
        if sum(map(part_bytes, ending.parts)) <= PARTS_BYTES_MAX:
            return ending
        name = names.result_parts(self.job_id, self.epoch)
        ref: BlockRef = yield StoreBlock(name, encode_parts(ending.parts))
        return msgspec.structs.replace(ending, parts=(), parts_ref=ref)

    def _change(
        self, label: str, change: ValueChange, within_s: float | None = None
    ) -> Steps[Lease]:
        within_s = within_s or call_limit_s(self._allowance_s())
        began_s = self._clock.now_s()
        settled: ChangeOutcome = yield ChangeRecord(self._record(label), change, within_s)
        self.wrote_s = self._clock.now_s()
        self.lease.note_write(self.wrote_s - began_s)
        if not label:
            self.renewed_s, self._members = self.wrote_s, settled.state.configs[-1]
        return Lease.decode(settled.state.value)

    def _record(self, label: str) -> Record:
        """Return a shard of the current stage, or for "" the job's own record."""
        if not (label and self.stage):
            return self._birth.record(label)
        record = self._birth.record(f"stage/{self.stage}/{label}")
        return record._replace(members=self._shard_members)

    def _check(self, lease: Lease) -> None:
        if lease.epoch != self.epoch:
            raise Fenced(self.job_id, lease)
