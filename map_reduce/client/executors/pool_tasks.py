"""Passes the tasks of a ``Pool`` to a dispatcher, and their outcomes to the result objects.

A task is a single call, or a chunk of a map. Tasks are pickled in the caller's thread, except for
``imap``, whose input can block or be infinite. Each ``imap`` has a *feeder*: a thread that reads
slightly ahead of the workers. The dispatcher stays open until the last feeder has exited.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import multiprocessing.pool
import threading
import traceback
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from map_reduce.client.executors.dispatch import CallDispatcher
from map_reduce.client.executors.executor import ClusterExecutor, check_call_options, get_call_kind
from map_reduce.client.executors.pool_arguments import CALLER_WAITS, PoolArguments
from map_reduce.client.executors.pool_pickling import PoolCallSerializer
from map_reduce.client.executors.pool_warnings import PoolWarnings
from map_reduce.client.executors.queued_calls import CallRange, unpickle_outcome
from map_reduce.client.loops.context import LoopContext
from map_reduce.client.reporting.streams import (
    suppress_output_errors,
)
from map_reduce.client.reporting.tracebacks import WorkerTraceback
from map_reduce.errors import JobCancelledError, UserCodeError
from map_reduce.execution.loops.submitted_calls import (
    UNPICKLABLE_RESULT,
    CallOutcome,
    count_call_bytes,
    run_chunk,
)
from map_reduce.job import Options
from map_reduce.pickling.module_loader import extract_import_loop_error
from map_reduce.pickling.ownership import find_import_site
from map_reduce.system import signals
from map_reduce.util.deferred_signals import deferred_signals
from map_reduce.util.user_warnings import warn

AHEAD_PER_WORKER = 2
"""Number of tasks per worker that an ``imap`` feeder reads ahead."""
AHEAD_BYTES = 1 << 20
"""Number of bytes of tasks that an ``imap`` feeder reads ahead beyond ``AHEAD_PER_WORKER``."""

TASK_BYTES = 1 << 10
"""Approximate memory overhead of a queued task, in addition to its pickle."""

PoolTask = tuple[int, int, Callable[..., Any], Any, Any]
"""A tuple of the result object's key, the task's index, and its function, args and kwargs."""

# Typed as Any, because the module's type stubs contain only its public names.
_standard: Any = multiprocessing.pool


class PoolTasks:
    """Replaces the standard pool's task queue, handler threads and processes.

    Attributes:
        results: the unfinished result objects, which add and remove themselves.
        owned: resources that are released when the pool has shut down.
    """

    def __init__(self, context: LoopContext, pool: PoolArguments, options: Options | None) -> None:
        session = context.session
        session.check_usable()
        slots = session.count_slots()
        self.workers = pool.workers_max or slots
        self.warnings = PoolWarnings()
        context = context._replace(show_progress=False, report_level=logging.DEBUG)
        options = check_call_options(options, "Pool")
        # Inline mode uses the script's own functions and globals directly.
        if session.inline is not None:
            self._executor = ClusterExecutor(context, options, "Pool", pool)
            self._packer = self._executor._packer
            self._dispatcher = self._executor._dispatcher
        else:
            self._packer = packer = PoolCallSerializer(session, options, pool)
            if self.workers > slots:
                warn(
                    f"only {slots} of the pool's {self.workers} processes can run at a time, "
                    "because there are no more slots, so calls that wait for each other can hang. "
                    "Omit the number of processes to use all slots"
                )
            self._dispatcher = CallDispatcher(context, packer.job, pool._replace(prints_here=True))
        self._dispatcher.serves_pool = True
        self.results: dict[int, Any] = {}
        self.is_terminated = False
        self.changed = signals.Condition()
        # The number of active task sources: the pool while it is open, and each of its feeders.
        self._sources = 1
        self._ending = signals.RLock()
        self.owned = contextlib.ExitStack()
        # Drop the packer at shutdown, because it keeps the snapshot of the script's globals alive.
        self.owned.callback(delattr, self, "_packer")
        self.owned.callback(atexit.unregister, atexit.register(self.terminate))

    def put(self, entry: tuple[Iterable[PoolTask], Callable[[int], None] | None]) -> None:
        """Accept the tasks of one result object.

        For ``imap``, the entry includes a callback that must be called with the number of tasks.
        The result object's event or condition is replaced with one that is safe to interrupt.
        """
        tasks, set_length = entry
        recipient = _ResultRecipient(self)
        if set_length is None:
            for task in tasks:
                key, number = task[:2]
                if number == 0 and key in self.results:
                    self.results[key]._event = signals.InterruptibleEvent()
                if recipient.submit_error is None:
                    self._submit(recipient, task)
                else:
                    # The map will fail anyway, and diagnosing each failure separately is slow.
                    recipient.take(number, [recipient.submit_error])
            return
        set_length.__self__._cond = signals.Condition()  # type: ignore[attr-defined]
        with self.changed, deferred_signals:
            self._sources += 1
            self._dispatcher.submitted.open_inputs += 1
            threading.Thread(
                target=self._feed, args=(recipient, *entry), name="map-reduce-imap", daemon=True
            ).start()

    def prepare_imap(self, function: Callable[..., Any]) -> None:
        """Bundle the function now if this thread is importing a module.

        A feeder would block on that module's import lock, and could not detect that the workers
        repeat the import endlessly.
        """
        if find_import_site() is None:
            return
        try:
            self._packer.pack((function, (), {}))
        except Exception as error:
            # Any other error occurs again for each task, and becomes its result.
            if extract_import_loop_error(str(error)):
                raise

    def close(self) -> None:
        """Record that the pool, or one of its feeders, will submit no more tasks."""
        with self.changed:
            self._sources -= 1
            if not (self._sources or self.is_terminated):
                self._dispatcher.close()
                self.changed.notify_all()
                # Starting a thread fails while the script is exiting, but the exit also stops the
                # pool.
                with contextlib.suppress(RuntimeError):
                    threading.Thread(target=self.join, name="map-reduce-close", daemon=True).start()

    def terminate(self) -> None:
        """Stop all calls. As in the standard pool, their results never become ready."""
        with self.changed:
            self.is_terminated = True
            self.changed.notify_all()
        self._dispatcher.abort()
        # A callback runs in one of the dispatcher's threads, which cannot join itself.
        if not self._dispatcher.in_dispatcher_thread:
            self.join()

    def join(self) -> None:
        with self.changed:
            self.changed.wait_for(lambda: self.is_terminated or not self._sources)
        self._dispatcher.wait()
        with self._ending:
            self.owned.close()

    def check_clean_up(self) -> None:
        self._dispatcher.check_clean_up()

    def _feed(
        self,
        recipient: _ResultRecipient,
        tasks: Iterable[PoolTask],
        set_length: Callable[[int], None],
    ) -> None:
        count = 0
        try:
            for count, task in enumerate(tasks, 1):
                is_rejected = not self._dispatcher.is_open
                size_bytes = TASK_BYTES + self._submit(recipient, task)
                ahead = AHEAD_PER_WORKER * self.workers + AHEAD_BYTES // size_bytes
                with self.changed:
                    while count - recipient.answered > ahead and not self.is_terminated:
                        self.changed.wait()
                if self.is_terminated:
                    return
                # Stop reading, because the input may be infinite. This task's result has the error.
                if is_rejected:
                    break
            set_length(count)
        finally:
            with self.changed:
                self._dispatcher.submitted.open_inputs -= 1
            self.close()

    def _submit(self, recipient: _ResultRecipient, task: PoolTask) -> int:
        """Queue a task and return its size in bytes. If that fails, set the error as its result."""
        key, number, function, arguments, keywords = task
        recipient.key = key
        recipient.waits_for_all = isinstance(self.results.get(key), _standard.MapResult)
        spreads = function is _standard.starmapstar
        if spreads or function is _standard.mapstar:
            [(function, items)] = arguments
            arguments = function, [*items], spreads
            function = run_chunk
        try:
            # The standard pool submits this function if reading the input has raised an exception.
            if function is _standard._helper_reraises_exception:
                function(*arguments)
            unpacked = function, tuple(arguments), dict(keywords)
            call, needs = self._packer.pack(unpacked)
            is_chunk = function is run_chunk
            calls = CallRange(recipient, number, [call], len(arguments[1]) if is_chunk else 1)
            self._dispatcher.add(
                calls, needs, get_call_kind(arguments[0] if is_chunk else function)
            )
        except Exception as error:  # noqa: BLE001  the error becomes the task's result
            recipient.submit_error = error
            recipient.take(number, [error])
            return 0
        return count_call_bytes(call) + sum(
            len(part.data) for part in needs.shared[needs.bundle_files :]
        )


class _ResultRecipient:
    """Delivers outcomes to the pool's result object for ``key``, which then runs the callbacks."""

    allows_long_batches = True
    waits_for_all: bool
    key: int
    submit_error: Exception | None = None
    """The error that prevented one of the result object's tasks from being sent, if any."""

    def __init__(self, tasks: PoolTasks) -> None:
        self.answered = 0
        self._tasks = tasks
        self._is_awaited = CALLER_WAITS.get()
        # A lock is needed because a task that cannot be sent is failed in the caller's thread.
        self._lock = threading.Lock()

    def mark_running(self) -> bool:
        return True

    def cancel(self, first: int, count: int) -> None:
        self.take(first, [JobCancelledError("the server of the pool was closed")] * count)

    def take(self, first: int, outcomes: Sequence[CallOutcome | BaseException]) -> None:
        with self._lock:
            for number, outcome in enumerate(outcomes, first):
                result = self._tasks.results.get(self.key)
                if result is not None and not self._tasks.is_terminated:
                    self._set_outcome(result, number, outcome)
        with self._tasks.changed:
            self.answered += len(outcomes)
            self._tasks.changed.notify_all()

    def _set_outcome(self, result: Any, number: int, outcome: CallOutcome | BaseException) -> None:
        value, is_error = unpickle_outcome(outcome)
        if is_error and isinstance(cause := value.__cause__, WorkerTraceback):
            if isinstance(value, UserCodeError) and str(value).startswith(UNPICKLABLE_RESULT):
                value = _standard.MaybeEncodingError(value, ...)
            object.__setattr__(value, "__cause__", _standard.RemoteTraceback(str(cause)))
        # Many programs never read the results of asynchronous calls.
        if is_error and not (self._is_awaited or getattr(result, "_error_callback", None)):
            self._tasks.warnings.report_failure(value)
        try:
            result._set(number, (not is_error, value))
        except (Exception, SystemExit) as error:  # noqa: BLE001  a callback can raise anything
            # Print the error, because programs that use callbacks rarely read the result.
            with suppress_output_errors():
                traceback.print_exc()
            result._error_callback = None
            _standard.ApplyResult._set(result, number, (False, error))
