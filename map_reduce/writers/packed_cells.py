"""Packs cells of a single simple type into buffers with Arrow's memory layout.

Packing and unpacking do not use pyarrow. It might not be installed on a node, and importing it
takes longer than many tasks do. A Python type is packed only if all of its values map to the same
Arrow type, so that one task's cells cannot affect the type of another task's cells.

Stored pickles refer to :class:`PackedCells` by name.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from itertools import accumulate, chain, pairwise
from types import NoneType
from typing import Any, NamedTuple

from map_reduce.util.native import kinds_of
from map_reduce.writers.arrow_table import require_pyarrow

CHARACTERS_MAX = 16 << 20
"""Maximum total length of the strings in a packed column.

Rows with more text than this usually share their strings. A pickle stores a shared string once,
whereas a buffer would repeat it for every row.
"""


class _Encoding(NamedTuple):
    """How the values of one Python type are stored in a buffer.

    ``zero`` is the filler for None. A date or datetime is stored as the number of ``unit``
    intervals since ``zero``.
    """

    arrow_type: str
    typecode: str
    zero: Any
    unit: timedelta | None = None


_ENCODINGS: dict[type, _Encoding] = {
    bool: _Encoding("bool", "B", zero=False),
    int: _Encoding("int64", "q", 0),
    float: _Encoding("float64", "d", 0.0),
    str: _Encoding("string", "i", ""),
    date: _Encoding("date32", "i", date(1970, 1, 1), timedelta(days=1)),
    datetime: _Encoding("timestamp[us]", "q", datetime(1970, 1, 1), timedelta(microseconds=1)),
}

_BINARY_DIGITS = bytes.maketrans(b"\0\1", b"01")


@dataclass(frozen=True)
class PackedCells:
    """Nullable cells of a single type, stored in flat buffers. Iterating yields the original cells.

    Attributes:
        numbers: one number per cell. For strings, these are the boundary offsets in ``text``.
        present: one byte per cell, which is 0 for None. Empty if no cell is None.
    """

    kind: type
    numbers: array[Any]
    present: bytes
    text: bytes = b""

    def __len__(self) -> int:
        return len(self.numbers) - (self.kind is str)

    def __iter__(self) -> Iterator[Any]:
        _, _, zero, unit = _ENCODINGS[self.kind]
        cells: Iterator[Any]
        if self.kind is str:
            cells = (self.text[start:end].decode() for start, end in pairwise(self.numbers))
        elif unit:
            cells = (zero + number * unit for number in self.numbers)
        else:
            cells = map(self.kind, self.numbers)
        if not self.present:
            return cells
        return (cell if flag else None for cell, flag in zip(cells, self.present, strict=True))

    def to_arrow(self) -> Any:
        """Return the same Arrow array that pyarrow would build from the original cells."""
        pa = require_pyarrow()
        validity = pa.py_buffer(_to_bits(self.present)) if self.present else None
        values = _to_bits(bytes(self.numbers)) if self.kind is bool else self.numbers
        buffers = map(pa.py_buffer, [values, self.text] if self.kind is str else [values])
        kind = pa.type_for_alias(_ENCODINGS[self.kind].arrow_type)
        return pa.Array.from_buffers(kind, len(self), [validity, *buffers])


Cells = PackedCells | list[Any]
"""A chunk of a column, either in buffers or as a plain list."""


def pack_cells(cells: list[Any]) -> Cells:
    """Store cells in flat buffers, or return the list unchanged if that would lose information."""
    kinds = kinds_of(cells)
    kind, *others = kinds - {NoneType} or {NoneType}
    if others or kind not in _ENCODINGS:
        return cells
    _, typecode, zero, unit = _ENCODINGS[kind]
    values = cells
    present = b""
    if NoneType in kinds:
        values = [zero if cell is None else cell for cell in cells]
        present = bytes([cell is not None for cell in cells])
    if kind is datetime and any(value.tzinfo is not None or value.fold for value in values):
        return cells
    if kind is str and sum(map(len, values)) > CHARACTERS_MAX:
        return cells
    try:
        if kind is str:
            texts = [*map(str.encode, values)]
            offsets = array(typecode, accumulate(map(len, texts), initial=0))
            return PackedCells(kind, offsets, present, b"".join(texts))
        numbers = [(value - zero) // unit for value in values] if unit else values
        return PackedCells(kind, array(typecode, numbers), present)
    except (OverflowError, UnicodeEncodeError):
        # An int exceeds 64 bits, or a string contains a lone surrogate.
        return cells


def join_cells(pieces: Sequence[Cells]) -> Any:
    """Concatenate a column's chunks into an Arrow array, or into a list if their types differ."""
    pa = require_pyarrow()
    kinds = {piece.kind for piece in pieces if isinstance(piece, PackedCells)}
    lists = (piece for piece in pieces if isinstance(piece, list))
    if len(kinds) != 1 or any(kinds_of(cells) != {NoneType} for cells in lists):
        return [*chain.from_iterable(pieces)]
    kind = pa.type_for_alias(_ENCODINGS[kinds.pop()].arrow_type)
    chunks = [
        pa.nulls(len(piece), kind) if isinstance(piece, list) else piece.to_arrow()
        for piece in pieces
    ]
    # Combine the chunks, so that the result does not depend on task boundaries. This goes through a
    # table, because only a table can combine more than 2 GiB of strings.
    return pa.table({"": pa.chunked_array(chunks)}).combine_chunks().column(0)


def _to_bits(flags: bytes) -> bytes:
    """Convert bytes that are each 0 or 1 to an Arrow bitmap."""
    return int(flags.translate(_BINARY_DIGITS)[::-1], 2).to_bytes((len(flags) + 7) // 8, "little")
