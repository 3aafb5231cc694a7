"""Remembers the recent slot usage of jobs that have left a node, to keep scheduling fair.

A job has a share only while it has tasks on the node. Without this history, a preempted job would
return as a new job and reclaim its slot, and a series of small jobs would always get the first
turn.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from map_reduce.workers.interface import JobKey
from map_reduce.workers.pool.fair_shares import JobShare, least_used_s

RETURN_S_MAX = 60.0
"""How long to remember a preempted job that has no tasks on the node.

If the job returns within this time, it is not treated as a new job.
"""


class _SavedShareState(NamedTuple):
    """The saved scheduling state of a preempted job that has no tasks on the node."""

    since_s: float
    slots: int
    # The job's weighted used time minus the lowest used time of all jobs.
    lead_s: float


class ShareHistory:
    """Creates the ``JobShare`` objects of a node, taking the usage of earlier jobs into account.

    In all methods, ``present`` is the list of shares that the node currently has.
    """

    def __init__(self) -> None:
        self._absent: dict[JobKey, _SavedShareState] = {}
        # The combined used time of recent small jobs, keyed by whether they need GPUs.
        self._small_jobs_s: dict[bool, float] = {}

    def create_share(
        self, job: JobKey, weight: float, present: Sequence[JobShare], now_s: float
    ) -> JobShare:
        """Create the share of a new or returning job."""
        if not present:
            self._small_jobs_s.clear()
        share = JobShare(job, weight, now_s, least_used_s(present, now_s))
        absence = self._absent.pop(job, None)
        if absence is not None and now_s - absence.since_s < RETURN_S_MAX:
            share.was_preempted = True
            share.slots = absence.slots
            share.level_s += absence.lead_s
        else:
            share.set_first_turn(present, self._small_jobs_s.get(job.gpus > 0, 0) - share.level_s)
        return share

    def record_departure(self, share: JobShare, present: Sequence[JobShare], now_s: float) -> None:
        """Record that a job has no more tasks on the node. Called while shares are enforced."""
        least_s = least_used_s(present, now_s)
        if share.was_preempted:
            self._absent = {
                job: absence
                for job, absence in self._absent.items()
                if now_s - absence.since_s < RETURN_S_MAX
            }
            self._absent[share.job] = _SavedShareState(
                now_s, share.slots, share.used_s(now_s) - least_s
            )
        elif share.is_new(now_s):
            has_gpus = share.job.gpus > 0
            before_s = max(self._small_jobs_s.get(has_gpus, 0.0), least_s)
            self._small_jobs_s[has_gpus] = before_s + share.ended_s / share.weight
