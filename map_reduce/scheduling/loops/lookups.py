"""Looks up cached results for the lanes of a loop, in the cache of their node."""

from __future__ import annotations

import threading
from contextlib import closing
from queue import SimpleQueue

from map_reduce.cache.call_results.reader import AnswerReader
from map_reduce.execution.calls.lookup_channel import build_reply
from map_reduce.workers.call_channel import CallLink


class LoopLookups:
    """Serves the lookups of one loop in a thread of its own, so that no slot waits for the cache.

    The reader loads its index at the first lookup, which a loop over built-in data never makes.
    The thread starts at once, since none can start while a script exits.
    """

    def __init__(self, reader: AnswerReader) -> None:
        self._reader = reader
        self._requests: SimpleQueue[tuple[CallLink, bytes] | None] = SimpleQueue()
        threading.Thread(target=self._run, name="map-reduce-lookups", daemon=True).start()

    def look_up(self, link: CallLink, request: bytes) -> None:
        """Send a lane the answers that it has asked for. This does not wait."""
        self._requests.put((link, request))

    def close(self) -> None:
        self._requests.put(None)

    def _run(self) -> None:
        with closing(self._reader):
            for link, request in iter(self._requests.get, None):
                link.reply(build_reply(self._reader.find, request))
