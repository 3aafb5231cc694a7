"""Converts the items of a pipeline to lines, to cells of CSV and to tables.

Each conversion of an item returns a copy, so later changes to the item do not reach the file, and
raises OutputError if the item cannot be written. ``item_columns.py`` says which columns it has.
"""

from __future__ import annotations

import enum
import numbers
import sys
from collections.abc import Callable, Iterable, Sequence
from datetime import date, datetime, timedelta
from typing import Any

import msgspec

from map_reduce.errors import OutputError
from map_reduce.writers.arrow_table import table_of_columns
from map_reduce.writers.csv_cells import looks_like_formula
from map_reduce.writers.fields import fields_of
from map_reduce.writers.formats import TASK_FORMATS, check_format, unwritable_item_error
from map_reduce.writers.item_columns import (
    ColumnUnion,
    ItemRow,
    name_columns,
    split_item,
)

ITEM_FORMATS = TASK_FORMATS
"""The formats in which items can be saved. For items, "text" is the same as "lines"."""

_ENCODING_ERRORS = (TypeError, ValueError, RecursionError)

_CONVERT_ADVICE = "Convert the value with map(), or save the items in another format"

_CSV_ACCEPTS_NUL = sys.version_info >= (3, 11)

_TABLE_SCALARS = frozenset((str, float, bool, bytes, date, datetime, timedelta, type(None)))


def check_item_format(format: str) -> None:
    """Raise ConfigError if this is not one of :data:`ITEM_FORMATS`, compressed or not, or if its
    library is not installed."""
    check_format(format, ITEM_FORMATS)


def json_item_encoder() -> Callable[[Any], bytes]:
    """Return a function that writes an item as JSON, without a line end.

    The values are those of ``values.py``. msgspec is many times faster, but has other rules for
    types that JSON lacks, so it gets only plain items.
    """
    from map_reduce.writers.values import is_plain_json, json_encoder  # late: it imports much

    encode_plain, encode_any = msgspec.json.Encoder().encode, json_encoder(compact=True)

    def convert(item: Any) -> bytes:
        try:
            return encode_any(item).encode()
        except _ENCODING_ERRORS as error:
            raise unwritable_item_error("JSON", item, str(error), _CONVERT_ADVICE) from error

    def encode(item: Any) -> bytes:
        try:
            if is_plain_json(item):
                return encode_plain(item)
        except _ENCODING_ERRORS:  # such as half a surrogate pair
            return convert(item)
        return convert(item)

    return encode


def item_to_line(item: Any) -> str:
    """Return a text or a number as a line, with its line end."""
    if isinstance(item, str):
        if "\n" not in item and "\r" not in item:
            return item + "\n"
        reason = "it contains a line end"
    elif isinstance(item, numbers.Number):
        try:
            return f"{item!s}\n"
        except ValueError as error:  # too many digits
            reason = str(error)
    else:
        reason = f"it is of type {type(item).__name__}, not a str or a number"
    advice = 'Convert it to one line of text with map(), or save the items as "jsonl"'
    raise unwritable_item_error("a line", item, reason, advice)


def csv_item_encoder(*, raw: bool) -> Callable[[Any], ItemRow]:
    """Return a function that converts an item to cells of text. Nested values become JSON.

    Args:
        raw: do not protect text that a spreadsheet could take for a formula.
    """
    from map_reduce.writers.values import UNKNOWN, json_encoder, to_scalar  # late: it imports much

    to_json = json_encoder()

    def to_text(cell: Any) -> str:
        if type(cell) is not str:
            if type(cell) in (int, float):
                return str(cell)
            scalar = to_scalar(cell)
            if scalar is UNKNOWN:
                return to_json(cell)
            if not isinstance(scalar, str):
                return "" if scalar is None else str(scalar)
            cell = scalar
        return "'" + cell if not raw and looks_like_formula(cell) else cell  # type: ignore[no-any-return]

    def encode(item: Any) -> ItemRow:
        columns, cells = split_item(item)
        try:
            texts = [*map(to_text, cells)]
            if not _CSV_ACCEPTS_NUL and "\0" in "".join([*texts, *(name for _, name in columns)]):
                raise ValueError("before Python 3.11, a cell cannot contain a NUL character")
        except _ENCODING_ERRORS as error:
            reason = str(error)
            raise unwritable_item_error("a row of CSV", item, reason, _CONVERT_ADVICE) from error
        return columns, texts

    return encode


def item_to_table_row(item: Any) -> ItemRow:
    """Return an item as cells for a table, after checking that a column can hold each."""
    columns, cells = row = _copy_row(item)
    if not all(map(_always_fits, cells)):
        unusual = {
            column: [cell]
            for column, cell in zip(columns, cells, strict=True)
            if not _always_fits(cell)
        }
        names = name_columns(columns)
        table_of_columns(
            {names[column]: cell for column, cell in unusual.items()},
            None,
            lambda _, reason: _table_error(item, reason),
        )
    return row


def _always_fits(cell: Any) -> bool:
    """Whether a copied cell needs no trial with pyarrow, which is slow."""
    return type(cell) in _TABLE_SCALARS or _fits_nested(cell)


def _fits_nested(value: Any) -> bool:
    """Whether a value is certain to fit even inside a list or a dict."""
    kind = type(value)
    if kind is int:
        return bool(value.bit_length() < 64)
    if kind is str:
        return bool(value.isascii() or value.isprintable())  # half a surrogate pair is neither
    if kind is dict:
        return all(
            type(key) is str and _fits_nested(key) and _fits_nested(item)
            for key, item in value.items()
        )
    if kind is tuple:
        return all(map(_fits_nested, value))
    if kind is list:
        kinds = set(map(type, value))
        if kinds == {tuple}:
            layouts = {tuple(map(type, item)) for item in value}
            is_flat = len(layouts) == 1 and {str, int, float}.issuperset(*layouts)
            return is_flat and all(map(_fits_nested, value))
        return len(kinds) <= 1 and kinds <= {str, int, float} and all(map(_fits_nested, value))
    return kind in _TABLE_SCALARS


def _copy_row(item: Any) -> ItemRow:
    columns, cells = split_item(item)
    try:
        return columns, [*map(_copy_cell, cells)]
    except RecursionError as error:
        raise _table_error(item, "it contains itself, or is nested too deeply") from error


def _copy_cell(cell: Any) -> Any:
    """Copy what can change, and make dicts of all values with fields."""
    if type(cell) in _TABLE_SCALARS or type(cell) is int:
        return cell
    if isinstance(cell, enum.Enum):
        return _copy_cell(cell.value)
    if (fields := fields_of(cell)) is not None:
        return {name: _copy_cell(value) for name, value in fields.items()}
    if isinstance(cell, tuple):
        return tuple(map(_copy_cell, cell))
    if isinstance(cell, list | set | frozenset):
        return [*map(_copy_cell, cell)]
    if isinstance(cell, bytearray | memoryview):
        return bytes(cell)
    return cell.copy() if type(cell).__name__ == "ndarray" else cell


def items_to_table(items: Iterable[Any], names: Sequence[str] | None = None) -> Any:
    """Return a :class:`pyarrow.Table` with a row for each item.

    Args:
        names: new names for all columns. Without items, the table has these columns, or none.

    Raises:
        ConfigError: the number of names is wrong, or pyarrow is not installed.
        OutputError: the values of a column have no common type; the message shows the row.
    """
    union = ColumnUnion()
    rows = [union.add(_copy_row(item)) for item in items]
    return rows_to_table(rows, union, names)


def rows_to_table(
    rows: Sequence[list[Any]], union: ColumnUnion, names: Sequence[str] | None = None
) -> Any:
    """Return a table of rows that were added to ``union``, with all its columns. ``names`` and
    errors are as for :func:`items_to_table`."""
    named = name_columns(union.columns)
    columns: dict[str, Sequence[Any]]
    if rows:
        cells = zip(*union.select(rows, named), strict=True)
        columns = dict(zip(named.values(), cells, strict=True))
    else:
        columns = dict.fromkeys(named.values() or names or (), ())

    def row_error(row: int, reason: str) -> OutputError:
        return _table_error({name: column[row] for name, column in columns.items()}, reason)

    return table_of_columns(columns, names, row_error)


def _table_error(item: Any, reason: str) -> OutputError:
    advice = 'Convert the column to one type with map(), or save the items as "jsonl"'
    return unwritable_item_error("a row of a table", item, reason, advice)
