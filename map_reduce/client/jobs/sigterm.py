"""Saves call results if SIGTERM terminates a script that has an embedded node.

By default, the signal kills the process and its workers immediately. Our handler first stores the
call results that have been received, and then re-raises the signal with its default action. If the
script has its own handler, we do not replace it, and the node stores the results when it closes.
"""

from __future__ import annotations

import os
import signal
import threading
from functools import partial
from weakref import WeakSet

from map_reduce.session.cluster import Session

STORE_S_MAX = 5.0
"""Maximum time that the signal handler waits for call results to be stored.

Without a timeout it could deadlock, because it may have interrupted code that holds a lock.
"""

_sessions: WeakSet[Session] = WeakSet()


def save_call_results_on_sigterm(session: Session) -> None:
    """Install the SIGTERM handler until the session closes. Works only in the main thread."""
    if session not in _sessions:
        _sessions.add(session)
        session.add_close_callback(partial(_forget, session))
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
