"""Makes loops visible to users as jobs.

A loop's script reports its state to one node: the successor of the loop's id on the ring. Clients
that look for a job query that node first, and it responds as if it were the job's master.
"""

from __future__ import annotations

import threading
import time

from msgspec.structs import replace

from map_reduce.messages.history import PastJob
from map_reduce.messages.identifiers import Member
from map_reduce.messages.jobs import ENDED, JobStatus
from map_reduce.messages.loops import ShowLoop
from map_reduce.messages.nodes import JobLine
from map_reduce.messages.timeline import JobTasks
from map_reduce.messages.work import Failure
from map_reduce.scheduling.jobs.job_failures import SCRIPT_ABSENT, cancelled

CANCELLED_S_MAX = 10.0
"""How long a cancelled loop's status remains available to clients."""

COUNTERS_LISTED = 5


class LoopRegistry:
    """The loops that one node lists as jobs. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._shown: dict[str, ShowLoop] = {}
        # Loops whose scripts have disconnected.
        self._hidden: dict[str, ShowLoop] = {}
        self._cancelled: dict[str, tuple[ShowLoop, float]] = {}  # job id -> (state, end time)

    def show(self, job_id: str, state: ShowLoop) -> None:
        with self._lock:
            self._hidden.pop(job_id, None)
            self._shown[job_id] = replace(state, job=replace(state.job, job_id=job_id))

    def hide(self, job_id: str) -> PastJob | None:
        """Stop listing a loop whose script has disconnected. The loop can still be cancelled.

        Return a provisional history entry for it, or None if this node does not list it.
        """
        with self._lock:
            if (state := self._shown.pop(job_id, None)) is None:
                return None
            state = self._hidden[job_id] = _build_final_state(state, SCRIPT_ABSENT)
        return state.job

    def forget(self, job_id: str) -> None:
        """Forget a hidden loop."""
        with self._lock:
            self._hidden.pop(job_id, None)

    def end(self, job_id: str, reason: str) -> PastJob | None:
        """Remove a loop, and return its history entry, or None if this node does not know the loop.

        The loop counts as cancelled unless its script has reported that it finished.
        """
        with self._lock:
            state = self._shown.pop(job_id, None) or self._hidden.pop(job_id, None)
            if state is None:
                return None
            ended = _build_final_state(state, cancelled(reason))
            if _is_open(state.job):
                self._cancelled[job_id] = ended, time.monotonic()
        return ended.job

    def lines(self) -> tuple[JobLine, ...]:
        with self._lock:
            jobs = [state.job for state in self._shown.values()]
        return tuple(
            JobLine(
                job.job_id,
                job.name,
                job.progress,
                job.tally.counters[:COUNTERS_LISTED],
                job.skipped,
                job.epoch,
                owner=job.owner,
                title=job.title,
            )
            for job in jobs
        )

    def status(self, job_id: str, me: Member) -> JobStatus | None:
        """Return a loop's status, or None if unknown. It has no results, which go to the script."""
        if (state := self._find(job_id)) is None:
            return None
        job = state.job
        return JobStatus(
            job_id=job_id,
            name=job.name,
            progress=job.progress,
            parts=(),
            parts_total=0,
            failure=job.failure,
            master=me,
            tally=job.tally,
            epoch=job.epoch,
            figures=job.figures,
            owner=job.owner,
            title=job.title,
            is_loop=True,
        )

    def has(self, job_id: str) -> bool:
        return self._find(job_id) is not None

    def tasks(self, job_id: str) -> JobTasks | None:
        state = self._find(job_id)
        return None if state is None else state.tasks

    def _find(self, job_id: str) -> ShowLoop | None:
        with self._lock:
            since_s = time.monotonic() - CANCELLED_S_MAX
            self._cancelled = {id_: end for id_, end in self._cancelled.items() if end[1] > since_s}
            if (ended := self._cancelled.get(job_id)) is not None:
                return ended[0]
            return self._shown.get(job_id) or self._hidden.get(job_id)


def _is_open(job: PastJob) -> bool:
    return job.progress.phase not in ENDED or job.failure == SCRIPT_ABSENT


def _build_final_state(state: ShowLoop, failure: Failure) -> ShowLoop:
    """Return a loop's final state, using ``failure`` unless its script reported an outcome."""
    job = replace(state.job, ended_at_s=time.time())
    if _is_open(job):
        progress = replace(job.progress, phase="cancelled", calls=None, left=None)
        job = replace(job, progress=progress, failure=failure)
    return replace(state, job=job)
