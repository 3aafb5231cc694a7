"""Builds the ``Failed`` outcomes for worker crashes, timeouts and unhandled exceptions."""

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
from map_reduce.execution.diagnostics.error_causes import Fault, classify
from map_reduce.execution.diagnostics.error_frames import release_frames
from map_reduce.execution.diagnostics.error_text import (
    explain_limit,
    format_attempt,
    format_error,
    get_memory_hint,
    sanitize_text,
)
from map_reduce.execution.failures import to_failed_outcome
from map_reduce.execution.tracking.progress import BATCH_PHASE, READ_PHASE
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
    """The input position that an attempt had reached when it crashed or timed out."""

    trace_entry: TraceEntry | None  # the exact record, if the attempt was traced
    current: str = ""  # the position from the last progress report
    records: int = 0

    def describe(self) -> str:
        if self.trace_entry is not None:
            is_reading = self.trace_entry.phase == READ_PHASE
            return f"{'while reading' if is_reading else 'at'} {self.trace_entry.where}"
        if self.current:
            return f"near {self.current}"
        return f"after about {self.records} records" if self.records else ""

    def suspect(self, error: str, cause: str, sure: bool) -> Suspect | None:
        """Return the current record as the suspected cause, or None if the record is unknown."""
        trace_entry = self.trace_entry
        # A record that cannot be read cannot be skipped either.
        if trace_entry is None or trace_entry.phase == READ_PHASE:
            return None
        bad = BadRecord(sanitize_text(trace_entry.where), sanitize_text(trace_entry.record), error)
        return Suspect(trace_entry.phase, trace_entry.position, bad, cause, sure, trace_entry.call)


def describe_timeout(
    order: StartAttempt, node: str, position: AttemptPosition, now_s: float
) -> Failed:
    """Return the outcome of an attempt that timed out and was killed.

    The current record is blamed only if it used at least half of the timeout. Otherwise it may
    simply have been running when the time ran out.
    """
    summary = f"still running after {order.rules.timeout_s:g} s, so it was stopped"
    trace_entry = position.trace_entry
    suspect = None
    if trace_entry is not None and now_s - trace_entry.begun_s >= order.rules.timeout_s / 2:
        suspect = position.suspect(summary, TaskTimeoutError.__name__, sure=True)
    return _make_failed_outcome(
        TaskTimeoutError,
        summary,
        position.describe(),
        format_attempt(node, order.display_attempt_id),
        "if this work needs more time, raise the limit for the job, as in Options(timeout_s=600), "
        "or for all jobs with MAX_TASK_TIMEOUT (environment variable MR_MAX_TASK_TIMEOUT, in "
        "seconds)",
        retry=True,
        suspect=suspect,
        record=_record_number_in_split(order, suspect),
    )


def describe_crash(
    order: StartAttempt, node: str, cause_of_exit: str, killed: bool, position: AttemptPosition
) -> Failed:
    """Return the outcome of an attempt whose worker process died.

    Args:
        cause_of_exit: a description of how the process exited.
        killed: whether the process received SIGKILL, in which case the current record may not be
            the cause.
    """
    summary = f"the worker process died: {cause_of_exit}"
    where = (position.describe(), format_attempt(node, order.display_attempt_id))
    # SIGILL means that this node's processor does not support an instruction.
    if "SIGILL" in cause_of_exit:
        return _make_failed_outcome(WorkerDiedError, summary, *where, retry=True, is_local=True)
    suspect = position.suspect(summary, WorkerDiedError.__name__, sure=not killed)
    # Try a suspected record on another node before it is skipped.
    is_local = suspect is not None and order.skipping is not None
    record = _record_number_in_split(order, suspect)
    return _make_failed_outcome(
        WorkerDiedError,
        summary,
        *where,
        retry=True,
        suspect=suspect,
        is_local=is_local,
        record=record,
    )


def plan_bad_record_search(
    order: StartAttempt, position: AttemptPosition, rest: Rest | None
) -> StartAttempt | None:
    """Return a follow-up attempt that finds the bad record, if the worker died within a batch.

    If the worker dies within a batch again, the batch boundaries have shifted, so the next search
    covers all records.

    Args:
        rest: the records that the attempt has already returned to its master.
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


def _record_number_in_split(order: StartAttempt, suspect: Suspect | None) -> int:
    """Return the suspect's record number within its split, for ``Failed.record``, or 0 if unknown.

    The number can be derived from the position of an item, but not from the position of a line.
    """
    split = order.work.split if isinstance(order.work, MapWork) else None
    if suspect is None or not isinstance(split, InlineItems | BlockItems | PartItems):
        return 0
    return suspect.position - (0 if is_keyed(split) else split.first_index or 0)


def describe_start_failure(order: StartAttempt, node: str, tries: int, reason: str) -> Failed:
    """Return the outcome of an attempt for which no worker process could be started."""
    summary = f"no worker process could be started in {tries} tries: {reason}"
    return _make_failed_outcome(
        JobError, summary, format_attempt(node, order.display_attempt_id), retry=True, is_local=True
    )


def describe_exception(
    error: BaseException, attempt: AttemptId, node: str, memory_mb_max: int = 0
) -> Failed:
    """Convert an attempt's unhandled exception to a ``Failed`` outcome."""
    where = format_attempt(node, attempt)
    if isinstance(error, MapReduceError):
        return to_failed_outcome(error, attempt, node)
    if not isinstance(error, Exception):
        summary = (
            f"user code raised {type(error).__name__}({error}), which is meant to end a program, "
            "not a task"
        )
        return _make_failed_outcome(UserCodeError, summary, where)
    if isinstance(error, MemoryError):
        release_frames(error)
        summary = "MemoryError: the task does not fit in memory"
        return _make_failed_outcome(
            UserCodeError, summary, where, get_memory_hint(memory_mb_max), retry=True
        )
    if isinstance(error, RecursionError):
        summary = f"RecursionError: {error}: a key, a value or a result is nested too deeply"
        return _make_failed_outcome(UserCodeError, summary, where)
    trace = "".join(traceback.format_exception(type(error), error, error.__traceback__))
    if classify(error) is Fault.NODE:
        limit = explain_limit(error)
        return _make_failed_outcome(
            JobError, format_error(error), where, limit, retry=True, is_local=True
        )
    return _make_failed_outcome(JobError, "an error in map-reduce itself", where, trace, retry=True)


def _make_failed_outcome(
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
