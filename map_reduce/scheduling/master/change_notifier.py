"""Wakes the threads of this process that wait for a job or a function check to change.

A thread first subscribes, then queries the state, and waits for the next change only if the result
is not ready. This way it cannot miss a change between the query and the wait.

Clients in the node's own process are woken directly. Other clients use long polling
(``long_poll.py``).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from map_reduce.system import signals


class ChangeListeners:
    """A thread-safe registry of change callbacks, keyed by the name that they listen to."""

    def __init__(self) -> None:
        self._lock = signals.RLock()
        self._waiting: dict[str, list[Callable[[], None]]] = {}

    def notify(self, name: str) -> None:
        """Call all listeners that are registered for ``name``. This does not block."""
        with self._lock:
            for wake in self._waiting.get(name, ()):
                wake()

    def listen(self, name: str, wake: Callable[[], None]) -> None:
        """Register ``wake`` to be called whenever ``name`` changes. The callback must not block."""
        with self._lock:
            self._waiting.setdefault(name, []).append(wake)

    def remove_listener(self, name: str, wake: Callable[[], None]) -> None:
        """Unregister a listener. ``wake`` is not called again after this method returns."""
        with self._lock:
            self._waiting[name].remove(wake)
            if not self._waiting[name]:
                del self._waiting[name]

    @contextmanager
    def subscribe(self, name: str) -> Iterator[threading.Event]:
        """Yield an event that is set whenever ``name`` changes during the ``with`` block."""
        event = signals.InterruptibleEvent()
        self.listen(name, event.set)
        try:
            yield event
        finally:
            self.remove_listener(name, event.set)
