"""Lets attempts run in the script's own process, as those of ``ServerInterface("inline")`` do.

An attempt usually has a process to itself, which serves one job and is then killed. The script
outlives its jobs, and its settings belong to the user. So the pool enters :func:`in_script` around
each attempt, passes :func:`create_gauge` to it, and calls :func:`end_job` where another pool would
end the job's worker processes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from map_reduce.execution.shuffle.memory import MemoryGauge, choose_memory_probe, spill_threshold

_job: ContextVar[str | None] = ContextVar("the job that runs in the script", default=None)


def is_in_script() -> bool:
    """Whether this thread runs an attempt in the script's own process."""
    return _job.get() is not None


@contextmanager
def in_script(job_id: str = "") -> Iterator[None]:
    """Surround an attempt or a lane of this job, and the loading of its functions."""
    token = _job.set(job_id)
    try:
        yield
    finally:
        _job.reset(token)


def end_job(job_id: str = "") -> None:
    """Clean up the job's ``per_worker`` values, and forget the job. Call this in the thread that
    has run its attempts, if possible. It does nothing for an unknown job."""


def create_gauge() -> MemoryGauge:
    """Return the gauge for one attempt. It leaves out the memory that the script has already."""
    measure = choose_memory_probe()
    script_bytes = measure()
    return MemoryGauge(spill_threshold(0, slots=1), lambda: max(0, measure() - script_bytes))
