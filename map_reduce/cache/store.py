"""Defines the interface of the cache: files, each with a key and a name."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple, Protocol

from map_reduce.messages.cache import CacheEntry


class EntryOwner(NamedTuple):
    """The job that has made an entry. ``label`` is its name, for people."""

    job_id: str
    label: str


class CacheStore(Protocol):
    """Stores entries, of which the least recently used go when room is needed.

    The cache only saves time, so no method raises an error if it is full, damaged or out of reach.
    All methods can wait. They are safe to use from many threads and processes.
    """

    def find(self, keys: Iterable[str]) -> dict[str, list[CacheEntry]]:
        """Return the entries of those keys that have any, and note that they are in use.

        Each name is listed once. If it was stored several times, the entry is the latest one.
        """

    def fetch(self, entry: CacheEntry, path: Path) -> Path | None:
        """Make an entry's bytes readable at ``path``, and return that. The caller must not change
        the file, and deletes it.

        Returns None if the entry is gone or damaged. A damaged entry is not found again.
        """

    def put(self, key: str, name: str, path: Path, owner: EntryOwner) -> bool:
        """Store a file, so that it outlasts a loss of power. The file is moved or deleted.

        Returns whether it was stored.
        """
