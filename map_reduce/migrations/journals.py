"""Reads the journals in which releases 0.3 to 0.5 cached call results.

A journal is a single MessagePack array that contains the tokens and the rows. It has no index, so
an index is built from its contents. Its rows are then read by byte range, like the rows of a result
file. A journal is never rewritten, so the release that wrote it can continue to use the same cache.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from itertools import accumulate
from typing import NamedTuple
from zlib import crc32

import msgspec

from map_reduce.cache.call_results.file_format import (
    AnswerRow,
    FileIndex,
    build_index_row,
    to_columns,
    to_row,
    token_set_id,
)
from map_reduce.execution.calls.journal import JournalRow, make_result_id
from map_reduce.messages.base import NOT_DECODABLE, ObjectTokens, msgpack_decoder


class _UndecodedJournal(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a journal, with its rows still encoded."""

    tokens: ObjectTokens
    rows: list[msgspec.Raw]


class JournalDecoder(NamedTuple):
    """Decodes the rows of one journal.

    Journal rows have no checksums, and a byte range can come from a damaged copy. Rows are
    therefore verified against ``checksums``, the sorted checksums of the rows in the intact
    journal.
    """

    token_set: int
    checksums: array[int]

    def decode(self, data: bytes | memoryview, answer_id: int) -> AnswerRow | None:
        """Decode a row of the journal. Return None if the row is damaged."""
        checksum = crc32(data)
        if self.checksums[bisect_right(self.checksums, checksum) - 1] != checksum:
            return None
        return to_row(msgpack_decoder(JournalRow).decode(data), answer_id, self.token_set)


def index_journal(name: str, data: bytes) -> tuple[JournalDecoder, FileIndex] | None:
    """Return a journal's decoder and an index of its successful calls, or None if it is damaged."""
    try:
        journal = msgpack_decoder(_UndecodedJournal).decode(data)
        rows = [*map(msgpack_decoder(JournalRow).decode, journal.rows)]
    except NOT_DECODABLE:
        return None
    sizes = [*map(len, journal.rows)]
    # The rows are at the end of the file.
    offsets = accumulate(sizes, initial=len(data) - sum(sizes))
    in_order = sorted(zip(rows, offsets, sizes, strict=False), key=lambda item: item[0].number)
    described = []
    kept_offsets = array("I")
    for position, (row, offset, size_bytes) in enumerate(in_order):
        if not row.has_failed:
            # Release 0.3.0 stored no ids.
            answer_id = row.answer_id or make_result_id(f"{name} {position}".encode())
            described.append(build_index_row(row, answer_id, size_bytes))
            kept_offsets.append(offset)
    token_set = token_set_id(journal.tokens)
    decoder = JournalDecoder(token_set, array("I", sorted(map(crc32, journal.rows))))
    index = FileIndex._make([*to_columns(described), kept_offsets, {token_set: journal.tokens}])
    return decoder, index
