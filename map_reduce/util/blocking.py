"""Waits for the results of ``async def`` functions in code that has no event loop of its own."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any


class BlockingCaller:
    """Calls functions on one event loop, since the clients of services are bound to one."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function, and await its result if need be. An async generator gives a list."""
        result = function(*arguments)
        if not isinstance(result, Awaitable | AsyncIterator):
            return result
        self._loop = self._loop or asyncio.new_event_loop()
        return self._wait(self._loop, _finish(result))

    def close(self) -> None:
        """Cancel the tasks that calls have left behind, and close the event loop."""
        if self._loop is not None:
            with closing(self._loop):
                self._wait(self._loop, _cancel_other_tasks())

    @staticmethod
    def _wait(loop: asyncio.AbstractEventLoop, awaited: Awaitable[Any]) -> Any:
        """Run an event loop that is not running, until the result is there."""
        if not _has_running_loop():
            return loop.run_until_complete(awaited)
        with ThreadPoolExecutor(1) as other_thread:  # as in a notebook
            run = contextvars.copy_context().run
            return other_thread.submit(run, loop.run_until_complete, awaited).result()


def call_and_wait(function: Callable[..., Any], *arguments: Any) -> Any:
    """Make a single call as :class:`BlockingCaller` does."""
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


async def _finish(result: Awaitable[Any] | AsyncIterator[Any]) -> Any:
    return await result if isinstance(result, Awaitable) else [item async for item in result]
