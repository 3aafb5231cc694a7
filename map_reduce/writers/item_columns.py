"""Converts a batch of items to columns in a worker, so that the script does not have to.

An item's *shape* is its structure without its cell values. Items with the same shape have the same
columns, so ``columns.py`` has to split only one item per shape, whose cells are entire columns::

    ("a", {"n": 1})     shape    (tuple, _CELL, (dict, "n"))
    ("b", {"n": 2})     split    (<"a", "b">, {"n": <1, 2>})

The conversion is lossless, and makes no decisions. Only the script sees all rows, so it chooses the
column names and types, issues warnings, and raises errors. Only batches of plain data are
converted, because pickling anything else can run user code.

Stored pickles refer to :func:`unpack_columns` by name.
"""

from __future__ import annotations

import copyreg
import dataclasses
from array import array
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from inspect import getattr_static
from itertools import chain
from operator import countOf, itemgetter
from typing import Any
from uuid import UUID

from map_reduce.errors import OutputError
from map_reduce.util.native import kinds_of
from map_reduce.writers.columns import SCALARS, ResultColumn, split_item
from map_reduce.writers.packed_cells import Cells, pack_cells
from map_reduce.writers.values import is_number_or_vector

ROWS_PER_SHAPE_MIN = 16
"""Minimum average number of rows per shape for a batch to be converted to columns.

With fewer, the script would take longer to process the columns than the rows.
"""

_PLAIN = SCALARS | {Decimal, UUID, date, datetime, time, timedelta}

_HOOKS = frozenset(
    f"__{name}__"
    for name in (
        *("new", "reduce", "reduce_ex", "getnewargs", "getnewargs_ex", "getstate", "setstate"),
        *("slots", "getattr", "getattribute", "iter"),
    )
)
"""Special methods that can give an unpickled dataclass different fields from its ``vars``."""

Shape = Any
"""The structure of an item without its cell values.

It is None, ``_CELL``, or a tuple of a class followed by its field names or its elements' shapes.
"""

_CELL = "cell"


@dataclasses.dataclass(frozen=True)
class ItemColumns:
    """A batch of items in columnar form.

    Its pickle loads as the original list of items, unless the reader substitutes this class for
    :func:`unpack_columns`.

    Attributes:
        shapes: each shape and the columns that hold its cells, in order of first appearance.
        layouts: all columns of each shape, including those that it leaves empty.
        shape_numbers: each item's index into ``shapes``.
    """

    shapes: list[tuple[Shape, list[ResultColumn]]]
    layouts: list[tuple[ResultColumn, ...]]
    shape_numbers: Sequence[int]
    cells: dict[ResultColumn, Cells]

    def __len__(self) -> int:
        return len(self.shape_numbers)

    def __reduce__(self) -> tuple[Any, ...]:
        return unpack_columns, (self.shapes, self.layouts, self.shape_numbers, self.cells)


class _WholeColumn:
    """A wrapper for all values of one column, which stands in for a single cell of an item."""

    def __init__(self, cells: list[Any]) -> None:
        self.cells = cells


class _NotPackable(Exception):
    """Raised if a batch cannot be converted to columns, and must remain a list of items."""


def pack_columns(items: list[Any]) -> ItemColumns | None:
    """Convert items to columns, or return None if they are too few, too varied or not plain."""
    if len(items) < ROWS_PER_SHAPE_MIN:
        return None
    try:
        return _pack(items)
    except (_NotPackable, OutputError, RecursionError):
        # If an item is invalid, the script reports the error when it processes the items.
        return None


def _group_by_shape(items: list[Any]) -> dict[Shape, list[int]]:
    """Map each shape to the positions of its items."""
    # Most batches are rows with the same keys, which need no Python call each.
    if kinds_of(items) == {dict} and countOf(map(tuple, items), tuple(items[0])) == len(items):
        return {_find_shape(items[0]): [*range(len(items))]}
    positions_of_shapes = defaultdict(list)
    for at, shape in enumerate(map(_find_shape, items)):
        positions_of_shapes[shape].append(at)
    return positions_of_shapes


def _pack(items: list[Any]) -> ItemColumns:
    positions_of_shapes = _group_by_shape(items)
    if len(items) < ROWS_PER_SHAPE_MIN * len(positions_of_shapes):
        raise _NotPackable
    shapes = []
    layouts = []
    shape_numbers = [0] * len(items)
    cells: dict[ResultColumn, list[Any]] = defaultdict(lambda: [None] * len(items))
    for number, (shape, positions) in enumerate(positions_of_shapes.items()):
        layout, parts = split_item(_transpose(shape, [items[at] for at in positions]))
        filled = {one: part for one, part in zip(layout, parts, strict=True) if part is not None}
        for column, part in filled.items():
            if type(part) is not _WholeColumn or not _are_plain(part.cells):
                raise _NotPackable
            _scatter(part.cells, positions, cells[column])
        _scatter([number] * len(positions), positions, shape_numbers)
        shapes.append((shape, [*filled]))
        layouts.append(layout)
    packed = {column: pack_cells(own) for column, own in cells.items()}
    return ItemColumns(shapes, layouts, array("H", shape_numbers), packed)


def _scatter(values: list[Any], positions: list[int], target: list[Any]) -> None:
    if len(values) == len(target):
        target[:] = values
    else:
        for at, value in zip(positions, values, strict=True):
            target[at] = value


def _find_shape(value: Any, is_item: bool = True) -> Shape:
    kind: Any = type(value)
    if kind is dict:
        return (dict, *value)
    if kind in _PLAIN:
        return None if value is None else _CELL
    # Recurse only into pairs, because no other tuple can contain rows.
    if kind is tuple and len(value) == 2:
        return tuple, _find_shape(value[0], is_item=False), _find_shape(value[1], is_item=False)
    if kind is tuple or (kind is list and is_item):
        return (kind,) + (_CELL,) * len(value)
    return _shape_of_class(kind)


@lru_cache(maxsize=256)
def _shape_of_class(kind: Any) -> Shape:
    """Return the shape of a named tuple or plain dataclass, or ``_CELL`` for any other class."""
    if kind in copyreg.dispatch_table:
        return _CELL
    if kind.__bases__ == (tuple,) and {"_fields", "_field_defaults"} <= vars(kind).keys():
        is_plain = _HOOKS & vars(kind).keys() == {"__new__", "__getnewargs__", "__slots__"}
        return (kind, *kind._fields) if is_plain else _CELL
    hooks = _HOOKS.intersection(chain.from_iterable(map(vars, kind.__mro__[:-1])))
    if hooks or not dataclasses.is_dataclass(kind):
        return _CELL
    names = [field.name for field in dataclasses.fields(kind)]
    has_property = any(hasattr(getattr_static(kind, name, None), "__get__") for name in names)
    return _CELL if has_property else (kind, *names)


def _transpose(shape: Shape, values: list[Any]) -> Any:
    """Merge values of the same shape into one value whose cells each hold a whole column."""
    if shape is None:
        return None
    if shape == _CELL:
        return _WholeColumn(values)
    kind, *parts = shape
    if kind in (tuple, list):
        return kind(_transpose(part, _extract_field(at, values)) for at, part in enumerate(parts))
    if issubclass(kind, tuple):
        return {name: _WholeColumn(_extract_field(at, values)) for at, name in enumerate(parts)}
    if kind is not dict:
        values = [*map(vars, values)]
        if {*map(frozenset, values)} != {frozenset(parts)}:
            raise _NotPackable
    # Require string keys: 1 and True are equal as dict keys, but give different column names.
    if not kinds_of([*chain.from_iterable(values)]) <= {str}:
        raise _NotPackable
    return {name: _WholeColumn(_extract_field(name, values)) for name in parts}


def _extract_field(key: int | str, values: list[Any]) -> list[Any]:
    return [*map(itemgetter(key), values)]


def _are_plain(cells: list[Any]) -> bool:
    """Return whether all cells are scalars of well-known types, or flat collections of them."""
    for kind in kinds_of(cells) - _PLAIN:
        own: list[Any] = [cell for cell in cells if type(cell) is kind]
        if kind in (list, tuple, dict):
            contents = chain.from_iterable(map(dict.values, own) if kind is dict else own)
            if not _PLAIN.issuperset(map(type, contents)):
                return False
        elif not all(map(is_number_or_vector, own)):
            return False
    return True


def unpack_columns(*fields: Any) -> list[Any]:
    """Rebuild the original items from the fields of an :class:`ItemColumns`."""
    packed = ItemColumns(*fields)
    cells = {column: [*own] for column, own in packed.cells.items()}
    shapes = (packed.shapes[number] for number in packed.shape_numbers)
    return [
        _build_item(shape, (cells[column][at] for column in columns))
        for at, (shape, columns) in enumerate(shapes)
    ]


def _build_item(shape: Shape, cells: Iterator[Any]) -> Any:
    """Build a value with the given shape, consuming its cells from an iterator."""
    if shape is None:
        return None
    if shape == _CELL:
        return next(cells)
    kind, *parts = shape
    if kind in (tuple, list):
        return kind(_build_item(part, cells) for part in parts)
    fields = {name: next(cells) for name in parts}
    if kind is dict or issubclass(kind, tuple):
        return kind(**fields)
    # Bypass __init__ and __post_init__, as pickle does.
    value = object.__new__(kind)
    vars(value).update(fields)
    return value
