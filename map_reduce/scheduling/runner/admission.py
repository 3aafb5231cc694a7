"""Limits the number of new jobs that a busy node works on concurrently.

Each job needs its own worker processes. If hundreds of small jobs took turns task by task, the node
would either keep hundreds of processes alive or start one for nearly every task. So a busy node has
a few *seats* for new jobs, and other new jobs wait until a seat is free. A job that turns out to be
long releases its seat and continues without one, so that small jobs never wait for it to finish.
"""

from __future__ import annotations

import msgspec

SEATS = 8
"""Number of new jobs that a busy node admits concurrently."""

SEATED_WORK_S_MAX = 0.25
"""Run time after which a job releases its seat.

The actual or expected run times of all the job's attempts count towards this limit.
"""

SEATED_IDLE_S_MAX = 1.0
"""Time without any attempt on this node after which a job releases its seat."""

SEATED_S_MAX = 10.0
"""Maximum time that a job holds a seat, even if its attempts never finish."""


class _Seat(msgspec.Struct):
    since_s: float
    active_s: float  # when the node last had an attempt of the job
    work_s: float = 0.0


class Admission:
    """Tracks the jobs that a node has admitted. Not thread-safe: the owner must hold a lock."""

    def __init__(self) -> None:
        self._admitted: set[str] = set()
        self._seats: dict[str, _Seat] = {}

    def __contains__(self, job_id: str) -> bool:
        return job_id in self._admitted

    def is_new(self, job_id: str) -> bool:
        """Return whether a job counts as new: it holds a seat, or has not been admitted yet."""
        return job_id in self._seats or job_id not in self._admitted

    def free_seats(self, active: set[str], now_s: float) -> int:
        """Release expired seats, and return how many more jobs can be admitted.

        Args:
            active: the ids of the jobs that have attempts on this node.
        """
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
        """Charge run time to a job's seat, and release the seat if the job has used up its time.

        ``work_s`` is the duration of a finished attempt, or the estimate for the slow records that
        an attempt returns unprocessed.
        """
        if (seat := self._seats.get(job_id)) is not None:
            seat.active_s = now_s
            seat.work_s += work_s
            if seat.work_s >= SEATED_WORK_S_MAX:
                del self._seats[job_id]

    def forget(self, job_id: str) -> None:
        self._admitted.discard(job_id)
        self._seats.pop(job_id, None)
