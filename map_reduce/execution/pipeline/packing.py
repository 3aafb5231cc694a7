"""Turns rows into bytes, so that the tasks which only pass them on need not unpickle them.

A join or a sort stores its items before it shuffles them. Each simple row is encoded by itself when
it is stored, and stays bytes until it is needed. Items that are bytes are encoded too, and all
others stay as they are.

Rows of texts and numbers become MessagePack, which is several times as quick. Other rows become
pickles, whose first byte would be an empty row in MessagePack.

Stored pickles name :func:`unpack_items`.
"""

from __future__ import annotations

import pickle
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain
from typing import Any

from msgspec import msgpack

from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.util.native import kinds_of

PACKED_BYTES_MAX = 4 << 10
"""Longer rows can share their long values, which one pickle of many rows holds only once."""

ROWS_AT_A_TIME = 256

_SIMPLE = SCALARS | {Decimal, date, datetime, time, timedelta}
_ARRIVE_AS_BYTES = frozenset((bytes, memoryview))
_PICKLE = pickle.PROTO[0]

_decode = msgpack.Decoder().decode


def pack_items(items: list[Any]) -> list[Any]:
    """Return the items in their packed form."""
    packed: list[Any] = []
    size = 1
    packs_rows = True
    while some := items[len(packed) : len(packed) + size]:
        if packs_rows and (rows := _pack_rows(some)) is not None:
            packs_rows = max(map(len, rows)) <= PACKED_BYTES_MAX
            packed += rows
        else:
            packed += [
                pickle.dumps(bytes(item), 5) if type(item) in _ARRIVE_AS_BYTES else item
                for item in some
            ]
        size = ROWS_AT_A_TIME
    return packed


def _pack_rows(rows: list[Any]) -> list[bytes] | None:
    """Return None unless all are simple rows."""
    if kinds_of(rows) != {dict} or kinds_of([*chain.from_iterable(rows)]) != {str}:
        return None
    kinds = kinds_of([*chain.from_iterable(map(dict.values, rows))])
    try:
        if kinds <= SCALARS and all(rows):
            return [*map(msgpack.encode, rows)]
        return [pickle.dumps(row, 5) for row in rows] if kinds <= _SIMPLE else None
    except (OverflowError, UnicodeError, pickle.PicklingError, AttributeError, TypeError):
        return None  # a huge int, half of a character, or a time zone of the user's script


def unpack_item(packed: Any) -> Any:
    """Return the item that :func:`pack_items` received."""
    if type(packed) is not bytes:
        return packed
    return pickle.loads(packed) if packed[0] == _PICKLE else _decode(packed)


def unpack_items(packed: list[Any]) -> list[Any]:
    """Return the items that :func:`pack_items` received."""
    return [*map(unpack_item, packed)]


class PackedItems:
    """Packed items, whose pickle gives the list of the original items to any reader."""

    def __init__(self, packed: list[Any]) -> None:
        self._packed = packed

    def __reduce__(self) -> tuple[Any, ...]:
        return unpack_items, (self._packed,)
