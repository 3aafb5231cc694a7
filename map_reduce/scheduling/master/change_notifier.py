"""Wakes the threads of this process that wait for a change of a job or a check.

A thread that waits first listens, then asks, and if the answer was "not yet", waits for the next
change. So it misses no change between asking and waiting. This wakes clients in the node's own
process; for other clients, the node holds the request (``long_poll.py``).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from map_reduce.system import signals


class ChangeListeners:
    """Listeners by name; :meth:`note` calls them. Safe to use from many threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, list[Callable[[], None]]] = {}

    def note(self, name: str) -> None:
        """Report a change. Never waits."""
        with self._lock:
            for wake in self._waiting.get(name, ()):
                wake()

    def listen(self, name: str, wake: Callable[[], None]) -> None:
        """Call ``wake`` at each change of ``name``. It must not wait."""
        with self._lock:
            self._waiting.setdefault(name, []).append(wake)

    def leave(self, name: str, wake: Callable[[], None]) -> None:
        """Undo :meth:`listen`. After this returns, ``wake`` is no longer called."""
        with self._lock:
            self._waiting[name].remove(wake)
            if not self._waiting[name]:
                del self._waiting[name]

    @contextmanager
    def hearing(self, name: str) -> Iterator[threading.Event]:
        """Yield an event that each change of ``name`` sets during the ``with`` block."""
        event = signals.Event()
        self.listen(name, event.set)
        try:
            yield event
        finally:
            self.leave(name, event.set)
