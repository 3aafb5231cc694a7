"""Buffers the outcomes of calls until the map loop reaches their records."""

from __future__ import annotations

import time
from collections.abc import Callable

from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.system import signals

BUFFER_BYTES_MAX = 32 << 20
"""Maximum total size of the outcomes that are buffered while an earlier call is still running.

This is enough for about 60,000 small outcomes.
"""


class ReorderBuffer:
    """Receives outcomes from the event loop in any order, and passes them to the map loop in order.

    Attributes:
        ahead_from: the first record whose call can run before the map loop needs its outcome.
        is_draining: whether calls can no longer run ahead, because the attempt is releasing
            records.
        needed: the last record that the map loop has requested.
        is_awaited: whether the map loop is waiting for an outcome.
        on_capacity: called when a record becomes admissible and is needed immediately. In other
            cases, the event loop notices free capacity in its next iteration.
    """

    def __init__(self, ahead_from: float) -> None:
        self.ahead_from = ahead_from
        self.is_draining = False
        self.needed = -1
        self.is_awaited = False
        self.on_capacity: Callable[[], object] = lambda: None
        self._changed = signals.Condition()
        self._calls: dict[int, RecordCall] = {}
        self._size_bytes = 0
        self._error: BaseException | None = None
        self._work: list[Callable[[], None]] = []

    @property
    def is_closed(self) -> bool:
        """Whether the buffer accepts only the record that the map loop is waiting for."""
        return self.is_draining or self._size_bytes >= BUFFER_BYTES_MAX

    def has_capacity_for(self, number: int) -> bool:
        """Return whether the calls for record ``number`` can start."""
        return number <= self.needed or (self.needed >= self.ahead_from and not self.is_closed)

    def put(self, call: RecordCall) -> None:
        with self._changed:
            call.item = None
            self._calls[call.number] = call
            self._size_bytes += call.size_bytes
            if call.number <= self.needed + 1:
                self._changed.notify()

    def hand_over(self, work: Callable[[], None]) -> None:
        """Schedule a function to run in the map loop's thread while it waits in :meth:`take`."""
        with self._changed:
            self._work.append(work)
            self._changed.notify()

    def _run_scheduled_work(self) -> None:
        work = self._work.pop()
        try:
            self._changed.release()
            work()
        finally:
            self._changed.acquire()

    def fail(self, error: BaseException) -> None:
        """Make :meth:`take` raise ``error``, because no more outcomes will be produced."""
        with self._changed:
            self._error = error
            self._changed.notify()

    def peek(self, number: int, until_s: float) -> RecordCall | None:
        """Return the next record's outcome without removing it, or None if it is not ready.

        If the record's calls are allowed to run, wait for the outcome until the monotonic time
        ``until_s``.
        """
        with self._changed:
            if number not in self._calls and self.has_capacity_for(number):
                self._changed.wait_for(lambda: number in self._calls, until_s - time.monotonic())
            return self._calls.get(number)

    def take(self, number: int) -> RecordCall:
        """Wait for a record's outcome and remove it. Raises the error passed to :meth:`fail`."""
        with self._changed:
            is_held_back = self.is_closed or self.needed < self.ahead_from
            begins_ahead = self.needed < self.ahead_from <= number
            self.needed = number
            if begins_ahead or (is_held_back and number not in self._calls):
                self.on_capacity()
            while number not in self._calls:
                if self._error is not None:
                    raise self._error
                self.is_awaited = True
                if self._work:
                    self._run_scheduled_work()
                else:
                    self._changed.wait()
            self.is_awaited = False
            call = self._calls.pop(number)
            self._size_bytes -= call.size_bytes
            return call
