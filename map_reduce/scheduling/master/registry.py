"""Keeps the masters of the jobs that this node runs.

An ended job is kept with its result until a client releases it or it expires (``retention.py``).
Requests about a job whose master is not here go to the watcher (``watcher.py``).
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable

from map_reduce.dht.records.lease import Lease
from map_reduce.messages import (
    OVER,
    BlockRef,
    Busy,
    Done,
    EndJob,
    GetJob,
    JobLine,
    JobsWatched,
    Message,
    No,
    NoJob,
    ReleaseJob,
    WatchJobs,
)
from map_reduce.scheduling.effects import Steps, ThreadGroup
from map_reduce.scheduling.jobs.events import Cancel, NodesKnown, NodeSlots
from map_reduce.scheduling.jobs.job_failures import CANCELLED
from map_reduce.scheduling.master.context import MasterContext
from map_reduce.scheduling.master.master import JobMaster
from map_reduce.scheduling.master.retention import Retention
from map_reduce.scheduling.master.watcher import SpecificationStore, Watcher

log = logging.getLogger("map_reduce.jobs.master.registry")

COUNTING_JOBS_MAX = 100
"""Only the latest jobs show their counters in the list, which limits the size of the reply."""

ENDED_LINES_MAX = 2000
"""Maximum number of finished jobs in the list. A week's jobs might not fit into one reply."""

TICK_S_MIN = 0.25
TICK_S_MAX = 1.0

TICKS_PER_S_MAX = 200
"""Ticks a second of all jobs together, for up to 200 jobs."""

RELEASED = "the job was released before it finished"


class MasterRegistry:
    """Holds the masters of the jobs that this node runs."""

    def __init__(
        self, context: MasterContext, store: SpecificationStore, *, retention: Retention
    ) -> None:
        self._context = context
        self._retention = retention
        self._lock = threading.Lock()
        self._jobs: dict[str, JobMaster] = {}
        self._released: set[str] = set()  # forgotten as soon as they have ended
        self._closed = False
        self._is_ticking = False
        self.watcher = Watcher(
            context,
            store,
            retention=retention,
            is_mine=lambda job_id: self._job(job_id) is not None,
            take_over=self._begin,
        )

    def submit(self, job_id: str, spec: BlockRef) -> Message:
        if self._closed:
            return No("this node is leaving")
        if not self.watcher.has_ended(job_id):
            self._begin(job_id, spec, Lease())
        return Done()

    def _begin(self, job_id: str, spec: BlockRef, seen: Lease) -> None:
        with self._lock:
            if job_id in self._jobs or self._closed:
                return
            job = JobMaster(self._context, job_id, spec, seen, self._on_master_left)
            self._jobs[job_id] = job
        job.begin()

    def _on_master_left(self, job: JobMaster, lease: Lease | None) -> None:
        with self._lock:
            if self._jobs.get(job.job_id) is job:
                del self._jobs[job.job_id]
        note = ""
        if lease is not None and job.was_master:
            note = f"was master in epoch {lease.epoch - 1}; {lease.master} has taken over"
        self.watcher.left(job.job_id, lease, note)
        self._context.changes.note(job.job_id)

    def of(self, job_id: str) -> JobMaster | Watcher:
        """Return the handler of requests about a job: its master here, or the watcher."""
        return self._job(job_id) or self.watcher

    def has_news(self, message: GetJob) -> bool:
        """Whether the answer is ready: see :class:`GetJob`."""
        job = self._job(message.job_id)
        if job is None or job.ended_s is not None or (job.is_claimed and not message.begun):
            return True
        return message.position is not None and job.state.is_ahead_of(message.position)

    def cancel(self, job_id: str, by: str = "") -> Message:
        """Cancel a job, in the name of ``by``. An ended job stays as it is."""
        reason = f"{CANCELLED} by {by}" if by else CANCELLED
        job = self._job(job_id)
        # Also write it to the record: this node may not be the master yet, or no longer.
        known = self.watcher.cancel(job_id, reason)
        if job is not None:
            return Done() if job.put(Cancel(reason)) else Busy()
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
            if (message := job.take_end_notice()) is not None:
                past = message.past
        self._context.broadcast(EndJob(job_id, blocks=True, past=past))

    def broadcast(self, message: EndJob) -> None:
        """Tell all nodes of the end of a loop, which has no master."""
        self._context.broadcast(message)

    def _drop(self, job: JobMaster) -> None:
        job.drop()
        self._context.changes.note(job.job_id)

    def watched(self, message: WatchJobs) -> Message:
        """Answer a watcher with this node's epoch for each of its jobs."""
        return JobsWatched(tuple(map(self.epoch_of, message.job_ids)))

    def epoch_of(self, job_id: str) -> int:
        """The epoch in which this node is or becomes master; else 0, ``OVER`` or ``CUT_OFF``."""
        job = self._job(job_id)
        if job is None:
            return OVER if self.watcher.has_ended(job_id) else 0
        return job.current_epoch if job.ended_s is None else OVER

    def lines(self) -> tuple[JobLine, ...]:
        with self._lock:
            jobs = list(self._jobs.values())
        omitted = set([job for job in jobs if job.ended_s is not None][:-ENDED_LINES_MAX])
        jobs = [job for job in jobs if job not in omitted]
        oldest = len(jobs) - COUNTING_JOBS_MAX
        return tuple(job.state.line(counters=at >= oldest) for at, job in enumerate(jobs))

    def _job(self, job_id: str) -> JobMaster | None:
        with self._lock:
            return self._jobs.get(job_id)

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
                job.announce_end()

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
        self._context.run(ThreadGroup.EVENTS, self._tick_all(jobs))

    def _tick_all(self, jobs: Iterable[JobMaster]) -> Steps[None]:
        try:
            for job in jobs:
                yield from job.tick()
        finally:
            self._is_ticking = False

    @property
    def has_jobs(self) -> bool:
        return bool(self._jobs)

    def announce_ends(self) -> None:
        """Announce the jobs that have ended since the last call and are still kept."""
        with self._lock:
            ended = [job for job in self._jobs.values() if job.ended_s is not None]
        for job in ended:
            job.announce_end()

    def forget_expired(self) -> None:
        """Delete the jobs that have expired, and those that clients released.

        A released job whose end cannot be written, since its record has lost its majority, is
        forgotten too. Only watchers know when results were fetched, so they delete such jobs.
        """
        now_s = self._context.clock.now_s()
        with self._lock:
            jobs = list(self._jobs.values())
            released = set(self._released)
        for job in jobs:
            if job.job_id in released and (job.ended_s is not None or job.is_stuck):
                self._forget(job.job_id)
            elif job.ended_s is None:
                continue
            elif now_s > self._retention.expires_s(job.result_ttl_s, job.final_phase, job.ended_s):
                log.info("results of job %s were kept for %.0f s", job.job_id, now_s - job.ended_s)
                self._forget(job.job_id)

    def close(self) -> None:
        """End all masters. Other nodes take over the jobs that have not ended."""
        with self._lock:
            self._closed = True
            jobs = list(self._jobs.values())
        for job in jobs:
            job.close()
            job.announce_end()
        self._context.close()
