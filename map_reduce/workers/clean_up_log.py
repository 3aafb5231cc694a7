"""Records how the clean-up of each worker's ``per_worker`` values has ended, for ``write``.

A worker whose values have clean-up code has a random *values id*. It reports the id to its node,
and stores it with the receipts of a ``write``. The script then queries the node for these ids
(``client/pipeline/writer_clean_up.py``)::

    pending ──▶ done      the clean-up code of the write function's values has returned
            ──▶ failed    it raised an exception, timed out, or crashed the worker
            ──▶ lost      the worker died or hung first, or only another thread can close a value
"""

from __future__ import annotations

import threading
from collections.abc import Iterable

from map_reduce.errors import shortened
from map_reduce.messages.nodes import CleanUpStatus

ENDED_MAX = 10_000
"""Maximum number of finished clean-ups that are kept. Older ones are reported as lost."""

FAILURE_CHARACTERS_MAX = 4000


class CleanUpLog:
    """The clean-ups of the workers and inline jobs in this process, by values id. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pending: set[str] = set()
        # The error of each finished clean-up, or "" if it has succeeded. The oldest is first.
        self._ended: dict[str, str] = {}

    def add_pending(self, values_id: str) -> None:
        with self._lock:
            self._pending.add(values_id)

    def add_ended(self, values_id: str, failure: str) -> None:
        """Record that a clean-up has finished. ``failure`` is "" if it has succeeded."""
        with self._lock:
            self._pending.discard(values_id)
            self._ended[values_id] = shortened(failure, FAILURE_CHARACTERS_MAX)
            if len(self._ended) > ENDED_MAX:
                del self._ended[next(iter(self._ended))]

    def add_lost(self, values_id: str) -> None:
        with self._lock:
            self._pending.discard(values_id)

    def summarize(self, values_ids: Iterable[str]) -> CleanUpStatus:
        """Return the combined status of several clean-ups. An unknown id counts as lost."""
        wanted = {*values_ids}
        with self._lock:
            pending = len(wanted & self._pending)
            ended = [self._ended[one] for one in sorted(wanted) if one in self._ended]
        lost = len(wanted) - pending - len(ended)
        return CleanUpStatus(pending, lost, failure=next(filter(None, ended), ""))


CLEAN_UPS = CleanUpLog()
