"""Converts columns of Arrow to Python values without changing them.

For most types, pyarrow's ``to_pylist`` is exact. For a few it is not, or its result depends on
whether pandas was imported: nanoseconds, times of day outside a day, and extension types such as
the periods of pandas. Columns that contain such types are converted here, value by value.

A value that Python cannot represent, such as a date after the year 9999, makes its row a bad
record. The other rows are not affected. Times of day that Python cannot represent, and values that
need pandas where it is missing, become placeholders (``placeholders.py``).
"""

from __future__ import annotations

import datetime
import decimal
import json
import uuid
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa
from pyarrow import types

from map_reduce.errors import ConfigError, shortened
from map_reduce.readers.placeholders import InvalidTime, PandasValue, pandas_value
from map_reduce.readers.tables.plain_columns import is_extension, plain_values
from map_reduce.util import hints
from map_reduce.util.native import compiled

Converter = Callable[[Any], Any]
"""Returns the Python value of a scalar of pyarrow."""

_VALUE_ERRORS = (ValueError, OverflowError, pa.ArrowNotImplementedError)
_NANOSECONDS = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}
_DAY_NS = 24 * 60 * 60 * 10**9

CODES_FEW = 1 << 12
"""A dictionary of this size costs little, even if it comes with few rows."""

PARSED_VALUES_MIN = 1 << 6
"""Shorter columns are not converted through text, which needs an import of about 50 ms."""


class _Column(NamedTuple):
    """What converters need to know about their column."""

    name: Any
    pandas_value: Callable[..., Any]


def column_values(
    name: Any, field: Any, column: Any, problems: dict[int, str], *, to_pickle: bool = False
) -> list[Any]:
    """Return the values of a column.

    Args:
        problems: gets the reason for each row whose value Python cannot represent. Such a value is
            None in the result.
        to_pickle: whether the values are sent to another process, which may lack pandas. Objects of
            pandas are then made when they are unpickled.

    Raises:
        ConfigError: this machine lacks a time zone that the values need.
    """
    convert = _converter(_Column(name, PandasValue if to_pickle else pandas_value), field)
    try:
        try:
            return _to_list(column) if convert is None else [*map(convert, column)]
        except _VALUE_ERRORS:
            return [*_one_by_one(name, column, convert or _as_py, problems)]
    except KeyError as error:  # of zoneinfo or pytz
        raise ConfigError(
            f"column {name!r} has a time zone that is unknown here ({error}). To get or update "
            f"it, {hints.install('tzdata')}; or exclude this column"
        ) from error


def lazy_rows(batch: Any) -> Sequence[dict[str, Any]] | None:
    """Return rows that become dicts when they are taken; None if a row is bad, or without the
    compiled part. Only the columns that are not plain are converted at once."""
    if compiled is None:
        return None
    problems: dict[int, str] = {}
    columns = []
    for field, column in zip(batch.schema, batch.columns, strict=True):
        if is_extension(field) or (values := plain_values(column)) is None:
            values = column_values(field.name, field, column, problems)
        columns.append((field.name, values))
    return None if problems else compiled.LazyRows(tuple(columns), batch.num_rows)


def _to_list(column: Any) -> list[Any]:
    """Return what ``to_pylist`` returns. That is slow for dates, timestamps and decimals, so
    unless compiled code takes these, Arrow writes them as text, and Python parses it."""
    if (plain := plain_values(column)) is not None:
        return [*plain]
    kind = column.type
    if len(column) >= PARSED_VALUES_MIN:
        if types.is_date32(kind):
            return _parse_as_text(column, datetime.date.fromisoformat)
        if types.is_decimal(kind):
            return _parse_as_text(column, decimal.Decimal)
        if types.is_timestamp(kind) and not kind.tz:
            return _parse_as_text(column, datetime.datetime.fromisoformat)
        if types.is_timestamp(kind) and column.null_count < len(column):
            zone = column.drop_null()[0].as_py().tzinfo
            parse = datetime.datetime.fromisoformat
            in_utc = column.cast(pa.timestamp(kind.unit))
            return _parse_as_text(in_utc, lambda text: parse(f"{text}+00:00").astimezone(zone))
    values: list[Any] = column.to_pylist()
    return values


def _parse_as_text(column: Any, parse: Callable[[str], Any]) -> list[Any]:
    texts = column.cast(pa.string()).to_pylist()
    if not column.null_count:
        return [*map(parse, texts)]
    return [None if text is None else parse(text) for text in texts]


def _one_by_one(
    name: Any, column: Any, convert: Converter, problems: dict[int, str]
) -> Iterator[Any]:
    for row, scalar in enumerate(column):
        try:
            yield convert(scalar)
        except _VALUE_ERRORS as error:
            problems.setdefault(
                row,
                f"column {name!r} has a value of type {shortened(str(column.type))} that Python "
                f"cannot represent ({shortened(str(error))})",
            )
            yield None


def simplify(rows: Any, *, keeps_codes: bool = False) -> Any:
    """Return a record batch or table with the same values, in types that convert faster.

    Dictionaries are decoded, and nanoseconds become microseconds in columns where this is exact.

    Args:
        keeps_codes: leave the columns for which :func:`has_text_codes` holds.
    """
    fields = []
    columns = []
    for field, column in zip(rows.schema, rows.columns, strict=True):
        columns.append(
            column if keeps_codes and has_text_codes(column) else simplify_column(column)
        )
        fields.append(field.with_type(columns[-1].type))
    return type(rows).from_arrays(columns, schema=pa.schema(fields))


def has_text_codes(column: Any) -> bool:
    """Whether an array consists of codes for a small dictionary of texts, which a scanner reads."""
    if not types.is_dictionary(column.type):
        return False
    texts = column.dictionary
    is_text = types.is_string(texts.type) or types.is_large_string(texts.type)
    is_small = len(texts) <= max(len(column), CODES_FEW)
    return bool(is_text and is_small and not texts.offset and not texts.null_count)


def simplify_column(column: Any) -> Any:
    """Do what :func:`simplify` does, for one column."""
    kind = _simple_type(column.type)
    try:
        return column if kind == column.type else column.cast(kind)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError):
        return column  # digits would be lost, or pyarrow has no such cast


def _simple_type(kind: Any) -> Any:
    if types.is_dictionary(kind):
        return _simple_type(kind.value_type)
    if types.is_timestamp(kind) and kind.unit == "ns":
        return pa.timestamp("us", kind.tz)
    if types.is_duration(kind) and kind.unit == "ns":
        return pa.duration("us")
    if types.is_list(kind):
        return pa.list_(kind.value_field.with_type(_simple_type(kind.value_type)))
    if types.is_struct(kind):
        return pa.struct([field.with_type(_simple_type(field.type)) for field in kind])
    return kind


def _as_py(scalar: Any) -> Any:
    return scalar.as_py()


def _converter(column: _Column, field: Any) -> Converter | None:
    """Return the converter for a field, or None if pyarrow's own conversion is exact."""
    kind = field.type
    metadata = field.metadata or {}
    if isinstance(kind, pa.BaseExtensionType):
        serialize = getattr(kind, "__arrow_ext_serialize__", bytes)
        convert_storage = _extension_converter(
            column, kind.extension_name, serialize(), kind.storage_type
        )
        return (
            None
            if convert_storage is None
            else _nullable(lambda scalar: convert_storage(scalar.value))
        )
    if name := metadata.get(b"ARROW:extension:name"):  # this process has not registered the type
        parameters = metadata.get(b"ARROW:extension:metadata", b"")
        return _extension_converter(column, name.decode(), parameters, kind)
    return _type_converter(column, kind)


def _nullable(convert: Converter) -> Converter:
    return lambda scalar: convert(scalar) if scalar.is_valid else None


def _extension_converter(
    column: _Column, name: str, parameters: bytes, storage: Any
) -> Converter | None:
    """Return the converter for the stored values of an extension type."""
    if types.is_dictionary(storage):
        convert_value = _extension_converter(column, name, parameters, storage.value_type)
        return (
            None if convert_value is None else _nullable(lambda scalar: convert_value(scalar.value))
        )
    convert_storage = _type_converter(column, storage)
    if name == "pandas.period":
        return _nullable(partial(_period, column, json.loads(parameters)["freq"]))
    if name == "pandas.interval":
        return _nullable(
            partial(_interval, column, json.loads(parameters)["closed"], convert_storage or _as_py)
        )
    if name == "arrow.uuid":
        return _nullable(lambda scalar: uuid.UUID(bytes=scalar.as_py()))
    if name == "arrow.bool8":
        return _nullable(lambda scalar: bool(scalar.as_py()))
    return convert_storage


def _type_converter(column: _Column, kind: Any) -> Converter | None:
    if types.is_time(kind):
        return _nullable(partial(_time, column, _NANOSECONDS[kind.unit]))
    if (types.is_timestamp(kind) or types.is_duration(kind)) and kind.unit == "ns":
        return _nullable(partial(_with_nanoseconds, column, _simple_type(kind)))
    if types.is_dictionary(kind) or types.is_run_end_encoded(kind):
        convert_value = _converter(column, pa.field("", kind.value_type))
        return (
            None if convert_value is None else _nullable(lambda scalar: convert_value(scalar.value))
        )
    fields = [kind.field(at) for at in range(kind.num_fields)]
    converters = [_converter(column, field) for field in fields]
    if not any(converters):
        return None
    inner = [convert or _as_py for convert in converters]
    if types.is_struct(kind):
        return _nullable(partial(_struct, [field.name for field in fields], inner))
    if types.is_union(kind):
        by_code = dict(zip(kind.type_codes, inner, strict=True))
        return _nullable(lambda scalar: by_code[scalar.type_code](scalar.value))
    [convert_item] = inner
    if types.is_map(kind):
        return _nullable(
            lambda scalar: [tuple(convert_item(pair).values()) for pair in scalar.values]
        )
    return _nullable(lambda scalar: [*map(convert_item, scalar.values)])


def _struct(names: list[str], converters: list[Converter], scalar: Any) -> dict[str, Any]:
    values = {name: converters[at](scalar[at]) for at, name in enumerate(names)}
    if len(values) < len(names):
        raise ValueError("several of its fields have the same name")
    return values


def _time(column: _Column, unit_ns: int, scalar: Any) -> Any:
    nanoseconds = scalar.value * unit_ns
    if nanoseconds % 1000 or not 0 <= nanoseconds < _DAY_NS:
        return InvalidTime(column.name, datetime.time, nanoseconds)
    return (datetime.datetime.min + datetime.timedelta(microseconds=nanoseconds // 1000)).time()


def _with_nanoseconds(column: _Column, in_microseconds: Any, scalar: Any) -> Any:
    """Return a datetime or timedelta; pandas' subclass of it only if the value needs that."""
    microseconds, rest = divmod(scalar.value, 1000)
    coarse = pa.scalar(microseconds, in_microseconds).as_py()
    if not rest:
        return coarse
    name = "Timedelta" if types.is_duration(in_microseconds) else "Timestamp"
    return column.pandas_value(column.name, type(coarse), name, scalar.value, coarse)


def _period(column: _Column, frequency: str, scalar: Any) -> Any:
    return column.pandas_value(column.name, object, "Period", scalar.as_py(), frequency)


def _interval(column: _Column, closed: str, convert_ends: Converter, scalar: Any) -> Any:
    return column.pandas_value(
        column.name, object, "Interval", *convert_ends(scalar).values(), closed
    )
