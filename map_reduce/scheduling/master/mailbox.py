"""Queues the events of one job, and lets one thread at a time handle them.

A job without events has no thread. Each call that adds work therefore returns whether the caller
must provide a thread. That thread releases the mailbox when it runs out of work.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import Generic, TypeVar

T = TypeVar("T")


class MailboxFull(Exception):
    """The mailbox has reached its maximum number of queued events."""


class Mailbox(Generic[T]):
    """The queue of one job's pending events. Thread-safe.

    A new mailbox is marked as in use, so events stay queued until its owner has started.

    Args:
        tick: the event that represents a timer tick.
        events_max: the maximum number of queued events.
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
        """Queue an event, and return whether the caller must provide a thread to handle it.

        Raises:
            MailboxFull: the queue is full, and ``force`` is not set.
        """
        with self._lock:
            if len(self._queue) >= self._events_max and not force:
                raise MailboxFull
            self._queue.append(event)
            return self._acquire()

    def put_tick(self) -> bool:
        """Queue a tick ahead of all other events, unless a tick is already pending.

        Return whether the caller must provide a thread to handle it.
        """
        with self._lock:
            self._has_tick = True
            return self._acquire()

    def take(self) -> T | None:
        """Pop the next event. If there is none, release the mailbox and return None."""
        with self._lock:
            if self._is_closed or not (self._queue or self._has_tick):
                self._is_in_use = False
                return None
            is_tick = self._has_tick
            self._has_tick = False
            return self._tick if is_tick else self._queue.popleft()

    def close(self) -> None:
        """Discard the queued events. Events that are added later are never handled."""
        with self._lock:
            self._is_closed = True
            self._queue.clear()

    def _acquire(self) -> bool:
        """Mark the mailbox as in use, and return whether it was free. Call with the lock held."""
        if self._is_in_use or self._is_closed:
            return False
        self._is_in_use = True
        return True
