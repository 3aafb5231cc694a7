"""Recognises entries in which a release up to 0.6.0 has stored a refusal as a bad record.

Such a record has the same class as a damaged file, whose entry is right and can have been paid for.
Only the messages of those releases tell the two apart.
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


def has_refusal(data: bytes) -> bool:
    """Whether these bytes have such a bad record."""
    return any(message in data for message in _MESSAGES)


def without_refusals(ranges: Sequence[CachedRange], store: CacheStore) -> tuple[CachedRange, ...]:
    """Return those of a split's entries that can be trusted."""
    trusted = []
    for cached in ranges:
        name = OutputName.parse(cached.entry.name)
        assert name is not None
        if name.has_skipped and has_refusal(store.read(cached.entry) or b""):
            return ()  # the later records of the split have wrong numbers too
        if cached.first and cached.entry.size_bytes <= _EMPTY_ENTRY_BYTES_MAX:
            summary = read_summary(LocalEntry(None, store.read(cached.entry) or b""))
            if summary is not None and not summary.records:
                continue  # a refusal before a task's first record looked like the end of the file
        trusted.append(cached)
    return tuple(trusted)
