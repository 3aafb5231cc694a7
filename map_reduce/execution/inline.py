"""Runs attempts in the script's own process, for ``ServerInterface("inline")``.

An attempt normally has its own process, which serves one job and is then killed. In contrast, the
script outlives its jobs, and its settings belong to the user. So the inline pool wraps each attempt
in :func:`in_script`, passes it the gauge from :func:`create_gauge`, and calls :func:`end_job` when
another pool would terminate the job's workers. Code detects this mode with ``util/job_local.py``.

An inline attempt differs from an attempt in a worker as follows:

- It does not change the garbage collector, the signal handlers or the standard streams, and it
  restores the random generators that it has seeded.
- Calls with call limits run one at a time, in the attempt's thread (``calls/inline.py``).
- A record whose function fails counts as bad immediately, without a second try.
- Ctrl-C and the debugger's ``quit`` abort the attempt, even if it skips bad records.
- The script has a different hash seed, so cached pairs are repartitioned (``cache/attempt.py``).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from map_reduce.execution.shuffle.memory import MemoryGauge, choose_memory_probe, spill_threshold
from map_reduce.util.job_local import SCRIPT_JOB, ScriptJob

_jobs: dict[str, ScriptJob] = {}


@contextmanager
def in_script(job_id: str = "") -> Iterator[None]:
    """Mark the ``with`` block as an inline attempt or call stream of the given job."""
    job = _jobs.setdefault(job_id, ScriptJob())
    with _enter_inline_job(job), job.after_attempt:
        yield


def end_job(job_id: str = "") -> None:
    """Clean up an inline job's ``per_worker`` values, and discard the job's state.

    If possible, call this in the thread that ran the job's attempts. Unknown jobs are ignored.

    Raises:
        FunctionError: a clean-up has failed.
    """
    if (job := _jobs.pop(job_id, None)) is not None:
        with _enter_inline_job(job), job.after_attempt:
            job.after_job.close()


@contextmanager
def _enter_inline_job(job: ScriptJob) -> Iterator[None]:
    token = SCRIPT_JOB.set(job)
    try:
        yield
    finally:
        SCRIPT_JOB.reset(token)


class _ScriptGauge(MemoryGauge):
    """Measures how much the script's memory use has grown since the attempt started."""

    def __init__(self) -> None:
        measure = choose_memory_probe()
        script_bytes = measure()
        super().__init__(spill_threshold(0, slots=1), lambda: max(0, measure() - script_bytes))

    def limit_growth(self, growth_bytes_max: int) -> None:
        self._set_bound(min(self.bound_bytes, growth_bytes_max))


def create_gauge() -> MemoryGauge:
    """Return a memory gauge for an inline attempt, which ignores the script's existing memory."""
    return _ScriptGauge()
