"""Interrupts the main thread, and lets Ctrl-C interrupt its waits.

On POSIX a signal ends any wait. On Windows, Python runs handlers only between two instructions and
in ``time.sleep``: neither Ctrl-C nor another thread can end a wait for a lock or a socket.
"""

from __future__ import annotations

import _thread
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any


def available(*names: str) -> tuple[signal.Signals, ...]:
    """Return those of the named signals that this system has."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


INTERRUPT = available("SIGRTMAX", "SIGWINCH", "SIGBREAK")[0]
"""A signal that programs hardly use."""

if sys.platform == "win32":
    ENDS_WAITS = False
    _ALARM = signal.SIGTERM  # no other process can send it
    TURN_S: float | None = 0.1

    class Condition(threading.Condition):
        """Waits in short turns, between which Ctrl-C takes effect."""

        def wait(self, timeout: float | None = None) -> bool:
            if threading.current_thread() is not threading.main_thread():
                return super().wait(timeout)
            deadline_s = time.monotonic() + (float("inf") if timeout is None else timeout)
            # One waiter for all turns: a notification between two of them would be lost.
            waiter = _thread.allocate_lock()
            waiter.acquire()
            self._waiters.append(waiter)
            state = self._release_save()
            try:
                while (left_s := deadline_s - time.monotonic()) > TURN_S:
                    if waiter.acquire(timeout=TURN_S):
                        return True
                return waiter.acquire(timeout=max(0.0, left_s))
            finally:
                self._acquire_restore(state)
                with suppress(ValueError):
                    self._waiters.remove(waiter)

    class _Event(threading.Event):
        """An event whose wait Ctrl-C can end."""

        def __init__(self) -> None:
            super().__init__()
            self._cond = Condition(threading.Lock())

    Event = _Event

    def make_interruptible(future: Any) -> None:
        future._condition = Condition()

    def interrupt_main(main: int, number: int = INTERRUPT) -> None:
        import ctypes

        _thread.interrupt_main(number)
        with suppress(AttributeError):  # time.sleep waits for this event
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
        """User code cannot set any."""

else:
    ENDS_WAITS = True
    """Whether :func:`interrupt_main` also reaches a main thread that waits."""

    TURN_S: float | None = None
    """How long the main thread can wait at a time, so that Ctrl-C works; None: for ever."""

    _ALARM = signal.SIGALRM
    Condition = threading.Condition
    Event = threading.Event

    def make_interruptible(future: Any) -> None:
        """Let Ctrl-C end a wait for this new ``Future``."""

    def interrupt_main(main: int, number: int = INTERRUPT) -> None:
        """Make the main thread, which has this identifier, call the signal's handler."""
        signal.pthread_kill(main, number)

    def _start_alarm(after_s: float) -> Callable[[], None]:
        signal.setitimer(signal.ITIMER_REAL, after_s)
        return cancel_alarm

    def cancel_alarm() -> None:
        """Cancel the alarm of this process, whoever has set it."""
        signal.setitimer(signal.ITIMER_REAL, 0)


@contextmanager
def alarm(after_s: float, handler: Callable[..., object]) -> Iterator[None]:
    """Call the handler if the block takes longer than this. Only for the main thread."""
    before = signal.signal(_ALARM, handler)
    cancel = _start_alarm(after_s)
    try:
        yield
    finally:
        cancel()
        signal.signal(_ALARM, before)
