"""Defines the interface of a cache store, whose entries are files with a key and a name."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from map_reduce.messages.cache import CacheEntry
from map_reduce.messages.entry_names import is_use_record
from map_reduce.messages.epoch import is_outdated

LABEL_BYTES_MAX = 112

FRACTION_AFTER_EVICTION = 0.9
"""Fraction of the size limit to which eviction shrinks the cache.

The margin lets many new entries fit before the next eviction.
"""

_KEY = re.compile(r"[0-9a-f]{32}")
_ENTRY_NAME = re.compile(r"[0-9a-z][0-9a-z.-]{0,63}")

EntryRanges = Mapping[CacheEntry, Sequence[tuple[int, int]]]
"""Byte ranges to read from each cache entry, as ``(offset, length)`` pairs."""


class EntryOwner(NamedTuple):
    """The job that created a cache entry. ``label`` is the job's name, as shown to users."""

    job_id: str
    label: str


class LastFailure:
    """The reason and the monotonic time of a process's latest failure to store a cache entry."""

    reason = ""
    at_s = -math.inf

    def record(self, reason: str) -> None:
        self.reason = reason
        self.at_s = time.monotonic()


class CacheStore(Protocol):
    """A store for cache entries, which evicts the least recently used ones at its size limit.

    The cache is only an optimisation, so no method raises an error if the store is full, damaged or
    unreachable. All methods can block, and are safe to call from multiple threads and processes.
    """

    @property
    def last_failure(self) -> LastFailure:
        """The latest failed write, which running scripts report to their users."""

    def find(
        self, keys: Iterable[str], *, is_automatic: bool = False
    ) -> dict[str, list[CacheEntry]]:
        """Return the entries under each key, and mark them as used. Keys without any are omitted.

        Each name is listed once. If a name was stored several times, the latest entry is returned.

        Args:
            is_automatic: mark only the files of automatic results as used. Marking a key's paid
                results would move the paid results of other keys forward in the eviction order.
        """

    def fetch(self, entry: CacheEntry, path: Path) -> Path | None:
        """Make an entry's contents available at ``path``, and return the path.

        The caller must not modify the file, and is responsible for deleting it.

        Returns None if the entry is missing or damaged. Later lookups do not find a damaged entry.
        """

    def read(self, entry: CacheEntry) -> bytes | None:
        """Return an entry's contents, or None if it is missing or damaged (see :meth:`fetch`)."""

    def put(self, key: str, name: str, path: Path, owner: EntryOwner) -> bool:
        """Store a file as a cache entry, and return whether it was stored.

        The entry survives a kill immediately, and a power failure after about a second. It replaces
        any entry with the same key and name. The file at ``path`` is moved or deleted.
        """

    def read_ranges(
        self, ranges: EntryRanges, *, best_copy: bool = False
    ) -> dict[CacheEntry, list[bytes]]:
        """Read byte ranges of several entries, using few requests.

        Missing or unreachable entries are omitted. The data is not verified, and a range is
        truncated at the end of its entry.

        Args:
            best_copy: if the store has several copies, search for an undamaged one. This is slow.
        """

    def read_labels(self, entries: Sequence[CacheEntry]) -> dict[CacheEntry, str]:
        """Return the label of the job that stored each entry. Some entries might be omitted."""

    def replace(self, parts: Sequence[CacheEntry], name: str, path: Path) -> bool:
        """Replace the entries in ``parts`` with one merged entry.

        The new entry gets the key and the label of the first part. The old entries are deleted only
        when the new one would survive a power failure. Nothing is evicted. The file at ``path`` is
        moved or deleted.

        Returns False, and changes nothing, if an old entry is missing or the file cannot be stored.
        In a ring, a node that was offline can bring a deleted entry back.
        """

    def delete(self, entries: Sequence[CacheEntry]) -> None:
        """Delete entries. In a ring, a node that was offline can bring one back."""

    def limit_bytes(self) -> int:
        """Return the cache size at which eviction starts."""

    def count_result_evictions(self) -> int:
        """Return a counter that increases whenever any process evicts paid call results."""

    def has_outdated(self) -> bool:
        """Return whether any entry is from an earlier epoch. This is quick if none is."""

    def list_full_disks(self) -> list[str]:
        """Return the folder or the nodes whose disks are too full for :meth:`put` to succeed."""


class JobUsage(NamedTuple):
    """The cache usage of all jobs with one label. ``used_at_s`` is a Unix timestamp.

    The totals include the outdated entries.
    """

    label: str
    entries: int
    size_bytes: int
    used_at_s: float
    outdated_entries: int = 0
    outdated_bytes: int = 0


class CacheListing(NamedTuple):
    """A cache's usage by job (most recently used first), its size limit and its location."""

    jobs: list[JobUsage]
    limit_bytes: int
    place: str


class ManagedStore(CacheStore, Protocol):
    """A cache store that users can list and clear. These methods raise an error on failure."""

    def listing(self) -> CacheListing:
        """Return the cache's usage by job."""

    def clear(self, label: str | None = None) -> None:
        """Delete the entries of the jobs with this label, or all entries."""

    def clear_outdated(self) -> None:
        """Delete the entries of earlier epochs, which never include paid results or notes."""


def find_results(
    store: CacheStore, keys: Iterable[str], *, is_automatic: bool = False
) -> dict[str, list[CacheEntry]]:
    """Like :meth:`CacheStore.find`, but omit use records, which can exist without any result.

    Outdated entries are omitted too. Notes can still refer to their keys.
    """
    return {
        key: results
        for key, entries in store.find(keys, is_automatic=is_automatic).items()
        if (results := [entry for entry in entries if _is_result(entry)])
    }


def _is_result(entry: CacheEntry) -> bool:
    return not (is_use_record(entry.name) or is_outdated(entry.key, entry.name))


def is_key(text: str) -> bool:
    """Return whether a string is a valid ``CacheKey``."""
    return _KEY.fullmatch(text) is not None


def is_entry_name(text: str) -> bool:
    """Return whether a string is a valid ``EntryName``."""
    return _ENTRY_NAME.fullmatch(text) is not None


def short_label(label: str) -> str:
    """Truncate a job's label to the length that a cache store saves."""
    return label.encode(errors="replace")[:LABEL_BYTES_MAX].decode(errors="ignore")


def sum_by_label(parts: Iterable[JobUsage]) -> list[JobUsage]:
    """Sum the usage for each label, and return the totals with the most recently used first."""
    sums: dict[str, JobUsage] = {}
    for part in parts:
        known = sums.get(part.label, JobUsage(part.label, 0, 0, 0.0))
        sums[part.label] = JobUsage(
            part.label,
            known.entries + part.entries,
            known.size_bytes + part.size_bytes,
            max(known.used_at_s, part.used_at_s),
            known.outdated_entries + part.outdated_entries,
            known.outdated_bytes + part.outdated_bytes,
        )
    return sorted(sums.values(), key=lambda job: -job.used_at_s)
