"""Makes one call of a user's function within its time limit: in a thread, or on the event loop."""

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
from map_reduce.execution.shuffle.serialization import read_iterator
from map_reduce.util.record_clock import using_clock_pause

ResultOrError = tuple[Any, BaseException | None]
"""What a call has returned, or raised."""

_Outcome = asyncio.Future[ResultOrError]

CHECK_S_MIN, CHECK_S_MAX = 0.005, 10.0
"""The bounds of the time until the clocks of running calls are checked."""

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
        self.is_over = False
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


class _RunningCalls:
    """Gives each call a future for its outcome, which is an error if its time is over first. All
    calls share one timer, since one for each would cost more than a quick call."""

    def __init__(self) -> None:
        self._clocks: dict[_Outcome, _CallClock] = {}
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, clock: _CallClock) -> _Outcome:
        outcome: _Outcome = asyncio.get_running_loop().create_future()
        self._clocks[outcome] = clock
        self._check_within(outcome.get_loop(), clock.left_s)
        return outcome

    def conclude(self, outcome: _Outcome, returned: ResultOrError) -> None:
        """Take what a call has returned or raised, unless it was given up."""
        self._clocks.pop(outcome, None)
        if not outcome.done():
            outcome.set_result(returned)

    def _check_within(self, loop: asyncio.AbstractEventLoop, left_s: float) -> None:
        due_s = loop.time() + min(max(left_s, CHECK_S_MIN), CHECK_S_MAX)
        if self._timer is None or due_s < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = loop.call_at(due_s, self._check_clocks, context=contextvars.Context())

    def _check_clocks(self) -> None:
        self._timer = None
        for outcome, clock in [*self._clocks.items()]:
            if (left_s := clock.left_s) > 0 and not outcome.done():
                self._check_within(outcome.get_loop(), left_s)
                continue
            clock.is_over = True
            text = (
                f"still running after {clock.limit_s:g} s; if a call needs more time, raise the "
                "limit, as in Options(timeout_s=600)"
            )
            self.conclude(outcome, (None, CallTimeoutError(text)))


class Invoker:
    """Calls functions for one worker.

    Args:
        is_serial: whether all calls come one after another. They then get the same thread, since
            some objects belong to the thread that has made them.
    """

    def __init__(self, *, is_serial: bool) -> None:
        self._called_s = 0.0
        self._threads_max = 1 if is_serial else CONCURRENCY_MAX
        self._threads = ThreadPoolExecutor(self._threads_max, "call")
        self._running = _RunningCalls()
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
                return await self._await_in_task(functools.partial(function, *arguments), clock)
            outcome = self._running.begin(clock)
            try:
                run = contextvars.copy_context().run
                self._threads.submit(run, self._call_in_thread, function, arguments, outcome)
            except RuntimeError as error:  # no further thread can be started
                self._running.conclude(outcome, (None, error))
            result, _ = returned = await outcome
            if clock.is_over:  # nothing can stop a thread, so later calls need others
                self._threads.shutdown(wait=False)
                self._threads = ThreadPoolExecutor(self._threads_max, "call")
            if inspect.isawaitable(result) or inspect.isasyncgen(result):
                return await self._await_in_task(lambda: result, clock)
            return returned

    def _call_in_thread(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], outcome: _Outcome
    ) -> None:
        if outcome.done():  # it was given up while it waited for this thread
            return
        began_s = time.perf_counter()
        try:
            self._returned.append((outcome, (read_iterator(function(*arguments)), None)))
        except BaseException as error:  # noqa: BLE001  it is the outcome of the record
            self._returned.append((outcome, (None, error)))
        self._count_time(began_s)
        if not self._has_woken_loop:  # calls that end together share one wake-up
            self._has_woken_loop = True
            outcome.get_loop().call_soon_threadsafe(self._take_returned)

    def _count_time(self, began_s: float) -> None:
        took_s = time.perf_counter() - began_s
        self._called_s += took_s

    def take_called_s(self) -> float:
        """Return about how long the calls took that have ended since this was last asked."""
        called_s = self._called_s
        self._called_s -= called_s
        return called_s

    def _take_returned(self) -> None:
        self._has_woken_loop = False
        while self._returned:
            self._running.conclude(*self._returned.popleft())

    async def _await_in_task(self, begin: Callable[[], Any], clock: _CallClock) -> ResultOrError:
        """Await what ``begin`` returns in a task of its own, since it can ignore a cancellation."""
        outcome = self._running.begin(clock)
        task = asyncio.ensure_future(self._conclude_awaited(begin, outcome))
        try:
            return await outcome
        finally:
            task.cancel()

    async def _conclude_awaited(self, begin: Callable[[], Any], outcome: _Outcome) -> None:
        began_s = time.perf_counter()
        try:
            result = begin()
            if inspect.isawaitable(result):
                result = await result
            if inspect.isasyncgen(result):
                result = [item async for item in result]
            self._running.conclude(outcome, (read_iterator(result), None))
        except BaseException as error:  # noqa: BLE001  it is the outcome of the record
            self._running.conclude(outcome, (None, error))
        self._count_time(began_s)
