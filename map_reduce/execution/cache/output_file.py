"""Defines the file format of a cache entry that contains the output for a range of records.

    ┌ output ─────────────────────────────────┐┌ summary ┐┌ 4 bytes ──────────────┐
    │ segments, or pickled ([keys], [values]) ││ msgpack ││ length of the summary │
    └─────────────────────────────────────────┘└─────────┘└───────────────────────┘

Skipped records, if any, follow the output (``pickling/skipped_records.py``). The summary comes
last, so that a finished output can become an entry without being copied. The cache's store verifies
the file's integrity. If the file contains a secret, the whole file is concealed
(``util/secret_values.py``).
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from map_reduce.errors import ConfigError
from map_reduce.execution.shuffle.segments import HEADER, SegmentHeader, read_header
from map_reduce.execution.shuffle.serialization import load
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.cache import ObjectTokens
from map_reduce.messages.call_cache import FileState
from map_reduce.messages.local_files import LocalEntry
from map_reduce.messages.tally import Tally
from map_reduce.pickling.constants import KeysAndValues
from map_reduce.util.environment import known_secrets
from map_reduce.util.secret_values import MARK, conceal_file, reveal

LENGTH_BYTES = 4


class OutputSummary(msgspec.Struct, frozen=True, array_like=True):
    """The metadata at the end of a cached output. The field order is part of the stored format.

    Attributes:
        partitions: the number of partitions, or 0 if every reader has to repartition the keys.
        tokens: the tokens by which the output's pickles refer to the script's classes and markers.
        bad_bytes: the size of the skipped records.
        files: the encoded states of the files that the output depends on, or b"".
        result_ids: the results by item that the output contains.
    """

    size_bytes: int
    partitions: int
    records: int
    bytes_in: int
    tally: Tally
    tokens: ObjectTokens
    bad_bytes: int = 0
    files: bytes = b""
    result_ids: list[int] = []

    def list_states(self) -> list[FileState] | None:
        """Return the states of the output's files, or None if they are damaged."""
        try:
            return msgpack_decoder(list[FileState]).decode(self.files) if self.files else []
        except NOT_DECODABLE:
            return None


def append_summary(path: Path, summary: OutputSummary) -> None:
    """Turn an output file into a cache entry by appending its summary. Raises OSError."""
    data = msgspec.msgpack.encode(summary)
    with open(path, "ab") as file:
        file.write(data + len(data).to_bytes(LENGTH_BYTES, "big"))
    conceal_file(path, known_secrets())


def restore_entry_secrets(entry: LocalEntry) -> LocalEntry | None:
    """Return a cache entry with its secrets restored.

    Returns None if the entry is unreadable or refers to an unknown secret.
    """
    try:
        with entry.open() as file:
            if file.read(len(MARK)) != MARK:
                return entry
            return LocalEntry(None, reveal(MARK + file.read()))
    except (OSError, ConfigError):
        return None


def decode_summary(data: bytes) -> OutputSummary | None:
    """Decode the summary of an entry, or return None if it is damaged or has another format."""
    try:
        return msgpack_decoder(OutputSummary).decode(data)
    except NOT_DECODABLE:
        return None


def read_summary(entry: LocalEntry) -> OutputSummary | None:
    """Return an entry's summary, or None if the entry is unreadable or has another format."""
    try:
        with entry.open() as file:
            file.seek(-LENGTH_BYTES, os.SEEK_END)
            length = int.from_bytes(file.read(), "big")
            start = file.seek(-LENGTH_BYTES - length, os.SEEK_END)
            summary = decode_summary(file.read(length))
    except (OSError, ValueError):
        return None
    if summary is None:
        return None
    is_missing_records = summary.tally.records_skipped and not summary.bad_bytes
    is_complete = summary.size_bytes + summary.bad_bytes == start and not is_missing_records
    return summary if is_complete else None


def read_segments(entry: LocalEntry, size_bytes: int) -> Iterator[tuple[SegmentHeader, bytes]]:
    """Yield each segment of a cached output as its header and its complete bytes."""
    with entry.open() as file:
        while file.tell() < size_bytes:
            start = file.read(HEADER.size)
            header = read_header(start, "an entry of the cache")
            yield header, start + file.read(header.body_bytes)


def read_pairs(entry: LocalEntry, size_bytes: int) -> Iterator[KeysAndValues]:
    """Yield the ``(keys, values)`` lists of a cached output that is not shuffled, in order."""
    with entry.open() as file:
        while file.tell() < size_bytes:
            yield load(file, "the items in the cache")
