"""Runs a single call of a user's function with a timeout, in a thread or on the event loop."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

from map_reduce.calls import CONCURRENCY_MAX, is_async
from map_reduce.errors import TaskTimeoutError
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.operations.item_watch import watch_generator
from map_reduce.execution.shuffle.serialization import read_iterator
from map_reduce.pickling.process_settings import prepare_thread
from map_reduce.pickling.working_folder import restore_folder
from map_reduce.util.record_clock import using_clock_pause

ResultOrError = tuple[Any, BaseException | None]
"""The outcome of a call: ``(result, None)`` if it returned, or ``(None, error)`` if it raised."""

_Outcome = asyncio.Future[ResultOrError]

CHECK_S_MIN, CHECK_S_MAX = 0.005, 10.0
"""Minimum and maximum delay before running calls are checked for timeouts."""

_loop_lock = threading.Lock()


def read_result(result: Any) -> Any:
    """Return a call's result, with an iterator replaced by its items."""
    return read_iterator(watch_generator(result, "the function"))


class CallTimeoutError(TaskTimeoutError, TimeoutError):
    """Raised when a call exceeds the timeout for a record. ``Retry(on=OSError)`` retries it."""


def get_event_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop for this process's calls, which runs in a dedicated thread."""
    with _loop_lock:
        return _start_event_loop()


@functools.cache
def _start_event_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=_run_forever, args=(loop,), name="calls", daemon=True).start()
    return loop


def _run_forever(loop: asyncio.AbstractEventLoop) -> None:
    prepare_thread()
    while True:
        # asyncio stops the event loop if a task raises SystemExit or KeyboardInterrupt, so restart
        # the loop. Any code that awaits the task still receives the exception.
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()


class _CallClock:
    """Measures the duration of a call, excluding the time that it waits for its worker's set-up."""

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s
        self._since_s = time.monotonic()
        self.is_over = False
        self._pauses: list[None] = []

    @contextmanager
    def paused(self) -> Iterator[None]:
        self._pauses.append(None)
        paused_s = time.monotonic()
        try:
            yield
        finally:
            self._since_s += time.monotonic() - paused_s
            self._pauses.pop()

    @property
    def remaining_s(self) -> float:
        return self.limit_s - (0.0 if self._pauses else time.monotonic() - self._since_s)


class _RunningCalls:
    """Tracks a future for each running call, and completes it with an error if the call times out.

    All calls share one timer, because a timer per call would cost more than a fast call itself.
    """

    def __init__(self) -> None:
        self._clocks: dict[_Outcome, _CallClock] = {}
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, clock: _CallClock) -> _Outcome:
        outcome: _Outcome = asyncio.get_running_loop().create_future()
        self._clocks[outcome] = clock
        self._schedule_timeout_check(outcome.get_loop(), clock.remaining_s)
        return outcome

    def conclude(self, outcome: _Outcome, returned: ResultOrError) -> None:
        """Set the outcome of a call, unless the call has already timed out or been cancelled."""
        self._clocks.pop(outcome, None)
        if not outcome.done():
            outcome.set_result(returned)

    def _schedule_timeout_check(self, loop: asyncio.AbstractEventLoop, left_s: float) -> None:
        due_s = loop.time() + min(max(left_s, CHECK_S_MIN), CHECK_S_MAX)
        if self._timer is None or due_s < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = loop.call_at(due_s, self._check_clocks, context=contextvars.Context())

    def _check_clocks(self) -> None:
        self._timer = None
        for outcome, clock in [*self._clocks.items()]:
            if (left_s := clock.remaining_s) > 0 and not outcome.done():
                self._schedule_timeout_check(outcome.get_loop(), left_s)
                continue
            clock.is_over = True
            text = (
                f"still running after {clock.limit_s:g} s; if a call needs more time, raise the "
                "limit, as in Options(timeout_s=600)"
            )
            self.conclude(outcome, (None, CallTimeoutError(text)))


class Invoker:
    """Runs a worker's calls of the user's function, in a thread pool or on the event loop.

    Args:
        is_serial: whether calls never overlap. They then all run in the same thread, because some
            objects can be used only by the thread that created them.
    """

    def __init__(self, *, is_serial: bool) -> None:
        self._called_s = 0.0
        self._threads_max = 1 if is_serial else CONCURRENCY_MAX
        self._threads = ThreadPoolExecutor(self._threads_max, "call", prepare_thread)
        self._running = _RunningCalls()
        # The outcomes that the threads have produced and the event loop has not yet collected.
        self._returned: deque[tuple[_Outcome, ResultOrError]] = deque()
        self._has_woken_loop = False
        # The most recently called function, and whether it is asynchronous.
        self._function: object = None
        self._is_async = False

    async def call(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], timeout_s: float
    ) -> ResultOrError:
        """Call a function in a copy of the current context. An iterator result becomes a list."""
        if function is not self._function:
            self._function = function
            self._is_async = is_async(function)
        clock = _CallClock(timeout_s)
        with using_clock_pause(clock.paused, is_timeout=True):
            if self._is_async:
                return await self._await_in_task(functools.partial(function, *arguments), clock)
            outcome = self._running.begin(clock)
            try:
                run = contextvars.copy_context().run
                self._threads.submit(run, self._call_in_thread, function, arguments, outcome)
            except RuntimeError as error:
                # The process cannot start another thread.
                self._running.conclude(outcome, (None, error))
            result, _ = returned = await outcome
            # A thread that has timed out cannot be stopped, so later calls need a new pool.
            if clock.is_over:
                self._threads.shutdown(wait=False)
                self._threads = ThreadPoolExecutor(self._threads_max, "call", prepare_thread)
            if inspect.isawaitable(result) or inspect.isasyncgen(result):
                return await self._await_in_task(lambda: result, clock)
            return returned

    def _call_in_thread(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], outcome: _Outcome
    ) -> None:
        # The call timed out or was cancelled while it was waiting for this thread.
        if outcome.done():
            return
        HEALTH.watch_thread()
        began_s = time.perf_counter()
        try:
            self._returned.append((outcome, (read_result(function(*arguments)), None)))
        except BaseException as error:  # noqa: BLE001  any error becomes the record's outcome
            # Concurrent calls share the working folder, and so does a call that has timed out.
            if self._threads_max == 1 and not outcome.done():
                restore_folder(error)
            self._returned.append((outcome, (None, error)))
        self._add_call_duration(began_s)
        # Calls that finish at about the same time share one wake-up of the event loop.
        if not self._has_woken_loop:
            self._has_woken_loop = True
            outcome.get_loop().call_soon_threadsafe(self._drain_finished_calls)

    def _add_call_duration(self, began_s: float) -> None:
        took_s = time.perf_counter() - began_s
        self._called_s += took_s

    def take_call_duration_s(self) -> float:
        """Return the approximate total duration of the calls that finished since the last query."""
        called_s = self._called_s
        self._called_s -= called_s
        return called_s

    def _drain_finished_calls(self) -> None:
        self._has_woken_loop = False
        while self._returned:
            self._running.conclude(*self._returned.popleft())

    async def _await_in_task(self, begin: Callable[[], Any], clock: _CallClock) -> ResultOrError:
        """Await the result of ``begin`` in a separate task, because it can ignore cancellation."""
        outcome = self._running.begin(clock)
        task = asyncio.ensure_future(self._finish_async_call(begin, outcome))
        try:
            return await outcome
        finally:
            task.cancel()

    async def _finish_async_call(self, begin: Callable[[], Any], outcome: _Outcome) -> None:
        began_s = time.perf_counter()
        try:
            result = begin()
            if inspect.isawaitable(result):
                result = await result
            if inspect.isasyncgen(result):
                result = [item async for item in result]
            self._running.conclude(outcome, (read_result(result), None))
        except BaseException as error:  # noqa: BLE001  any error becomes the record's outcome
            self._running.conclude(outcome, (None, error))
        self._add_call_duration(began_s)
