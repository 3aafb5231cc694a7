"""Runs calls with call limits in inline mode, where they must run in the attempt's own thread.

The event loop still decides when a call starts and whether it is retried. However, it passes each
call to the attempt's thread, which is waiting for the outcome anyway. No event loop runs in that
thread during a synchronous call, so the function can do anything that it could in a ``for`` loop.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any

from map_reduce.execution.calls.invocation import ResultOrError, read_result
from map_reduce.execution.diagnostics.error_causes import is_inline_interruption
from map_reduce.system import signals
from map_reduce.system.clocks import unpatched_monotonic
from map_reduce.util.blocking import BlockingCaller
from map_reduce.util.deferred_signals import deferred_signals
from map_reduce.util.job_local import JobLocal

_caller = JobLocal(BlockingCaller, BlockingCaller.close)
"""Runs all ``async def`` functions of an inline job on one event loop, as a worker does."""


class _RealTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose timers fire even if a test has frozen ``time.monotonic``."""

    def time(self) -> float:
        return unpatched_monotonic()


@contextmanager
def temporary_event_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """Run an event loop in a background thread, and shut both down after the ``with`` block."""
    with closing(_RealTimeLoop()) as loop, ExitStack() as stack:
        thread = threading.Thread(target=_run, args=(loop,), name="map-reduce-calls", daemon=True)
        with deferred_signals:
            thread.start()
            stack.callback(thread.join)
            stack.callback(loop.call_soon_threadsafe, loop.stop)
        yield loop


def _run(loop: asyncio.AbstractEventLoop) -> None:
    loop.run_forever()
    if cancelled := asyncio.all_tasks(loop):
        for task in cancelled:
            task.cancel()
        loop.run_until_complete(asyncio.wait(cancelled))


class ScriptInvoker:
    """Replaces the ``Invoker`` in inline mode. Its calls have no timeout.

    Args:
        hand_over: schedules a function to run in the attempt's thread.
    """

    def __init__(self, hand_over: Callable[[Callable[[], None]], object]) -> None:
        self._hand_over = hand_over
        self._caller = _caller.get()

    async def call(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], timeout_s: float
    ) -> ResultOrError:
        outcome: Future[ResultOrError] = Future()
        signals.make_interruptible(outcome)
        call = partial(self._caller.call, function, *arguments)
        self._hand_over(partial(_make_call, call, contextvars.copy_context(), outcome))
        return await asyncio.wrap_future(outcome)

    def take_call_duration_s(self) -> float:
        """Return zero, because call durations are irrelevant with a single call stream."""
        return 0.0


def _make_call(
    call: Callable[[], Any], of_call: contextvars.Context, outcome: Future[ResultOrError]
) -> None:
    """Run a call with the script's context variables, plus the call's own counters and origin."""
    if not outcome.set_running_or_notify_cancel():
        return
    context = contextvars.copy_context()
    for variable, value in of_call.items():
        context.run(variable.set, value)
    try:
        outcome.set_result((context.run(lambda: read_result(call())), None))
    except BaseException as error:
        # Ctrl-C can also occur just after the result was set.
        if not outcome.done():
            outcome.set_result((None, error))
        if is_inline_interruption(error):
            raise
