"""Reads the journals in which versions 0.3 to 0.5 have stored answers in the cache.

A journal is one MessagePack array with the tokens and the rows. It has no index, so one is made
from its contents. After that, its rows are read by range like those of an answer file.
It is never rewritten, so its release can go on using the same cache.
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
    describe_row,
    identify_tokens,
    to_columns,
    to_row,
)
from map_reduce.execution.calls.journal import JournalRow, make_answer_id
from map_reduce.messages.base import NOT_DECODABLE, ObjectTokens, msgpack_decoder


class UndecodedJournal(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a journal, with rows that are not decoded yet."""

    tokens: ObjectTokens
    rows: list[msgspec.Raw]


class JournalDecoder(NamedTuple):
    """Decodes the rows of one journal. They have no checksums, and a range can come from a damaged
    copy. So ``checksums`` has, in ascending order, those of the rows in the intact journal."""

    token_set: int
    checksums: array[int]

    def decode(self, data: bytes | memoryview, answer_id: int) -> AnswerRow | None:
        """Return a row, or None if it is damaged."""
        checksum = crc32(data)
        if self.checksums[bisect_right(self.checksums, checksum) - 1] != checksum:
            return None
        return to_row(msgpack_decoder(JournalRow).decode(data), answer_id, self.token_set)


def index_journal(name: str, data: bytes) -> tuple[JournalDecoder, FileIndex] | None:
    """Return a journal's decoder and an index of its successful calls; None if it is damaged."""
    try:
        journal = msgpack_decoder(UndecodedJournal).decode(data)
        rows = [*map(msgpack_decoder(JournalRow).decode, journal.rows)]
    except NOT_DECODABLE:
        return None
    sizes = [*map(len, journal.rows)]
    offsets = accumulate(sizes, initial=len(data) - sum(sizes))  # the rows end the file
    in_order = sorted(zip(rows, offsets, sizes, strict=False), key=lambda one: one[0].number)
    described = []
    kept_offsets = array("I")
    for place, (row, offset, size_bytes) in enumerate(in_order):
        if not row.has_failed:
            answer_id = row.answer_id or make_answer_id(f"{name} {place}".encode())
            described.append(describe_row(row, answer_id, size_bytes))
            kept_offsets.append(offset)
    token_set = identify_tokens(journal.tokens)
    decoder = JournalDecoder(token_set, array("I", sorted(map(crc32, journal.rows))))
    index = FileIndex._make([*to_columns(described), kept_offsets, {token_set: journal.tokens}])
    return decoder, index
