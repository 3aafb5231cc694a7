"""Interrupts the main thread, and makes its blocking waits interruptible by Ctrl-C.

On POSIX, a signal interrupts any blocking call. On Windows, Python runs signal handlers only
between bytecode instructions and in ``time.sleep``, so neither Ctrl-C nor another thread can
interrupt a wait on a lock or socket.

A handler can raise an exception whenever a Python function starts or any call returns. The standard
``Condition`` and ``Event`` can then stay locked, so the user's thread uses the classes below.
"""

from __future__ import annotations

import _thread
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from operator import attrgetter
from typing import Any


def filter_supported_signals(*names: str) -> tuple[signal.Signals, ...]:
    """Return the named signals, omitting any that this system does not support."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


INTERRUPT = filter_supported_signals("SIGRTMAX", "SIGWINCH", "SIGBREAK")[0]
"""The signal for interrupting the main thread, chosen because programs rarely use it."""


def _acquire(lock: threading.Lock, timeout_s: float | None) -> bool:
    return lock.acquire(timeout=-1 if timeout_s is None else max(0.0, timeout_s))


if sys.platform == "win32":
    INTERRUPTS_WAITS = False
    # On Windows, other processes cannot trigger this signal's handler.
    _ALARM = signal.SIGTERM
    TURN_S: float | None = 0.1

    def _acquire_interruptibly(lock: threading.Lock, timeout_s: float | None) -> bool:
        if threading.current_thread() is not threading.main_thread():
            return _acquire(lock, timeout_s)
        deadline_s = time.monotonic() + (float("inf") if timeout_s is None else timeout_s)
        while (left_s := deadline_s - time.monotonic()) > TURN_S:
            if lock.acquire(timeout=TURN_S):
                return True
        return _acquire(lock, left_s)

    def interrupt_main(main: int, number: int = INTERRUPT) -> None:
        import ctypes

        _thread.interrupt_main(number)
        # Set Python's SIGINT event, which wakes the main thread from time.sleep.
        with suppress(AttributeError):
            find_event = ctypes.pythonapi._PyOS_SigintEvent
            find_event.restype = ctypes.c_void_p
            ctypes.WinDLL("kernel32").SetEvent(ctypes.c_void_p(find_event()))

    def _start_alarm(after_s: float) -> Callable[[], None]:
        timer = threading.Timer(after_s, interrupt_main, (0, _ALARM))
        timer.daemon = True
        timer.start()

        def cancel() -> None:
            timer.cancel()
            timer.join()

        return cancel

    def cancel_alarm() -> None:
        """Do nothing, because user code cannot set an alarm on Windows."""

else:
    INTERRUPTS_WAITS = True
    """Whether :func:`interrupt_main` can interrupt a main thread that is blocked."""

    TURN_S: float | None = None
    """Maximum time that the main thread can block without delaying Ctrl-C. None means no limit."""

    _ALARM = signal.SIGALRM
    _acquire_interruptibly = _acquire

    def interrupt_main(main: int, number: int = INTERRUPT) -> None:
        """Run the handler of signal ``number`` in the main thread, whose thread id is ``main``."""
        signal.pthread_kill(main, number)

    def _start_alarm(after_s: float) -> Callable[[], None]:
        signal.setitimer(signal.ITIMER_REAL, after_s)
        return cancel_alarm

    def cancel_alarm() -> None:
        """Cancel this process's pending alarm, even if user code set it."""
        signal.setitimer(signal.ITIMER_REAL, 0)


class Condition(threading.Condition):
    """A condition that Ctrl-C can interrupt at any point. Its lock must be an ``RLock``."""

    def __init__(self, lock: Any = None) -> None:
        # The base class would also bind the lock's methods, which slows down every call of a pool.
        self._lock = lock or threading.RLock()
        self._waiters: Any = deque()

    acquire: Any = property(attrgetter("_lock.acquire"))
    release: Any = property(attrgetter("_lock.release"))
    locked: Any = property(attrgetter("_lock.locked"))
    _is_owned = property(attrgetter("_lock._is_owned"))

    def __enter__(self: Any) -> bool:
        try:
            self.acquire()
        except BaseException:
            if self._is_owned():
                self.release()
            raise
        return True

    # A ``with`` block calls the lock's C method directly, so no signal handler can run before it.
    __exit__: Any = property(attrgetter("_lock.__exit__"))

    def wait(self: Any, timeout: float | None = None) -> bool:
        waiter = threading.Lock()
        waiter.acquire()
        # The lock's recursion level and owner, in case Ctrl-C discards _release_save()'s result.
        state = 1, threading.get_ident()
        try:
            self._waiters.append(waiter)
            try:
                state = self._lock._release_save()
                return _acquire_interruptibly(waiter, timeout)
            finally:
                self._lock._acquire_restore(state)
        finally:
            if waiter in self._waiters:
                self._waiters.remove(waiter)


RLock = Condition
"""A lock for ``with`` blocks. In Python 3.14, Ctrl-C can leave even the built-in locks locked."""


class InterruptibleEvent(threading.Event):
    """An event that Ctrl-C can interrupt at any point."""

    def __init__(self) -> None:
        self._cond = Condition()
        self._flag = False


def copy_as_standard(
    value: Condition | InterruptibleEvent,
) -> threading.Condition | threading.Event:
    """Return the equivalent object of the ``threading`` module."""
    if isinstance(value, Condition):
        return threading.Condition()
    event = threading.Event()
    if value.is_set():
        event.set()
    return event


def make_interruptible(future: Any) -> None:
    """Make a newly created ``Future`` safe to interrupt with Ctrl-C."""
    future._condition = Condition()


@contextmanager
def alarm(after_s: float, handler: Callable[..., object]) -> Iterator[None]:
    """Call ``handler`` if the block runs longer than ``after_s``. Use only in the main thread."""
    before = signal.signal(_ALARM, handler)
    cancel = _start_alarm(after_s)
    try:
        yield
    finally:
        cancel()
        signal.signal(_ALARM, before)
