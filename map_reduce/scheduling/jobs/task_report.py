"""Describes the tasks of a running job for users, with the reasons why some are slow.

Nothing here changes the state of the job.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from map_reduce.messages import BARS_MAX, JobTasks, get_split_path
from map_reduce.scheduling.jobs.scheduler import JobScheduler
from map_reduce.scheduling.jobs.states import JobPhase
from map_reduce.scheduling.jobs.stragglers import RunningWork
from map_reduce.scheduling.jobs.tasks import Attempt, ReduceTask
from map_reduce.scheduling.jobs.time_left import reduced_fraction

SILENCE_FRACTION = 1 / 3
"""Fraction of the node timeout after which the report mentions an unresponsive node."""

STALLED_S = 2.0
"""Time without progress after which the report describes an attempt as stalled."""

LARGE = 2.0
"""A task is reported as large if its input exceeds the average by this factor."""


def describe_tasks(scheduler: JobScheduler, now_s: float, idle_warning: str = "") -> JobTasks:
    """Describe a job's tasks. Takes linear time in the number of running attempts and nodes.

    Args:
        idle_warning: the script's explanation of why this stage's map tasks are not divided.
    """
    now_s = scheduler.awake_time_s(now_s)
    ledger = scheduler.ledger
    queue = scheduler.map_queue if ledger.maps_missing else scheduler.final_queue
    work = RunningWork(
        [*scheduler.nodes],
        scheduler.attempts.values(),
        scheduler.timeline,
        scheduler.nodes.slots_total,
        can_idle=not (queue or scheduler.ending) and scheduler.calls is None,
        expected_s=scheduler.backups.expected_s,
        explain=lambda attempt: _explain_delay(scheduler, attempt, now_s),
    )
    waiting = 0 if scheduler.ending else len(scheduler.map_queue) + len(scheduler.final_queue)
    bars, per_bar = _build_histogram(ledger.partition_bytes)
    return replace(
        work.describe(scheduler.spec.job_id, scheduler.epoch, now_s),
        waiting=waiting,
        waits_for=_explain_waiting(scheduler) if waiting else "",
        partitions=bars,
        per_bar=per_bar,
        reduced=reduced_fraction(ledger),
        idle_warning=idle_warning if scheduler.phase is JobPhase.MAP else "",
    )


def _build_histogram(sizes: Sequence[int]) -> tuple[tuple[int, ...], int]:
    """Sum adjacent sizes into at most ``BARS_MAX`` bars. Also return the sizes per bar."""
    per_bar = max(1, -(-len(sizes) // BARS_MAX))
    return tuple(sum(sizes[at : at + per_bar]) for at in range(0, len(sizes), per_bar)), per_bar


def _explain_waiting(scheduler: JobScheduler) -> str:
    """Explain why the waiting tasks have not been assigned to a node."""
    nodes = scheduler.nodes
    ledger = scheduler.ledger
    if scheduler.awaits_gpus:
        return "no node has enough GPUs"
    if not nodes.slots_total:
        return "no node has worker processes"
    queue = scheduler.map_queue or scheduler.final_queue
    task = None if nodes.has_readers else queue.first_needing_reader()
    if task is not None:
        path = get_split_path(scheduler.spec.splits[task.index])
        return f"none of the nodes that can read {path} is in the ring"
    if ledger.maps_missing and not scheduler.map_queue:
        return f"{ledger.maps_missing:,} map tasks must finish first"
    return "all slots are busy"


def _explain_delay(scheduler: JobScheduler, attempt: Attempt, now_s: float) -> str:
    """Return the first applicable explanation for why an attempt has not finished yet, or ""."""
    task = attempt.task
    node = attempt.node
    for_s = now_s - attempt.since_s
    quiet_s = now_s - node.heard_s
    if quiet_s > SILENCE_FRACTION * scheduler.limits.node_silence_s_max:
        return f"its node has not answered for {quiet_s:.0f} s"
    if attempt.waits:
        return ""
    if attempt.behind_others_s:
        return "waiting for a slot that another job is using on its node"
    if not attempt.taken and for_s > STALLED_S:
        return "its node has not confirmed that it started"
    if others := [other.node.member for other in task.attempts if other is not attempt]:
        return f"also runs on {others[0]}, because it is slow; the first result counts"
    if task.endings:
        return f"started again: {len(task.endings)} failed before, the last with {_last(attempt)}"
    if task.losses:
        return "started again: a node or an output was lost"
    usual_bytes = _average_input_bytes(scheduler, attempt)
    if usual_bytes and attempt.size_bytes > LARGE * usual_bytes:
        return f"reads {attempt.size_bytes / usual_bytes:.1f} times as much as an average task"
    still_s = now_s - max(attempt.since_s, attempt.progressed_s)
    if not isinstance(task, ReduceTask) and attempt.bytes_done and still_s > STALLED_S:
        return f"has processed at most a few records in {still_s:.0f} s"
    return ""


def _last(attempt: Attempt) -> str:
    return attempt.task.endings[-1].kind


def _average_input_bytes(scheduler: JobScheduler, attempt: Attempt) -> float:
    """Return the average input size of the tasks in an attempt's phase, or 0 if unknown."""
    ledger = scheduler.ledger
    if isinstance(attempt.task, ReduceTask):
        return sum(ledger.partition_bytes) / max(1, len(ledger.finals))
    return scheduler.spec.input_bytes / max(1, ledger.maps_total)
