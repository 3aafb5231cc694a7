"""Queues the events of one job, and lets one thread at a time handle them.

A job without events has no thread. So each call that adds work returns whether its caller has to
provide a thread, and that thread gives the mailbox up when it finds no more work.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import Generic, TypeVar

T = TypeVar("T")


class MailboxFull(Exception):
    """The mailbox has no room for another event."""


class Mailbox(Generic[T]):
    """The waiting events of one job. Safe to use from many threads.

    A new mailbox is in use, so that events wait until its owner has started.

    Args:
        tick: the event that stands for the passing of time.
        events_max: how many events can wait.
    """

    def __init__(self, tick: T, events_max: int) -> None:
        self._tick = tick
        self._events_max = events_max
        self._lock = threading.Lock()
        self._queue: deque[T] = deque()
        self._has_tick = False
        self._is_in_use = True
        self._is_closed = False

    def __len__(self) -> int:
        with self._lock:
            return len(self._queue)

    def put(self, event: T, *, force: bool = False) -> bool:
        """Queue an event. Returns whether the caller must start a thread to handle it.

        Raises:
            MailboxFull: too many events wait, and ``force`` is not set.
        """
        with self._lock:
            if len(self._queue) >= self._events_max and not force:
                raise MailboxFull
            self._queue.append(event)
            return self._acquire()

    def put_tick(self) -> bool:
        """Put a tick before all events, unless one waits already. Returns as :meth:`put`."""
        with self._lock:
            self._has_tick = True
            return self._acquire()

    def take(self) -> T | None:
        """Remove the next event. If there is none, return None and release the mailbox."""
        with self._lock:
            if self._is_closed or not (self._queue or self._has_tick):
                self._is_in_use = False
                return None
            is_tick = self._has_tick
            self._has_tick = False
            return self._tick if is_tick else self._queue.popleft()

    def close(self) -> None:
        """Drop the waiting events. Later ones are never handled."""
        with self._lock:
            self._is_closed = True
            self._queue.clear()

    def _acquire(self) -> bool:
        """Mark the mailbox as in use. Returns whether it was free. Call with the lock held."""
        if self._is_in_use or self._is_closed:
            return False
        self._is_in_use = True
        return True
