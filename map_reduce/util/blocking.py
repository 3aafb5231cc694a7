"""Waits for the results of ``async def`` functions in code that has no event loop of its own."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

_of_thread = threading.local()


class _KeptLoop:
    """A thread's event loop. All calls share it, since the clients of services are bound to one."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        weakref.finalize(self, self.loop.close)


def call_and_wait(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function, and await its result if need be. An async generator gives a list."""
    result = function(*arguments)
    if not isinstance(result, Awaitable | AsyncIterator):
        return result
    if not hasattr(_of_thread, "kept"):
        _of_thread.kept = _KeptLoop()
    run = _of_thread.kept.loop.run_until_complete
    if not _has_running_loop():
        return run(_finish(result))
    with ThreadPoolExecutor(1) as other_thread:  # as in a notebook
        return other_thread.submit(run, _finish(result)).result()


def _has_running_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def _finish(result: Awaitable[Any] | AsyncIterator[Any]) -> Any:
    return await result if isinstance(result, Awaitable) else [item async for item in result]
