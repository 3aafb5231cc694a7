"""Converts the ``types=``, ``missing=`` and ``columns=`` arguments of ``Csv`` to ``CellRules``."""

from __future__ import annotations

from datetime import date, datetime
from decimal import Decimal
from typing import Any

from map_reduce.analysis.harmless import is_stateless
from map_reduce.client.inputs.kinds import Converters, new_converter_id
from map_reduce.files import Csv
from map_reduce.messages.splits import STATEFUL, CellRules, ColumnType

_TYPES = (int, float, Decimal, bool, date, datetime, str)


def describe_cells(files: Csv[Any]) -> tuple[CellRules, Converters]:
    """Return the rules for parsing CSV cells, and the converter functions that they refer to."""
    types = []
    converters = {}
    for name, kind in () if isinstance(files.types, str) else files.types:
        # The only string that is allowed as a type is "infer".
        if isinstance(kind, str):
            continue
        # Compare by identity, because a subclass of a built-in type is treated as a converter
        # function.
        if any(kind is known for known in _TYPES):
            types.append(ColumnType(name, kind.__name__))
        else:
            converters[number := new_converter_id()] = kind
            form = "" if is_stateless(kind) else STATEFUL
            types.append(ColumnType(name, "function", form, number))
    columns = tuple(name for name in files.columns if name not in dict(files.partitions or ()))
    named = tuple(column.name for column in types) if files._is_inferred else ()
    rules = CellRules(
        tuple(types),
        files.missing,
        columns,
        files._is_inferred,
        named=named,
        empty_rows=files.empty_rows,
    )
    return rules, converters
