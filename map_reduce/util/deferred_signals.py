"""Defers signal handlers while the main thread modifies shared data.

An embedded node handles each request in the calling thread. If that is the script's main thread,
Python can run a signal handler between any two instructions, and most handlers raise an exception,
such as KeyboardInterrupt for Ctrl-C. This could leave data that all jobs share half updated.
:class:`DeferredSignals` therefore delays the handlers until the response is ready. The delay is
very short, because request handlers never block.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from types import FrameType

from map_reduce.system import signals

SIGNALS = signals.filter_supported_signals("SIGINT", "SIGTERM", "SIGALRM", "SIGHUP", "SIGBREAK")
"""Signals that are commonly used to terminate or interrupt a script."""

SignalHandler = Callable[[int, FrameType | None], object]


class DeferredSignals:
    """A context manager that delays signal handlers until its block exits.

    It is reentrant. It has no effect outside the main thread, because only that thread runs
    handlers.
    """

    def __init__(self) -> None:
        # The nesting depth of `with` blocks in the main thread.
        self._depth = 0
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
                # Skip SIG_DFL, SIG_IGN and handlers installed by C libraries. Also skip our own
                # handler, which is already installed if a finalizer re-enters this method.
                if callable(handler) and handler != self._record:
                    self._handlers[number] = handler
                    signal.signal(number, self._record)
            self._depth = 1
        except BaseException:
            # A signal handler that had not been replaced yet has raised an exception.
            self._restore()
            raise

    def __exit__(self, *_: object) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        if self._depth > 1:
            self._depth -= 1
            return
        try:
            # Restore before resetting _depth, so that a finalizer that re-enters now replaces no
            # handlers.
            self._restore()
        finally:
            self._depth = 0

    def _record(self, number: int, frame: FrameType | None) -> None:
        self._pending.append((number, frame))

    def _restore(self) -> None:
        """Restore all handlers, run them for the pending signals, and re-raise the last error."""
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
            except BaseException as error:  # noqa: BLE001  re-raised below
                raised = error
        if raised is not None:
            raise raised


deferred_signals = DeferredSignals()
"""The process-wide instance. One is enough, because a process has only one main thread."""
