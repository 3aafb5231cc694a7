"""Decides whether idle slots can share a ``startup`` job's map tasks, and why they cannot.

The rules for pipelines are in ``client/pipeline/planning/task_division.py``.
"""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.client.reporting.idle_slots import PASS_OPTION, Reason
from map_reduce.counters import PerTask
from map_reduce.job import Job
from map_reduce.maps import is_ready_made
from map_reduce.messages import Progress, Split, count_split_records
from map_reduce.messages.work import HEAVY_S, SHARED_S_MIN

COMBINER = Reason(
    "the result of your combiner can depend on task boundaries",
    f"Use a plain reduce function without a combiner, and {PASS_OPTION} to startup()",
)
STATE = Reason(
    "map changes an outer variable, or its module has a per_worker function",
    f"If it does not matter which worker gets which records, {PASS_OPTION} to startup()",
)
RESULT_PARTS = Reason(
    "a job with the cache, a large shuffle or a stateful map must have the same tasks in every run",
    f"If only the results matter, and map keeps no state, {PASS_OPTION} to startup()",
)


def shares_small_shuffle(job: Job, splits: Sequence[Split]) -> bool:
    """Return whether the job's map tasks are shared if one task will reduce all their pairs."""
    options = job.options
    # Without backups, even a small shuffle has several reduce tasks.
    if options.divide_by_time or options.cache or options.backups is False:
        return False
    # A built-in map mostly reads, and each part would repeat that.
    if is_ready_made(job.map) or isinstance(job.map, PerTask) or isinstance(job.reduce, PerTask):
        return False
    # Few records take long only if each is slow, and slow records are shared in any case.
    counts = (count_split_records(split) for split in splits)
    if not any(count is None or count * HEAVY_S > SHARED_S_MIN for count in counts):
        return False
    # The workers check for a combiner, because that needs many imports.
    return not _keeps_state(job)


def find_job_reason(job: Job, progress: Progress) -> Reason | None:
    """Return why the job's map tasks are not divided, or None if they are."""
    if _has_user_combiner(job):
        return COMBINER
    if job.options.divide_by_time:
        return None
    return STATE if _keeps_state(job) else RESULT_PARTS


def _has_user_combiner(job: Job) -> bool:
    # Imported lazily, to keep startup fast.
    from map_reduce.reducers.ready_made import reducers_depend_on_boundaries

    return reducers_depend_on_boundaries(job.reduce, job.combine)


def _keeps_state(job: Job) -> bool:
    # Imported lazily, to keep startup fast.
    from map_reduce.shipping.function_state import keeps_state

    return keeps_state(job.map, counts_per_worker=True)
