"""Runs work in background threads that their owner must close.

All threads are daemon threads, so that a script that forgot to close its node can still exit.
``close`` joins them. ``concurrent.futures`` is unsuitable, because the interpreter joins its
threads before it runs the ``atexit`` functions, and one of those functions closes an embedded node.
"""

from __future__ import annotations

import logging
import queue
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from contextvars import copy_context
from typing import TypeVar

from map_reduce.errors import MapReduceError

log = logging.getLogger(__name__)
CLOSE_TIMEOUT_S = 5.0
JITTER = 0.2
CONCURRENT_CALLS_MAX = 16

T = TypeVar("T")
R = TypeVar("R")


class DaemonThreadPool:
    """A pool of at most ``threads_max`` daemon threads, which are started on demand."""

    def __init__(self, name: str, *, threads_max: int) -> None:
        self._name = name
        self._threads_max = threads_max
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        # The number of queued and running calls.
        self._outstanding = 0
        self._closed = False

    def run(self, call: Callable[[], None]) -> None:
        """Schedule ``call`` on a pool thread. After :meth:`close`, the call is discarded."""
        with self._lock:
            if self._closed:
                return
            self._calls.put(call)
            self._outstanding += 1
            if len(self._threads) >= min(self._outstanding, self._threads_max):
                return
            thread = threading.Thread(
                target=self._work, name=f"{self._name}-{len(self._threads)}", daemon=True
            )
            # Start the thread while holding the lock, because close() joins all listed threads.
            if try_start_thread(thread):
                self._threads.append(thread)

    def close(self) -> None:
        """Discard the queued calls, and wait for the running calls to finish."""
        with self._lock:
            self._closed = True
            threads = list(self._threads)
            for _ in threads:
                self._calls.put(None)
        for thread in threads:
            _join(thread)

    def _work(self) -> None:
        # Yield to the thread that started this one, which may be about to send a reply.
        time.sleep(0)
        while True:
            call = self._calls.get()
            if call is None:
                return
            if not self._closed:
                run_logging_errors(call, self._name)
            with self._lock:
                self._outstanding -= 1


LoopTask = tuple[Callable[[], object], Callable[[], float]]
"""A periodic task: its step function, and a function that returns the interval in seconds."""


class PeriodicThread:
    """Runs periodic tasks in a dedicated thread, each at its own interval.

    The intervals vary randomly by ``JITTER``, so that the nodes of a cluster do not act in
    lockstep. Starting a thread is slow, so tasks that never block can share one.

    Args:
        after_s: the delay before the tasks first run.
        on_late_wakeup: called after each pause with the number of seconds that the thread
            overslept.
        has_work: while this returns False, the thread sleeps until :meth:`wake` is called. It must
            not block.
    """

    def __init__(
        self,
        name: str,
        *tasks: LoopTask,
        after_s: float = 0.0,
        on_late_wakeup: Callable[[float], object] = lambda late_s: None,
        has_work: Callable[[], bool] = lambda: True,
    ) -> None:
        self._has_work = has_work
        self._awake = threading.Event()
        self._tasks = tasks
        self._after_s = after_s
        self._woke_late = on_late_wakeup
        self._stop = threading.Event()
        # The start time of the running step, or None between steps.
        self._step_started_s: float | None = None
        # Use a private generator, because users and tests seed the global one.
        self._random = random.Random()
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    @property
    def name(self) -> str:
        return self._thread.name

    @property
    def step_elapsed_s(self) -> float:
        """The number of seconds that the current step has been running, or 0 between steps."""
        started_s = self._step_started_s
        return 0.0 if started_s is None else time.monotonic() - started_s

    def wake(self) -> None:
        """Wake the thread if it is asleep and has work to do.

        The thread still pauses before it runs the next step.
        """
        if not self._awake.is_set() and self._has_work():
            self._awake.set()

    def close(self) -> None:
        """Stop the thread, and wait for its current step unless called from the thread itself."""
        self._stop.set()
        self._awake.set()
        if self._thread.ident is not None:
            _join(self._thread)

    def _work(self) -> None:
        if self._stop.wait(self._after_s):
            return
        due_s = [0.0] * len(self._tasks)
        while not self._stop.wait(max(0.0, (wake_s := min(due_s)) - time.monotonic())):
            # A task's first run has no due time, so it cannot be late.
            if wake_s:
                self._woke_late(time.monotonic() - wake_s)
            number = due_s.index(wake_s)
            step, pause_s = self._tasks[number]
            self._step_started_s = time.monotonic()
            run_logging_errors(step, self._thread.name)
            self._step_started_s = None
            self._await_work()
            jitter = self._random.uniform(1 - JITTER, 1 + JITTER)
            due_s[number] = time.monotonic() + pause_s() * jitter

    def _await_work(self) -> None:
        # Clear the event before checking, so that a concurrent wake() or close() is not lost.
        self._awake.clear()
        if self._stop.is_set() or self._has_work():
            self._awake.set()
        self._awake.wait()


def run_logging_errors(call: Callable[[], object], name: str) -> None:
    """Run ``call`` and log any exception, so that the calling background thread survives."""
    try:
        call()
    except MapReduceError as error:
        log.warning("%s: %s", name, error)
    except Exception:
        # The thread must survive a bug in a single call.
        log.exception("%s: unexpected error", name)


def map_concurrently(
    call: Callable[[T], R],
    items: Sequence[T],
    threads_max: int = CONCURRENT_CALLS_MAX,
    *,
    always_waits: bool = False,
) -> list[R]:
    """Apply ``call`` to all items concurrently, and return the results in order.

    The calling thread takes part in the work. After an exception, no more calls are started, and
    the exception of the earliest failed item is raised.

    Args:
        always_waits: whether to wait for the running calls even after Ctrl-C.
    """
    results: dict[int, R] = {}
    errors: dict[int, Exception] = {}
    waiting = deque(enumerate(items))

    def work() -> None:
        while not errors:
            try:
                number, item = waiting.popleft()
            except IndexError:
                return
            try:
                results[number] = call(item)
            except Exception as error:  # noqa: BLE001
                # The calling thread re-raises the exception.
                errors[number] = error

    others = range(1, min(len(items), threads_max))
    threads = [threading.Thread(target=work, name="map-reduce-ask", daemon=True) for _ in others]
    try:
        started = [*filter(try_start_thread, threads)]
        work()
        for thread in started:
            thread.join()
    finally:
        # After Ctrl-C, the other threads must not start any more calls.
        waiting.clear()
        for thread in filter(threading.Thread.is_alive, threads if always_waits else ()):
            thread.join()
    if errors:
        raise errors[min(errors)]
    return [results[number] for number in range(len(items))]


def produce_ahead(items: Iterable[T], count: int) -> Generator[T, None, None]:
    """Yield the items, while another thread produces up to ``count`` further ones.

    Close the generator before deleting anything that ``items`` reads. That waits for the thread.
    """
    ready: queue.SimpleQueue[tuple[T] | BaseException | None] = queue.SimpleQueue()
    room = threading.Semaphore(count - 1)
    is_closed = False

    def produce() -> None:
        try:
            for item in items:
                ready.put((item,))
                room.acquire()
                if is_closed:
                    break
            ready.put(None)
        except BaseException as error:  # noqa: BLE001  the consumer raises it
            ready.put(error)

    run = copy_context().run
    thread = threading.Thread(target=run, args=(produce,), name="map-reduce-read", daemon=True)
    if not try_start_thread(thread):
        yield from items
        return
    try:
        while (produced := ready.get()) is not None:
            if isinstance(produced, BaseException):
                raise produced
            room.release()
            yield produced[0]
    finally:
        is_closed = True
        room.release()
        thread.join()


def try_start_thread(thread: threading.Thread) -> bool:
    """Start a thread. Return False if Python 3.12+ forbids this because the interpreter is exiting.

    Raises:
        RuntimeError: this process has too many threads.
    """
    try:
        thread.start()
    except RuntimeError:
        if threading.main_thread().is_alive():
            raise
        return False
    return True


def _join(thread: threading.Thread) -> None:
    if thread is threading.current_thread():
        return
    thread.join(CLOSE_TIMEOUT_S)
    if thread.is_alive():
        log.error("thread %s did not stop within %g s", thread.name, CLOSE_TIMEOUT_S)
