"""Reads the journals in which versions 0.3 to 0.5 have stored answers in the cache.

A journal is one MessagePack array with the tokens and the rows. It has no index, so one is made
from its contents. After that, its rows are read by range like those of an answer file.
"""

from __future__ import annotations

from array import array
from itertools import accumulate

import msgspec

from map_reduce.cache.answers.file_format import (
    AnswerRow,
    FileIndex,
    describe_row,
    identify_tokens,
    to_row,
)
from map_reduce.execution.calls.journal import JournalRow, make_answer_id
from map_reduce.messages.base import NOT_DECODABLE, ObjectTokens, msgpack_decoder


class UndecodedJournal(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a journal, with rows that are not decoded yet."""

    tokens: ObjectTokens
    rows: list[msgspec.Raw]


def index_journal(name: str, data: bytes) -> FileIndex | None:
    """Return an index of the successful calls in a journal, or None if it is damaged."""
    try:
        journal = msgpack_decoder(UndecodedJournal).decode(data)
        rows = [*map(msgpack_decoder(JournalRow).decode, journal.rows)]
    except NOT_DECODABLE:
        return None
    sizes = [*map(len, journal.rows)]
    offsets = accumulate(sizes, initial=len(data) - sum(sizes))  # the rows end the file
    in_order = sorted(zip(rows, offsets, sizes, strict=False), key=lambda one: one[0].number)
    described, kept_offsets = [], array("I")
    for place, (row, offset, size_bytes) in enumerate(in_order):
        if not row.has_failed:
            answer_id = row.answer_id or make_answer_id(f"{name} {place}".encode())
            described.append(describe_row(row, answer_id, size_bytes))
            kept_offsets.append(offset)
    index = FileIndex.of(described, 0, {identify_tokens(journal.tokens): journal.tokens})
    return index._replace(offsets=kept_offsets)


def decode_journal_row(
    data: bytes | memoryview, answer_id: int, token_set: int
) -> AnswerRow | None:
    """Return a row of a journal, or None if it is damaged."""
    try:
        return to_row(msgpack_decoder(JournalRow).decode(data), answer_id, token_set)
    except NOT_DECODABLE:
        return None
