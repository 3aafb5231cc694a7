"""Watches the masters of other nodes' jobs, and takes over from a silent one."""

from __future__ import annotations

import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Protocol

import msgspec

from map_reduce.errors import ClusterError, MapReduceError, NotListening
from map_reduce.jobs.history import past_of_record
from map_reduce.jobs.master.context import Surroundings
from map_reduce.jobs.master.journal import WITHIN_S
from map_reduce.jobs.master.master import job_of, read_specification
from map_reduce.jobs.scheduling.stored import JobEnd, JobState, decode_parts, parts_from
from map_reduce.jobs.steps import AskNode, Crew, FetchBlock, Steps, tell
from map_reduce.messages import (
    CUT_OFF,
    OVER,
    Answer,
    AttemptReport,
    AttemptsRunning,
    BlockRef,
    Busy,
    EndJob,
    GetJob,
    GetTasks,
    JobLine,
    JobOver,
    JobStatus,
    JobsWatched,
    Message,
    NoJob,
    Progress,
    WatchJobs,
    names,
)
from map_reduce.messages.identifiers import Address, Member, distance, identifier_of
from map_reduce.messages.records import RecordState
from map_reduce.messages.timeouts import LEASE_TIMES_MAX, TAKEOVER_STAGGER_S
from map_reduce.records.lease import Lease, remarked
from map_reduce.records.paxos import Birth, Record
from map_reduce.records.steps import ChangeRecord, FindSilent, ReadRecord
from map_reduce.util.lazy import Log

log = Log(__name__)


class WatchStep(Enum):
    """What a watcher does about a job now."""

    REST = "rest"
    READ = "read"  # read the job's record
    TAKE = "take"  # take the job over, from the last epoch seen


class JobWatch:
    """One watcher's knowledge of one job.

    Args:
        lease_s: how long to wait for a silent master, unless the record says longer.
        now_s: this watcher's own clock, monotonic.
    """

    def __init__(self, lease_s: float, now_s: float) -> None:
        self.lease = Lease()
        self._lease_s = lease_s
        self._version = 0  # of the record when it was last read
        self._changed_s = now_s  # when the record last changed, or the master last answered
        self._read_s = now_s
        self._silent = False
        self._denied = False

    @property
    def is_at_peace(self) -> bool:
        """Whether the job has a master and it is not silent."""
        return self.lease.master is not None and not self._silent

    def heard(self, epoch: int, now_s: float) -> None:
        """Note an answer of the known master, with its epoch."""
        if epoch >= self.lease.epoch:
            self._changed_s = now_s
            self._silent = self._denied = False

    def unheard(self, denied: bool) -> None:
        """Note that the master is silent. ``denied``: it has ended, or is no longer the master."""
        self._silent = True
        self._denied = self._denied or denied

    def read(self, lease: Lease, version: int, now_s: float) -> None:
        """Note what the record contains."""
        self._read_s = now_s
        if version <= max(0, self._version):
            return  # nothing new; a record that was never written has version 0
        if (lease.epoch, lease.master) != (self.lease.epoch, self.lease.master):
            self._silent = self._denied = False  # another master: ask it first
        self._version, self.lease, self._changed_s = version, lease, now_s

    def lost(self, lease: Lease, now_s: float) -> None:
        """Note that this node tried to be master, or was it, and the record names another one."""
        if lease.epoch >= self.lease.epoch:
            self.lease, self._changed_s = lease, now_s
            self._silent = self._denied = False

    def step(self, now_s: float, rank: int, late_s: float = 0.0) -> WatchStep:
        """What to do now.

        Args:
            rank: how many nodes should try before this one.
            late_s: extra time for the master, since this watcher runs late itself.
        """
        if self.is_at_peace:
            return WatchStep.REST
        due_s = self._changed_s + rank * TAKEOVER_STAGGER_S
        if self.lease.epoch == 0 or (self.lease.master is not None and not self._denied):
            told_s = min(self.lease.lease_s, LEASE_TIMES_MAX * self._lease_s)
            due_s += max(self._lease_s, told_s) + late_s
        if now_s < due_s:
            seldom = now_s - self._read_s < self._lease_s / 3
            return WatchStep.REST if seldom or not self._silent else WatchStep.READ
        return WatchStep.TAKE if self._read_s >= due_s else WatchStep.READ


# ------------------------------------------------------------------ the watcher


VIEWS_MAX = 64
"""How many ended jobs' records to remember: those that were asked for last."""

LINES_MAX = 1000
PAUSE_S_MIN, PAUSE_S_MAX = 0.25, 1.0

JOBS_PER_S_MAX = 1000
"""Jobs that each watcher checks a second, up to 1,000. Masters of many have longer leases too."""

TTL_STAGGER_S = 5.0
JOBS_PER_QUESTION_MAX = 1000

AGE_S_MIN = 60.0
"""A job that ended longer ago did so before this node started or heard of it."""

TakeOver = Callable[[str, BlockRef, int], None]
"""Become the master of a job, after the master of the given epoch."""


class Specifications(Protocol):
    """The part of the node's ``BlockStore`` that a watcher needs."""

    def refs(self) -> tuple[BlockRef, ...]: ...

    def ref_of(self, name: str) -> BlockRef | None: ...


class _Watched(msgspec.Struct):
    """A watched job."""

    spec: BlockRef
    watch: JobWatch
    name: str = ""
    result_ttl_s: float = 0.0  # 0: the node's setting
    birth: Birth | None = None  # known once the specification is read
    busy: bool = False  # a thread is working on it
    ended_s: float | None = None  # when this node learnt of its end
    cancel: str = ""  # the reason to write to the record
    release: bool = False  # release it when it has ended
    failed: bool = False  # the last time that a thread worked on it
    waiting_for: tuple[Address, ...] = ()
    progress: Progress = msgspec.field(default_factory=Progress)
    note: str = ""  # what happened to this node as its master


_Deed = Callable[[str, _Watched, Birth], Steps[None]]
"""Slow work for a job."""


class Watcher:
    """Watches jobs; see the module's docstring. Safe to use from many threads.

    Args:
        result_ttl_s: how long an ended job is kept.
    """

    def __init__(
        self,
        around: Surroundings,
        store: Specifications,
        *,
        result_ttl_s: float,
        is_mine: Callable[[str], bool],
        take_over: TakeOver,
    ) -> None:
        self._around = around
        self._store = store
        self._result_ttl_s = result_ttl_s
        self._is_mine = is_mine
        self._take_over = take_over
        self._changed: deque[str] = deque()  # names of new and deleted blocks
        self._lock = threading.Lock()
        self._jobs: dict[str, _Watched] = {}
        self._views: OrderedDict[str, JobEnd] = OrderedDict()
        for ref in store.refs():
            self.changed(ref.name)

    # ------------------------------------------------------------------ taking in news

    def changed(self, name: str) -> None:
        """Note that a block was stored or deleted. The store calls this with its own lock held."""
        if names.is_specification(name):
            self._changed.append(name)

    def over(self, job_id: str, *, blocks: bool) -> None:
        """Note that a job has ended. With ``blocks``, forget it."""
        with self._lock:
            job = self._jobs.get(job_id)
            if job is not None and job.ended_s is None:
                job.ended_s = self._around.clock.now_s()
            if blocks:
                self._jobs.pop(job_id, None)
                self._views.pop(job_id, None)

    def left(self, job_id: str, lease: Lease | None, note: str) -> None:
        """Note that this node is not the job's master. ``lease`` names the master, if known."""
        with self._lock:
            job = self._jobs.get(job_id)
            if job is not None and lease is not None:
                job.note = note
                job.watch.lost(lease, self._around.clock.now_s())

    # ------------------------------------------------------------------ answering questions

    def status(self, message: GetJob) -> Message:
        """The status of a job whose master is another node, as far as it is known here."""
        self._note_changes()
        with self._lock:
            job = self._jobs.get(message.job_id)
            if job is None:
                return NoJob(message.job_id)
            lease = job.watch.lease
            ending = self._views.get(message.job_id)
            if ending is None and (job.ended_s is not None or job.birth is None):
                self._start(message.job_id, job, self._look)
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
            )

    def tasks(self, message: GetTasks) -> Message:
        """Refuse: only a job's master knows its tasks."""
        return NoJob(message.job_id)

    def hear(self, report: AttemptReport | AttemptsRunning) -> Answer:
        """Answer a report to a master that is not here."""
        job_id = job_of(report)
        return JobOver(job_id) if self.over_here(job_id) else NoJob(job_id)

    def cancel(self, job_id: str, reason: str, *, release: bool = False) -> bool:
        """Ask for a job's end in its record, soon. Returns False if the job is unknown here."""
        self._note_changes()
        with self._lock:
            job = self._jobs.get(job_id)
            if job is None:
                return False
            if job.ended_s is None:
                job.cancel = reason
            job.release = job.release or release
            return True

    def has_begun(self, job_id: str) -> bool:
        """Whether this node knows that the job has, or had, a master."""
        with self._lock:
            job = self._jobs.get(job_id)
            return job is not None and (job.watch.lease.epoch > 0 or job.ended_s is not None)

    def over_here(self, job_id: str) -> bool:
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
                )
                for job_id, job in list(self._jobs.items())[-LINES_MAX:]
                if not self._is_mine(job_id)
            )

    # ------------------------------------------------------------------ the loop

    @property
    def pause_s(self) -> float:
        """The time between two rounds. It grows with the number of jobs, as each round does."""
        return min(PAUSE_S_MAX, max(PAUSE_S_MIN, len(self._jobs) / JOBS_PER_S_MAX))

    def step(self) -> None:
        """Run one round: check masters and ended jobs. Called by one thread."""
        self._note_changes()
        now_s = self._around.clock.now_s()
        questions: dict[Member, list[str]] = {}
        with self._lock:
            for job_id, job in list(self._jobs.items()):
                if job.busy or self._is_mine(job_id):
                    continue
                if job.ended_s is not None:
                    self._see_to_ended(job_id, job, now_s)
                    continue
                if job.release and job.waiting_for:
                    self._delete(job_id, job)  # the record may never have a majority again
                    continue
                if job.cancel:
                    self._start(job_id, job, self._leave_word)
                    continue
                self._see_to(job_id, job, now_s)
                master = job.watch.lease.master
                if master is not None and not job.busy:
                    questions.setdefault(master, []).append(job_id)
        for master, job_ids in questions.items():
            for start in range(0, len(job_ids), JOBS_PER_QUESTION_MAX):
                batch = job_ids[start : start + JOBS_PER_QUESTION_MAX]
                self._around.driver.start(Crew.SENDERS, self._ask(master, batch))

    def _see_to(self, job_id: str, job: _Watched, now_s: float) -> None:
        if job.watch.is_at_peace:
            return  # no look at the ring: there can be thousands of jobs
        rank = self._rank(job_id, job.watch.lease.master)
        step = job.watch.step(now_s, rank, self._around.me.allowance_s)
        if step is WatchStep.READ:
            self._start(job_id, job, self._look)
        elif step is WatchStep.TAKE:
            master, epoch = job.watch.lease.master, job.watch.lease.epoch
            log.info("job %s: its master %s does not answer, epoch %d", job_id, master, epoch)
            self._take_over(job_id, job.spec, epoch)

    def _see_to_ended(self, job_id: str, job: _Watched, now_s: float) -> None:
        assert job.ended_s is not None
        if job.birth is None and now_s - job.ended_s > TTL_STAGGER_S:
            self._start(job_id, job, self._look)  # to learn how long to keep it
            return
        first_s = job.ended_s + (job.result_ttl_s or self._result_ttl_s) + TTL_STAGGER_S
        if job.release or (
            now_s > first_s and now_s > first_s + TTL_STAGGER_S * self._rank(job_id, None)
        ):
            self._delete(job_id, job)
            job.ended_s = now_s  # this node hears it too and forgets the job, or tries again

    def _delete(self, job_id: str, job: _Watched) -> None:
        self._around.tell_nodes(EndJob(job_id, blocks=True))
        job.release = False

    def _rank(self, job_id: str, silent: Member | None) -> int:
        """How many known nodes come before this one, starting at the job's place on the ring."""
        place, me = identifier_of(job_id), self._around.me.member
        mine = distance(place, me.identifier)
        return sum(
            distance(place, node.member.identifier) < mine
            for node in self._around.nodes()
            if node.member not in (me, silent)
        )

    def _note_changes(self) -> None:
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
                    watch = JobWatch(self._around.lease_s, self._around.clock.now_s())
                    self._jobs[job_id] = _Watched(ref, watch)

    # ------------------------------------------------------------------ slow work

    def _start(self, job_id: str, job: _Watched, call: _Deed) -> None:
        """Start slow work for a job, unless some is under way. Call with the lock held."""
        if not job.busy:
            job.busy = True
            self._around.driver.start(Crew.WRITERS, self._work(job_id, job, call))

    def _work(self, job_id: str, job: _Watched, call: _Deed) -> Steps[None]:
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
                silent = yield FindSilent(job.birth.record())
            with self._lock:
                job.waiting_for = silent
        finally:
            with self._lock:
                job.busy, job.failed = False, failed

    def _birth(self, job_id: str, job: _Watched) -> Steps[Birth]:
        if job.birth is None:
            spec = yield from read_specification(job.spec)
            birth = Birth.decode(spec.birth, job_id)
            with self._lock:
                job.name, job.result_ttl_s = spec.name, spec.rules.result_ttl_s
                job.birth = birth
            return birth
        return job.birth

    def _look(self, job_id: str, job: _Watched, birth: Birth) -> Steps[None]:
        """Read the job's record."""
        state = yield from self._state(birth.record())
        lease = Lease.decode(state.value)
        if state.deleted:
            yield from tell(self._around.me.member, EndJob(job_id, blocks=True))
            return
        past = past_of_record(job_id, state.value)
        if past is not None:
            self._around.note_past(past)  # its master may have died before it told any node
        found = JobState.decode(lease.payload)
        ending = None if found.ending is None else (yield from self._with_parts(found.ending))
        now_s = self._around.clock.now_s()
        with self._lock:
            job.waiting_for = ()
            job.watch.read(lease, state.version, now_s)
            if ending is None:
                return
            job.ended_s = now_s - _age_s(ending) if job.ended_s is None else job.ended_s
            self._views[job_id] = ending
            while len(self._views) > VIEWS_MAX:
                self._views.popitem(last=False)

    def _state(self, record: Record) -> Steps[RecordState]:
        """The record's state. An ended job's is final, so this node's copy will do if too few
        members answer."""
        try:
            state: RecordState = yield ReadRecord(record, WITHIN_S)
        except ClusterError:
            value = self._around.final_value(record.name)
            if value is None:
                raise
            return msgspec.structs.replace(record.at_birth, value=value, version=1)
        return state

    def _with_parts(self, ending: JobEnd) -> Steps[JobEnd]:
        if ending.parts_ref is None:
            return ending
        parts = decode_parts((yield FetchBlock(ending.parts_ref)))
        return msgspec.structs.replace(ending, parts=parts, parts_ref=None)

    def _leave_word(self, job_id: str, job: _Watched, birth: Birth) -> Steps[None]:
        """Tell the job's master, now or later, through the record that the job must end."""
        reason = job.cancel

        def payload(found: bytes) -> bytes | None:
            state = JobState.decode(found)
            if state.cancel or state.ending is not None:
                return None
            return msgspec.structs.replace(state, cancel=reason).encode()

        yield ChangeRecord(birth.record(), remarked(payload), WITHIN_S)
        with self._lock:
            job.cancel = ""

    def _ask(self, master: Member, job_ids: list[str]) -> Steps[None]:
        message = WatchJobs(tuple(job_ids))
        epochs: Iterable[int | None]
        try:
            reply: JobsWatched = yield AskNode(master.address, message, (JobsWatched,))
            epochs = reply.epochs
        except NotListening:
            epochs = [0] * len(job_ids)  # its process has ended, so it is master of nothing
        except ClusterError:
            epochs = [None] * len(job_ids)
        now_s = self._around.clock.now_s()
        with self._lock:
            for job_id, epoch in zip(job_ids, epochs, strict=False):
                job = self._jobs.get(job_id)
                if job is None or job.watch.lease.master != master:
                    continue
                if epoch == OVER:
                    job.ended_s = now_s if job.ended_s is None else job.ended_s
                elif epoch and epoch != CUT_OFF:
                    job.watch.heard(epoch, now_s)
                else:
                    job.watch.unheard(denied=epoch == 0)


def _age_s(ending: JobEnd) -> float:
    """How long ago the job ended. So results don't get a new time to live after all nodes were
    stopped. The clocks of nodes differ a little, so a short time counts as none."""
    age_s = time.time() - ending.ended_at_s if ending.ended_at_s else 0.0
    return age_s if age_s > AGE_S_MIN else 0.0
