"""Decides when a client that is waiting for a job polls the job's status again."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable


class ChangeWaiter:
    """Lets a thread wait for a job's state to change.

    The thread calls :meth:`listen`, queries the node, and then calls :meth:`pause`. If nothing in
    this process signals changes, the query is a long poll. The node then delays its response until
    something changes or the poll times out, provided that it has the capacity to do so.

    Args:
        event: set on every change.
        is_notified: whether anything in this process sets the event.
        work: called instead of pausing. It returns False if there was nothing to do.
    """

    def __init__(
        self, event: threading.Event, *, is_notified: bool, work: Callable[[], bool] = bool
    ) -> None:
        self._work = work
        self._event = event
        self._is_notified = is_notified
        # A response that is received after this time was delayed for the full long-poll timeout.
        self._held_by_s = math.inf

    def listen(self, hold_s_max: float) -> float:
        """Start listening for changes, and return the long-poll timeout for the next query.

        Call this before each query, so that any later change interrupts the next pause.
        """
        self._event.clear()
        hold_s = 0.0 if self._is_notified else max(0.0, hold_s_max)
        self._held_by_s = time.monotonic() + hold_s if hold_s else math.inf
        return hold_s

    @property
    def did_poll_time_out(self) -> bool:
        """Whether the long poll ran for its full timeout, so the next one can start immediately."""
        return time.monotonic() >= self._held_by_s

    def pause(self, pause_s: float, pause_s_max: float, *, works: bool = True) -> None:
        """Wait until the next query is due.

        Without notifications, wait for ``pause_s``. With them, wait for the next change, but at
        most for ``pause_s_max``.
        """
        if not (self.did_poll_time_out or (works and self._work())):
            self._event.wait(pause_s_max if self._is_notified else pause_s)
