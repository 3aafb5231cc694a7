"""Manages the masters of the jobs that this node runs.

A finished job and its result are retained until a client releases the job or it expires
(``retention.py``). Requests for a job whose master is not on this node go to the watcher
(``watcher.py``).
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
    NoJob,
    Rejected,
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

log = logging.getLogger(__name__)

JOBS_WITH_COUNTERS_MAX = 100
"""Number of most recent jobs whose counters are included in the job list, to limit its size."""

FINISHED_JOBS_LISTED_MAX = 2000
"""Maximum number of finished jobs in the list. A week's jobs might not fit into one reply."""

TICK_S_MIN = 0.25
TICK_S_MAX = 1.0

TICKS_PER_S_MAX = 200
"""Maximum total number of ticks per second across all jobs.

The limit is exceeded if there are more than 200 jobs.
"""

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
        # These jobs are deleted as soon as they have finished.
        self._released: set[str] = set()
        self._closed = False
        self._is_ticking = False
        self.watcher = Watcher(
            context,
            store,
            retention=retention,
            is_mine=lambda job_id: self._job(job_id) is not None,
            take_over=self._start_master,
        )

    def submit(self, job_id: str, spec: BlockRef) -> Message:
        if self._closed:
            return Rejected("this node is leaving")
        if not self.watcher.has_ended(job_id):
            self._start_master(job_id, spec, Lease())
        return Done()

    def _start_master(self, job_id: str, spec: BlockRef, seen: Lease) -> None:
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
        self._context.changes.notify(job.job_id)

    def of(self, job_id: str) -> JobMaster | Watcher:
        """Return the job's master if it is on this node, and otherwise the watcher."""
        return self._job(job_id) or self.watcher

    def has_updates(self, message: GetJob) -> bool:
        """Return whether a held :class:`GetJob` request has an update to respond with."""
        job = self._job(message.job_id)
        if job is None or job.ended_s is not None or (job.is_claimed and not message.begun):
            return True
        return message.position is not None and job.state.is_ahead_of(message.position)

    def cancel(self, job_id: str, by: str = "") -> Message:
        """Cancel a job on behalf of the user ``by``. A finished job is not affected."""
        reason = f"{CANCELLED} by {by}" if by else CANCELLED
        job = self._job(job_id)
        # Write the cancellation to the record too, because this node may not be the master yet, or
        # may have been replaced.
        known = self.watcher.cancel(job_id, reason)
        if job is not None:
            return Done() if job.put(Cancel(reason)) else Busy()
        return Done() if known else NoJob(job_id)

    def release(self, message: ReleaseJob) -> Message:
        """Delete a job, after cancelling it if it is still running.

        A job without a master is deleted immediately, because it may never get one.
        """
        job_id = message.job_id
        job = self._job(job_id)
        if job is None:
            begun = self.watcher.has_started(job_id)
            if not (begun and self.watcher.cancel(job_id, RELEASED, release=True)):
                # Even a job that never started may have blocks on some nodes.
                self._forget(job_id)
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
        """Notify all nodes that a loop has finished. A loop has no master that could do so."""
        self._context.broadcast(message)

    def _drop(self, job: JobMaster) -> None:
        job.drop()
        self._context.changes.notify(job.job_id)

    def report_epochs(self, message: WatchJobs) -> Message:
        """Respond to a watcher with this node's epoch for each job in the request."""
        return JobsWatched(tuple(map(self.epoch_of, message.job_ids)))

    def epoch_of(self, job_id: str) -> int:
        """Return the epoch that this node holds or is claiming as a job's master.

        Return 0 if it is not the master, ``OVER`` if the job has finished, and ``CUT_OFF`` if it
        cannot write to the job's record.
        """
        job = self._job(job_id)
        if job is None:
            return OVER if self.watcher.has_ended(job_id) else 0
        return job.current_epoch if job.ended_s is None else OVER

    def lines(self) -> tuple[JobLine, ...]:
        with self._lock:
            jobs = list(self._jobs.values())
        omitted = set([job for job in jobs if job.ended_s is not None][:-FINISHED_JOBS_LISTED_MAX])
        jobs = [job for job in jobs if job not in omitted]
        oldest = len(jobs) - JOBS_WITH_COUNTERS_MAX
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
        """Record that a job has finished. If ``blocks`` is true, also drop its master and state."""
        self.watcher.over(job_id, blocks=blocks)
        if blocks:
            with self._lock:
                job = self._jobs.pop(job_id, None)
            if job is not None:
                self._drop(job)
                job.announce_end()

    @property
    def tick_s(self) -> float:
        """The interval between ticks. It grows with the number of jobs, as does a tick's cost."""
        return min(TICK_S_MAX, max(TICK_S_MIN, len(self._jobs) / TICKS_PER_S_MAX))

    def tick(self) -> None:
        """Renew the leases that are due, and let the schedulers detect slow attempts.

        One thread handles all jobs, because waking a thread per job would cost far more than the
        work itself.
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
        """Notify all nodes of the finished jobs that have not been announced yet."""
        with self._lock:
            ended = [job for job in self._jobs.values() if job.ended_s is not None]
        for job in ended:
            job.announce_end()

    def forget_expired(self) -> None:
        """Delete the jobs that have expired or that clients have released.

        A released job is deleted even if its final state cannot be written because its record has
        lost its majority. Only watchers know when results were fetched, so they delete the jobs
        that expire after a fetch.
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
                log.info(
                    "the results of job %s expired after %.0f s", job.job_id, now_s - job.ended_s
                )
                self._forget(job.job_id)

    def close(self) -> None:
        """Stop all masters. Other nodes take over the unfinished jobs."""
        with self._lock:
            self._closed = True
            jobs = list(self._jobs.values())
        for job in jobs:
            job.close()
            job.announce_end()
        self._context.close()
