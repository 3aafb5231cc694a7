"""Looks up call results in the node's cache on behalf of a loop's call streams."""

from __future__ import annotations

import threading
from contextlib import closing
from queue import SimpleQueue

from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.execution.calls.lookup_channel import build_reply
from map_reduce.workers.call_channel import CallLink


class LoopLookups:
    """Serves one loop's cache lookups in a background thread, so that slots never block on them.

    The reader loads its index on the first lookup, which a loop over built-in data types never
    makes. The thread starts eagerly, since threads cannot be started while a script is exiting.
    """

    def __init__(self, reader: CallResultReader) -> None:
        self._reader = reader
        self._requests: SimpleQueue[tuple[CallLink, bytes] | None] = SimpleQueue()
        threading.Thread(target=self._run, name="map-reduce-lookups", daemon=True).start()

    def look_up(self, link: CallLink, request: bytes) -> None:
        """Queue a call stream's lookup request without blocking. The reply is sent on ``link``."""
        self._requests.put((link, request))

    def close(self) -> None:
        self._requests.put(None)

    def _run(self) -> None:
        with closing(self._reader):
            for link, request in iter(self._requests.get, None):
                link.reply(build_reply(self._reader.find, request, self._reader.has_old_results))
