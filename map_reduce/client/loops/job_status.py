"""Describes a loop as a job, for the list of jobs, the dashboard and the history."""

from __future__ import annotations

import time
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.client.reporting.titles import make_title, shorten_name
from map_reduce.messages.history import PastJob
from map_reduce.messages.jobs import ENDED, ItemProgress, Progress
from map_reduce.messages.loops import ShowLoop
from map_reduce.messages.stages import StageProgress
from map_reduce.messages.tally import Failures, StepFigures
from map_reduce.messages.work import Failure
from map_reduce.scheduling.loops.ledger import LoopLedger
from map_reduce.scheduling.loops.scheduler import LoopScheduler

FUNCTIONS_SHOWN_MAX = 3


class SubmittedItems:
    """Counts the user's items in an executor's calls. One call can be a chunk of many items.

    The executor updates the counts, and the loop's driver only reads them.

    Attributes:
        functions: the names of the latest functions.
        open_inputs: the number of inputs that are still being read, so that ``total`` will grow.
    """

    def __init__(self) -> None:
        self.functions: tuple[str, ...] = ()
        self.total = self.done = self.open_inputs = 0
        self.has_chunks = False

    def add(self, function: str, calls: int, chunk_length: int) -> None:
        self.total += calls * chunk_length
        self.has_chunks |= chunk_length > 1
        if function not in self.functions:
            self.functions = (*self.functions, function)[-FUNCTIONS_SHOWN_MAX:]


class LoopIdentity(NamedTuple):
    """The attributes of a loop that are fixed when it starts.

    Attributes:
        length: the number of items, or None if it is unknown.
        step: the function's label in the table of steps, such as "map(parse) at job.py:12".
        submitted: the items of an executor or a ``Pool``, which replace ``length`` and ``step``.
    """

    job_id: str
    name: str
    title: str
    owner: str
    submitted_at_s: float
    length: int | None
    step: str = ""
    has_default: bool = False
    submitted: SubmittedItems | None = None

    def with_submitted_items(self) -> LoopIdentity:
        """Return the identity with an executor's current functions and number of items."""
        if (submitted := self.submitted) is None:
            return self
        step = f"{self.name}({', '.join(map(shorten_name, submitted.functions))})"
        length = None if submitted.open_inputs else submitted.total
        return self._replace(title=make_title(step, ()), length=length, step=step)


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
    identity = identity.with_submitted_items()
    ledger = scheduler.ledger
    now_s = time.monotonic()
    # Include only the count and not the error messages, because a node may store this state.
    failures = Failures(scheduler.failures.count)
    progress = describe_progress(identity, scheduler, "failed" if failure else phase, failures)
    metrics = scheduler.metrics.summarise(len(scheduler.nodes), scheduler.slots)
    if scheduler.has_cache:
        needed = ledger.items_done - ledger.items_copied
        reused = ledger.items_reused
        metrics = replace(metrics, calls_needed=needed, calls_reused=reused, items_reused=reused)
    results = _count_results(ledger, progress.records)
    steps = _list_steps(identity, progress.records, results, metrics.map_s.total)
    tally = replace(ledger.tally.shown(), steps=steps)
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
        job = replace(job, timeline=scheduler.metrics.timeline.condensed_snapshot(now_s))
    tasks = scheduler.running_work.describe(identity.job_id, job.epoch, now_s)
    has_chunks = identity.submitted is not None and identity.submitted.has_chunks
    tasks = replace(tasks, work_unit="chunk" if has_chunks else "item")
    return ShowLoop(job, tasks)


def _list_steps(
    identity: LoopIdentity, done: int, results: int, work_s: float
) -> tuple[StepFigures, ...]:
    """Return the steps of an equivalent pipeline, attributing all the time to the function."""
    source = "read items"
    if identity.length is not None:
        source = f"read {identity.length:,} item{'s' * (identity.length != 1)}"
    _, at, line = identity.step.rpartition(" at ")
    return (
        StepFigures("read", 0, source, items_out=done),
        StepFigures("step", 1, identity.step, done, results, work_s),
        StepFigures("write", 0, f"iteration{at}{line if at else ''}", items_in=results),
    )


def _count_results(ledger: LoopLedger, done: int) -> int:
    return done - (ledger.items_done - ledger.results)


def describe_progress(
    identity: LoopIdentity, scheduler: LoopScheduler, phase: str, failures: Failures
) -> Progress:
    """Return a loop's progress in the form of a single-stage job."""
    identity = identity.with_submitted_items()
    submitted = identity.submitted
    ledger = scheduler.ledger
    metrics = scheduler.metrics
    done = ledger.items_done if submitted is None else submitted.done
    # An executor that has finished all its calls is waiting for more.
    is_open = identity.length is None or (submitted is not None and done == identity.length)
    tasks_total = ledger.tasks_done + len(ledger) + ledger.is_failing
    elapsed_s = time.monotonic() - metrics.timeline.began_s
    is_done = phase == "done"
    if is_done:
        fraction = 1.0
    elif identity.length:
        fraction = done / identity.length
    else:
        fraction = 0.0
    stage = StageProgress(
        identity.name if submitted is None else identity.step,
        phase,
        fraction,
        tasks_done=ledger.tasks_done,
        tasks_total=tasks_total,
        records=done,
        items=_count_results(ledger, done) if is_done else 0,
        elapsed_s=elapsed_s,
        has_calls=scheduler.calls is not None,
        is_open=is_open and not is_done,
    )
    items = ItemProgress(done, identity.length or 0, failures)
    return Progress(
        phase,
        map_tasks_done=ledger.tasks_done,
        map_tasks_total=tasks_total,
        records=done,
        attempts_failed=metrics.failed,
        elapsed_s=elapsed_s,
        stages=(stage,),
        calls=None if phase in ENDED else scheduler.calls,
        left=None if phase in ENDED or is_open else metrics.time_left.estimate(),
        items=None if phase in ENDED else items,
    )
