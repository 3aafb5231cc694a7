"""Runs ``async def`` functions to completion from synchronous code."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing
from typing import Any


class BlockingCaller:
    """Calls sync or async functions, and blocks until their results are available.

    All calls share one event loop, because async API clients are bound to a single loop.
    """

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function, and await its result if needed. Collect an async generator in a list."""
        result = function(*arguments)
        if not isinstance(result, Awaitable | AsyncIterator):
            return result
        self._loop = self._loop or asyncio.new_event_loop()
        return self._wait(self._loop, _await_or_collect(result))

    def close(self) -> None:
        """Cancel any asyncio tasks that are still pending, and close the event loop."""
        if self._loop is not None:
            with closing(self._loop):
                self._wait(self._loop, _cancel_other_tasks())

    @staticmethod
    def _wait(loop: asyncio.AbstractEventLoop, awaited: Awaitable[Any]) -> Any:
        """Run an idle event loop until ``awaited`` completes, and return the result."""
        if not _has_running_loop():
            return loop.run_until_complete(awaited)
        # Import this here, because the import fails once the interpreter has started to exit. A
        # script can still load this module then, to report a failure.
        from concurrent.futures import ThreadPoolExecutor

        # This thread already runs an event loop, as in a notebook, so it cannot run a second one.
        with ThreadPoolExecutor(1) as other_thread:
            run = contextvars.copy_context().run
            return other_thread.submit(run, loop.run_until_complete, awaited).result()


def call_and_wait(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a sync or async function, and block until its result is available."""
    with closing(BlockingCaller()) as caller:
        return caller.call(function, *arguments)


def _has_running_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def _cancel_other_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def _await_or_collect(result: Awaitable[Any] | AsyncIterator[Any]) -> Any:
    return await result if isinstance(result, Awaitable) else [item async for item in result]
