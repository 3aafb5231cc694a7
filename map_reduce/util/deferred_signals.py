"""Defer signal handlers while the main thread changes shared data.

An embedded node answers in the thread that asks. If that is the script's main thread, Python runs
signal handlers in it, between any two instructions. Most of them raise: Ctrl-C raises
KeyboardInterrupt. In the middle of a change to data that all jobs share, that would leave half a
change. So a handler runs as soon as the answer is ready (:class:`DeferredSignals`). The delay is
tiny, because an answer never waits.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from types import FrameType

from map_reduce.system import signals

SIGNALS = signals.available("SIGINT", "SIGTERM", "SIGALRM", "SIGHUP", "SIGBREAK")
"""Signals by which scripts are ended or interrupted."""

SignalHandler = Callable[[int, FrameType | None], object]


class DeferredSignals:
    """A context manager that delays signal handlers until its block ends.

    It can be nested, and does nothing in threads that run no signal handlers.
    """

    def __init__(self) -> None:
        self._depth = 0  # in the main thread
        self._handlers: dict[int, SignalHandler] = {}
        self._pending: list[tuple[int, FrameType | None]] = []

    def __enter__(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        if self._depth:
            self._depth += 1
            return
        try:
            for number in SIGNALS:
                handler = signal.getsignal(number)
                # Not the system's handlers or a C library's; nor ours, if a finalizer enters again.
                if callable(handler) and handler != self._record:
                    self._handlers[number] = handler
                    signal.signal(number, self._record)
            self._depth = 1
        except BaseException:  # from a handler that was not replaced yet
            self._restore()
            raise

    def __exit__(self, *_: object) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        if self._depth > 1:
            self._depth -= 1
            return
        try:
            self._restore()  # before _depth is 0: a finalizer that enters now replaces nothing
        finally:
            self._depth = 0

    def _record(self, number: int, frame: FrameType | None) -> None:
        self._pending.append((number, frame))

    def _restore(self) -> None:
        """Restore all handlers, and call those whose signals have arrived. Then raise any error."""
        raised: BaseException | None = None
        while self._handlers or self._pending:
            try:
                for number, handler in tuple(self._handlers.items()):
                    signal.signal(number, handler)
                    self._handlers.pop(number, None)
                while self._pending:
                    number, frame = self._pending.pop(0)
                    restored = signal.getsignal(number)
                    if callable(restored):
                        restored(number, frame)
            except BaseException as error:  # noqa: BLE001  it is raised below
                raised = error
        if raised is not None:
            raise raised


deferred_signals = DeferredSignals()
"""The only instance, because a process has one main thread."""
