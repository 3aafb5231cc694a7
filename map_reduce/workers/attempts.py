"""Helpers for running an attempt, shared by worker processes and the inline pool."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from map_reduce.execution.attempt import run_attempt
from map_reduce.execution.shuffle.memory import MemoryGauge
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.call_streams import CallStreamResults
from map_reduce.messages.calls import CallStatus
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.names import get_checked_job_id
from map_reduce.messages.work import Failed, LaneWork, MapOutput, MapWork, Outcome, StartAttempt
from map_reduce.util.running_task import DOWNLOADS
from map_reduce.workers.interface import OutputData, downloads_folder


def run_order(
    order: StartAttempt,
    local: LocalInput,
    output: Path,
    tracker: ProgressTracker,
    functions: LoadedFunctions,
    node: str,
    gauge: MemoryGauge,
    answer: Callable[[CallStreamResults], None],
) -> tuple[Outcome, OutputData]:
    """Run a task or a call stream. See ``run_attempt`` and ``run_call_stream`` for the
    arguments."""
    arguments = order, local, output, tracker, functions, node
    if isinstance(order.work, LaneWork):
        # Imported lazily, because jobs do not need it.
        from map_reduce.execution.loops.call_stream import run_call_stream

        return run_call_stream(*arguments, answer), None
    small = bytearray()
    folder = downloads_folder(output.parents[1], get_checked_job_id(order.attempt.job_id))
    # With the worker_user setting, a worker can write only to its own folder.
    token = DOWNLOADS.set(folder if os.access(folder.parent, os.W_OK) else None)
    try:
        outcome, path = run_attempt(*arguments, gauge, small)
    finally:
        DOWNLOADS.reset(token)
    is_small = path is None and isinstance(outcome, MapOutput) and outcome.kept is None
    return outcome, bytes(small) if is_small else path


def find_call_status(tracker: ProgressTracker) -> CallStatus | None:
    """Return an attempt's call status. Before the first call, it contains only the quota."""
    latest = tracker.allowance
    status = tracker.call_status()
    return CallStatus(latest[0]) if status is None and latest is not None else status


def add_started_call_count(
    outcome: Outcome, order: StartAttempt, tracker: ProgressTracker
) -> Outcome:
    """Add the number of started calls to the outcome of a failed attempt that has call limits."""
    has_calls = isinstance(order.work, MapWork | LaneWork) and order.work.calls is not None
    if not (has_calls and isinstance(outcome, Failed)):
        return outcome
    status = tracker.call_status()
    return replace(outcome, calls_started=status.started if status else 0)
