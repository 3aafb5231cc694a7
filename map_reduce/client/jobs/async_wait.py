"""Lets a coroutine wait for a job without blocking its event loop.

Each wait has a thread of its own. An event loop's executor has few threads, so long jobs would keep
short jobs, and the program's other calls, waiting.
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
    """A subclass of ``JobControl`` that has results."""

    def _follow(self, stop: threading.Event) -> None: ...

    def result(self) -> _Result_co: ...


async def await_result(job: AwaitedJob[_Result_co]) -> _Result_co:
    """Return ``job.result()``, or raise its error.

    If the task is cancelled, the job goes on, and the thread ends soon after. A thread that has
    begun to fetch the results finishes that, and leaves them in the handle.
    """
    import asyncio  # late: slow to import, and few scripts await a job
    from concurrent.futures import Future

    loop = asyncio.get_running_loop()
    stop = threading.Event()
    finished = asyncio.Event()
    outcome: Future[_Result_co] = Future()

    def fetch() -> None:
        try:
            job._follow(stop)
            if not stop.is_set():
                outcome.set_result(job.result())
        except BaseException as error:  # noqa: BLE001  the coroutine raises it
            outcome.set_exception(error)
        with contextlib.suppress(RuntimeError):  # the loop is closed, so no task waits
            loop.call_soon_threadsafe(finished.set)

    # A daemon, so that a request to a silent node does not delay the end of the program.
    with logged_warnings(raises=False) as warnings:  # the thread does not know the user's line
        run = contextvars.copy_context().run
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
