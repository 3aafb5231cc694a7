"""Serializes rows individually, so that a task can forward a row without unpickling it.

A join or a sort stores its items before it shuffles them. Each simple row is *packed* into its own
bytes object when it is stored, and is decoded only when it is needed. Items that are already bytes
are encoded too, to keep them distinguishable. All other items stay as they are.

Rows of strings and numbers are encoded as MessagePack, which is several times faster than pickle.
Other rows are pickled. A pickle's first byte would mean an empty row in MessagePack, so that byte
identifies the encoding.

Stored pickles refer to :func:`unpack_items` by name.
"""

from __future__ import annotations

import pickle
import sys
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain
from operator import itemgetter
from typing import Any

from msgspec import msgpack

from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.util.native import compiled, kinds_of

PACKED_BYTES_MAX = 4 << 10
"""Maximum size of a row that is serialized individually.

Large rows may share large values, which a single pickle of many rows stores only once.
"""

ROWS_AT_A_TIME = 256

_SIMPLE: frozenset[type] = SCALARS | {Decimal, date, datetime, time, timedelta}
_BYTES_TYPES = frozenset((bytes, memoryview))
_PICKLE = pickle.PROTO[0]
_MSGPACK_ARRAY = b"\xdd"

_decode = msgpack.Decoder().decode
_unpickle = compiled.load_row if compiled else pickle.loads


def pack_items(items: list[Any], cell_types: frozenset[type] = _SIMPLE) -> list[Any]:
    """Return the items, with simple rows and bytes objects serialized individually."""
    packed: list[Any] = []
    size = 1
    packs_rows = True
    while some := items[len(packed) : len(packed) + size]:
        if packs_rows and (rows := _pack_rows(some, cell_types)) is not None:
            packs_rows = max(map(len, rows)) <= PACKED_BYTES_MAX
            packed += rows
        elif _BYTES_TYPES.isdisjoint(kinds_of(some)):
            packed += some
        else:
            packed += [
                pickle.dumps(bytes(item), 5) if type(item) in _BYTES_TYPES else item
                for item in some
            ]
        size = ROWS_AT_A_TIME
    return packed


def pack_nested_rows(items: list[Any]) -> list[Any]:
    """Like :func:`pack_items`, but also serialize rows that contain lists and dicts.

    This changes the stored size, so it is only for stages whose sizes cannot affect a result.
    """
    if not (compiled and compiled.are_documents(items)) or len({*map(id, items)}) < len(items):
        return pack_items(items)
    try:
        return [*map(msgpack.encode, items)]
    except (OverflowError, UnicodeError):
        return pack_items(items)


def shrink_items(items: list[Any]) -> list[Any]:
    """Like :func:`pack_items`, but serialize a row only if that is fast and saves memory.

    Pickling each row would take several times as long as loading it. The values of a row can be
    shared with other rows, so only the memory of the dict itself is certain to be saved.
    """
    return [
        item if type(item) is dict and len(packed) > sys.getsizeof(item) else packed
        for item, packed in zip(items, pack_items(items, SCALARS), strict=True)
    ]


def _pack_rows(rows: list[Any], cell_types: frozenset[type]) -> list[bytes] | None:
    """Serialize each row, or return None unless all rows are dicts of values of these types."""
    if kinds_of(rows) != {dict} or not cell_types.issuperset(map(type, rows[0].values())):
        return None
    if kinds_of([*chain.from_iterable(rows)]) != {str}:
        return None
    kinds = kinds_of([*chain.from_iterable(map(dict.values, rows))])
    try:
        if kinds <= SCALARS and all(rows):
            return [*map(msgpack.encode, rows)]
        return [pickle.dumps(row, 5) for row in rows] if kinds <= cell_types else None
    except (OverflowError, UnicodeError, pickle.PicklingError, AttributeError, TypeError):
        # The cause can be a huge int, a lone surrogate, or a time zone class from the user's
        # script.
        return None


def unpack_item(packed: Any) -> Any:
    """Decode one item that :func:`pack_items` returned."""
    if type(packed) is not bytes:
        return packed
    return _unpickle(packed) if packed[0] == _PICKLE else _decode(packed)


def unpack_items(packed: list[Any]) -> list[Any]:
    """Decode a list of items that :func:`pack_items` returned."""
    if kinds_of(packed) == {bytes} and _PICKLE not in map(itemgetter(0), packed):
        header = _MSGPACK_ARRAY + len(packed).to_bytes(4, "big")
        rows: list[Any] = _decode(b"".join([header, *packed]))
        return rows
    return [*map(unpack_item, packed)]


class PackedItems:
    """A list of packed items that unpickles as the list of the original items."""

    def __init__(self, packed: list[Any]) -> None:
        self._packed = packed

    def __reduce__(self) -> tuple[Any, ...]:
        return unpack_items, (self._packed,)
