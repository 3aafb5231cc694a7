"""Observes whether a function rolls back a transaction that its previous call has left aborted.

A function can do that at the start of its next call. If that call fails too, the connection looks
as if it had been aborted all along, because drivers do not identify their transactions. So a
profile function checks the connection whenever a method that can roll back has returned.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any

EVENTS_MAX = 1_000_000
"""Number of calls and returns after which a watch stops. Limits the slowdown of the thread."""

_METHODS = "rollback", "execute"


class RollbackWatch:
    """Watches the thread that creates it, until all connections are usable.

    Args:
        checks: return whether each of the connections is usable.
        on_rollback: called once they all are.
    """

    def __init__(
        self, checks: Sequence[Callable[[], bool]], on_rollback: Callable[[], object]
    ) -> None:
        self.has_rolled_back = False
        self._checks = checks
        self._on_rollback = on_rollback
        self._events_left = EVENTS_MAX
        self.watch_thread()

    def watch_thread(self) -> None:
        """Watch the current thread too, unless it is being profiled."""
        if self._checks and sys.getprofile() is None:
            sys.setprofile(self._handle_event)

    def stop(self) -> None:
        """Release the connections. Each watched thread removes its profile function itself."""
        self._checks = ()

    def _handle_event(self, frame: FrameType, event: str, argument: Any) -> None:
        checks = self._checks
        self._events_left -= 1
        if not checks or self._events_left <= 0:
            self.stop()
            sys.setprofile(None)
        elif _is_end_of_statement(frame, event, argument) and all(check() for check in checks):
            self.stop()
            self.has_rolled_back = True
            self._on_rollback()


def _is_end_of_statement(frame: FrameType, event: str, argument: Any) -> bool:
    if event == "c_return":
        return getattr(argument, "__name__", "") in _METHODS
    return event == "return" and frame.f_code.co_name in _METHODS
