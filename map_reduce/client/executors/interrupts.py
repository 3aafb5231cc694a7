"""Detects a Ctrl-C that the script caught. The terminal does not send the signal to workers.

Python writes the number of each signal to its wakeup descriptor. The signal handler is left
unchanged, because ``asyncio.run`` and others install their own only if they find the default one.
"""

from __future__ import annotations

import signal
import socket
import sys
import threading
import time
from contextlib import suppress

from map_reduce.system import processes, signals
from map_reduce.util.deferred_signals import deferred_signals


class _SignalCounter:
    """Counts ``SIGINT`` signals. Only the main thread can start and stop the counting."""

    def __init__(self) -> None:
        self._sockets: tuple[socket.socket, ...] = ()
        self._lock = signals.RLock()
        self._count = 0
        self._read_s = 0.0

    def watch(self) -> None:
        """Start counting, unless the script has its own signal handler or wakeup descriptor."""
        if not (_is_main_thread() and has_default_handler()):
            return
        if not self._sockets:
            sockets = socket.socketpair()
            for end in sockets:
                end.setblocking(False)  # noqa: FBT003
            # Assign last, so that Ctrl-C cannot leave count() with a blocking socket.
            self._sockets = sockets
        _replace_descriptor(-1, self._sockets[1].fileno())

    def unwatch(self) -> None:
        """Stop counting signals, and close the sockets.

        The sockets stay open if other code has replaced our wakeup descriptor, because that code
        may restore the descriptor later.
        """
        if not (self._sockets and _is_main_thread()):
            return
        if _replace_descriptor(self._sockets[1].fileno(), -1):
            with self._lock, deferred_signals:
                for end in self._sockets:
                    end.close()
                self._sockets = ()

    def count(self, age_s_max: float = 0.0) -> int:
        """Return the number of ``SIGINT`` signals received so far.

        To save a system call, the result can be up to ``age_s_max`` seconds old.
        """
        if time.monotonic() - self._read_s < age_s_max:
            return self._count
        self._read_s = time.monotonic()
        # The non-blocking recv() raises an OSError once the socket is drained.
        with self._lock, suppress(OSError):
            while self._sockets and (numbers := self._sockets[0].recv(4096)):
                self._count += numbers.count(signal.SIGINT)
        return self._count

    def forget(self) -> None:
        """Drop the sockets in a forked child, so that the parent does not count its signals."""
        self._lock = signals.RLock()
        self.unwatch()
        self._sockets = ()


CTRL_C = _SignalCounter()
processes.at_fork(after_in_child=CTRL_C.forget)


def has_default_handler() -> bool:
    """Return whether ``SIGINT`` has its default handler, which raises KeyboardInterrupt."""
    return signal.getsignal(signal.SIGINT) is signal.default_int_handler


def is_handling_interrupt() -> bool:
    """Return whether this thread is handling a KeyboardInterrupt, or an error chained to one."""
    error = sys.exc_info()[1]
    seen = set[int]()
    while error is not None and not isinstance(error, KeyboardInterrupt) and id(error) not in seen:
        seen.add(id(error))
        error = error.__context__
    return isinstance(error, KeyboardInterrupt)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _replace_descriptor(old: int, new: int) -> bool:
    """Set the wakeup descriptor to ``new`` if it is currently ``old``. Return True on success.

    Python reveals the current descriptor only by replacing it, so any other one is then restored.
    """
    present = None
    # Restoring a descriptor fails if its owner has already closed it.
    with suppress(OSError, ValueError):
        if (present := signal.set_wakeup_fd(new, warn_on_full_buffer=False)) != old:
            signal.set_wakeup_fd(present, warn_on_full_buffer=False)
    return present == old
