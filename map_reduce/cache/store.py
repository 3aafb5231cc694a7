"""Defines the interface of the cache: files, each with a key and a name."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from map_reduce.messages.cache import CacheEntry

LABEL_BYTES_MAX = 112

SHARE_AFTER_EVICTION = 0.9
"""An eviction goes on down to this part of the limit, so that many entries fit before the next."""

_KEY = re.compile(r"[0-9a-f]{32}")
_ENTRY_NAME = re.compile(r"[0-9a-z][0-9a-z.-]{0,63}")

EntryRanges = Mapping[CacheEntry, Sequence[tuple[int, int]]]
"""Parts of some entries, each with its offset and its length."""


class EntryOwner(NamedTuple):
    """The job that has made an entry. ``label`` is its name, for people."""

    job_id: str
    label: str


class CacheStore(Protocol):
    """Stores entries, of which the least recently used go when the limit is reached.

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

    def read(self, entry: CacheEntry) -> bytes | None:
        """Return an entry's bytes; None if it is gone or damaged, as with :meth:`fetch`."""

    def put(self, key: str, name: str, path: Path, owner: EntryOwner) -> bool:
        """Store a file. It outlasts a kill at once, and a loss of power after about a second. The
        file is moved or deleted. It replaces an entry with the same key and name.

        Returns whether it was stored.
        """

    def read_ranges(
        self, ranges: EntryRanges, *, best_copy: bool = False
    ) -> dict[CacheEntry, list[bytes]]:
        """Return parts of entries, in few requests. An entry that is gone or out of reach is left
        out. The bytes are not checked, and a part is cut at the end of its entry.

        Args:
            best_copy: if the store has several copies, search for an undamaged one. This is slow.
        """

    def read_labels(self, entries: Sequence[CacheEntry]) -> dict[CacheEntry, str]:
        """Return the label of the job that has stored each entry. Some can be left out."""

    def replace(self, parts: Sequence[CacheEntry], name: str, path: Path) -> bool:
        """Store a file under the key and the label of the first part, and delete the parts once it
        would outlast a loss of power. It evicts nothing. The file is moved or deleted.

        Returns False, and changes nothing, if a part is gone or the file cannot be stored. On a
        ring, a node that was away can bring a deleted part back.
        """

    def limit_bytes(self) -> int:
        """Return the size at which entries are evicted."""

    def count_answer_evictions(self) -> int:
        """Return a number that grows whenever any process evicts answers of calls."""

    def list_full_disks(self) -> list[str]:
        """Return the folder or the nodes whose disks are so full that :meth:`put` is refused."""


class JobUsage(NamedTuple):
    """The entries of the jobs with one label. ``used_at_s`` is in seconds since 1970."""

    label: str
    entries: int
    size_bytes: int
    used_at_s: float


class CacheListing(NamedTuple):
    """What a cache holds, with the most recently used first, and where it is."""

    jobs: list[JobUsage]
    limit_bytes: int
    place: str


class ManagedStore(CacheStore, Protocol):
    """A store that people can list and clear. These methods raise an error if they fail."""

    def listing(self) -> CacheListing:
        """Return what the cache holds."""

    def clear(self, label: str | None = None) -> None:
        """Delete the entries of the jobs with this label, or all entries."""


def is_key(text: str) -> bool:
    """Whether the text is a ``CacheKey``."""
    return _KEY.fullmatch(text) is not None


def is_entry_name(text: str) -> bool:
    """Whether the text is an ``EntryName``."""
    return _ENTRY_NAME.fullmatch(text) is not None


def short_label(label: str) -> str:
    """Return as much of a job's label as a store keeps."""
    return label.encode(errors="replace")[:LABEL_BYTES_MAX].decode(errors="ignore")


def sum_by_label(parts: Iterable[JobUsage]) -> list[JobUsage]:
    """Add up the parts with equal labels. The most recently used come first."""
    sums: dict[str, JobUsage] = {}
    for part in parts:
        label, entries, size_bytes, used_at_s = sums.get(part.label, (part.label, 0, 0, 0.0))
        sums[label] = JobUsage(
            label,
            entries + part.entries,
            size_bytes + part.size_bytes,
            max(used_at_s, part.used_at_s),
        )
    return sorted(sums.values(), key=lambda job: -job.used_at_s)
