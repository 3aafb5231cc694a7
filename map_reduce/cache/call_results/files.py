"""Lists, reads and writes the files that store the cached call results of one function."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from map_reduce.cache.call_results.file_format import (
    AnswerRow,
    FileIndex,
    IndexRow,
    decode_index,
    decode_row,
    encode_index,
)
from map_reduce.cache.store import CacheStore
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.cache import CacheEntry
from map_reduce.messages.entry_names import ResultFileName, holds_call_results
from map_reduce.system.files import discard_file

if TYPE_CHECKING:
    from map_reduce.migrations.journals import JournalDecoder

FILE_BYTES_MAX = 16 << 20

FILES_IN_LIMIT_MIN = 16
"""Minimum number of result files that fit in the cache, so that eviction can be gradual."""

INDEXES_PER_BATCH = 64

INDEX_ROW_BYTES = 28


class ResultFile(NamedTuple):
    """A cache entry with call results: a result file, or a journal from an earlier release."""

    entry: CacheEntry
    journal: JournalDecoder | None = None

    def decode(self, data: bytes | memoryview, answer_id: int) -> AnswerRow | None:
        """Decode one of the file's rows. Return None if the row is damaged."""
        return decode_row(data) if self.journal is None else self.journal.decode(data, answer_id)


def max_result_file_size(store: CacheStore) -> int:
    """Return the maximum size of a result file. A file with a single result can be larger."""
    return min(FILE_BYTES_MAX, store.limit_bytes() // FILES_IN_LIMIT_MIN)


def list_files(store: CacheStore, key: str, *, is_automatic: bool = False) -> list[CacheEntry]:
    """Return the journals and the result files of both kinds that are stored under a cache key.

    With ``is_automatic``, the listing does not count as a use of the key's paid results.
    """
    found = store.find([key], is_automatic=is_automatic)
    return [entry for entry in found.get(key, ()) if holds_call_results(entry.name)]


def read_indexes(
    store: CacheStore, entries: Sequence[CacheEntry]
) -> Iterator[tuple[ResultFile, FileIndex | None]]:
    """Yield each readable file with its index, or with None if the index is damaged."""
    for start in range(0, len(entries), INDEXES_PER_BATCH):
        ranges = {}
        for entry in entries[start : start + INDEXES_PER_BATCH]:
            if name := ResultFileName.parse(entry.name):
                ranges[entry] = [(0, name.index_bytes)]
            elif (journal := store.read(entry)) is not None:
                from map_reduce.migrations.journals import index_journal

                decoder, index = index_journal(entry.name, journal) or (None, None)
                yield ResultFile(entry, decoder), index
        for entry, [data] in store.read_ranges(ranges).items():
            if (index := decode_index(data)) is None:
                # Another copy of the file might be intact.
                if not (again := store.read_ranges({entry: ranges[entry]}, best_copy=True)):
                    continue
                index = decode_index(again[entry][0])
            yield ResultFile(entry), index


class FileBuilder:
    """Collects encoded rows for a new result file."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._token_sets: dict[int, ObjectTokens] = {}
        self._index: list[IndexRow] = []
        self._rows: list[bytes | memoryview] = []

    def __len__(self) -> int:
        return len(self._rows)

    def add_token_sets(self, token_sets: Mapping[int, ObjectTokens]) -> None:
        self._token_sets.update(token_sets)

    def add(self, described: IndexRow, data: bytes | memoryview) -> None:
        self._index.append(described)
        self._rows.append(data)
        self.size_bytes += INDEX_ROW_BYTES + len(data)

    def write(self, scratch: Path) -> tuple[Path, int]:
        """Write the result file into ``scratch``, and return its path and the size of its index.

        Raises:
            OSError: the file cannot be written.
        """
        index = encode_index(self._index, self._token_sets)
        scratch.mkdir(parents=True, exist_ok=True)
        path = scratch / f"answers-{os.urandom(8).hex()}"
        try:
            with open(path, "wb", buffering=1 << 16) as file:
                file.write(index)
                file.writelines(self._rows)
        except BaseException:
            discard_file(path)
            raise
        return path, len(index)
