"""Keeps the answers of calls if SIGTERM ends a script that runs its own node.

By default the signal ends a process at once, and its workers with it. The handler first stores the
answers that have arrived, and then lets the signal take its usual course. A script that has its own
handler keeps that: its node stores the answers when it closes.
"""

from __future__ import annotations

import os
import signal
import threading
from functools import partial
from weakref import WeakSet

from map_reduce.session.cluster import Session

STORE_S_MAX = 5.0
"""The handler waits no longer, since it may have interrupted the holder of a lock."""

_sessions: WeakSet[Session] = WeakSet()


def keep_answers_at_sigterm(session: Session) -> None:
    """Handle SIGTERM until the session closes. Only the main thread can set a handler."""
    if session not in _sessions:
        _sessions.add(session)
        session.close_first(partial(_forget, session))
    if _can_replace(signal.SIG_DFL):
        signal.signal(signal.SIGTERM, _terminate)


def _forget(session: Session) -> None:
    session.stop_calls()
    _sessions.discard(session)
    if not _sessions and _can_replace(_terminate):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _can_replace(handler: object) -> bool:
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and signal.getsignal(signal.SIGTERM) == handler


def _terminate(number: int, _: object) -> None:
    signal.signal(number, signal.SIG_DFL)
    try:
        for session in list(_sessions):
            thread = threading.Thread(target=session.stop_calls, daemon=True)
            thread.start()
            thread.join(STORE_S_MAX)
    finally:
        os.kill(os.getpid(), number)
