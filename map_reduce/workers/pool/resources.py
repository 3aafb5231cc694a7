"""Divides a node's processors and GPUs among its worker processes."""

from __future__ import annotations

import functools
from collections.abc import Collection, Sequence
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

    def take(
        self, job: JobKey, exiting: Collection[WorkerReservation] = ()
    ) -> WorkerReservation | None:
        """Reserve resources for a new worker. Return None if another worker must exit first.

        Args:
            exiting: the reservations of the workers that are about to exit.
        """
        free = self.free_gpus()
        workers = sum(share.job.whole == job.whole for share in self._taken)
        if not workers and len(self.free_gpus(exiting)) < job.gpus:
            free += self._find_shareable_gpus(job, exiting)
        if len(free) < job.gpus or 0 < job.workers_max <= workers:
            return None
        self._taken.append(WorkerReservation(job, free[: job.gpus]))
        return self._taken[-1]

    def release(self, share: WorkerReservation) -> None:
        self._taken.remove(share)

    def free_gpus(self, without: Collection[WorkerReservation] = ()) -> tuple[str, ...]:
        """Return the GPUs that are free, or would be without the given reservations."""
        taken = {gpu for share in self._taken if share not in without for gpu in share.gpus}
        return tuple(gpu for gpu in self._gpus if gpu not in taken)

    def _find_shareable_gpus(
        self, job: JobKey, exiting: Collection[WorkerReservation]
    ) -> tuple[str, ...]:
        """Return the GPUs that only other loops of the job's group use.

        The result is empty if one of these loops has several workers, since it can give one up.
        """
        group = [
            share
            for share in self._taken
            if job.can_share_gpus_with(share.job) and share not in exiting
        ]
        if len({share.job.job_id for share in group}) < len(group):
            return ()
        free = self.free_gpus()
        return tuple(gpu for gpu in self.free_gpus(group) if gpu not in free)

    @functools.cached_property
    def _cpu_count(self) -> int:
        return processors()
