"""Remembers enough of the jobs that have left a node to be fair to those that come.

A job has a share only while it has tasks on the node. Without this, a job that was preempted would
return as a new one and take its slot back, and a stream of small jobs would always have the first
turn.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from map_reduce.workers.interface import JobKey
from map_reduce.workers.pool.fair_shares import JobShare, least_used_s

RETURN_S_MAX = 60.0
"""A job that was preempted and has no task left here is not new if it returns within this time."""


class _Absence(NamedTuple):
    """What is remembered of a job that was preempted."""

    since_s: float
    slots: int
    lead_s: float  # how much more time it had used than the job that had used least


class ShareHistory:
    """Creates the shares of one node's jobs. ``present`` are always the shares that it has now."""

    def __init__(self) -> None:
        self._absent: dict[JobKey, _Absence] = {}
        # The time that small jobs have used, as if they were one; by whether they need GPUs
        self._small_jobs_s: dict[bool, float] = {}

    def create_share(
        self, job: JobKey, weight: float, present: Sequence[JobShare], now_s: float
    ) -> JobShare:
        """Return the share of a job that comes, or comes back."""
        if not present:
            self._small_jobs_s.clear()
        share = JobShare(job, weight, now_s, least_used_s(present, now_s))
        absence = self._absent.pop(job, None)
        if absence is not None and now_s - absence.since_s < RETURN_S_MAX:
            share.was_preempted, share.slots = True, absence.slots
            share.level_s += absence.lead_s
        else:
            share.set_first_turn(present, self._small_jobs_s.get(job.gpus > 0, 0) - share.level_s)
        return share

    def note_departure(self, share: JobShare, present: Sequence[JobShare], now_s: float) -> None:
        """Note that a job has no task left, while shares are enforced."""
        least_s = least_used_s(present, now_s)
        if share.was_preempted:
            self._absent = {
                job: absence
                for job, absence in self._absent.items()
                if now_s - absence.since_s < RETURN_S_MAX
            }
            self._absent[share.job] = _Absence(now_s, share.slots, share.used_s(now_s) - least_s)
        elif share.is_new(now_s):
            has_gpus = share.job.gpus > 0
            before_s = max(self._small_jobs_s.get(has_gpus, 0.0), least_s)
            self._small_jobs_s[has_gpus] = before_s + share.ended_s / share.weight
