"""Runs the masters of this node's jobs, watches other masters, and takes over from silent ones.

An ended job is kept with its result until the client releases it or ``result_ttl_s`` have passed.

The *watcher* looks after the jobs whose specification this node holds. One loop asks each master
once in a round for all its jobs. Records are read in other threads, since that can take long
(``jobs/surroundings.py``). Handlers answer from the watcher's memory. If a job has ended and its
master is gone, its record is read when a client asks.

When the time to live of an ended job is over, the first watcher whose turn it is deletes the job
everywhere. Its master cannot do this if it has died.

**When a node takes over** (:class:`JobWatch`)::

    the master answers ─▶ do nothing
    it is silent, or says that it is not the master
        └─▶ read the job's record
              it has changed since it was last read ─▶ a master is at work: start again
              it has not, for as long as the lease  ─▶ take over

- The master renews its lease by writing the record, so a watcher that cannot reach the master still
  sees in the record that it is at work. So two nodes that can't reach each other don't keep taking
  a job from one another.
- A master answers only while it can write to the record. If it has lost the record's members, it
  must not stop watchers that can still reach them.
- The length of a lease affects only speed, not correctness. A watcher counts the seconds by its own
  clock, from its own first look; the compare-and-set of the epoch decides which node takes over.
- Watchers are *staggered* by their rank among the nodes that could take over, as this watcher sees
  them. So usually one tries and the others see its success. If two try at once, one of them only
  wastes a write.
- A watcher does not wait for a master that has resigned, that was restarted and does not know the
  job, or whose address refuses connections.
- The record contains the length of the lease: a master of many jobs renews each lease less often. A
  watcher that runs late itself waits longer, since it may be the slow one.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Protocol

import msgspec

from map_reduce.errors import ClusterError, MapReduceError, NotListening
from map_reduce.jobs.master import WITHIN_S, JobMaster, job_of, read_specification
from map_reduce.jobs.surroundings import (
    AskNode,
    Crew,
    FetchBlock,
    Steps,
    Surroundings,
    tell,
)
from map_reduce.jobs.tasks import (
    Cancel,
    JobEnd,
    JobState,
    NodesKnown,
    NodeSlots,
    decode_parts,
    parts_from,
    past_of_record,
)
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
    Message,
    No,
    NoJob,
    Progress,
    ReleaseJob,
    WatchJobs,
    names,
)
from map_reduce.messages.blocks import RecordState
from map_reduce.messages.identifiers import Address, Member, distance, identifier_of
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


COUNTING_JOBS_MAX = 100
"""Only the latest jobs show their counters in the list, which limits the size of the reply."""
TICK_S_MIN, TICK_S_MAX = 0.25, 1.0
TICKS_PER_S_MAX = 200
"""Ticks a second of all jobs together, for up to 200 jobs."""

CANCELLED = "the job was cancelled"
RELEASED = "the job was released before its end"


class Masters:
    """Holds the masters of the jobs that this node runs.

    Args:
        result_ttl_s: how long an ended job is kept for its client.
    """

    def __init__(self, around: Surroundings, store: Specifications, *, result_ttl_s: float) -> None:
        self._around = around
        self._result_ttl_s = result_ttl_s
        self._lock = threading.Lock()
        self._jobs: dict[str, JobMaster] = {}
        self._released: set[str] = set()  # forgotten as soon as they have ended
        self._closed = False
        self._is_ticking = False
        self.watcher = Watcher(
            around,
            store,
            result_ttl_s=result_ttl_s,
            is_mine=lambda job_id: self._job(job_id) is not None,
            take_over=self._begin,
        )

    # ------------------------------------------------------------------ requests

    def submit(self, job_id: str, spec: BlockRef) -> Message:
        if self._closed:
            return No("this node is leaving")
        if not self.watcher.over_here(job_id):
            self._begin(job_id, spec, 0)
        return Done()

    def _begin(self, job_id: str, spec: BlockRef, seen_epoch: int) -> None:
        with self._lock:
            if job_id in self._jobs or self._closed:
                return
            job = JobMaster(self._around, job_id, spec, seen_epoch, self._left)
            self._jobs[job_id] = job
        job.begin()

    def _left(self, job: JobMaster, lease: Lease | None) -> None:
        with self._lock:
            if self._jobs.get(job.job_id) is job:
                del self._jobs[job.job_id]
        note = ""
        if lease is not None and job.was_master:
            note = f"was master in epoch {lease.epoch - 1}; {lease.master} has taken over"
        self.watcher.left(job.job_id, lease, note)
        self._around.changes.note(job.job_id)

    def of(self, job_id: str) -> JobMaster | Watcher:
        """Who answers requests about a job: its master here, or the watcher."""
        return self._job(job_id) or self.watcher

    def has_news(self, message: GetJob) -> bool:
        """Whether the answer is ready: see :class:`GetJob`."""
        job = self._job(message.job_id)
        return job is None or job.ended_s is not None or (job.is_claimed and not message.begun)

    def cancel(self, job_id: str) -> Message:
        """Cancel a job. An ended job stays as it is."""
        job = self._job(job_id)
        # Also write it to the record: this node may not be the master yet, or no longer.
        known = self.watcher.cancel(job_id, CANCELLED)
        if job is not None:
            return Done() if job.put(Cancel(CANCELLED)) else Busy()
        return Done() if known else NoJob(job_id)

    def release(self, message: ReleaseJob) -> Message:
        """Forget a job. If it still runs, cancel it first.

        A job without a master is forgotten at once, because it may never get one.
        """
        job_id = message.job_id
        job = self._job(job_id)
        if job is None:
            begun = self.watcher.has_begun(job_id)
            if not (begun and self.watcher.cancel(job_id, RELEASED, release=True)):
                self._forget(job_id)  # some node may have blocks of it
            return Done()
        if job.ended_s is None and job.is_claimed:
            with self._lock:
                self._released.add(job_id)
            self.watcher.cancel(job_id, RELEASED, release=True)
            return Done() if job.put(Cancel(RELEASED)) else Busy()
        self._forget(job_id)
        return Done()

    def _forget(self, job_id: str) -> None:
        with self._lock:
            job = self._jobs.pop(job_id, None)
            self._released.discard(job_id)
        past = b""
        if job is not None:
            self._drop(job)
            if (message := job.take_last_word()) is not None:
                past = message.past
        self._around.tell_nodes(EndJob(job_id, blocks=True, past=past))

    def _drop(self, job: JobMaster) -> None:
        job.drop()
        self._around.changes.note(job.job_id)

    def watched(self, message: WatchJobs) -> Message:
        return JobsWatched(tuple(map(self.epoch_of, message.job_ids)))

    def epoch_of(self, job_id: str) -> int:
        """The epoch in which this node is or becomes master; else 0, ``OVER`` or ``CUT_OFF``."""
        job = self._job(job_id)
        if job is None:
            return OVER if self.watcher.over_here(job_id) else 0
        return job.epoch_in_force if job.ended_s is None else OVER

    def lines(self) -> tuple[JobLine, ...]:
        with self._lock:
            jobs = list(self._jobs.values())
        oldest = len(jobs) - COUNTING_JOBS_MAX
        return tuple(job.line(counters=at >= oldest) for at, job in enumerate(jobs))

    def _job(self, job_id: str) -> JobMaster | None:
        with self._lock:
            return self._jobs.get(job_id)

    # ------------------------------------------------------------------ the node's own events

    def nodes_changed(self, nodes: tuple[NodeSlots, ...]) -> None:
        with self._lock:
            jobs = list(self._jobs.values())
        for job in jobs:
            job.put(NodesKnown(nodes))

    def over(self, job_id: str, *, blocks: bool) -> None:
        """Note that a job has ended. With ``blocks``, forget it and delete its blocks."""
        self.watcher.over(job_id, blocks=blocks)
        if blocks:
            with self._lock:
                job = self._jobs.pop(job_id, None)
            if job is not None:
                self._drop(job)
                job.tell_of_end()

    @property
    def tick_s(self) -> float:
        """The time between two ticks. It grows with the number of jobs, as each tick does."""
        return min(TICK_S_MAX, max(TICK_S_MIN, len(self._jobs) / TICKS_PER_S_MAX))

    def tick(self) -> None:
        """Renew leases that are due, and let schedulers notice slow attempts.

        One thread handles all jobs: waking a thread for each would cost far more than their work.
        """
        with self._lock:
            jobs = [job for job in self._jobs.values() if job.ended_s is None]
            if self._is_ticking or not jobs:
                return
            self._is_ticking = True
        self._around.run(Crew.EVENTS, self._tick_all(jobs))

    def _tick_all(self, jobs: Iterable[JobMaster]) -> Steps[None]:
        try:
            for job in jobs:
                yield from job.tick()
        finally:
            self._is_ticking = False

    def tell_of_ends(self) -> None:
        """Tell all nodes of the jobs that have ended since the last call and are still kept."""
        with self._lock:
            ended = [job for job in self._jobs.values() if job.ended_s is not None]
        for job in ended:
            job.tell_of_end()

    def forget_expired(self) -> None:
        """Release jobs whose results were not fetched in time, and those that clients released.

        A released job whose end cannot be written, since its record has lost its majority, is
        forgotten too.
        """
        now_s = self._around.clock.now_s()
        with self._lock:
            jobs = list(self._jobs.values())
            released = set(self._released)
        for job in jobs:
            if job.job_id in released and (job.ended_s is not None or job.is_stuck):
                self._forget(job.job_id)
            elif job.ended_s is None:
                continue
            elif now_s - job.ended_s > (ttl_s := job.result_ttl_s or self._result_ttl_s):
                log.info("results of job %s were kept for %g s", job.job_id, ttl_s)
                self._forget(job.job_id)

    def close(self) -> None:
        """End all masters. Other nodes take over the jobs that have not ended."""
        with self._lock:
            self._closed = True
            jobs = list(self._jobs.values())
        for job in jobs:
            job.close()
            job.tell_of_end()
        self._around.close()
