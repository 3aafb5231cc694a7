"""Makes one call of a user's function within its time limit: in a thread, or on the event loop."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

from map_reduce.calls import CONCURRENCY_MAX, is_async
from map_reduce.errors import TaskTimeoutError
from map_reduce.execution.shuffle.serialization import read_iterator
from map_reduce.util.record_clock import using_clock_pause

ResultOrError = tuple[Any, BaseException | None]
"""What a call has returned, or raised."""

_loop_lock = threading.Lock()


class CallTimeoutError(TaskTimeoutError, TimeoutError):
    """A call has exceeded the time limit for a record. ``Retry(on=OSError)`` covers it."""


def get_event_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop of this process's calls, which runs in a thread of its own."""
    with _loop_lock:
        return _start_event_loop()


@functools.cache
def _start_event_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=_run_forever, args=(loop,), name="calls", daemon=True).start()
    return loop


def _run_forever(loop: asyncio.AbstractEventLoop) -> None:
    while True:
        # From a task, these two also end the loop. Whoever awaits that task still gets them.
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()


class _CallClock:
    """Measures the time of a call, without its waits for the set-up of its worker."""

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s
        self._since_s = time.monotonic()
        self._pauses: list[None] = []

    @contextmanager
    def paused(self) -> Iterator[None]:
        self._pauses.append(None)
        began_s = time.monotonic()
        try:
            yield
        finally:
            self._since_s += time.monotonic() - began_s
            self._pauses.pop()

    @property
    def left_s(self) -> float:
        return self.limit_s - (0.0 if self._pauses else time.monotonic() - self._since_s)


class _Outcome:
    """Its ``future`` gets what a call returns or raises, or an error if its time is over first."""

    def __init__(self, clock: _CallClock) -> None:
        self.future: asyncio.Future[ResultOrError] = asyncio.get_running_loop().create_future()
        self.is_overdue = False
        self._clock = clock
        self._timer: asyncio.TimerHandle | None = None
        if clock.limit_s < math.inf:
            self._set_timer()

    def conclude(self, returned: ResultOrError) -> None:
        """Take the outcome, unless the call was given up."""
        if self._timer is not None:
            self._timer.cancel()
        if not self.future.done():
            self.future.set_result(returned)

    def _set_timer(self) -> None:
        self._timer = self.future.get_loop().call_later(self._clock.left_s, self._check_clock)

    def _check_clock(self) -> None:
        if self.future.done():
            return
        if self._clock.left_s > 0:  # it was paused
            self._set_timer()
            return
        self.is_overdue = True
        text = (
            f"still running after {self._clock.limit_s:g} s; if a call needs more time, raise the "
            "limit, as in Options(timeout_s=600)"
        )
        self.conclude((None, CallTimeoutError(text)))


class Invoker:
    """Calls functions for one worker.

    Args:
        is_serial: whether all calls come one after another. They then get the same thread, since
            some objects belong to the thread that has made them.
    """

    def __init__(self, *, is_serial: bool) -> None:
        self._threads_max = 1 if is_serial else CONCURRENCY_MAX
        self._threads = ThreadPoolExecutor(self._threads_max, "call")
        self._returned: deque[tuple[_Outcome, ResultOrError]] = deque()  # by threads
        self._has_woken_loop = False
        self._function: object = None  # of the latest call
        self._is_async = False

    async def call(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], timeout_s: float
    ) -> ResultOrError:
        """Call a function in a copy of the current context. Iterators in place of its result
        become lists."""
        if function is not self._function:
            self._function, self._is_async = function, is_async(function)
        clock = _CallClock(timeout_s)
        with using_clock_pause(clock.paused):
            if self._is_async:
                return await _await_in_task(functools.partial(function, *arguments), clock)
            outcome = _Outcome(clock)
            try:
                run = contextvars.copy_context().run
                self._threads.submit(run, self._call_in_thread, function, arguments, outcome)
            except RuntimeError as error:  # no further thread can be started
                outcome.conclude((None, error))
            result, _ = returned = await outcome.future
            if outcome.is_overdue:  # nothing can stop a thread, so later calls need others
                self._threads.shutdown(wait=False)
                self._threads = ThreadPoolExecutor(self._threads_max, "call")
            if inspect.isawaitable(result) or inspect.isasyncgen(result):
                return await _await_in_task(lambda: result, clock)
            return returned

    def _call_in_thread(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], outcome: _Outcome
    ) -> None:
        if outcome.future.done():  # it was given up while it waited for this thread
            return
        try:
            self._returned.append((outcome, (read_iterator(function(*arguments)), None)))
        except BaseException as error:  # noqa: BLE001  it is the outcome of the record
            self._returned.append((outcome, (None, error)))
        if not self._has_woken_loop:  # calls that end together share one wake-up
            self._has_woken_loop = True
            outcome.future.get_loop().call_soon_threadsafe(self._take_returned)

    def _take_returned(self) -> None:
        self._has_woken_loop = False
        while self._returned:
            outcome, returned = self._returned.popleft()
            outcome.conclude(returned)


async def _await_in_task(begin: Callable[[], Any], clock: _CallClock) -> ResultOrError:
    """Await what ``begin`` returns. It gets its own task, since it can ignore a cancellation."""
    outcome = _Outcome(clock)
    task = asyncio.ensure_future(_conclude_awaited(begin, outcome))
    try:
        return await outcome.future
    finally:
        task.cancel()


async def _conclude_awaited(begin: Callable[[], Any], outcome: _Outcome) -> None:
    try:
        result = begin()
        if inspect.isawaitable(result):
            result = await result
        if inspect.isasyncgen(result):
            result = [item async for item in result]
        outcome.conclude((read_iterator(result), None))
    except BaseException as error:  # noqa: BLE001  it is the outcome of the record
        outcome.conclude((None, error))
