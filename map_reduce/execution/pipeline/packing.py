"""Turns rows into bytes, so that the tasks which only pass them on need not unpickle them.

A join or a sort stores its items before it shuffles them. Each simple row is pickled by itself when
it is stored, and stays bytes until it is needed. Items that are bytes are pickled too, and all
others stay as they are.

Stored pickles name :func:`unpack_items`.
"""

from __future__ import annotations

import pickle
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any

from map_reduce.execution.shuffle.serialization import SCALARS

PACKED_BYTES_MAX = 4 << 10
"""Longer rows can share their long values, which one pickle of many rows holds only once."""

_SIMPLE = SCALARS | {Decimal, date, datetime, time, timedelta}


def pack_items(items: list[Any]) -> list[Any]:
    """Return the items in their packed form."""
    packed, packs_rows, are_simple = [], True, _SIMPLE.issuperset
    for item in items:
        if type(item) is bytes:
            item = pickle.dumps(item, 5)
        elif type(item) is dict and packs_rows and are_simple(map(type, item.values())):
            try:
                item = pickle.dumps(item, 5)
                packs_rows = len(item) <= PACKED_BYTES_MAX
            except (pickle.PicklingError, AttributeError, TypeError):
                packs_rows = False  # a name or a time zone has a class of the user's script
        packed.append(item)
    return packed


def unpack_item(packed: Any) -> Any:
    """Return the item that :func:`pack_items` has got."""
    return pickle.loads(packed) if type(packed) is bytes else packed


def unpack_items(packed: list[Any]) -> list[Any]:
    """Return the items that :func:`pack_items` has got."""
    loads = pickle.loads
    return [loads(item) if type(item) is bytes else item for item in packed]


class PackedItems:
    """Packed items, whose pickle gives the list of the original items to any reader."""

    def __init__(self, packed: list[Any]) -> None:
        self._packed = packed

    def __reduce__(self) -> tuple[Any, ...]:
        return unpack_items, (self._packed,)
