"""Reads and stores the cached call results of one stage, for all workers of a node."""

from __future__ import annotations

from pathlib import Path

from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.cache.call_results.writer import CallResultWriter
from map_reduce.cache.store import CacheStore, EntryOwner
from map_reduce.execution.calls.lookup_channel import build_reply
from map_reduce.workers.call_channel import CallLink


class StageCallResults:
    """The call results that are cached under a stage's key. Thread-safe.

    Workers only see results that were stored before the node's first attempt at the stage. If they
    also saw the stage's own results, equal items would share one result.
    """

    def __init__(self, store: CacheStore, key: str, owner: EntryOwner, scratch: Path) -> None:
        self._reader = CallResultReader(store, key)
        self._writer = CallResultWriter(store, key, owner, scratch)

    def has_any(self) -> bool:
        """Return whether any results are cached. Call this before each attempt starts."""
        return not self._reader.is_empty

    def look_up(self, link: CallLink, request: bytes) -> None:
        """Send an attempt the cached results that it has requested."""
        link.reply(build_reply(self._reader.find, request, self._reader.has_old_results))

    def add_journal(self, path: Path) -> None:
        """Add a journal's successful calls to the cache."""
        self._writer.add_journal(path)

    def close(self) -> None:
        """Free the index, and merge the small files that the stage has written."""
        self._reader.close()
        self._writer.close()
