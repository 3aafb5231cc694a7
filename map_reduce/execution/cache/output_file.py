"""Defines the file in which the cache keeps the output of some records.

    ┌ output ───────────────────────────────┐┌ summary ┐┌ 4 bytes ──────────────┐
    │ segments, or pickled ([keys], [values]) ││ msgpack ││ length of the summary │
    └───────────────────────────────────────┘└─────────┘└───────────────────────┘

If records were skipped, they follow the output (``pickling/skipped_records.py``).
The summary comes last, so a finished output becomes an entry without being copied. The cache's
store checks the file's bytes. If the file has a secret, all of it is concealed
(``util/secret_values.py``).
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from map_reduce.errors import ConfigError
from map_reduce.execution.shuffle.segments import HEADER, SegmentHeader, read_header
from map_reduce.execution.shuffle.serialization import load
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.cache import ObjectTokens
from map_reduce.messages.local_files import LocalEntry
from map_reduce.messages.tally import Tally
from map_reduce.util.environment import known_secrets
from map_reduce.util.secret_values import MARK, conceal_file, reveal

_LENGTH_BYTES = 4


class OutputSummary(msgspec.Struct, frozen=True, array_like=True):
    """What an attempt reports about an output. The order of these fields is a format.

    Attributes:
        partitions: 0 if every reader has to partition the keys again.
        tokens: those by which the output's pickles refer to the script's classes and markers.
        bad_bytes: the size of the records that were skipped.
        border_rule: that of the ``BorderLabel`` among its steps, if there is one.
    """

    size_bytes: int
    partitions: int
    records: int
    bytes_in: int
    tally: Tally
    tokens: ObjectTokens
    bad_bytes: int = 0
    border_rule: str = ""


def append_summary(path: Path, summary: OutputSummary) -> None:
    """Make an entry of the file with an output. Raises OSError."""
    data = msgspec.msgpack.encode(summary)
    with open(path, "ab") as file:
        file.write(data + len(data).to_bytes(_LENGTH_BYTES, "big"))
    conceal_file(path, known_secrets())


def reveal_entry(entry: LocalEntry) -> LocalEntry | None:
    """Return an entry with its secrets; None if this process lacks one, or cannot read it."""
    try:
        with entry.open() as file:
            if file.read(len(MARK)) != MARK:
                return entry
            return LocalEntry(None, reveal(MARK + file.read()))
    except (OSError, ConfigError):
        return None


def read_summary(entry: LocalEntry) -> OutputSummary | None:
    """Return the summary of an entry; None if it cannot be read, or has another format."""
    try:
        with entry.open() as file:
            file.seek(-_LENGTH_BYTES, os.SEEK_END)
            length = int.from_bytes(file.read(), "big")
            start = file.seek(-_LENGTH_BYTES - length, os.SEEK_END)
            summary = msgpack_decoder(OutputSummary).decode(file.read(length))
    except (OSError, *NOT_DECODABLE):
        return None
    lacks_bad_records = summary.tally.records_skipped and not summary.bad_bytes
    is_whole = summary.size_bytes + summary.bad_bytes == start and not lacks_bad_records
    return summary if is_whole else None


def read_segments(entry: LocalEntry, size_bytes: int) -> Iterator[tuple[SegmentHeader, bytes]]:
    """Yield the segments of an output: each header, and the segment's bytes including it."""
    with entry.open() as file:
        while file.tell() < size_bytes:
            start = file.read(HEADER.size)
            header = read_header(start, "an entry of the cache")
            yield header, start + file.read(header.body_bytes)


def read_pairs(entry: LocalEntry, size_bytes: int) -> Iterator[tuple[list[Any], list[Any]]]:
    """Yield the keys and the values of an output that is not shuffled, in order."""
    with entry.open() as file:
        while file.tell() < size_bytes:
            yield load(file, "the items in the cache")
