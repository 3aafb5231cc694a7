"""Decides when a client that waits for a job asks for its state again."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable


class ChangeWaiter:
    """Lets a thread wait for a change: it calls :meth:`listen`, asks the node, and calls
    :meth:`pause`.

    If nothing in this process reports changes, the node that is asked holds its answer until there
    is news, as long as allowed and if it has room for that.

    Args:
        event: set at each change.
        is_notified: whether anything in this process sets the event.
        work: is done instead of a pause. It returns False if there was nothing to do.
    """

    def __init__(
        self, event: threading.Event, *, is_notified: bool, work: Callable[[], bool] = bool
    ) -> None:
        self._work = work
        self._event = event
        self._is_notified = is_notified
        self._held_by_s = math.inf  # a later answer was held for the whole time

    def listen(self, hold_s_max: float) -> float:
        """Let any change from now on end the next pause. Call this before asking. Returns how long
        the node can hold its answer."""
        self._event.clear()
        hold_s = 0.0 if self._is_notified else max(0.0, hold_s_max)
        self._held_by_s = time.monotonic() + hold_s if hold_s else math.inf
        return hold_s

    @property
    def was_held(self) -> bool:
        """Whether the node held its answer for the whole time, so that it makes sense to ask again
        at once."""
        return time.monotonic() >= self._held_by_s

    def pause(self, pause_s: float, pause_s_max: float, *, works: bool = True) -> None:
        """Wait until it makes sense to ask again: ``pause_s`` if nothing reports changes, otherwise
        until the next change or for ``pause_s_max``."""
        if not (self.was_held or (works and self._work())):
            self._event.wait(pause_s_max if self._is_notified else pause_s)
