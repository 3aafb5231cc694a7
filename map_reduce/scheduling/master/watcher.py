"""Monitors the masters on other nodes, and takes over the jobs of those that fail.

The *watcher* is responsible for the jobs whose specification this node holds. In each round, it
sends each master one request for all of that master's jobs. Records are read in other threads,
because that can be slow (``scheduling/effects.py``). Request handlers respond from the watcher's
memory. If a job has finished and its master is gone, its record is read when a client asks for it.

When a finished job expires (``retention.py``), the first watcher in ring order deletes it on all
nodes, because its master may have died. A client that has fetched the results notifies one watcher,
which writes the time to the job's record. The other watchers see it there, because they reread the
record periodically.

A watcher that learns of a job's end or fetch from the record counts the time that has passed since
then, so that a restart does not extend the job's lifetime. It does so only once a majority of the
nodes confirms the current time (``ring_clock.py``).
"""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from itertools import chain, repeat
from typing import Protocol

import msgspec

from map_reduce.dht.records.effects import ChangeRecord, FindSilentMembers, ReadRecord
from map_reduce.dht.records.lease import Lease, change_payload
from map_reduce.dht.records.record import Birth, Record
from map_reduce.dht.transport.effects import Ask
from map_reduce.errors import ClusterError, MapReduceError, NotListening
from map_reduce.messages import (
    CUT_OFF,
    OVER,
    AttemptReport,
    AttemptsRunning,
    BlockRef,
    Busy,
    Done,
    EndJob,
    GetJob,
    GetTasks,
    ItemResponse,
    JobFinished,
    JobLine,
    JobStatus,
    JobsWatched,
    MarkFetched,
    Message,
    NoJob,
    Progress,
    StageProgress,
    WatchJobs,
    names,
)
from map_reduce.messages.identifiers import Address, Member, distance, identifier_of
from map_reduce.messages.records import RecordState
from map_reduce.scheduling.effects import FetchBlock, Steps, ThreadGroup
from map_reduce.scheduling.history.entries import entry_from_record
from map_reduce.scheduling.jobs.stored_state import JobEnd, JobState, decode_parts, get_parts_page
from map_reduce.scheduling.master.context import MasterContext, send_end_job
from map_reduce.scheduling.master.job_watch import JobWatch, WatchStep
from map_reduce.scheduling.master.journal import record_timeout_s
from map_reduce.scheduling.master.master import reported_job_id
from map_reduce.scheduling.master.retention import Retention
from map_reduce.scheduling.master.ring_clock import SKEW_S_MAX
from map_reduce.scheduling.master.specification import read_specification

log = logging.getLogger(__name__)


FINAL_STATES_CACHED_MAX = 64
"""Maximum number of finished jobs whose final state is cached. The oldest entry is evicted."""


LINES_MAX = 1000
"""Maximum number of watched jobs in a node's status."""


PAUSE_S_MIN = 0.25
PAUSE_S_MAX = 1.0


JOBS_PER_S_MAX = 1000
"""Maximum number of jobs that a watcher checks per second.

The limit is exceeded if there are more than 1,000 jobs.

Masters of many jobs also have longer leases.
"""


TTL_STAGGER_S = 5.0
"""Delay that staggers the watchers, so that they do not all delete an expired job together."""


REREAD_S = 1800.0
"""Interval between reads of a finished job's record.

It is shorter than the time for which fetched results are retained.
"""


JOBS_PER_REQUEST_MAX = 1000


TakeOver = Callable[[str, BlockRef, Lease], None]
"""Callback that makes this node a job's master, as successor to the given lease's holder."""


class SpecificationStore(Protocol):
    """The part of the node's ``BlockStore`` that a watcher needs."""

    def refs(self) -> tuple[BlockRef, ...]: ...

    def ref_of(self, name: str) -> BlockRef | None: ...


class _WatchedJob(msgspec.Struct):
    """The watcher's state for one job.

    Attributes:
        result_ttl_s: the job's option, or 0 for the node's default.
        birth: the birth certificate of the job's record, once the specification has been read.
        busy: whether a background operation is running for the job.
        asked: the master whose response is pending.
        ended_s: when the job finished, or when this node learnt that it had.
        final_phase: set once the final state has been read from the record.
        fetched_s: when the results were fetched, according to the record.
        ended_at_s, fetched_at_s: the record's Unix times whose ages have not been subtracted from
            ``ended_s`` and ``fetched_s`` yet, or 0.
        has_unwritten_fetch: whether a client has reported a fetch that is not in the record yet.
        next_read_s: when to reread the record of the finished job.
        cancel: a cancellation reason that still has to be written to the record.
        release: whether to delete the job when it has finished.
        failed: whether the last background operation failed.
        note: tells users how this node stopped being the job's master.
    """

    spec: BlockRef
    watch: JobWatch
    name: str = ""
    owner: str = ""
    title: str = ""
    work_key: str = ""
    result_ttl_s: float = 0.0
    birth: Birth | None = None
    busy: bool = False
    asked: Member | None = None
    ended_s: float | None = None
    final_phase: str = ""
    fetched_s: float | None = None
    ended_at_s: float = 0.0
    fetched_at_s: float = 0.0
    has_unwritten_fetch: bool = False
    next_read_s: float = 0.0
    cancel: str = ""
    release: bool = False
    failed: bool = False
    waiting_for: tuple[Address, ...] = ()
    progress: Progress = msgspec.field(default_factory=Progress)
    note: str = ""


_BackgroundOperation = Callable[[str, _WatchedJob, Birth], Steps[object]]
"""A slow operation for a watched job, which runs in a background thread."""


class Watcher:
    """Monitors the jobs whose specification this node holds. Thread-safe."""

    def __init__(
        self,
        context: MasterContext,
        store: SpecificationStore,
        *,
        retention: Retention,
        is_mine: Callable[[str], bool],
        take_over: TakeOver,
    ) -> None:
        self._context = context
        self._store = store
        self._retention = retention
        self._is_mine = is_mine
        self._take_over = take_over
        self._changed: deque[str] = deque()  # names of new and deleted blocks
        self._lock = threading.Lock()
        self._jobs: dict[str, _WatchedJob] = {}
        self._final_states: OrderedDict[str, JobEnd] = OrderedDict()
        for ref in store.refs():
            self.changed(ref.name)

    def changed(self, name: str) -> None:
        """Record that a block was stored or deleted. The store calls this with its lock held."""
        if names.is_specification(name):
            self._changed.append(name)

    def over(self, job_id: str, *, blocks: bool) -> None:
        """Record that a job has finished. If ``blocks`` is true, also stop watching it."""
        with self._lock:
            job = self._jobs.get(job_id)
            if job is not None and job.ended_s is None:
                job.ended_s = self._context.clock.now_s()
            if blocks:
                self._jobs.pop(job_id, None)
                self._final_states.pop(job_id, None)

    def left(self, job_id: str, lease: Lease | None, note: str) -> None:
        """Record that this node is not the job's master. ``lease`` names the master, if known."""
        with self._lock:
            job = self._jobs.get(job_id)
            if job is not None and lease is not None:
                job.note = note
                job.watch.record_other_master(lease, self._context.clock.now_s())

    def status(self, message: GetJob) -> Message:
        """Return the locally known status of a job whose master is not on this node."""
        self._apply_block_changes()
        with self._lock:
            job = self._jobs.get(message.job_id)
            if job is None:
                return NoJob(message.job_id)
            lease = job.watch.lease
            ending = self._final_states.get(message.job_id)
            if ending is None and (job.ended_s is not None or job.birth is None):
                self._start(message.job_id, job, self._load_final_state)
                if not job.waiting_for:
                    return Busy()
            shown = ending or JobEnd(job.progress)
            details = JobEnd(job.progress) if message.first_part else shown
            return JobStatus(
                message.job_id,
                job.name,
                shown.progress,
                get_parts_page(message.first_part, shown.parts),
                len(shown.parts),
                failure=shown.failure,
                master=lease.master if ending is None else None,
                epoch=lease.epoch,
                waiting_for=job.waiting_for,
                tally=details.tally,
                figures=details.figures,
                owner=job.owner,
                title=job.title,
                spec=job.spec,
            )

    def tasks(self, message: GetTasks) -> Message:
        """Reject the request, because only a job's master knows its tasks."""
        return NoJob(message.job_id)

    def handle_report(self, report: AttemptReport | AttemptsRunning) -> ItemResponse:
        """Respond to a report for a job whose master is not on this node."""
        job_id = reported_job_id(report)
        return JobFinished(job_id) if self.has_ended(job_id) else NoJob(job_id)

    def cancel(self, job_id: str, reason: str, *, release: bool = False) -> bool:
        """Schedule writing a cancellation to the job's record. Return False for unknown jobs."""
        self._apply_block_changes()
        with self._lock:
            job = self._jobs.get(job_id)
            if job is None:
                return False
            if job.ended_s is None:
                job.cancel = reason
            job.release = job.release or release
            return True

    def mark_fetched(self, message: MarkFetched) -> Message:
        """Start writing to a job's record that its results were fetched."""
        self._apply_block_changes()
        with self._lock:
            job = self._jobs.get(message.job_id)
            if job is None:
                return NoJob(message.job_id)
            job.has_unwritten_fetch = True
            self._start(message.job_id, job, self._write_fetch)
            return Done()

    @property
    def has_jobs(self) -> bool:
        return bool(self._changed or self._jobs)

    def has_started(self, job_id: str) -> bool:
        """Return whether this node knows that the job has, or has had, a master."""
        with self._lock:
            job = self._jobs.get(job_id)
            return job is not None and (job.watch.lease.epoch > 0 or job.ended_s is not None)

    def has_ended(self, job_id: str) -> bool:
        """Return whether this node knows that the job has finished."""
        with self._lock:
            job = self._jobs.get(job_id)
            return job is not None and job.ended_s is not None

    def lines(self) -> tuple[JobLine, ...]:
        """Return a summary of each watched job whose master is not on this node."""
        with self._lock:
            return tuple(
                JobLine(
                    job_id,
                    job.name,
                    Progress("watched"),
                    epoch=job.watch.lease.epoch,
                    waiting_for=job.waiting_for,
                    note=job.note,
                    owner=job.owner,
                    title=job.title,
                    final_phase=job.final_phase,
                    work_key=job.work_key,
                )
                for job_id, job in list(self._jobs.items())[-LINES_MAX:]
                if not self._is_mine(job_id)
            )

    @property
    def pause_s(self) -> float:
        """The delay between rounds. It grows with the number of jobs, as does a round's cost."""
        return min(PAUSE_S_MAX, max(PAUSE_S_MIN, len(self._jobs) / JOBS_PER_S_MAX))

    def step(self) -> None:
        """Run one round of checks on masters and finished jobs. Only one thread calls this."""
        self._apply_block_changes()
        now_s = self._context.clock.now_s()
        unix_s = self._context.ring_clock.confirmed_s()
        by_master: dict[Member, list[str]] = {}
        with self._lock:
            for job_id, job in list(self._jobs.items()):
                if job.has_unwritten_fetch and not job.release:
                    self._start(job_id, job, self._write_fetch)
                if job.busy or (self._is_mine(job_id) and job.fetched_s is None):
                    continue
                if job.ended_s is not None:
                    if unix_s:
                        _backdate(job, now_s, unix_s)
                    self._check_ended(job_id, job, now_s)
                    continue
                if job.release and job.waiting_for:
                    # Do not wait for the record, which may never regain a majority.
                    self._delete(job_id, job)
                    continue
                if job.cancel:
                    self._start(job_id, job, self._write_cancellation)
                    continue
                self._check_master(job_id, job, now_s)
                master = job.watch.lease.master
                # Keep only one request pending per job, so that they do not pile up at a slow
                # master.
                if master is not None and not job.busy and job.asked != master:
                    job.asked = master
                    by_master.setdefault(master, []).append(job_id)
        for master, job_ids in by_master.items():
            for start in range(0, len(job_ids), JOBS_PER_REQUEST_MAX):
                batch = job_ids[start : start + JOBS_PER_REQUEST_MAX]
                self._context.driver.start(ThreadGroup.SENDERS, self._poll_master(master, batch))

    def _check_master(self, job_id: str, job: _WatchedJob, now_s: float) -> None:
        if job.watch.has_live_master:
            # Skip computing the rank, which is too expensive to do for thousands of jobs.
            return
        rank = self._rank(job_id, job.watch.lease.master)
        step = job.watch.step(now_s, rank, self._context.me.allowance_s)
        if step is WatchStep.READ:
            self._start(job_id, job, self._load_final_state)
        elif step is WatchStep.TAKE:
            master = job.watch.lease.master
            epoch = job.watch.lease.epoch
            log.info("job %s: its master %s is not responding (epoch %d)", job_id, master, epoch)
            self._take_over(job_id, job.spec, job.watch.lease)

    def _check_ended(self, job_id: str, job: _WatchedJob, now_s: float) -> None:
        assert job.ended_s is not None
        if job.birth is None and now_s - job.ended_s > TTL_STAGGER_S:
            # This also loads the specification, which says how long to retain the job.
            self._start(job_id, job, self._read_record)
            return
        first_s = TTL_STAGGER_S + self._retention.expires_s(
            job.result_ttl_s, job.final_phase, job.ended_s, job.fetched_s
        )
        if job.release or (
            now_s > first_s and now_s > first_s + TTL_STAGGER_S * self._rank(job_id, None)
        ):
            self._delete(job_id, job)
            # This node drops the job when it receives its own broadcast. Reset the time, so that
            # the deletion is retried later if that message is lost.
            job.ended_s = now_s
        elif now_s > max(job.next_read_s, job.ended_s + TTL_STAGGER_S):
            job.next_read_s = now_s + REREAD_S
            self._start(job_id, job, self._read_record)

    def _delete(self, job_id: str, job: _WatchedJob) -> None:
        self._context.broadcast(EndJob(job_id, blocks=True))
        job.release = False

    def _rank(self, job_id: str, silent: Member | None) -> int:
        """Return the number of known nodes between the job's ring position and this node."""
        position = identifier_of(job_id)
        me = self._context.me.member
        own_distance = distance(position, me.identifier)
        return sum(
            distance(position, node.member.identifier) < own_distance
            for node in self._context.nodes()
            if node.member not in (me, silent)
        )

    def _apply_block_changes(self) -> None:
        while self._changed:
            try:
                job_id = self._changed.popleft()
            except IndexError:
                # Another thread has emptied the queue in the meantime.
                return
            ref = self._store.ref_of(job_id)
            with self._lock:
                if ref is None:
                    self._jobs.pop(job_id, None)
                elif job_id not in self._jobs:
                    watch = JobWatch(self._context.lease_s, self._context.clock.now_s())
                    self._jobs[job_id] = _WatchedJob(ref, watch)

    def _start(self, job_id: str, job: _WatchedJob, call: _BackgroundOperation) -> None:
        """Start a background operation for a job unless one is running. Call with the lock held."""
        if not job.busy:
            job.busy = True
            self._context.driver.start(ThreadGroup.WRITERS, self._work(job_id, job, call))

    def _work(self, job_id: str, job: _WatchedJob, call: _BackgroundOperation) -> Steps[None]:
        failed = False
        try:
            birth = yield from self._load_birth_record(job_id, job)
            yield from call(job_id, job, birth)
        except MapReduceError as error:
            if not job.failed:
                log.info("job %s cannot be monitored at the moment: %s", job_id, error)
            failed = True
            silent: tuple[Address, ...] = ()
            if job.birth is not None:
                silent = yield FindSilentMembers(job.birth.record())
            with self._lock:
                job.waiting_for = silent
        finally:
            with self._lock:
                job.busy = False
                job.failed = failed

    def _load_birth_record(self, job_id: str, job: _WatchedJob) -> Steps[Birth]:
        if job.birth is None:
            spec = yield from read_specification(job.spec)
            birth = Birth.decode(spec.birth, job_id)
            with self._lock:
                job.name, job.result_ttl_s = spec.name, spec.rules.result_ttl_s
                job.owner, job.title, job.work_key = spec.owner, spec.title, spec.work_key
                if spec.plan is not None and (stages := spec.plan.labelled_stages()):
                    # List the stages, so that a client that attaches to the job sees that it is a
                    # pipeline.
                    job.progress = Progress(stages=tuple(StageProgress(s.name) for s in stages))
                job.birth = birth
            return birth
        return job.birth

    def _read_record(self, job_id: str, job: _WatchedJob, birth: Birth) -> Steps[JobEnd | None]:
        """Read the job's record, and return the job's final state if it has finished."""
        state = yield from self._read_state(birth.record())
        lease = Lease.decode(state.value)
        if state.deleted:
            yield from send_end_job(self._context.me.member, EndJob(job_id, blocks=True))
            return None
        past = entry_from_record(job_id, state.value)
        if past is not None:
            # The master may have died before it notified any node, so add the job to the history.
            self._context.note_past(past)
        job_state = JobState.decode(lease.payload)
        ending = job_state.ending
        now_s = self._context.clock.now_s()
        with self._lock:
            job.waiting_for = ()
            job.watch.update_from_record(lease, state.version, now_s)
            if ending is None:
                return None
            job.final_phase, job.next_read_s = ending.progress.phase, now_s + REREAD_S
            if job.ended_s is None:
                job.ended_s = now_s
                job.ended_at_s = ending.ended_at_s
            if job.fetched_s is None and job_state.fetched_at_s:
                job.fetched_s = now_s
                job.fetched_at_s = job_state.fetched_at_s
        return ending

    def _load_final_state(self, job_id: str, job: _WatchedJob, birth: Birth) -> Steps[None]:
        """Read the job's record, and cache its final state and result parts for clients."""
        ending = yield from self._read_record(job_id, job, birth)
        if ending is None:
            return
        ending = yield from self._load_parts(ending)
        with self._lock:
            self._final_states[job_id] = ending
            while len(self._final_states) > FINAL_STATES_CACHED_MAX:
                self._final_states.popitem(last=False)

    @property
    def _record_timeout_s(self) -> float:
        return record_timeout_s(self._context.me.allowance_s)

    def _read_state(self, record: Record) -> Steps[RecordState]:
        """Read a record's state.

        A finished job's record is final, so fall back to this node's copy if too few members
        respond.
        """
        try:
            state: RecordState = yield ReadRecord(record, self._record_timeout_s)
        except ClusterError:
            value = self._context.final_value(record.name)
            if value is None:
                raise
            return msgspec.structs.replace(record.initial_state, value=value, version=1)
        return state

    def _load_parts(self, ending: JobEnd) -> Steps[JobEnd]:
        if ending.parts_ref is None:
            return ending
        parts = decode_parts((yield FetchBlock(ending.parts_ref)))
        return msgspec.structs.replace(ending, parts=parts, parts_ref=None)

    def _write_cancellation(self, job_id: str, job: _WatchedJob, birth: Birth) -> Steps[None]:
        """Write a cancellation to the job's record, for its current or next master to read."""
        reason = job.cancel

        def payload(stored: bytes) -> bytes | None:
            state = JobState.decode(stored)
            if state.cancel or state.ending is not None:
                return None
            return msgspec.structs.replace(state, cancel=reason).encode()

        yield ChangeRecord(birth.record(), change_payload(payload), self._record_timeout_s)
        with self._lock:
            job.cancel = ""

    def _write_fetch(self, job_id: str, job: _WatchedJob, birth: Birth) -> Steps[None]:
        """Write the time of the first fetch to a finished job's record."""
        fetched_at_s = self._context.ring_clock.timestamp_s()

        def payload(stored: bytes) -> bytes | None:
            state = JobState.decode(stored)
            if state.fetched_at_s or state.ending is None:
                return None
            return msgspec.structs.replace(state, fetched_at_s=fetched_at_s).encode()

        try:
            yield ChangeRecord(birth.record(), change_payload(payload), self._record_timeout_s)
        except ClusterError as error:
            # This is normal if the client has released the job in the meantime.
            log.info("job %s: cannot record that its results were fetched: %s", job_id, error)
        with self._lock:
            job.has_unwritten_fetch = False
        yield from self._read_record(job_id, job, birth)

    def _poll_master(self, master: Member, job_ids: list[str]) -> Steps[None]:
        message = WatchJobs(tuple(job_ids))
        epochs: Iterable[int | None]
        try:
            reply: JobsWatched = yield Ask(master.address, message, (JobsWatched,))
            epochs = reply.epochs
        except NotListening:
            # The master's process has exited, so it is not the master of any job.
            epochs = [0] * len(job_ids)
        except ClusterError:
            epochs = [None] * len(job_ids)
        now_s = self._context.clock.now_s()
        with self._lock:
            for job_id, epoch in zip(job_ids, chain(epochs, repeat(None)), strict=False):
                job = self._jobs.get(job_id)
                if job is not None and job.asked == master:
                    job.asked = None
                if job is None or job.watch.lease.master != master:
                    continue
                if epoch == OVER:
                    job.ended_s = now_s if job.ended_s is None else job.ended_s
                elif epoch and epoch != CUT_OFF:
                    job.watch.record_response(epoch, now_s)
                else:
                    job.watch.record_no_response(denied=epoch == 0)


def _backdate(job: _WatchedJob, now_s: float, unix_s: float) -> None:
    """Convert the Unix times from a job's record to this node's monotonic clock, once each.

    Small ages are ignored, because the nodes' clocks differ slightly.
    """
    if job.ended_at_s and unix_s - job.ended_at_s > SKEW_S_MAX:
        job.ended_s = now_s - (unix_s - job.ended_at_s)
    if job.fetched_at_s and unix_s - job.fetched_at_s > SKEW_S_MAX:
        job.fetched_s = now_s - (unix_s - job.fetched_at_s)
    job.ended_at_s = job.fetched_at_s = 0.0
