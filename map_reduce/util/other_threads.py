"""Runs a function in a specific thread, for objects that only their creating thread can use."""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

BUSY_S_MAX = 2.0
"""Time that a thread has to start the function."""


def get_running_loop() -> AbstractEventLoop | None:
    """Return this thread's running event loop, without importing asyncio."""
    events = sys.modules.get("asyncio.events")
    loop: AbstractEventLoop | None = getattr(events, "_get_running_loop", lambda: None)()
    return loop


def run_in_thread(
    thread: threading.Thread, loop: AbstractEventLoop | None, function: Callable[[], None]
) -> None:
    """Call a function in a thread that runs ``loop`` or belongs to a ``ThreadPoolExecutor``.

    The caller's thread calls it instead if ``thread`` has ended, stays busy or is of another kind.
    """
    # Whichever thread pops the function calls it.
    unclaimed = [function]
    started = threading.Event()
    ended: Future[None] = Future()
    context = copy_context()

    def call() -> None:
        try:
            claimed = unclaimed.pop()
        except IndexError:
            return
        started.set()
        try:
            ended.set_result(context.run(claimed))
        except BaseException as error:  # noqa: BLE001  it is raised in the caller's thread
            ended.set_exception(error)

    if thread is not threading.current_thread() and thread.is_alive():
        # The loop can be closed, or the pool shut down.
        with suppress(RuntimeError):
            if loop is not None and loop.is_running():
                loop.call_soon_threadsafe(_call_outside_loop, loop, call)
                started.wait(BUSY_S_MAX)
            elif _submit_to_thread(thread, call, started):
                started.wait(BUSY_S_MAX)
    call()
    ended.result()


def _call_outside_loop(loop: AbstractEventLoop, call: Callable[[], None]) -> None:
    """Hide the running loop during a call, so that the call can use ``asyncio.run``."""
    import asyncio

    asyncio._set_running_loop(None)
    try:
        call()
    finally:
        asyncio._set_running_loop(loop)


def _submit_to_thread(
    thread: threading.Thread, call: Callable[[], None], started: threading.Event
) -> bool:
    """Submit a call to one thread of a pool. Return False if the thread belongs to no pool."""
    from concurrent.futures import ThreadPoolExecutor

    def call_or_wait() -> None:
        # The other threads wait, so that each of them takes only one copy.
        if threading.current_thread() is thread:
            call()
        started.wait()

    for pool in gc.get_objects():
        if issubclass(type(pool), ThreadPoolExecutor) and thread in vars(pool).get("_threads", ()):
            # Without this limit, new threads could take the copies.
            limit, pool._max_workers = pool._max_workers, len(pool._threads)
            try:
                for _ in range(pool._max_workers):
                    pool.submit(call_or_wait)
            finally:
                pool._max_workers = limit
            return True
    return False
