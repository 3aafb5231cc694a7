"""Builds a pandas DataFrame from a few plain rows, without the fixed costs of Arrow.

The frame equals the one from ``items_to_table`` and ``to_pandas``. This module has no rules for
types: it asks those functions for the dtype of each combination of Python types, and assumes that
the values matter only in the cases that :func:`_depends_on_values` lists.
"""

from __future__ import annotations

from collections import defaultdict
from datetime import date, datetime
from functools import lru_cache
from types import NoneType
from typing import Any

import numpy
import pandas

from map_reduce.errors import OutputError
from map_reduce.util.native import kinds_of
from map_reduce.util.schema import Column, Schema
from map_reduce.writers.arrow_table import TableTypes
from map_reduce.writers.items import items_to_table
from map_reduce.writers.pandas_frames import EXACT_INT_MAX, to_pandas

ROWS_MAX = 100
"""Maximum number of rows. With six columns, Arrow takes 1.8 times as long here, and 1.3 at 200."""

_INT64 = numpy.dtype("int64")

_SAMPLES = {
    NoneType: None,
    bool: True,
    int: 1,
    float: 0.5,
    str: "a",
    bytes: b"a",
    date: date(2000, 1, 1),
    datetime: datetime(2000, 1, 1),
}


def build_small_frame(rows: list[Any], schema: Schema) -> Any:
    """Return the frame for a few dicts with the same keys and plain values, or else None."""
    if type(rows) is not list or len(rows) > ROWS_MAX or kinds_of(rows) != {dict}:
        return None
    names, *others = {*map(tuple, rows)}
    if others or kinds_of(names) != {str}:
        return None
    columns = [*zip(*map(dict.values, rows), strict=True)]
    known = schema.by_name
    positions = defaultdict(list)
    blocks = []
    for at, cells in enumerate(columns):
        kinds = frozenset(map(type, cells))
        dtype = _find_dtype(kinds, known.get(names[at]))
        if dtype is None or _depends_on_values(cells, kinds, dtype):
            return None
        if isinstance(dtype, numpy.dtype):
            positions[dtype].append(at)
        else:
            blocks.append((pandas.array(cells, dtype), numpy.array([at])))
    for dtype, same in positions.items():
        blocks.append((numpy.array([columns[at] for at in same], dtype), numpy.array(same)))
    # The labels are copied, because a function can rename them in place.
    labels = _make_labels(names).copy(deep=True)
    return _assemble(blocks, pandas.RangeIndex.from_range(range(len(rows))), labels)


def _depends_on_values(cells: tuple[Any, ...], kinds: frozenset[type], dtype: Any) -> bool:
    """Return whether a column has large ints, time zones, or text that Arrow rejects."""
    if int in kinds:
        limit = (1 << 63) - 1 if dtype is _INT64 else EXACT_INT_MAX
        return any(abs(cell) > limit for cell in cells if type(cell) is int)
    if datetime in kinds:
        return any(cell.tzinfo is not None for cell in filter(None, cells))
    if str in kinds:
        try:
            "".join(filter(None, cells)).encode()
        except UnicodeEncodeError:
            return True
    return False


@lru_cache(maxsize=4096)
def _find_dtype(kinds: frozenset[type], known: Column | None) -> Any:
    """Return the dtype of a column with values of these types, or None if they are not plain."""
    if not kinds <= _SAMPLES.keys():
        return None
    name = "cells" if known is None else known.name
    types = TableTypes("frame", Schema(() if known is None else (known,)))
    try:
        table = items_to_table([{name: _SAMPLES[kind]} for kind in kinds], None, types)
    except OutputError:
        return None
    return to_pandas(table, keeps_ints=True).dtypes.iloc[0]


@lru_cache(maxsize=16)
def _make_labels(names: tuple[str, ...]) -> Any:
    return to_pandas(items_to_table([dict.fromkeys(names)])).columns


try:
    from pandas.api.internals import create_dataframe_from_blocks as _assemble
except ImportError:
    # pandas 2 has no public function for this, and its constructor takes eight times as long.
    from pandas.core.internals import BlockManager
    from pandas.core.internals.api import make_block

    def _assemble(blocks: list[tuple[Any, Any]], index: Any, columns: Any) -> Any:
        made = [make_block(values, placement, ndim=2) for values, placement in blocks]
        manager = BlockManager(made, [columns, index], verify_integrity=False)
        return pandas.DataFrame._from_mgr(manager, manager.axes)
