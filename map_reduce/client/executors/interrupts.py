"""Detects a Ctrl-C that the script caught. The terminal's signal does not reach workers.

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

from map_reduce.system import processes


class _SignalCounter:
    """Counts ``SIGINT``. Only the main thread can begin and end that."""

    def __init__(self) -> None:
        self._sockets: tuple[socket.socket, ...] = ()
        self._lock = threading.RLock()
        self._count = 0
        self._read_s = 0.0

    def watch(self) -> None:
        """Count from now on, unless the script has a handler or a wakeup descriptor of its own."""
        if not (_is_main_thread() and has_default_handler()):
            return
        if not self._sockets:
            self._sockets = socket.socketpair()
            for end in self._sockets:
                end.setblocking(False)
        _replace_descriptor(-1, self._sockets[1].fileno())

    def unwatch(self) -> None:
        """Close the sockets, unless other code has replaced the descriptor and can restore it."""
        if not (self._sockets and _is_main_thread()):
            return
        if _replace_descriptor(self._sockets[1].fileno(), -1):
            with self._lock:
                for end in self._sockets:
                    end.close()
                self._sockets = ()

    def count(self, age_s_max: float = 0.0) -> int:
        """Return the number of signals. It can be so old, which saves a system call."""
        if time.monotonic() - self._read_s < age_s_max:
            return self._count
        self._read_s = time.monotonic()
        with self._lock, suppress(OSError):  # nothing more has arrived
            while self._sockets and (numbers := self._sockets[0].recv(4096)):
                self._count += numbers.count(signal.SIGINT)
        return self._count

    def forget(self) -> None:
        """Keep the signals of a forked child apart from those of its parent."""
        self._lock = threading.RLock()
        self.unwatch()
        self._sockets = ()


CTRL_C = _SignalCounter()
processes.at_fork(after_in_child=CTRL_C.forget)


def has_default_handler() -> bool:
    """Whether Ctrl-C raises a KeyboardInterrupt."""
    return signal.getsignal(signal.SIGINT) is signal.default_int_handler


def is_being_handled() -> bool:
    """Whether this thread handles a KeyboardInterrupt, or an exception that has followed one."""
    error = sys.exc_info()[1]
    seen = set[int]()
    while error is not None and not isinstance(error, KeyboardInterrupt) and id(error) not in seen:
        seen.add(id(error))
        error = error.__context__
    return isinstance(error, KeyboardInterrupt)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _replace_descriptor(old: int, new: int) -> bool:
    """Return whether ``old`` was in place. Python only reveals that by replacing it."""
    present = None
    with suppress(OSError, ValueError):  # its owner has closed it
        if (present := signal.set_wakeup_fd(new, warn_on_full_buffer=False)) != old:
            signal.set_wakeup_fd(present, warn_on_full_buffer=False)
    return present == old
