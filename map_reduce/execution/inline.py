"""Lets attempts run in the script's own process, as those of ``ServerInterface("inline")`` do.

An attempt usually has a process to itself, which serves one job and is then killed. The script
outlives its jobs, and its settings belong to the user. So the pool enters :func:`in_script` around
each attempt, passes :func:`create_gauge` to it, and calls :func:`end_job` where another pool would
end the job's worker processes. Code that has to know asks ``util/job_local.py``.

In the script, an attempt differs from a worker's in these ways:

- It leaves the garbage collector, the signals and the streams alone, and puts back the random
  generators that it has seeded.
- Calls with limits are made one at a time, by the attempt's thread (``calls/inline.py``).
- A record whose function has failed counts as bad at once, without a second try.
- Ctrl-C and the debugger's ``quit`` end the attempt, even if it skips bad records.
- The script has another hash seed, so cached pairs are partitioned again (``cache/attempt.py``).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from map_reduce.execution.shuffle.memory import MemoryGauge, choose_memory_probe, spill_threshold
from map_reduce.util.job_local import SCRIPT_JOB, ScriptJob

_jobs: dict[str, ScriptJob] = {}


@contextmanager
def in_script(job_id: str = "") -> Iterator[None]:
    """Surround an attempt or a lane of this job."""
    job = _jobs.setdefault(job_id, ScriptJob())
    with _entered(job), job.after_attempt:
        yield


def end_job(job_id: str = "") -> None:
    """Clean up the job's ``per_worker`` values, and forget the job. Call this in the thread that
    has run its attempts, if possible. It does nothing for an unknown job."""
    if (job := _jobs.pop(job_id, None)) is not None:
        with _entered(job), job.after_attempt:
            job.after_job.close()


@contextmanager
def _entered(job: ScriptJob) -> Iterator[None]:
    token = SCRIPT_JOB.set(job)
    try:
        yield
    finally:
        SCRIPT_JOB.reset(token)


class _ScriptGauge(MemoryGauge):
    """Measures how much the script has grown since the attempt began."""

    def __init__(self) -> None:
        measure = choose_memory_probe()
        script_bytes = measure()
        super().__init__(spill_threshold(0, slots=1), lambda: max(0, measure() - script_bytes))

    def limit_growth(self, growth_bytes_max: int) -> None:
        self._set_bound(min(self.bound_bytes, growth_bytes_max))


def create_gauge() -> MemoryGauge:
    """Return the gauge for one attempt. It leaves out the memory that the script has already."""
    return _ScriptGauge()
