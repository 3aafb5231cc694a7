"""Lets a coroutine wait for a job without blocking its event loop.

Each wait runs in its own thread. An event loop's default executor has few threads, so long jobs
would starve short jobs and the program's other calls.
"""

from __future__ import annotations

import contextlib
import contextvars
import threading
from typing import Protocol, TypeVar

from map_reduce.client.reporting.tracebacks import ShortTraceback
from map_reduce.errors import UserCodeError, without_stop_iteration
from map_reduce.util.user_warnings import logged_warnings, warn

_Result_co = TypeVar("_Result_co", covariant=True)


class AwaitedJob(Protocol[_Result_co]):
    """The interface of a ``JobControl`` subclass that provides results."""

    def _wait_until_stopped(self, stop: threading.Event) -> None: ...

    def result(self) -> _Result_co: ...


async def await_result(job: AwaitedJob[_Result_co]) -> _Result_co:
    """Return ``job.result()``, or raise its error.

    If the awaiting task is cancelled, the job keeps running, and the helper thread exits shortly
    afterwards. If the thread is already fetching the results, it finishes and stores them in the
    handle.
    """
    # Imported lazily, because asyncio is slow to import and few scripts await a job.
    import asyncio
    from concurrent.futures import Future

    loop = asyncio.get_running_loop()
    stop = threading.Event()
    finished = asyncio.Event()
    outcome: Future[_Result_co] = Future()

    def fetch() -> None:
        try:
            job._wait_until_stopped(stop)
            if not stop.is_set():
                outcome.set_result(job.result())
        except BaseException as error:  # noqa: BLE001  The awaiting coroutine re-raises it.
            outcome.set_exception(error)
        # If the event loop is already closed, no task is waiting.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(finished.set)

    # Collect the thread's warnings and issue them below, because the thread's stack does not
    # contain the user's line.
    with logged_warnings(raises=False) as warnings:
        run = contextvars.copy_context().run
    # Use a daemon thread, so that a request to an unresponsive node does not delay the program's
    # exit.
    threading.Thread(target=run, args=(fetch,), name="map-reduce-await", daemon=True).start()
    try:
        await finished.wait()
    finally:
        stop.set()
    for subject, text in warnings.as_tuple():
        warn(text, subject=subject)
    try:
        with ShortTraceback():
            return outcome.result()
    except UserCodeError as error:
        if not isinstance(error, StopIteration):
            raise
        raise without_stop_iteration(error) from error.original
