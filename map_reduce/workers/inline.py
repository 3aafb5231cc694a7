"""Runs attempts inside the script's process, for ``ServerInterface("inline")``.

The pool has no processes or threads of its own. It only queues attempts, and the thread that waits
for a job runs that job's attempts (``docs/decisions/0063-inline-is-a-pool.md``).
"""

from __future__ import annotations

import itertools
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from map_reduce.errors import FunctionError, Refused
from map_reduce.execution import inline
from map_reduce.execution.diagnostics.error_causes import is_interruption
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import assemble_functions
from map_reduce.job import Cache
from map_reduce.messages.local_files import OPEN_JOURNAL_FILE
from map_reduce.messages.work import (
    AttemptId,
    Failed,
    MapOutput,
    MapWork,
    Outcome,
    ReduceOutput,
    Running,
)
from map_reduce.pickling.job_functions import JobFunctions
from map_reduce.pickling.own_objects import TOKEN_BYTES, tracking_original_errors
from map_reduce.system.files import remove_tree, replace_file
from map_reduce.workers.attempts import add_started_call_count, find_call_status, run_order
from map_reduce.workers.call_channel import CallLink, CallStreamLink, ReplyLink
from map_reduce.workers.clean_up_log import CLEAN_UPS
from map_reduce.workers.crashes import describe_exception
from map_reduce.workers.frames import REPORT_INTERVAL_S
from map_reduce.workers.interface import (
    Assignment,
    OutputData,
    downloads_folder,
    entry_path,
    matches,
    output_path,
)

if TYPE_CHECKING:
    from map_reduce.execution.cache.state_guard import StateGuard


class InlineFunctions:
    """The script's original function objects, for use by inline attempts.

    Attempts can look them up by ``token`` for as long as this object is alive.
    """

    def __init__(self, functions: JobFunctions, cache: Cache | None) -> None:
        self.token = os.urandom(TOKEN_BYTES)
        self.loaded = assemble_functions(functions)
        self.guard: StateGuard | None = None
        # No guard is needed with an explicit cache version, because the cache key then ignores the
        # functions' variables.
        if cache is not None and cache.version is None:
            # Imported lazily, because few runs need it.
            from map_reduce.execution.cache import state_guard

            self.guard = state_guard.StateGuard(functions)


class InlinePool:
    """A ``NodePool`` whose attempts run in the threads that call :meth:`run_next`.

    Args:
        node: the node's name in error messages.
        scratch: a folder for the attempts' files.
    """

    slots = 1

    def __init__(self, node: str, scratch: Path) -> None:
        self._node = node
        self._scratch = scratch
        self._numbers = itertools.count()
        self._lent: weakref.WeakValueDictionary[bytes, InlineFunctions]
        self._lent = weakref.WeakValueDictionary()
        # The lock is reentrant, because the garbage collector can stop a loop at any time.
        self._lock = threading.RLock()
        self._kept: dict[str, InlineFunctions] = {}
        self._queued: list[Assignment] = []
        self._running: dict[Assignment, ProgressTracker] = {}
        self._listeners: list[tuple[str, Callable[[], None]]] = []
        self._started_jobs: set[str] = set()
        # State guards of the jobs that the script is waiting for, by job id.
        self._guards: dict[str, StateGuard] = {}
        self._is_closed = False

    def register_functions(self, functions: JobFunctions, cache: Cache | None) -> InlineFunctions:
        """Register a job's functions, so that a token can be sent instead of their pickle."""
        lent = InlineFunctions(functions, cache)
        self._lent[lent.token] = lent
        return lent

    def keep(self, job_id: str, lent: InlineFunctions) -> None:
        """Keep registered functions alive until the job is stopped."""
        with self._lock:
            self._kept[job_id] = lent

    @contextmanager
    def subscribe(self, job_id: str, wake: Callable[[], None]) -> Iterator[None]:
        """Call ``wake`` whenever an attempt of the job is queued. ``wake`` must not block."""
        listener = job_id, wake
        with self._lock:
            self._listeners.append(listener)
        try:
            yield
        finally:
            with self._lock:
                self._listeners.remove(listener)
            if (guard := self._guards.pop(job_id, None)) is not None:
                guard.end_wait()

    def run_next(self, job_id: str, unless: Callable[[], bool] = bool) -> bool:
        """Run the next queued attempt of a job or check in this thread. Return whether one ran.

        Nothing runs if another attempt of the job is running, or if ``unless()`` returns true.

        Raises:
            KeyboardInterrupt, SystemExit, BdbQuit: user code raised this exception, and the attempt
                failed.
        """
        with self._lock:
            task = next(_filter_by_job(self._queued, job_id), None)
            if task is None or any(_filter_by_job([*self._running], job_id)) or unless():
                return False
            self._queued.remove(task)
            self._running[task] = tracker = ProgressTracker()
            self._started_jobs.add(task.job.job_id)
        try:
            with task.supervised(), tracking_original_errors() as raised:
                outcome, output = self._run(task, tracker, raised)
        finally:
            with self._lock:
                del self._running[task]
        if not task.stopped:
            task.ended(outcome, output)
        for error in filter(_is_exit_exception, raised):
            raise error
        return True

    def clean_up(self, job_id: str) -> None:
        """Clean up after a job, as the exit of its worker processes normally would.

        Called by the thread that waits for the job.
        """
        with self._lock:
            self._started_jobs.discard(job_id)
            self._guards.pop(job_id, None)
        remove_tree(downloads_folder(self._scratch, job_id))
        try:
            inline.end_job(job_id)
        except FunctionError as error:
            CLEAN_UPS.add_ended(job_id, str(error))

    def submit(self, task: Assignment) -> None:
        with self._lock:
            if self._is_closed:
                raise Refused("the node is stopping and accepts no more tasks")
            task.number = next(self._numbers)
            self._queued.append(task)
            for job_id, wake in [*self._listeners]:
                if job_id == task.order.attempt.job_id:
                    wake()

    def stop(self, job_id: str, *further: str | int) -> None:
        """Cancel attempts. A running attempt is not interrupted, but its outcome is discarded."""
        with self._lock:
            for task in (*self._queued, *self._running):
                task.stopped |= matches(task.order.attempt, job_id, *further)
            self._queued = [task for task in self._queued if not task.stopped]
            for task, tracker in self._running.items():
                tracker.is_stopped = task.stopped
            if not further:
                self._kept.pop(job_id, None)

    def withdraw(self, attempt: AttemptId) -> bool:
        with self._lock:
            before = self._queued
            self._queued = [task for task in before if task.order.attempt != attempt]
            return len(self._queued) < len(before)

    def forget_outputs(self, prefixes: Sequence[str]) -> None:
        """Do nothing, because the node stores the outputs."""

    def expect(self, tasks: int | None = None) -> None:
        """Do nothing, because this pool has no processes to start."""

    def expect_pipelines(self) -> None:
        """Do nothing, because this pool has no processes to start."""

    def running(self) -> tuple[Running, ...]:
        with self._lock:
            return tuple(
                Running(task.order.attempt, tracker.records, tracker.bytes_in)
                for task, tracker in self._running.items()
                if not (task.stopped or task.is_check)
            )

    def busy(self) -> int:
        with self._lock:
            return len(self._queued) + len(self._running)

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            for task in (*self._queued, *self._running):
                self.stop(task.order.attempt.job_id)
            self._kept.clear()
        for job_id in [*self._started_jobs]:
            self.clean_up(job_id)

    def _run(
        self, task: Assignment, tracker: ProgressTracker, raised: list[BaseException]
    ) -> tuple[Outcome, OutputData]:
        began_s = time.monotonic()
        folder = task.folder(self._scratch)
        outcome: Outcome
        try:
            folder.mkdir()
            with inline.in_script(task.job.job_id):
                outcome, output = self._run_in_folder(folder, task, tracker)
        except BaseException as error:  # noqa: BLE001  every attempt must report an outcome
            raised.append(error)
            outcome = describe_exception(error, task.order.display_attempt_id, self._node)
            output = None
        finally:
            remove_tree(folder)
        if isinstance(outcome, MapOutput | ReduceOutput):
            counts = replace(outcome.counts, wall_s=max(0.0, time.monotonic() - began_s))
            outcome = replace(outcome, counts=counts)
        elif isinstance(outcome, Failed) and not (outcome.lost_sources or outcome.doubtful):
            outcome = replace(outcome, retry=False, is_local=False)
        return add_started_call_count(outcome, task.order, tracker), output

    def _run_in_folder(
        self, folder: Path, task: Assignment, tracker: ProgressTracker
    ) -> tuple[Outcome, OutputData]:
        rules = replace(task.order.rules, timeout_s=math.inf, memory_mb_max=0)
        order = replace(task.order, rules=rules)
        lent = self._find_functions(task)
        tracker.on_entry = partial(self._hand_over_entry, task)
        tracker.open_journal = entry_path(folder, task.number, OPEN_JOURNAL_FILE)
        tracker.request_cached_results = task.look_up
        if (replies := task.replies) is not None:
            replies.connect(partial(_forward_replies, replies, tracker))
        output = output_path(folder, task.number)
        link = task.calls
        answer = link.on_results if isinstance(link, CallStreamLink) else lambda answers: None
        if lent.guard is not None:
            self._guards[order.attempt.job_id] = lent.guard
            lent.guard.check()
        with _run_watcher_thread(task, tracker):
            outcome, data = run_order(
                order,
                task.local,
                output,
                tracker,
                lent.loaded,
                self._node,
                inline.create_gauge(),
                answer,
            )
        if isinstance(data, Path):
            replace_file(output, data := task.delivery_path(self._scratch))
        return outcome, data

    def _find_functions(self, task: Assignment) -> InlineFunctions:
        path = task.local.functions
        token = task.order.functions.inline if path is None else path.read_bytes()
        if (lent := self._lent.get(token)) is None:
            raise FunctionError(
                'the job belongs to another program, and ServerInterface("inline") runs only the '
                "functions of its own script"
            )
        return lent

    def _hand_over_entry(self, task: Assignment, name: str, path: Path) -> None:
        replace_file(path, kept := entry_path(self._scratch, task.number, name))
        task.made_entry(name, kept)


def _filter_by_job(tasks: Sequence[Assignment], job_id: str) -> Iterator[Assignment]:
    return (task for task in tasks if task.order.attempt.job_id == job_id)


@contextmanager
def _run_watcher_thread(task: Assignment, tracker: ProgressTracker) -> Iterator[None]:
    """Emulate a worker's watcher thread, if the attempt has call limits or a cache."""
    link, work = task.calls, task.order.work
    if link is None and not (isinstance(work, MapWork) and work.cache is not None):
        yield
        return
    has_ended = threading.Event()

    def watch() -> None:
        while not has_ended.wait(REPORT_INTERVAL_S):
            tracker.window.end_partial_output_if_due(time.monotonic())
            if link is not None and (status := find_call_status(tracker)) is not None:
                link.record_status(status)

    if link is not None:
        link.connect(pass_on := partial(_forward_to_attempt, link, tracker, threading.Lock()))
        pass_on()
    thread = threading.Thread(target=watch, name="map-reduce-watcher", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def _forward_to_attempt(link: CallLink, tracker: ProgressTracker, lock: threading.Lock) -> None:
    """Forward pending quotas, lookup replies and items from the node to a running attempt.

    Several of the node's threads call this function.
    """
    with lock:
        if (latest := link.take()) is not None:
            tracker.update_quota(latest[0])
        _forward_replies(link, tracker)
        if isinstance(link, CallStreamLink):
            link.end_if_idle()
            while link.feeds:
                tracker.inbox.put(link.feeds.popleft())


def _forward_replies(link: ReplyLink, tracker: ProgressTracker) -> None:
    while link.reply_parts:
        tracker.reply_parts.put(link.reply_parts.popleft())


def _is_exit_exception(error: BaseException) -> bool:
    return isinstance(error, SystemExit) or is_interruption(error)
