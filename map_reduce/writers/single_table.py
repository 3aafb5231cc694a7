"""Gives the columns of consecutive tables the types that a single table of all their rows has.

Each table's types are inferred from its own values, so simply unifying them would show where the
tables and tasks end. Files in fixed chunks must not show that (``chunking.py``).

This module is imported only when tables are written.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any

import pyarrow as pa
from pyarrow import types

from map_reduce.writers.arrow_arrays import CONVERSION_ERRORS, prefer_decimals
from map_reduce.writers.arrow_table import cells_to_array
from map_reduce.writers.arrow_types import is_list, with_child_fields
from map_reduce.writers.column_types import widen_decimal_type
from map_reduce.writers.type_metadata import (
    get_original_type,
    has_original_type,
    restore_batch,
    with_original_type,
)

Tables = Callable[[], Iterable[Any]]

Zones = dict[tuple[str, ...], str]
"""Maps the path of each nested time to its zone."""


def reconcile_columns(schemas: Iterable[Any], tables: Tables) -> dict[str, list[Any]]:
    """Return fields for each column, whose unification in this order gives a single table's field.

    Args:
        schemas: the schemas of the tables that have rows, in the order of their rows.
        tables: returns the tables. They are read only if a column mixes zones or kinds of numbers.
    """
    columns = defaultdict(list)
    for schema in schemas:
        for field in schema:
            columns[field.name].append(field)
    return {name: _reconcile(fields, tables) for name, fields in columns.items()}


def _reconcile(fields: list[Any], tables: Tables) -> list[Any]:
    # A column without values has only a default type, which the values of other tables override.
    fields = [field for field in fields if not types.is_null(get_original_type(field))] or fields
    if all(field.equals(fields[0], check_metadata=True) for field in fields):
        return fields[:1]
    zones = _find_first_zones(fields, tables)
    fields = [
        with_original_type(
            field.with_type(_with_first_zones(field.type, zones)),
            _with_first_zones(get_original_type(field), zones),
        )
        for field in fields
    ]
    # If the values conflict, the unification reports the error.
    with suppress(*CONVERSION_ERRORS):
        return _order_keys(_reconcile_decimals(fields, tables))
    return fields


def _order_keys(fields: list[Any]) -> list[Any]:
    """Return fields whose nested keys have the order that pyarrow infers for a single table."""
    if not any("struct<" in str(field.type) for field in fields):
        return fields
    # Old versions sort the keys. Newer ones keep them in the order of their first appearance.
    if pa.array([{"b": 0, "a": 0}]).type.field(0).name == "b":
        return fields
    stored = _sort_keys(_promote([field.type for field in fields]))
    own = _sort_keys(_promote([*map(get_original_type, fields)]))
    return [with_original_type(fields[0].with_type(stored), own)]


def _sort_keys(kind: Any) -> Any:
    children = [kind.field(at) for at in range(kind.num_fields)]
    changed = [child.with_type(_sort_keys(child.type)) for child in children]
    if types.is_struct(kind):
        return pa.struct(sorted(changed, key=lambda child: child.name))
    return kind if changed == children else with_child_fields(kind, changed)


def _find_first_zones(fields: list[Any], tables: Tables) -> Zones:
    """Return the time zones of a column's first values, if the zones of its tables differ."""
    zones: Zones = {}
    if all(_with_first_zones(field.type, zones) == field.type for field in fields):
        return zones
    # A data frame's column can have a zone but no values.
    name = fields[0].name
    zones = {}
    for table in tables():
        if name in table.column_names and table[name].null_count < len(table):
            _with_first_zones(table[name].type, zones)
    return zones


def _with_first_zones(kind: Any, zones: Zones, path: tuple[str, ...] = ()) -> Any:
    """Replace each time zone in a type with the first one that ``zones`` has seen at its path."""
    if types.is_timestamp(kind) and kind.tz:
        return pa.timestamp(kind.unit, zones.setdefault(path, kind.tz))
    children = [kind.field(at) for at in range(kind.num_fields)]
    changed = []
    for child in children:
        name = child.name if types.is_struct(kind) else ""
        changed.append(child.with_type(_with_first_zones(child.type, zones, (*path, name))))
    return kind if changed == children else with_child_fields(kind, changed)


def _reconcile_decimals(fields: list[Any], tables: Tables) -> list[Any]:
    """Return a single field if the column has decimals, whose digits depend on all its numbers."""
    originals = [*map(get_original_type, fields)]
    decimals = {path for kind in originals for path in _find_leaves(kind, types.is_decimal)}
    # If no original type is recorded, data frames have chosen these types.
    if not any(map(has_original_type, fields)):
        return fields
    # Ints that a declared type has turned into decimals cannot be cast back.
    saved = {path for field in fields for path in _find_leaves(field.type, types.is_decimal)}
    if not decimals or saved - decimals:
        return fields
    others = {path for kind in originals for path in _find_leaves(kind, _is_int_or_float)}
    if decimals & others:
        own = _infer_with_decimals(fields[0].name, _promote(originals), tables)
    else:
        own = _promote(originals)
    is_uniform = all(field.type == fields[0].type for field in fields)
    stored = fields[0].type if is_uniform else widen_decimal_type(own)
    # A frame's type can have far more digits than its values need, so let the values decide.
    if types.is_decimal256(stored) and not is_uniform:
        return fields
    return [with_original_type(fields[0].with_type(stored), own)]


def _is_int_or_float(kind: Any) -> bool:
    return bool(types.is_integer(kind) or types.is_floating(kind))


def _find_leaves(kind: Any, is_wanted: Callable[[Any], bool]) -> list[tuple[str, ...]]:
    """Return the paths of the wanted types inside structs and lists."""
    if is_list(kind):
        return [("", *path) for path in _find_leaves(kind.value_type, is_wanted)]
    if types.is_struct(kind):
        return [(one.name, *path) for one in kind for path in _find_leaves(one.type, is_wanted)]
    return [()] if is_wanted(kind) else []


def _infer_with_decimals(name: str, common: Any, tables: Tables) -> Any:
    """Return the type ``common``, with only the digits that the column's values need."""
    kinds = []
    for table in tables():
        if name not in table.column_names:
            continue
        for batch in map(restore_batch, table.select([name]).to_batches()):
            cells = [_as_decimals(cell, common) for cell in batch.column(0).to_pylist()]
            kinds.append(cells_to_array(cells).type)
    return _with_digits_of(common, kinds)


def _as_decimals(value: Any, kind: Any) -> Any:
    """Return only the numbers of a value for which ``kind`` has a decimal type, as Decimals."""
    if value is None:
        return None
    if is_list(kind):
        return [_as_decimals(item, kind.value_type) for item in value]
    if types.is_struct(kind):
        # An entry of a map is read as a tuple.
        parts = value if type(value) is tuple else [value.get(field.name) for field in kind]
        return {
            one.name: _as_decimals(part, one.type) for one, part in zip(kind, parts, strict=True)
        }
    # The int 0 fits every decimal type, so it adds no digit.
    if not types.is_decimal(kind) or (type(value) is int and not value):
        return None
    return Decimal(value)


def _with_digits_of(common: Any, kinds: Sequence[Any]) -> Any:
    """Replace each decimal type in ``common`` with the common type of ``kinds`` at its path."""
    kinds = [kind for kind in kinds if not types.is_null(kind)]
    if not kinds:
        return common
    if types.is_decimal(common):
        return _promote(kinds)
    children = [common.field(at) for at in range(common.num_fields)]
    changed = [
        child.with_type(_with_digits_of(child.type, [kind.field(at).type for kind in kinds]))
        for at, child in enumerate(children)
    ]
    return with_child_fields(common, changed)


def _promote(kinds: Sequence[Any]) -> Any:
    schemas = prefer_decimals([pa.schema([("", kind)]) for kind in kinds])
    return pa.unify_schemas(schemas, promote_options="permissive").field(0).type
