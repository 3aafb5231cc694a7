"""Describes the failure of an attempt whose worker process has ended."""

from __future__ import annotations

import traceback
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.errors import (
    JobError,
    MapReduceError,
    TaskTimeoutError,
    UserCodeError,
    WorkerDiedError,
)
from map_reduce.execution.error_causes import Fault, classify
from map_reduce.execution.error_text import (
    explain_limit,
    format_attempt,
    format_error,
    memory_advice,
    sanitize_text,
)
from map_reduce.execution.failures import release_frames, to_failed_outcome
from map_reduce.execution.progress import BATCH_PHASE
from map_reduce.messages.splits import BlockItems, InlineItems, PartItems, is_keyed
from map_reduce.messages.tally import BadRecord, Suspect
from map_reduce.messages.work import (
    AttemptId,
    BatchSearch,
    Failed,
    Failure,
    MapWork,
    Rest,
    StartAttempt,
)
from map_reduce.workers.trace_file import TraceEntry


class AttemptPosition(NamedTuple):
    """Where an attempt was when it ended."""

    trace_entry: TraceEntry | None  # the exact record, if the attempt was traced
    current: str = ""  # as it last reported
    records: int = 0

    def describe(self) -> str:
        if self.trace_entry is not None:
            return f"at {self.trace_entry.where}"
        if self.current:
            return f"near {self.current}"
        return f"after about {self.records} records" if self.records else ""

    def suspect(self, error: str, cause: str, sure: bool) -> Suspect | None:
        """The record that the attempt was at, if known."""
        trace_entry = self.trace_entry
        if trace_entry is None:
            return None
        bad = BadRecord(sanitize_text(trace_entry.where), sanitize_text(trace_entry.record), error)
        return Suspect(trace_entry.phase, trace_entry.position, bad, cause, sure)


def describe_timeout(
    order: StartAttempt, node: str, position: AttemptPosition, now_s: float
) -> Failed:
    """Describe an attempt that exceeded its time limit and was killed.

    A record that took half of the time is surely the cause. Otherwise the last record may just have
    been the last.
    """
    summary = f"still running after {order.rules.timeout_s:g} s, so it was stopped"
    trace_entry = position.trace_entry
    slow_record = (
        trace_entry is not None and now_s - trace_entry.begun_s >= order.rules.timeout_s / 2
    )
    suspect = (
        position.suspect(summary, TaskTimeoutError.__name__, sure=True) if slow_record else None
    )
    return _failed(
        TaskTimeoutError,
        summary,
        position.describe(),
        format_attempt(node, order.shown_attempt),
        "if this work needs more time, raise the limit for the job, as in Options(timeout_s=600), "
        "or for all jobs with MAX_TASK_TIMEOUT (environment variable MR_MAX_TASK_TIMEOUT, in "
        "seconds)",
        retry=True,
        suspect=suspect,
        record=_number_in_split(order, suspect),
    )


def describe_crash(
    order: StartAttempt, node: str, cause_of_exit: str, killed: bool, position: AttemptPosition
) -> Failed:
    """Describe an attempt whose process has ended; ``cause_of_exit`` says what is known about that.

    ``killed``: whether by SIGKILL, for which the current record need not be the cause.
    """
    summary = f"the worker process died: {cause_of_exit}"
    where = (position.describe(), format_attempt(node, order.shown_attempt))
    if "SIGILL" in cause_of_exit:  # the node's processor lacks an instruction
        return _failed(WorkerDiedError, summary, *where, retry=True, is_local=True)
    suspect = position.suspect(summary, WorkerDiedError.__name__, sure=not killed)
    is_local = suspect is not None and order.skipping is not None  # before it is skipped
    record = _number_in_split(order, suspect)
    return _failed(
        WorkerDiedError,
        summary,
        *where,
        retry=True,
        suspect=suspect,
        is_local=is_local,
        record=record,
    )


def plan_search(
    order: StartAttempt, position: AttemptPosition, rest: Rest | None
) -> StartAttempt | None:
    """Return the order that finds the bad record, if the process has ended in a batch.

    A second such end shows that the batches have moved, so all records are then searched.

    Args:
        rest: the records that the attempt has given back.
    """
    entry = position.trace_entry
    work = order.work
    if entry is None or entry.phase != BATCH_PHASE or not isinstance(work, MapWork):
        return None
    if order.search is not None and not order.search.first:
        return None
    search = BatchSearch(max(0, entry.position) if order.search is None else 0, rest)
    work = work if rest is None else replace(work, last=rest.first)
    return replace(order, work=work, search=search)


def _number_in_split(order: StartAttempt, suspect: Suspect | None) -> int:
    """Return ``Failed.record``. Only the position of an item shows it, not that of a line."""
    split = order.work.split if isinstance(order.work, MapWork) else None
    if suspect is None or not isinstance(split, InlineItems | BlockItems | PartItems):
        return 0
    return suspect.position - (0 if is_keyed(split) else split.first_index or 0)


def describe_start_failure(order: StartAttempt, node: str, tries: int, reason: str) -> Failed:
    """Describe an attempt for which no process could be started."""
    summary = f"no worker process could be started in {tries} tries: {reason}"
    return _failed(
        JobError, summary, format_attempt(node, order.shown_attempt), retry=True, is_local=True
    )


def describe_exception(
    error: BaseException, attempt: AttemptId, node: str, memory_mb_max: int = 0
) -> Failed:
    """Turn an exception that escaped from an attempt into its outcome."""
    where = format_attempt(node, attempt)
    if isinstance(error, MapReduceError):
        return to_failed_outcome(error, attempt, node)
    if not isinstance(error, Exception):
        summary = (
            f"user code raised {type(error).__name__}({error}), which is meant to end a program, "
            "not a task"
        )
        return _failed(UserCodeError, summary, where)
    if isinstance(error, MemoryError):
        release_frames(error)
        summary = "MemoryError: the task does not fit in memory"
        return _failed(UserCodeError, summary, where, memory_advice(memory_mb_max), retry=True)
    if isinstance(error, RecursionError):
        summary = f"RecursionError: {error}: a key, a value or a result is nested too deeply"
        return _failed(UserCodeError, summary, where)
    trace = "".join(traceback.format_exception(type(error), error, error.__traceback__))
    if classify(error) is Fault.NODE:
        limit = explain_limit(error)
        return _failed(JobError, format_error(error), where, limit, retry=True, is_local=True)
    return _failed(JobError, "an error in map-reduce itself", where, trace, retry=True)


def _failed(
    kind: type[Exception],
    summary: str,
    *where: str,
    retry: bool = False,
    suspect: Suspect | None = None,
    is_local: bool = False,
    record: int = 0,
) -> Failed:
    lines = [summary, *(f"  {line}" for line in where if line)]
    failure = Failure(kind.__name__, sanitize_text("\n".join(lines)))
    return Failed(failure, retry=retry, suspect=suspect, is_local=is_local, record=record)
