"""Charges a killed process to its cause, and makes room for the retry.

``memory_pressure.py`` explains the rules.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from map_reduce.messages.work import Cause, Failed
from map_reduce.system.machine import memory_bytes, read_process_tree_memory
from map_reduce.workers.interface import Assignment
from map_reduce.workers.pool.fair_queue import FairQueue
from map_reduce.workers.pool.memory_pressure import (
    NEGLIGIBLE_FRACTION,
    Kill,
    count_records_that_fit,
    is_crowded,
)


def measure_workers(job_id: str, pids: Mapping[str, Sequence[int]]) -> Kill:
    """Measure the workers that have survived a kill in a job, given their pids by job id."""
    sizes = {other: [*map(read_process_tree_memory, pids[other])] for other in pids}
    siblings = sizes.pop(job_id, [])
    return Kill(0, siblings, sizes, memory_bytes())


def charge_kill(queue: FairQueue, task: Assignment, failed: Failed, kill: Kill) -> Failed:
    """Limit a killed task's job, and return the outcome with its cause. Call with the lock held."""
    rivals = kill.large_rivals
    compete = kill.has_comparable_rivals or any(map(queue.has_lost_worker, rivals))
    sizes = [*kill.siblings, *kill.rival_sizes] if compete else kill.siblings
    was_crowded = is_crowded(kill.killed_bytes, sizes)
    is_severe = sum(sizes) > NEGLIGIBLE_FRACTION * kill.limit_bytes
    was_given_room = queue.needs_new_worker(task)
    queue.record_kill(task, by_guard=kill.is_certain, was_crowded=was_crowded, is_severe=is_severe)
    lacked_memory = queue.is_short_of_memory(task.job)

    # The job first makes room among its own workers, which needs no wait for other jobs.
    has_siblings = is_crowded(kill.killed_bytes, kill.siblings)
    has_rivals = not has_siblings and is_crowded(kill.killed_bytes, kill.rival_sizes)
    if has_rivals and (compete or not task.order.careful):
        queue.await_rivals(task.job, rivals, compete=compete)
    if has_rivals and not compete:
        held_mb = sum(kill.rival_sizes) >> 20
        message = f"{failed.failure.message}\n  the workers of other jobs held {held_mb} MiB"
        failed = replace(failed, failure=replace(failed.failure, message=message))

    # Otherwise, a long task that holds little memory would delay the error by minutes.
    is_futile = was_given_room and not (is_severe or (has_rivals and compete))
    if is_futile or not was_crowded:
        cause = Cause.TASK
    elif lacked_memory and kill.has_comparable_siblings:
        cause = Cause.MEMORY_PRESSURE
    else:
        cause = Cause.CROWDED
    records_max = count_records_that_fit(task) if lacked_memory and task.is_divisible else 0
    return replace(failed, cause=cause, records_max=records_max)
