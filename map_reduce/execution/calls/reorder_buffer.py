"""Holds the outcomes of calls until the map loop has reached their records."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from map_reduce.execution.calls.outcomes import RecordCall

BUFFER_BYTES_MAX = 32 << 20
"""Behind a slow record, others go on until their outcomes take this much: 60,000 small ones."""


class ReorderBuffer:
    """Passes outcomes from the event loop, in any order, to the map loop, in the right one.

    Attributes:
        ahead_from: calls for this record and later ones can run before the map loop needs them.
        is_draining: whether none can any more, since the attempt gives its records back.
        is_awaited: whether the map loop waits.
        on_room: called when a record received room that it needs at once. The event loop notices
            other room at its next round.
    """

    def __init__(self, ahead_from: float) -> None:
        self.ahead_from = ahead_from
        self.is_draining = False
        self.is_awaited = False
        self.on_room: Callable[[], object] = lambda: None
        self._changed = threading.Condition()
        self._calls: dict[int, RecordCall] = {}
        self._size_bytes = 0
        self._needed = -1  # the last record that the map loop has asked for
        self._error: BaseException | None = None
        self._work: list[Callable[[], None]] = []

    @property
    def is_closed(self) -> bool:
        """Whether it has room only for the record that the map loop needs."""
        return self.is_draining or self._size_bytes >= BUFFER_BYTES_MAX

    def has_room_for(self, number: int) -> bool:
        """Whether the calls for a record can begin."""
        return number <= self._needed or (self._needed >= self.ahead_from and not self.is_closed)

    def put(self, call: RecordCall) -> None:
        with self._changed:
            call.item = None
            self._calls[call.number] = call
            self._size_bytes += call.size_bytes
            if call.number <= self._needed + 1:
                self._changed.notify()

    def hand_over(self, work: Callable[[], None]) -> None:
        """Let the map loop's thread run a function while it waits in :meth:`take`."""
        with self._changed:
            self._work.append(work)
            self._changed.notify()

    def _do_work(self) -> None:
        work = self._work.pop()
        self._changed.release()
        try:
            work()
        finally:
            self._changed.acquire()

    def fail(self, error: BaseException) -> None:
        """Let :meth:`take` raise, since no further outcome will come."""
        with self._changed:
            self._error = error
            self._changed.notify()

    def peek(self, number: int, until_s: float) -> RecordCall | None:
        """Return the outcome of the record after the one that was taken last, and leave it here.
        If its calls can run already, wait for it until that time of the monotonic clock."""
        with self._changed:
            if number not in self._calls and self.has_room_for(number):
                self._changed.wait_for(lambda: number in self._calls, until_s - time.monotonic())
            return self._calls.get(number)

    def take(self, number: int) -> RecordCall:
        """Wait for the outcome of a record. Raises the error of :meth:`fail`."""
        with self._changed:
            is_held_back = self.is_closed or self._needed < self.ahead_from
            begins_ahead = self._needed < self.ahead_from <= number
            self._needed = number
            if begins_ahead or (is_held_back and number not in self._calls):
                self.on_room()
            while number not in self._calls:
                if self._error is not None:
                    raise self._error
                self.is_awaited = True
                if self._work:
                    self._do_work()
                else:
                    self._changed.wait()
            self.is_awaited = False
            call = self._calls.pop(number)
            self._size_bytes -= call.size_bytes
            return call
