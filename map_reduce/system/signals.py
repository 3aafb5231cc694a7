"""Interrupts the main thread, and makes its blocking waits interruptible by Ctrl-C.

On POSIX, a signal interrupts any blocking call. On Windows, Python runs signal handlers only
between bytecode instructions and in ``time.sleep``, so neither Ctrl-C nor another thread can
interrupt a wait on a lock or socket.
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


def filter_supported_signals(*names: str) -> tuple[signal.Signals, ...]:
    """Return the named signals, omitting any that this system does not support."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


INTERRUPT = filter_supported_signals("SIGRTMAX", "SIGWINCH", "SIGBREAK")[0]
"""The signal for interrupting the main thread, chosen because programs rarely use it."""

if sys.platform == "win32":
    INTERRUPTS_WAITS = False
    # On Windows, other processes cannot trigger this signal's handler.
    _ALARM = signal.SIGTERM
    TURN_S: float | None = 0.1

    class Condition(threading.Condition):
        """A condition whose ``wait`` polls in the main thread, so that Ctrl-C works."""

        def wait(self, timeout: float | None = None) -> bool:
            if threading.current_thread() is not threading.main_thread():
                return super().wait(timeout)
            deadline_s = time.monotonic() + (float("inf") if timeout is None else timeout)
            # Register one waiter for the whole wait. Otherwise a notification between two timeouts
            # would be lost.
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
        """An event whose ``wait`` can be interrupted by Ctrl-C."""

        def __init__(self) -> None:
            super().__init__()
            self._cond = Condition(threading.Lock())

    Event = _Event

    def make_interruptible(future: Any) -> None:
        future._condition = Condition()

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
    Condition = threading.Condition
    Event = threading.Event

    def make_interruptible(future: Any) -> None:
        """Make waits on a newly created ``Future`` interruptible by Ctrl-C."""

    def interrupt_main(main: int, number: int = INTERRUPT) -> None:
        """Run the handler of signal ``number`` in the main thread, whose thread id is ``main``."""
        signal.pthread_kill(main, number)

    def _start_alarm(after_s: float) -> Callable[[], None]:
        signal.setitimer(signal.ITIMER_REAL, after_s)
        return cancel_alarm

    def cancel_alarm() -> None:
        """Cancel this process's pending alarm, even if user code set it."""
        signal.setitimer(signal.ITIMER_REAL, 0)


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
