"""Defines the format of a result file, which stores cached call results.

    index │ row │ row │ …

The file's name contains the size of the index. Rows are read individually, so the index and each
row end with their own CRC-32. A row does not depend on its file, so a merge can copy it unchanged.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

import msgspec

from map_reduce.execution.calls.journal import JournalRow, make_result_id
from map_reduce.messages.base import NOT_DECODABLE, ObjectTokens, msgpack_decoder
from map_reduce.messages.call_cache import FileState

try:
    # This implementation is several times faster than zlib's.
    from isal.isal_zlib import crc32
except ImportError:
    from zlib import crc32

CHECKSUM_BYTES = 4

_CRC_RESIDUE = 0x2144DF1C
"""The CRC-32 of any data that ends with its own CRC-32 in little-endian byte order."""

_PRIME_64 = 2**64 - 59
_PRIME_32 = 2**32 - 5
_NUMBER_MAX = 2**32 - 1
_COLUMN_TYPES = "QIQII"

NEEDS_ORIGIN = _PRIME_32
"""Item hash that marks a result as reusable only for an item with the same origin."""


class AnswerRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A call result as it is stored in a result file.

    The order of the fields is part of the file format. ``token_set`` is the id of the tokens with
    which the result was pickled. The ``origin`` of an automatic result identifies its run.
    """

    digest: bytes
    origin: bytes
    id: int
    pickled: bytes
    counters: dict[str, int]
    needs_origin: bool
    token_set: int
    changes_item: bool | tuple[str, ...] = False
    edit: bytes = b""
    duration_s: float = 0.0
    is_recorded: bool = False
    files: tuple[FileState, ...] = ()
    is_shared: bool = False
    stored_at_ms: int = 0


class IndexRow(NamedTuple):
    """The index entry of one row. ``number`` is the position of the row's item in its run."""

    origin_hash: int
    item_hash: int
    id: int
    number: int
    size_bytes: int


class FileIndex(NamedTuple):
    """The index of a result file.

    It contains an array for each field of :class:`IndexRow`, the offset of each row, and the token
    sets by id.
    """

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
    """Return a 64-bit hash of an item and its origin.

    Both arguments are already digests, so the remainder of a division is sufficient.
    """
    return int.from_bytes(digest + origin, "big") % _PRIME_64


def hash_item(digest: bytes) -> int:
    """Return a 32-bit hash of an item's digest."""
    return int.from_bytes(digest, "big") % _PRIME_32


def token_set_id(tokens: ObjectTokens) -> int:
    """Return an id for a set of object tokens. Equal sets have the same id in every file."""
    return make_result_id(_encode(tokens))


def build_index_row(row: JournalRow, answer_id: int, size_bytes: int) -> IndexRow:
    """Return the index entry for a successful call."""
    return IndexRow(
        hash_origin(row.digest, row.origin),
        NEEDS_ORIGIN if row.needs_origin else hash_item(row.digest),
        answer_id,
        min(row.number, _NUMBER_MAX),
        size_bytes,
    )


def to_row(row: JournalRow, answer_id: int, token_set: int) -> AnswerRow:
    """Convert a successful call's journal row to the row that is stored in a result file.

    Printed output is omitted, since it often contains secrets.
    """
    return AnswerRow(
        row.digest,
        row.origin,
        answer_id,
        row.pickled,
        row.counters,
        row.needs_origin,
        token_set,
        row.changes_item,
        files=row.files,
        stored_at_ms=row.stored_at_ms,
    )


def encode_row(row: AnswerRow) -> bytes:
    return _add_checksum(_encode(row))


def decode_row(data: bytes | memoryview) -> AnswerRow | None:
    """Decode a row of a result file. Return None if the row is damaged."""
    try:
        return _decode_row(data[:-CHECKSUM_BYTES]) if is_intact(data) else None
    except NOT_DECODABLE:
        return None


def is_intact(data: bytes | memoryview) -> bool:
    """Return whether an encoded row or index matches its checksum.

    Zero-filled data, which a crash can leave behind, does not match.
    """
    return crc32(data) == _CRC_RESIDUE and len(data) > CHECKSUM_BYTES


def encode_index(rows: Sequence[IndexRow], token_sets: Mapping[int, ObjectTokens]) -> bytes:
    """Encode a result file's index. The rows must follow the index in the given order."""
    columns = [_swap_if_big_endian(column).tobytes() for column in to_columns(rows)]
    return _add_checksum(_encode((columns, token_sets)))


def decode_index(data: bytes) -> FileIndex | None:
    """Decode a result file's index. Return None if the index is damaged."""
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
    """Transpose index entries into the column arrays that start a :class:`FileIndex`."""
    return [array(kind, [row[field] for row in rows]) for field, kind in enumerate(_COLUMN_TYPES)]


def _swap_if_big_endian(column: array[int]) -> array[int]:
    if sys.byteorder == "big":
        column.byteswap()
    return column


def _add_checksum(data: bytes) -> bytes:
    return data + crc32(data).to_bytes(CHECKSUM_BYTES, "little")
