"""Defines the format of an answer file.

    index │ row │ row │ …

The name of the file has the size of the index. Rows are read one by one, so the index and each row
end with a CRC-32 of their own. A row does not depend on its file, so a merge just copies it.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

import msgspec

from map_reduce.execution.calls.journal import JournalRow, make_answer_id
from map_reduce.messages.base import NOT_DECODABLE, ObjectTokens, msgpack_decoder

try:
    from isal.isal_zlib import crc32  # several times as fast
except ImportError:
    from zlib import crc32

CHECKSUM_BYTES = 4

_CRC_RESIDUE = 0x2144DF1C
"""The CRC-32 of any bytes that end with their own, in little-endian order."""

_PRIME_64 = 2**64 - 59
_PRIME_32 = 2**32 - 5
_NUMBER_MAX = 2**32 - 1
_COLUMN_TYPES = "QIQII"

NEEDS_ORIGIN = _PRIME_32
"""Takes the place of the item hash if only an item from the same origin can use the answer."""


class AnswerRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An answer in a file. The order of these fields is a format. ``token_set`` is the id of the
    tokens with which it was pickled."""

    digest: bytes
    origin: bytes
    id: int
    pickled: bytes
    counters: dict[str, int]
    needs_origin: bool
    token_set: int


class IndexRow(NamedTuple):
    """What an index says about a row. ``number`` is the position of its item in its run."""

    origin_hash: int
    item_hash: int
    id: int
    number: int
    size_bytes: int


class FileIndex(NamedTuple):
    """The index of a file: an array for each field of :class:`IndexRow`, the offset of each row,
    and the token sets by their ids."""

    origin_hashes: array[int]
    item_hashes: array[int]
    ids: array[int]
    numbers: array[int]
    sizes: array[int]
    offsets: array[int]
    token_sets: dict[int, ObjectTokens]

    def rows(self) -> Iterator[IndexRow]:
        return map(
            IndexRow, self.origin_hashes, self.item_hashes, self.ids, self.numbers, self.sizes
        )


class _StoredIndex(msgspec.Struct, frozen=True, array_like=True):
    columns: tuple[bytes, bytes, bytes, bytes, bytes]  # little-endian
    token_sets: dict[int, ObjectTokens]


_encode = msgspec.msgpack.encode
_decode_row = msgpack_decoder(AnswerRow).decode


def hash_origin(digest: bytes, origin: bytes) -> int:
    """Return a 64-bit hash of an item and its origin. Both are digests, so a remainder suffices."""
    return int.from_bytes(digest + origin, "big") % _PRIME_64


def hash_item(digest: bytes) -> int:
    """Return a 32-bit hash of an item."""
    return int.from_bytes(digest, "big") % _PRIME_32


def identify_tokens(tokens: ObjectTokens) -> int:
    """Return the id of a token set, which is the same in all files."""
    return make_answer_id(_encode(tokens))


def describe_row(row: JournalRow, answer_id: int, size_bytes: int) -> IndexRow:
    """Return what an index says about a successful call."""
    return IndexRow(
        hash_origin(row.digest, row.origin),
        NEEDS_ORIGIN if row.needs_origin else hash_item(row.digest),
        answer_id,
        min(row.number, _NUMBER_MAX),
        size_bytes,
    )


def to_row(row: JournalRow, answer_id: int, token_set: int) -> AnswerRow:
    """Return the part of a successful call that later runs use. Printed lines are left out, since
    they often contain secrets."""
    return AnswerRow(
        row.digest, row.origin, answer_id, row.pickled, row.counters, row.needs_origin, token_set
    )


def encode_row(row: AnswerRow) -> bytes:
    return _add_checksum(_encode(row))


def decode_row(data: bytes | memoryview) -> AnswerRow | None:
    """Return a row, or None if it is damaged."""
    try:
        return _decode_row(data[:-CHECKSUM_BYTES]) if is_intact(data) else None
    except NOT_DECODABLE:
        return None


def is_intact(data: bytes | memoryview) -> bool:
    """Whether a row or an index matches its checksum. Zeros, which a crash can leave, do not."""
    return crc32(data) == _CRC_RESIDUE and len(data) > CHECKSUM_BYTES


def encode_index(rows: Sequence[IndexRow], token_sets: Mapping[int, ObjectTokens]) -> bytes:
    """Return the index for rows that follow it in this order."""
    columns = [_swap_if_big_endian(column).tobytes() for column in to_columns(rows)]
    return _add_checksum(_encode((columns, token_sets)))


def decode_index(data: bytes) -> FileIndex | None:
    """Return an index, or None if it is damaged."""
    if not is_intact(data):
        return None
    try:
        stored = msgpack_decoder(_StoredIndex).decode(memoryview(data)[:-CHECKSUM_BYTES])
    except NOT_DECODABLE:
        return None
    columns = [*map(_swap_if_big_endian, map(array, _COLUMN_TYPES, stored.columns))]
    offsets = array("I", accumulate(columns[-1], initial=len(data)))[:-1]
    return FileIndex._make([*columns, offsets, stored.token_sets])


def to_columns(rows: Sequence[IndexRow]) -> list[array[int]]:
    """Return the first fields of a :class:`FileIndex`."""
    return [array(kind, [row[at] for row in rows]) for at, kind in enumerate(_COLUMN_TYPES)]


def _swap_if_big_endian(column: array[int]) -> array[int]:
    if sys.byteorder == "big":
        column.byteswap()
    return column


def _add_checksum(data: bytes) -> bytes:
    return data + crc32(data).to_bytes(CHECKSUM_BYTES, "little")
