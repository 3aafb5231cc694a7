"""Writes a job's records on behalf of its master.

The journal writes the lease, the ledger and the job's final state. Every write carries the master's
epoch. After another master has taken over, the records reject these writes, and the old master gets
:class:`FencedError`. A call that raises Unreachable or Undecided can safely be retried, because
each write replaces a record's whole payload and is therefore idempotent.

The ledger is divided into shards, each of which is a record. Members only maintain records that
exist, so a record that was never written stays with its initial members, and is lost if a majority
of them is lost. It cannot be created on other members instead, because two masters could then write
it to different groups.

Therefore, if a stage runs for more than a moment or its master leaves, the journal creates the
stage's empty shards, a few at a time, long before they contain anything. From then on they migrate
away from lost nodes. Until then, the master reports their initial members, so that no further node
is removed while one of those is missing.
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
    make_fenced_update,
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

log = logging.getLogger(__name__)

T = TypeVar("T")

P = ParamSpec("P")

WITHIN_S = 2.0
"""Timeout for one operation on a record. After a timeout, the master retries later."""

REQUESTS_PER_CALL = 4
"""Assumed number of sequential requests per record operation, used to compute its timeout."""

RESIGN_TIMEOUT_S = 0.5
"""Timeout for resigning. It is short because all other nodes may be shutting down too."""

CREATE_SHARDS_AFTER_S = 0.5
"""Delay before a stage's empty shards are created. Shorter stages never create them."""

CREATE_SHARDS_RETRY_S = 5.0
"""Delay before the next try after a shard could not be created."""

SHARDS_PER_ROUND_MAX = 16
"""Maximum number of shards to create per write or lease renewal.

At two renewals per second, creating the shards for 100,000 tasks takes 15 s.
"""

BAD_BLOCKS_MAX = 64
"""Maximum number of bad-record blocks listed in a job's record. Longer lists go in a block."""


class FencedError(ClusterError):
    """Another master has taken over the job. ``lease`` is the lease that the record now holds."""

    def __init__(self, job_id: str, lease: Lease) -> None:
        super().__init__(f"job {job_id} has another master: {lease.master}, epoch {lease.epoch}")
        self.lease = lease


def record_timeout_s(allowance_s: float) -> float:
    """Return the timeout for a record operation, given the node's extra time per request.

    An operation that times out is retried from the start, so with too short a timeout it would
    never complete.
    """
    return WITHIN_S + REQUESTS_PER_CALL * allowance_s


def with_journal_lock(
    method: Callable[Concatenate[Journal, P], Steps[T]],
) -> Callable[Concatenate[Journal, P], Steps[T]]:
    """Decorate a journal method so that its steps run with the journal's lock held."""

    def steps(journal: Journal, /, *args: P.args, **kwargs: P.kwargs) -> Steps[T]:
        yield AcquireLock(journal.lock)
        try:
            return (yield from method(journal, *args, **kwargs))
        finally:
            journal.lock.release()

    return steps


class Journal:
    """Reads and writes the records of one job. A lock serializes the operations.

    Args:
        lease: chooses the duration of the leases that are written.
        allowance_s: returns the extra time that this node currently adds to each request's timeout.
        timestamp_s: returns the Unix time to store with the job's outcome.
    """

    def __init__(
        self,
        clock: Clock,
        birth: Birth,
        me: Member,
        lease: JobLease,
        allowance_s: Callable[[], float] = lambda: 0.0,
        timestamp_s: Callable[[], float] = time.time,
    ) -> None:
        self.wrote_s = clock.now_s()  # time of the last successful write to any record
        self.renewed_s = self.wrote_s  # time of the last write to the job's own record
        self.lease = lease
        self.lease_s = lease.length_s  # the lease duration that was last written
        self.epoch = 0
        self.state = JobState()
        self.stage = 0  # the stage whose ledger is read and written
        self.restarts = 0  # number of job restarts (see ``jobs/stages.py``)
        # This flag is stored with every write of the job's state.
        self.had_gpus = False
        self._clock = clock
        self._birth = birth
        self._members = birth.members  # members of the job's record at its last change
        self._me = me
        self._allowance_s = allowance_s
        self._timestamp_s = timestamp_s
        self.lock = threading.Lock()
        # Between stages, the shards of the next stage are not known yet.
        self._is_in_stage = False
        self._create_at_s = 0.0
        self._uncreated: list[str] = []  # labels of shards that may not exist yet

    @property
    def job_id(self) -> str:
        return self._birth.name

    @property
    def naming_epoch(self) -> int:
        """The epoch used in the names of attempts and stage summaries, unique to each restart.

        It cannot collide with another master's epoch, because only a standalone node restarts jobs.
        """
        return self.epoch + self.restarts

    @property
    def unwritten_on(self) -> Config:
        """The nodes on which missing shards are to be created, or () if all shards exist."""
        has_unwritten = self._uncreated or (self.epoch and not self._is_in_stage)
        return self._shard_members if has_unwritten else ()

    @property
    def _shard_members(self) -> Config:
        return self.state.shard_members or self._birth.members

    @with_journal_lock
    def claim(self, seen_epoch: int) -> Steps[JobState]:
        """Take over from the master of ``seen_epoch``, and return the job's stored state.

        Raises:
            Fenced: another node has taken over first.
            Unreachable: a majority of the record's members does not respond.
        """
        take_over = take_over_lease(seen_epoch, self._me, self.lease.takeover_duration_s)
        lease = yield from self._change("", take_over)
        if (lease.epoch, lease.master) != (seen_epoch + 1, self._me):
            raise FencedError(self.job_id, lease)
        self.epoch, self.lease_s = lease.epoch, lease.lease_s
        if seen_epoch:
            self.lease.record_claim(lease.lease_s)
        self.state = JobState.decode(lease.payload)
        self.had_gpus = self.state.had_gpus
        return self.state

    def read_stage_ends(self) -> Steps[list[tuple[StageEnd, BlockRef]]]:
        """Return the summary of each finished stage, with the block that holds it.

        Raises:
            ClusterError: a block cannot be fetched.
        """
        ends = []
        for ref in self.state.stages:
            ends.append((StageEnd.decode((yield FetchBlock(ref))), ref))
        return ends

    def start_stage(self, stage: int, splits: int, partitions: int) -> None:
        """Switch to the shards of a new stage, and schedule the creation of all of them."""
        self.stage = stage
        self._create_at_s = self._clock.now_s() + CREATE_SHARDS_AFTER_S
        self._uncreated = list(reversed([*shard_labels(splits, partitions, partitions)]))
        self._is_in_stage = True

    @with_journal_lock
    def read_ledger(self, splits: int, partitions: int) -> Steps[LedgerContents]:
        """Seal the shards against earlier masters, and return what those masters committed.

        Raises the same exceptions as :meth:`claim`.
        """
        cuts = self.state.cuts
        maps: list[MapWin] = []
        finals: list[FinalWin] = []
        histories: list[FailureHistory] = []
        begun: list[AttemptsBegun] = []
        for label in shard_labels(splits, len(cuts or ()), partitions):
            lease = yield from self._change(label, seal_record(self.epoch, self._me))
            self._check_epoch(lease)
            shard = Shard.decode(lease.payload)
            maps += shard.maps + shard.runs
            finals += shard.finals
            histories += shard.troubles
            begun += shard.begun
        return LedgerContents(
            cuts,
            tuple(maps),
            tuple(finals),
            tuple(histories),
            tuple(begun),
            self.state.calls_reserved,
        )

    @with_journal_lock
    def write(self, batch: Commit) -> Steps[None]:
        """Write a batch of ledger changes.

        Raises the same exceptions as :meth:`claim`, and Undecided, after which the call should be
        retried.
        """
        for label, shard in batch.shards:
            change = write_as_owner(self.epoch, self._me, shard.encode())
            self._check_epoch((yield from self._change(label, change)))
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
            ending = msgspec.structs.replace(batch.ending, ended_at_s=self._timestamp_s())
            state = JobState(None, (yield from self._store_parts(ending)))
        yield from self._write_state(state)

    @with_journal_lock
    def renew(self) -> Steps[JobState]:
        """Renew the lease, and return the job's stored state.

        Other nodes can leave messages in that state, such as a cancellation.
        """
        yield from self._write_state(self.state)
        self.lease.record_renewal()
        yield from self._create_shards()
        return self.state

    @with_journal_lock
    def resign(self) -> Steps[None]:
        """Release the lease so that another node can take over, and create pending shards now."""
        yield from self._change("", resign_lease(self.epoch, self._me), RESIGN_TIMEOUT_S)
        self._create_at_s = self._clock.now_s()
        # If another master has already taken over, it creates the remaining shards.
        with contextlib.suppress(FencedError):
            yield from self._create_shards(RESIGN_TIMEOUT_S)

    def find_unresponsive_members(self) -> Steps[tuple[Address, ...]]:
        """Return the members of the job's record that are currently not responding."""
        addresses: tuple[Address, ...] = yield FindSilentMembers(self._birth.record())
        return addresses

    def _create_shards(self, within_s: float | None = None) -> Steps[None]:
        """Create the next few shards that were never written, if it is time to do so.

        A failure does not stop the job, because the shard may never be needed.
        """
        if self._clock.now_s() < self._create_at_s:
            return
        # Hold on to this list, because the next stage may replace the attribute in the meantime.
        uncreated = self._uncreated
        for label in uncreated[: -SHARDS_PER_ROUND_MAX - 1 : -1]:
            try:
                lease = yield from self._change(label, seal_record(self.epoch, self._me), within_s)
            except ClusterError as error:
                log.info(
                    "job %s: its record %s could not be written yet: %s", self.job_id, label, error
                )
                self._create_at_s = self._clock.now_s() + CREATE_SHARDS_RETRY_S
                return
            self._check_epoch(lease)
            uncreated.pop()

    def _write_stage_end(self, end: StageEnd) -> Steps[None]:
        name = names.stage_end(self.job_id, self.naming_epoch, self.stage)
        ref: BlockRef = yield StoreBlock(name, end.encode())
        self._is_in_stage = False
        self._uncreated = []
        stages = (*self.state.stages[: self.stage - 1], ref)
        members: Config = ()
        # A write can reveal that the job's record has moved to other members, so repeat it until
        # the stored members are current.
        while members != self._members:
            members = self._members
            yield from self._write_state(JobState(stages=stages, shard_members=members))

    def _write_state(self, state: JobState) -> Steps[None]:
        def payload(stored: bytes) -> bytes:
            cancel = JobState.decode(stored).cancel
            return msgspec.structs.replace(state, cancel=cancel, had_gpus=self.had_gpus).encode()

        lease_s = self.lease.length_s
        lease = yield from self._change("", make_fenced_update(self.epoch, payload, lease_s))
        self._check_epoch(lease)
        self.lease_s = lease_s
        self.state = JobState.decode(lease.payload)

    def _store_parts(self, ending: JobEnd) -> Steps[JobEnd]:
        """Return the job's final state, with long lists of parts or bad records moved to blocks."""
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
        within_s = within_s or record_timeout_s(self._allowance_s())
        began_s = self._clock.now_s()
        settled: ChangeOutcome = yield ChangeRecord(self._record(label), change, within_s)
        self.wrote_s = self._clock.now_s()
        self.lease.record_write(self.wrote_s - began_s)
        if not label:
            self.renewed_s, self._members = self.wrote_s, settled.state.configs[-1]
        return Lease.decode(settled.state.value)

    def _record(self, label: str) -> Record:
        """Return the current stage's shard with this label, or the job's own record for ""."""
        if not (label and self.stage):
            return self._birth.record(label)
        record = self._birth.record(f"stage/{self.stage}/{label}")
        return record._replace(members=self._shard_members)

    def _check_epoch(self, lease: Lease) -> None:
        if lease.epoch != self.epoch:
            raise FencedError(self.job_id, lease)
