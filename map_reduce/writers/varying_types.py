"""Finds the values whose Parquet types depend on how many rows were written at a time.

Fixed chunks (``chunking.py``) cannot hide that, so a task with such values is not shared.
"""

from __future__ import annotations

from datetime import datetime, timezone
from decimal import Decimal
from itertools import chain
from typing import Any

from map_reduce.util.native import kinds_of

SAMPLED_ROWS = 64
"""Maximum number of rows that are inspected at a time."""


def types_depend_on_chunks(rows: list[Any]) -> bool:
    """Return whether a sample of encoded rows has a dict, a Decimal or a time zone other than UTC.

    Each chunk of a Parquet file infers the order of keys, the digits and the zone from its own
    values. If later rows differ, the file's schema thus depends on where the chunks end.
    """
    values = rows[:: 1 + len(rows) // SAMPLED_ROWS]
    while True:
        kinds = kinds_of(values)
        if any(issubclass(kind, dict | Decimal) for kind in kinds):
            return True
        if any(issubclass(kind, datetime) for kind in kinds) and any(map(_has_local_zone, values)):
            return True
        if kinds.isdisjoint((list, tuple)):
            return False
        values = [*chain.from_iterable(one for one in values if type(one) in (list, tuple))]


def _has_local_zone(value: object) -> bool:
    return isinstance(value, datetime) and value.tzinfo not in (None, timezone.utc)
