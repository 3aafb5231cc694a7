"""Describes a loop as a job, for the list of jobs, the dashboard and the history."""

from __future__ import annotations

import heapq
import time
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.messages.history import PastJob
from map_reduce.messages.jobs import ENDED, ItemProgress, Progress
from map_reduce.messages.loops import ShowLoop
from map_reduce.messages.stages import StageProgress
from map_reduce.messages.tally import Failures, StepFigures
from map_reduce.messages.timeline import SLOW_TASKS_MAX, JobTasks, SlowTask
from map_reduce.messages.work import Failure
from map_reduce.scheduling.jobs.tasks import Attempt
from map_reduce.scheduling.loops.ledger import LoopLedger
from map_reduce.scheduling.loops.scheduler import LoopScheduler


class LoopIdentity(NamedTuple):
    """The attributes of a loop that are fixed when it starts.

    Attributes:
        length: the number of items, or None if it is unknown.
        step: the function's label in the table of steps, such as "map(parse) at job.py:12".
    """

    job_id: str
    name: str
    title: str
    owner: str
    submitted_at_s: float
    length: int | None
    step: str = ""
    has_default: bool = False


def describe_loop(
    identity: LoopIdentity,
    scheduler: LoopScheduler,
    hosts: int,
    phase: str,
    failure: Failure | None,
) -> ShowLoop:
    """Build the message that reports a loop's state to a node.

    ``hosts`` is the number of nodes that have listed the loop as a job so far. If there is a
    ``failure``, the phase is "failed" regardless of ``phase``.
    """
    ledger = scheduler.ledger
    timeline = scheduler.metrics.timeline
    now_s = time.monotonic()
    # Include only the count and not the error messages, because a node may store this state.
    failures = Failures(scheduler.failures.count)
    progress = describe_progress(identity, scheduler, "failed" if failure else phase, failures)
    metrics = scheduler.metrics.summarise(len(scheduler.nodes), scheduler.slots)
    if scheduler.has_cache:
        needed = ledger.items_done - ledger.items_copied
        reused = ledger.items_reused
        metrics = replace(metrics, calls_needed=needed, calls_reused=reused, items_reused=reused)
    tally = replace(ledger.tally.shown(), steps=_list_steps(identity, ledger, metrics.map_s.total))
    if tally.records_skipped and not ledger.results:
        tally = replace(tally, total_loss="records")
    if identity.has_default:
        tally = replace(tally, defaults=tally.records_skipped)
    job = PastJob(
        job_id=identity.job_id,
        name=identity.name,
        submitted_at_s=identity.submitted_at_s,
        ended_at_s=0.0,
        epoch=max(1, hosts),
        progress=progress,
        skipped=tally.records_skipped,
        failure=failure,
        tally=tally,
        figures=metrics,
        owner=identity.owner,
        title=identity.title,
    )
    if progress.phase != "map":
        job = replace(job, timeline=timeline.condensed_snapshot(now_s))
    running = [attempt for attempt in scheduler.attempts.values() if not attempt.waits]
    oldest = heapq.nsmallest(SLOW_TASKS_MAX, running, key=attrgetter("since_s"))
    slow = tuple(_make_slow_task(attempt, now_s) for attempt in oldest)
    tasks = JobTasks(
        job_id=identity.job_id,
        epoch=job.epoch,
        now_ms=round(1000 * progress.elapsed_s),
        timeline=timeline.snapshot(running, now_s),
        slow=slow,
        waiting=0,
        waits_for="",
        partitions=(),
        per_bar=1,
    )
    return ShowLoop(job, tasks)


def _list_steps(
    identity: LoopIdentity, ledger: LoopLedger, work_s: float
) -> tuple[StepFigures, ...]:
    """Return the steps of an equivalent pipeline, attributing all the time to the function."""
    source = "read items"
    if identity.length is not None:
        source = f"read {identity.length:,} item{'s' * (identity.length != 1)}"
    _, at, line = identity.step.rpartition(" at ")
    return (
        StepFigures("read", 0, source, items_out=ledger.items_done),
        StepFigures("step", 1, identity.step, ledger.items_done, ledger.results, work_s),
        StepFigures("write", 0, f"iteration{at}{line if at else ''}", items_in=ledger.results),
    )


def describe_progress(
    identity: LoopIdentity, scheduler: LoopScheduler, phase: str, failures: Failures
) -> Progress:
    """Return a loop's progress in the form of a single-stage job."""
    ledger = scheduler.ledger
    metrics = scheduler.metrics
    tasks_total = ledger.tasks_done + len(ledger) + ledger.is_failing
    elapsed_s = time.monotonic() - metrics.timeline.began_s
    is_done = phase == "done"
    if is_done:
        fraction = 1.0
    elif identity.length:
        fraction = ledger.items_done / identity.length
    else:
        fraction = 0.0
    stage = StageProgress(
        identity.name,
        phase,
        fraction,
        tasks_done=ledger.tasks_done,
        tasks_total=tasks_total,
        records=ledger.items_done,
        items=ledger.results if is_done else 0,
        elapsed_s=elapsed_s,
        has_calls=scheduler.calls is not None,
        is_open=identity.length is None and not is_done,
    )
    items = ItemProgress(ledger.items_done, identity.length or 0, failures)
    return Progress(
        phase,
        map_tasks_done=ledger.tasks_done,
        map_tasks_total=tasks_total,
        records=ledger.items_done,
        attempts_failed=metrics.failed,
        elapsed_s=elapsed_s,
        stages=(stage,),
        calls=None if phase in ENDED else scheduler.calls,
        left=None if phase in ENDED else metrics.time_left.estimate(),
        items=None if phase in ENDED else items,
    )


def _make_slow_task(attempt: Attempt, now_s: float) -> SlowTask:
    id_ = attempt.id
    node = attempt.node.member.address
    why = f"attempt {id_.number + 1}" if id_.number else ""
    return SlowTask(
        id_.phase,
        id_.task,
        id_.first,
        node,
        for_s=now_s - attempt.since_s,
        expected_s=None,
        done=None,
        why=why,
    )
