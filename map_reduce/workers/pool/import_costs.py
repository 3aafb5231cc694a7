"""Tracks the time that a node's jobs lose to repeated imports, for a performance hint."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from map_reduce.messages import RepeatedImports
from map_reduce.system import processes

COMPARED_JOBS = 3
"""Number of consecutive jobs that must repeat an import."""

JOBS_MAX = 256

TIME_FRACTION_HIGH = 1 / 3

IMPORT_S_MIN = 0.05
"""Minimum import time per job. Shorter imports are not worth a setting, and hard to measure."""

NAMED_FRACTION_MIN = 0.1
"""Minimum fraction of the import time for a module to be named."""


@dataclass
class _Job:
    started_s: float
    ended_s: float | None = None
    seconds: Mapping[str, float] = field(default_factory=dict)


class ImportCosts:
    """The durations and import times of the most recent jobs. Thread-safe."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._jobs: dict[str, _Job] = {}
        self.has_reported = False
        """Whether a run's summary has shown the hint."""

    def start_job(self, job_id: str, now_s: float) -> None:
        """Record that a job needs a worker. Only the first call for each job counts."""
        with self._lock:
            self._jobs.setdefault(job_id, _Job(now_s))
            if len(self._jobs) > JOBS_MAX:
                del self._jobs[next(iter(self._jobs))]

    def record(self, job_id: str, seconds: Mapping[str, float]) -> None:
        """Record a worker's import times. Workers run concurrently, so only the slowest counts."""
        with self._lock:
            job = self._jobs.get(job_id)
            if job is not None and sum(seconds.values()) > sum(job.seconds.values()):
                job.seconds = seconds

    def end_job(self, job_id: str, now_s: float) -> None:
        with self._lock:
            job = self._jobs.get(job_id)
            if job is not None and job.ended_s is None:
                job.ended_s = now_s

    def find_repeated(self, job_id: str, now_s: float) -> RepeatedImports:
        """Return the imports that slowed down this job and the preceding ones, if there are any."""
        with self._lock:
            if job_id not in self._jobs:
                return RepeatedImports()
            count = [*self._jobs].index(job_id) + 1
            jobs = [*self._jobs.values()][:count][-COMPARED_JOBS:]
        if len(jobs) < COMPARED_JOBS:
            return RepeatedImports()
        packages = set.intersection(*({*map(_package_of, job.seconds)} for job in jobs))
        totals = Counter[str]()
        for job in jobs:
            totals.update({n: s for n, s in job.seconds.items() if _package_of(n) in packages})
        import_s = sum(totals.values())
        jobs_s = sum((job.ended_s or now_s) - job.started_s for job in jobs)
        if import_s <= max(TIME_FRACTION_HIGH * jobs_s, IMPORT_S_MIN * len(jobs)):
            return RepeatedImports()
        named_s_min = min(NAMED_FRACTION_MIN * import_s, max(totals.values()))
        modules = sorted(name for name, seconds in totals.items() if seconds >= named_s_min)
        return RepeatedImports(tuple(modules), import_s / max(jobs_s, import_s))


def _package_of(module: str) -> str:
    return module.partition(".")[0]


IMPORT_COSTS = ImportCosts()
"""The costs on all nodes of this process. A new embedded node repeats the same imports."""

processes.at_fork(after_in_child=IMPORT_COSTS.reset)
