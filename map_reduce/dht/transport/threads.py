"""Run work in background threads that their owner closes.

All are daemon threads, so that a script that forgot to close its node can still exit, and ``close``
joins them. ``concurrent.futures`` does not fit: the interpreter joins its threads before ``atexit``
functions run, and an embedded node is closed by one of these.
"""

from __future__ import annotations

import logging
import queue
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import TypeVar

from map_reduce.errors import MapReduceError

log = logging.getLogger("map_reduce.transport.threads")
CLOSE_TIMEOUT_S = 5.0
JITTER = 0.2
CALLS_AT_ONCE = 16

T = TypeVar("T")
R = TypeVar("R")


class DaemonThreadPool:
    """Runs calls in at most ``threads_max`` threads, which are started as needed."""

    def __init__(self, name: str, *, threads_max: int) -> None:
        self._name = name
        self._threads_max = threads_max
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        self._outstanding = 0  # calls that wait or run
        self._closed = False

    def run(self, call: Callable[[], None]) -> None:
        """Run ``call`` soon. After :meth:`close` it is dropped."""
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
            if try_start_thread(thread):  # under the lock, since close() joins the threads
                self._threads.append(thread)

    def close(self) -> None:
        """Drop waiting calls, and return when the running ones have ended."""
        with self._lock:
            self._closed = True
            threads = list(self._threads)
            for _ in threads:
                self._calls.put(None)
        for thread in threads:
            _join(thread)

    def _work(self) -> None:
        time.sleep(0)  # let the starting thread continue first: it may be about to answer
        while True:
            call = self._calls.get()
            if call is None:
                return
            if not self._closed:
                run_logging_errors(call, self._name)
            with self._lock:
                self._outstanding -= 1


LoopTask = tuple[Callable[[], object], Callable[[], float]]
"""A step, and a function that returns the pause after it, in seconds."""


class PeriodicThread:
    """Calls steps repeatedly in a thread of its own, each with its pauses.

    Pauses vary by ``JITTER``, so that the nodes of a cluster do not act in step. Steps that never
    wait can share a loop, because threads start slowly.

    Args:
        after_s: the pause before the first steps.
        on_late_wakeup: called with how much longer than intended each pause was.
        has_work: while it returns False, the thread sleeps until :meth:`wake` is called. It must
            not wait.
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
        self._step_started_s: float | None = None  # of the running step
        self._random = random.Random()  # its own: users and tests seed the shared one
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    @property
    def name(self) -> str:
        return self._thread.name

    @property
    def step_elapsed_s(self) -> float:
        """How long the current step has been running; 0 between two steps."""
        started_s = self._step_started_s
        return 0.0 if started_s is None else time.monotonic() - started_s

    def wake(self) -> None:
        """Resume the steps if the thread sleeps and has work. The next one follows a pause."""
        if not self._awake.is_set() and self._has_work():
            self._awake.set()

    def close(self) -> None:
        """Return when the running step has ended, or at once in the loop's own thread."""
        self._stop.set()
        self._awake.set()
        if self._thread.ident is not None:
            _join(self._thread)

    def _work(self) -> None:
        if self._stop.wait(self._after_s):
            return
        due_s = [0.0] * len(self._tasks)
        while not self._stop.wait(max(0.0, (wake_s := min(due_s)) - time.monotonic())):
            if wake_s:  # not the first time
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
        self._awake.clear()  # first, so that no call of wake() or close() is lost
        if self._stop.is_set() or self._has_work():
            self._awake.set()
        self._awake.wait()


def run_logging_errors(call: Callable[[], object], name: str) -> None:
    """Call it and log its errors, as the outermost frame of a thread that must continue."""
    try:
        call()
    except MapReduceError as error:
        log.warning("%s: %s", name, error)
    except Exception:  # the thread must survive a defect in one call
        log.exception("%s: unexpected error", name)


def map_at_once(
    call: Callable[[T], R], items: Sequence[T], threads_max: int = CALLS_AT_ONCE
) -> list[R]:
    """Return the results for all items, in order. This thread and others make the calls.

    After an error no more calls begin, and that of the earliest item is raised.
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
            except Exception as error:  # noqa: BLE001  # it is raised in the calling thread
                errors[number] = error

    others = range(1, min(len(items), threads_max))
    threads = [threading.Thread(target=work, name="map-reduce-ask", daemon=True) for _ in others]
    try:
        started = [*filter(try_start_thread, threads)]
        work()
    finally:
        waiting.clear()  # for Ctrl-C
    for thread in started:
        thread.join()
    if errors:
        raise errors[min(errors)]
    return [results[number] for number in range(len(items))]


def try_start_thread(thread: threading.Thread) -> bool:
    """Start the thread. Returns False if the interpreter is exiting: Python 3.12 then starts none.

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
