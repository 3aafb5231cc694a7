"""Packs cells of one simple type into the buffers that Arrow has for them.

Packing and unpacking need no pyarrow: a node can lack it, and importing it takes a worker longer
than many tasks do. Only types whose values all get the same type of Arrow are packed, so the cells
of one task cannot change what those of another become.

Stored pickles name :class:`PackedCells`.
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
"""Rows with more text usually share it. A pickle has it once, but a buffer for each row."""


class _Encoding(NamedTuple):
    """How a type is packed. ``zero`` fills gaps, and a time is the number of units since then."""

    arrow_type: str
    typecode: str
    zero: Any
    unit: timedelta | None = None


_ENCODINGS: dict[type, _Encoding] = {
    bool: _Encoding("bool", "B", False),
    int: _Encoding("int64", "q", 0),
    float: _Encoding("float64", "d", 0.0),
    str: _Encoding("string", "i", ""),
    date: _Encoding("date32", "i", date(1970, 1, 1), timedelta(days=1)),
    datetime: _Encoding("timestamp[us]", "q", datetime(1970, 1, 1), timedelta(microseconds=1)),
}

_BINARY_DIGITS = bytes.maketrans(b"\0\1", b"01")


@dataclass(frozen=True)
class PackedCells:
    """Cells that have one type, or are None. Iterating gives the original cells.

    Attributes:
        numbers: one for each cell; for texts, their borders in ``text``.
        present: a byte for each cell, which is 0 for None; empty if no cell is None.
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
        """Return the array that pyarrow would make of the cells."""
        pa = require_pyarrow()
        validity = pa.py_buffer(_to_bits(self.present)) if self.present else None
        values = _to_bits(bytes(self.numbers)) if self.kind is bool else self.numbers
        buffers = map(pa.py_buffer, [values, self.text] if self.kind is str else [values])
        kind = pa.type_for_alias(_ENCODINGS[self.kind].arrow_type)
        return pa.Array.from_buffers(kind, len(self), [validity, *buffers])


Cells = PackedCells | list[Any]
"""A piece of a column."""


def pack_cells(cells: list[Any]) -> Cells:
    """Return the cells packed, or as they are if packing would lose anything."""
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
            borders = array(typecode, accumulate(map(len, texts), initial=0))
            return PackedCells(kind, borders, present, b"".join(texts))
        numbers = [(value - zero) // unit for value in values] if unit else values
        return PackedCells(kind, array(typecode, numbers), present)
    except (OverflowError, UnicodeEncodeError):  # a huge int, or half of a character
        return cells


def join_cells(pieces: Sequence[Cells]) -> Any:
    """Return a whole column: in Arrow's form if the pieces agree on its type, otherwise a list."""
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
    # The chunks must not show the tasks. Only a table can combine more than 2 GiB of text.
    return pa.table({"": pa.chunked_array(chunks)}).combine_chunks().column(0)


def _to_bits(flags: bytes) -> bytes:
    """Return a bitmap of Arrow for bytes that are 0 or 1."""
    return int(flags.translate(_BINARY_DIGITS)[::-1], 2).to_bytes((len(flags) + 7) // 8, "little")
