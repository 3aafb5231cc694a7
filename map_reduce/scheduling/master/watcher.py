"""Watches the masters of other nodes' jobs, and takes over from a silent one.

The *watcher* looks after the jobs whose specification this node holds. One loop asks each master
once in a round for all its jobs. Records are read in other threads, since that can take long
(``scheduling/effects.py``). Handlers answer from the watcher's memory. If a job has ended and its
master is gone, its record is read when a client asks.

When a finished job expires (``retention.py``), the first watcher in the order of the ring deletes
the job everywhere. Its master cannot do this if it has died. A client that has fetched the results
notifies one watcher, which writes the time to the job's record. The other watchers find it there,
because they read the record again periodically.
"""

from __future__ import annotations

import logging
import threading
import time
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
    Answer,
    AttemptReport,
    AttemptsRunning,
    BlockRef,
    Busy,
    Done,
    EndJob,
    GetJob,
    GetTasks,
    JobLine,
    JobOver,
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
from map_reduce.scheduling.jobs.stored_state import JobEnd, JobState, decode_parts, parts_from
from map_reduce.scheduling.master.context import MasterContext, send_end_job
from map_reduce.scheduling.master.job_watch import JobWatch, WatchStep
from map_reduce.scheduling.master.journal import call_limit_s
from map_reduce.scheduling.master.master import reported_job_id
from map_reduce.scheduling.master.retention import Retention
from map_reduce.scheduling.master.specification import read_specification

log = logging.getLogger("map_reduce.jobs.master.watcher")


ENDINGS_KEPT_MAX = 64
"""How many ended jobs' records to remember: those that were asked for last."""


LINES_MAX = 1000


PAUSE_S_MIN = 0.25
PAUSE_S_MAX = 1.0


JOBS_PER_S_MAX = 1000
"""Jobs that each watcher checks a second, up to 1,000. Masters of many have longer leases too."""


TTL_STAGGER_S = 5.0


REREAD_S = 1800.0
"""Interval between reads of a finished job's record. Shorter than fetched results are kept."""


JOBS_PER_REQUEST_MAX = 1000


AGE_S_MIN = 60.0
"""A job that ended longer ago did so before this node started or learnt of it."""


TakeOver = Callable[[str, BlockRef, Lease], None]
"""Become the master of a job, after the master of the given lease."""


class SpecificationStore(Protocol):
    """The part of the node's ``BlockStore`` that a watcher needs."""

    def refs(self) -> tuple[BlockRef, ...]: ...

    def ref_of(self, name: str) -> BlockRef | None: ...


class _WatchedJob(msgspec.Struct):
    """A watched job."""

    spec: BlockRef
    watch: JobWatch
    name: str = ""
    owner: str = ""
    title: str = ""
    work_key: str = ""
    result_ttl_s: float = 0.0  # 0: the node's setting
    birth: Birth | None = None  # known once the specification is read
    busy: bool = False  # a thread is working on it
    asked: Member | None = None  # the master whose answer is awaited
    ended_s: float | None = None  # when this node learnt of its end
    final_phase: str = ""  # known once the end is read from the record
    fetched_s: float | None = None  # when its results were fetched, according to the record
    has_unwritten_fetch: bool = False  # a client has reported a fetch that the record lacks
    next_read_s: float = 0.0  # when to read the record again, after the job's end
    cancel: str = ""  # the reason to write to the record
    release: bool = False  # release it when it has ended
    failed: bool = False  # the last time that a thread worked on it
    waiting_for: tuple[Address, ...] = ()
    progress: Progress = msgspec.field(default_factory=Progress)
    note: str = ""  # what happened to this node as its master


_SlowWork = Callable[[str, _WatchedJob, Birth], Steps[object]]
"""Slow work for a job."""


class Watcher:
    """Watches the jobs whose specification this node has. Safe to use from many threads."""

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
        self._endings: OrderedDict[str, JobEnd] = OrderedDict()
        for ref in store.refs():
            self.changed(ref.name)

    def changed(self, name: str) -> None:
        """Note that a block was stored or deleted. The store calls this with its own lock held."""
        if names.is_specification(name):
            self._changed.append(name)

    def over(self, job_id: str, *, blocks: bool) -> None:
        """Note that a job has ended. With ``blocks``, forget it."""
        with self._lock:
            job = self._jobs.get(job_id)
            if job is not None and job.ended_s is None:
                job.ended_s = self._context.clock.now_s()
            if blocks:
                self._jobs.pop(job_id, None)
                self._endings.pop(job_id, None)

    def left(self, job_id: str, lease: Lease | None, note: str) -> None:
        """Note that this node is not the job's master. ``lease`` names the master, if known."""
        with self._lock:
            job = self._jobs.get(job_id)
            if job is not None and lease is not None:
                job.note = note
                job.watch.note_other_master(lease, self._context.clock.now_s())

    def status(self, message: GetJob) -> Message:
        """The status of a job whose master is another node, as far as it is known here."""
        self._apply_block_changes()
        with self._lock:
            job = self._jobs.get(message.job_id)
            if job is None:
                return NoJob(message.job_id)
            lease = job.watch.lease
            ending = self._endings.get(message.job_id)
            if ending is None and (job.ended_s is not None or job.birth is None):
                self._start(message.job_id, job, self._load_ending)
                if not job.waiting_for:
                    return Busy()
            shown = ending or JobEnd(job.progress)
            counted = JobEnd(job.progress) if message.first_part else shown
            return JobStatus(
                message.job_id,
                job.name,
                shown.progress,
                parts_from(message.first_part, shown.parts),
                len(shown.parts),
                failure=shown.failure,
                master=lease.master if ending is None else None,
                epoch=lease.epoch,
                waiting_for=job.waiting_for,
                tally=counted.tally,
                figures=counted.figures,
                owner=job.owner,
                title=job.title,
                spec=job.spec,
            )

    def tasks(self, message: GetTasks) -> Message:
        """Refuse: only a job's master knows its tasks."""
        return NoJob(message.job_id)

    def handle_report(self, report: AttemptReport | AttemptsRunning) -> Answer:
        """Answer a report to a master that is not here."""
        job_id = reported_job_id(report)
        return JobOver(job_id) if self.has_ended(job_id) else NoJob(job_id)

    def cancel(self, job_id: str, reason: str, *, release: bool = False) -> bool:
        """Ask for a job's end in its record, soon. Returns False if the job is unknown here."""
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

    def has_begun(self, job_id: str) -> bool:
        """Whether this node knows that the job has, or had, a master."""
        with self._lock:
            job = self._jobs.get(job_id)
            return job is not None and (job.watch.lease.epoch > 0 or job.ended_s is not None)

    def has_ended(self, job_id: str) -> bool:
        """Whether this node knows that the job has ended."""
        with self._lock:
            job = self._jobs.get(job_id)
            return job is not None and job.ended_s is not None

    def lines(self) -> tuple[JobLine, ...]:
        """The jobs watched here whose master is another node, or that have none."""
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
        """The time between two rounds. It grows with the number of jobs, as each round does."""
        return min(PAUSE_S_MAX, max(PAUSE_S_MIN, len(self._jobs) / JOBS_PER_S_MAX))

    def step(self) -> None:
        """Run one round: check masters and ended jobs. Called by one thread."""
        self._apply_block_changes()
        now_s = self._context.clock.now_s()
        by_master: dict[Member, list[str]] = {}
        with self._lock:
            for job_id, job in list(self._jobs.items()):
                if job.has_unwritten_fetch and not job.release:
                    self._start(job_id, job, self._write_fetch)
                if job.busy or (self._is_mine(job_id) and job.fetched_s is None):
                    continue
                if job.ended_s is not None:
                    self._check_ended(job_id, job, now_s)
                    continue
                if job.release and job.waiting_for:
                    self._delete(job_id, job)  # the record may never have a majority again
                    continue
                if job.cancel:
                    self._start(job_id, job, self._write_cancellation)
                    continue
                self._check_master(job_id, job, now_s)
                master = job.watch.lease.master
                # Questions to a slow master must not pile up.
                if master is not None and not job.busy and job.asked != master:
                    job.asked = master
                    by_master.setdefault(master, []).append(job_id)
        for master, job_ids in by_master.items():
            for start in range(0, len(job_ids), JOBS_PER_REQUEST_MAX):
                batch = job_ids[start : start + JOBS_PER_REQUEST_MAX]
                self._context.driver.start(ThreadGroup.SENDERS, self._poll_master(master, batch))

    def _check_master(self, job_id: str, job: _WatchedJob, now_s: float) -> None:
        if job.watch.has_live_master:
            return  # no look at the ring: there can be thousands of jobs
        rank = self._rank(job_id, job.watch.lease.master)
        step = job.watch.step(now_s, rank, self._context.me.allowance_s)
        if step is WatchStep.READ:
            self._start(job_id, job, self._load_ending)
        elif step is WatchStep.TAKE:
            master = job.watch.lease.master
            epoch = job.watch.lease.epoch
            log.info("job %s: its master %s does not answer, epoch %d", job_id, master, epoch)
            self._take_over(job_id, job.spec, job.watch.lease)

    def _check_ended(self, job_id: str, job: _WatchedJob, now_s: float) -> None:
        assert job.ended_s is not None
        if job.birth is None and now_s - job.ended_s > TTL_STAGGER_S:
            self._start(job_id, job, self._read_record)  # to learn how long to keep it
            return
        first_s = TTL_STAGGER_S + self._retention.expires_s(
            job.result_ttl_s, job.final_phase, job.ended_s, job.fetched_s
        )
        if job.release or (
            now_s > first_s and now_s > first_s + TTL_STAGGER_S * self._rank(job_id, None)
        ):
            self._delete(job_id, job)
            # This node gets the message too and forgets the job. Otherwise it tries again later.
            job.ended_s = now_s
        elif now_s > max(job.next_read_s, job.ended_s + TTL_STAGGER_S):
            job.next_read_s = now_s + REREAD_S
            self._start(job_id, job, self._read_record)

    def _delete(self, job_id: str, job: _WatchedJob) -> None:
        self._context.broadcast(EndJob(job_id, blocks=True))
        job.release = False

    def _rank(self, job_id: str, silent: Member | None) -> int:
        """How many known nodes come before this one, starting at the job's place on the ring."""
        place = identifier_of(job_id)
        me = self._context.me.member
        mine = distance(place, me.identifier)
        return sum(
            distance(place, node.member.identifier) < mine
            for node in self._context.nodes()
            if node.member not in (me, silent)
        )

    def _apply_block_changes(self) -> None:
        while self._changed:
            try:
                job_id = self._changed.popleft()
            except IndexError:  # another thread was faster
                return
            ref = self._store.ref_of(job_id)
            with self._lock:
                if ref is None:
                    self._jobs.pop(job_id, None)
                elif job_id not in self._jobs:
                    watch = JobWatch(self._context.lease_s, self._context.clock.now_s())
                    self._jobs[job_id] = _WatchedJob(ref, watch)

    def _start(self, job_id: str, job: _WatchedJob, call: _SlowWork) -> None:
        """Start slow work for a job, unless some is under way. Call with the lock held."""
        if not job.busy:
            job.busy = True
            self._context.driver.start(ThreadGroup.WRITERS, self._work(job_id, job, call))

    def _work(self, job_id: str, job: _WatchedJob, call: _SlowWork) -> Steps[None]:
        failed = False
        try:
            birth = yield from self._birth(job_id, job)
            yield from call(job_id, job, birth)
        except MapReduceError as error:
            if not job.failed:
                log.info("job %s cannot be watched at the moment: %s", job_id, error)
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

    def _birth(self, job_id: str, job: _WatchedJob) -> Steps[Birth]:
        if job.birth is None:
            spec = yield from read_specification(job.spec)
            birth = Birth.decode(spec.birth, job_id)
            with self._lock:
                job.name, job.result_ttl_s = spec.name, spec.rules.result_ttl_s
                job.owner, job.title, job.work_key = spec.owner, spec.title, spec.work_key
                if spec.plan is not None and (stages := spec.plan.labelled_stages()):
                    # A client that attaches must learn that it is a pipeline.
                    job.progress = Progress(stages=tuple(StageProgress(s.name) for s in stages))
                job.birth = birth
            return birth
        return job.birth

    def _read_record(self, job_id: str, job: _WatchedJob, birth: Birth) -> Steps[JobEnd | None]:
        """Read the job's record, and return the job's end if the record has one."""
        state = yield from self._read_state(birth.record())
        lease = Lease.decode(state.value)
        if state.deleted:
            yield from send_end_job(self._context.me.member, EndJob(job_id, blocks=True))
            return None
        past = entry_from_record(job_id, state.value)
        if past is not None:
            self._context.note_past(past)  # its master may have died before it notified any node
        job_state = JobState.decode(lease.payload)
        ending = job_state.ending
        now_s = self._context.clock.now_s()
        with self._lock:
            job.waiting_for = ()
            job.watch.note_record(lease, state.version, now_s)
            if ending is None:
                return None
            job.final_phase, job.next_read_s = ending.progress.phase, now_s + REREAD_S
            if job.ended_s is None:
                job.ended_s = now_s - _age_s(ending.ended_at_s)
            if job.fetched_s is None and job_state.fetched_at_s:
                job.fetched_s = now_s - _age_s(job_state.fetched_at_s)
        return ending

    def _load_ending(self, job_id: str, job: _WatchedJob, birth: Birth) -> Steps[None]:
        """Read the job's record, and cache its end with the list of its results for clients."""
        ending = yield from self._read_record(job_id, job, birth)
        if ending is None:
            return
        ending = yield from self._load_parts(ending)
        with self._lock:
            self._endings[job_id] = ending
            while len(self._endings) > ENDINGS_KEPT_MAX:
                self._endings.popitem(last=False)

    @property
    def _call_limit_s(self) -> float:
        return call_limit_s(self._context.me.allowance_s)

    def _read_state(self, record: Record) -> Steps[RecordState]:
        """The record's state. An ended job's is final, so this node's copy will do if too few
        members answer."""
        try:
            state: RecordState = yield ReadRecord(record, self._call_limit_s)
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
        """Write to the job's record that it must end. Its present or next master reads that."""
        reason = job.cancel

        def payload(stored: bytes) -> bytes | None:
            state = JobState.decode(stored)
            if state.cancel or state.ending is not None:
                return None
            return msgspec.structs.replace(state, cancel=reason).encode()

        yield ChangeRecord(birth.record(), change_payload(payload), self._call_limit_s)
        with self._lock:
            job.cancel = ""

    def _write_fetch(self, job_id: str, job: _WatchedJob, birth: Birth) -> Steps[None]:
        """Write the time of the first fetch to a finished job's record."""
        fetched_at_s = time.time()

        def payload(stored: bytes) -> bytes | None:
            state = JobState.decode(stored)
            if state.fetched_at_s or state.ending is None:
                return None
            return msgspec.structs.replace(state, fetched_at_s=fetched_at_s).encode()

        try:
            yield ChangeRecord(birth.record(), change_payload(payload), self._call_limit_s)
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
            epochs = [0] * len(job_ids)  # its process has ended, so it is master of nothing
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
                    job.watch.note_answer(epoch, now_s)
                else:
                    job.watch.note_silence(denied=epoch == 0)


def _age_s(at_s: float) -> float:
    """Return the age of a timestamp in a record, so that a restart does not extend a job's
    lifetime. The clocks of nodes differ a little, so a short time counts as none."""
    age_s = time.time() - at_s if at_s else 0.0
    return age_s if age_s > AGE_S_MIN else 0.0
