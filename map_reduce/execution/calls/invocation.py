"""Makes one call of a user's function within its time limit: in a thread, or on the event loop."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import threading
import time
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
        self._limit_s = limit_s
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
        return self._limit_s - (0.0 if self._pauses else time.monotonic() - self._since_s)


class Invoker:
    """Calls functions for one worker.

    Args:
        is_serial: whether all calls come one after another. They then get the same thread, since
            some objects belong to the thread that has made them.
    """

    def __init__(self, *, is_serial: bool) -> None:
        self._threads_max = 1 if is_serial else CONCURRENCY_MAX
        self._threads = ThreadPoolExecutor(self._threads_max, "call")

    async def call(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], timeout_s: float
    ) -> ResultOrError:
        """Call a function in a copy of the current context. Iterators in place of its result
        become lists."""
        clock = _CallClock(timeout_s)
        with using_clock_pause(clock.paused):
            running = asyncio.ensure_future(self._call(function, arguments))
        try:
            while not running.done() and (left_s := clock.left_s) > 0:
                await asyncio.wait([running], timeout=left_s)
            if running.done():
                return running.result()
        finally:
            running.cancel()
        if not is_async(function):  # nothing can stop a thread, so later calls need others
            self._threads.shutdown(wait=False)
            self._threads = ThreadPoolExecutor(self._threads_max, "call")
        return None, CallTimeoutError(
            f"still running after {timeout_s:g} s; if a call needs more time, raise the limit, as "
            "in Options(timeout_s=600)"
        )

    async def _call(
        self, function: Callable[..., Any], arguments: tuple[Any, ...]
    ) -> ResultOrError:
        try:
            if is_async(function):
                result = function(*arguments)
            else:
                run = contextvars.copy_context().run
                future = self._threads.submit(run, _call_in_thread, function, arguments)
                result, error = await asyncio.wrap_future(future)
                if error is not None:
                    return None, error
            if inspect.isawaitable(result):
                result = await result
            if inspect.isasyncgen(result):
                result = [item async for item in result]
            return read_iterator(result), None
        except BaseException as error:  # noqa: BLE001  it is the outcome of the record
            return None, error


def _call_in_thread(function: Callable[..., Any], arguments: tuple[Any, ...]) -> ResultOrError:
    try:
        return read_iterator(function(*arguments)), None
    except BaseException as error:  # noqa: BLE001  a future would add its frames to the traceback
        return None, error
