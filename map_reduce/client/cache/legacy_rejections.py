"""Detects cache entries in which releases up to 0.6.0 stored a rejected request as a bad record.

Such a bad record has the same error class as a corrupt file, whose entry is valid and may hold
results of paid calls. Only the error messages of those releases distinguish the two.
"""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.cache.store import CacheStore
from map_reduce.execution.cache.output_file import read_summary
from map_reduce.messages import CachedRange
from map_reduce.messages.entry_names import OutputName
from map_reduce.messages.local_files import LocalEntry

_MESSAGES = (b"Correct the address, or its storage_options", b"is archived, for example in Glacier")

_EMPTY_ENTRY_BYTES_MAX = 4096


def has_rejection(data: bytes) -> bool:
    """Return whether the data contains a bad record for a request that a remote store rejected."""
    return any(message in data for message in _MESSAGES)


def without_rejections(ranges: Sequence[CachedRange], store: CacheStore) -> tuple[CachedRange, ...]:
    """Return a split's cached ranges, without any that a rejected request has made invalid."""
    trusted = []
    for cached in ranges:
        name = OutputName.parse(cached.entry.name)
        assert name is not None
        if name.has_skipped and has_rejection(store.read(cached.entry) or b""):
            # Discard all ranges, because the split's later records have wrong numbers too.
            return ()
        if cached.first and cached.entry.size_bytes <= _EMPTY_ENTRY_BYTES_MAX:
            summary = read_summary(LocalEntry(None, store.read(cached.entry) or b""))
            if summary is not None and not summary.records:
                # A rejection before a task's first record was mistaken for the end of the file.
                continue
        trusted.append(cached)
    return tuple(trusted)
