"""Limits how many new jobs a busy node works for at a time.

Each job needs worker processes of its own. If hundreds of small jobs took turns task by task, the
node would either keep hundreds of processes or start one for nearly every task. So a busy node has
a few *seats* for new jobs, and the others wait until one of these has ended. A job that turns out
to be long gives up its seat and continues without one, so no small job waits for its end.
"""

from __future__ import annotations

import msgspec

SEATS = 8

SEATED_WORK_S_MAX = 0.25
"""A job gives up its seat when its attempts have taken this long in all, or are expected to."""

SEATED_IDLE_S_MAX = 1.0
"""It also does so if the node has had no attempt of it for this long."""

SEATED_S_MAX = 10.0
"""No job keeps its seat for longer, even if its attempts never end."""


class _Seat(msgspec.Struct):
    since_s: float
    active_s: float  # when the node last had an attempt of the job
    work_s: float = 0.0


class Admission:
    """The admitted jobs of one node. Not thread-safe: its owner holds a lock."""

    def __init__(self) -> None:
        self._admitted: set[str] = set()
        self._seats: dict[str, _Seat] = {}

    def __contains__(self, job_id: str) -> bool:
        return job_id in self._admitted

    def is_new(self, job_id: str) -> bool:
        """Whether the job has a seat, or has not been admitted yet."""
        return job_id in self._seats or job_id not in self._admitted

    def free_seats(self, active: set[str], now_s: float) -> int:
        """How many more jobs can be admitted. ``active``: the jobs with attempts on the node."""
        for job_id, seat in [*self._seats.items()]:
            if job_id in active:
                seat.active_s = now_s
            if now_s - seat.active_s > SEATED_IDLE_S_MAX or now_s - seat.since_s > SEATED_S_MAX:
                del self._seats[job_id]
        return SEATS - len(self._seats)

    def admit(self, job_id: str, now_s: float) -> None:
        if job_id not in self._admitted:
            self._admitted.add(job_id)
            self._seats[job_id] = _Seat(now_s, now_s)

    def add_work(self, job_id: str, work_s: float, now_s: float) -> None:
        """Add the time of an ended attempt, or of slow records that an attempt gives back."""
        if (seat := self._seats.get(job_id)) is not None:
            seat.active_s = now_s
            seat.work_s += work_s
            if seat.work_s >= SEATED_WORK_S_MAX:
                del self._seats[job_id]

    def forget(self, job_id: str) -> None:
        self._admitted.discard(job_id)
        self._seats.pop(job_id, None)
