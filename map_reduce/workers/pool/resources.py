"""Divides a node's processors and GPUs among its worker processes."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import NamedTuple

from map_reduce.system.machine import processors
from map_reduce.workers.interface import JobKey


class WorkerReservation(NamedTuple):
    """The resources reserved for one worker of a job that has a worker limit or needs GPUs.

    The reservation lasts from before the worker starts until it is reaped.
    """

    job: JobKey
    gpus: tuple[str, ...]


class WorkerReservations:
    """Tracks the workers' resource reservations. Not thread-safe: the caller must hold a lock."""

    def __init__(self, slots: int, gpus: Sequence[str]) -> None:
        self._slots = slots
        self._gpus = gpus
        self._taken: list[WorkerReservation] = []

    def threads(self, job: JobKey) -> int:
        """Return the number of processors that each of the job's workers can use."""
        by_gpus = len(self._gpus) // job.gpus if job.gpus else 0
        workers = min(limit for limit in (self._slots, job.workers_max, by_gpus) if limit)
        return max(1, self._cpu_count // workers)

    def take(self, job: JobKey) -> WorkerReservation | None:
        """Reserve resources for a new worker. Return None if another worker must exit first."""
        free = self.free_gpus()
        workers = sum(share.job.whole == job.whole for share in self._taken)
        if len(free) < job.gpus or 0 < job.workers_max <= workers:
            return None
        self._taken.append(WorkerReservation(job, free[: job.gpus]))
        return self._taken[-1]

    def release(self, share: WorkerReservation) -> None:
        self._taken.remove(share)

    def free_gpus(self) -> tuple[str, ...]:
        taken = {gpu for share in self._taken for gpu in share.gpus}
        return tuple(gpu for gpu in self._gpus if gpu not in taken)

    @functools.cached_property
    def _cpu_count(self) -> int:
        return processors()
