"""Converts Arrow columns to Python values without loss.

For most types, pyarrow's ``to_pylist`` is exact. For a few it is lossy, or its result depends on
whether pandas was imported: nanoseconds, times of day outside the 24-hour range, and extension
types such as pandas periods. This module converts columns that contain such types value by value.

A value that Python cannot represent, such as a date after the year 9999, makes its row a bad
record, without affecting other rows. Unrepresentable times of day, and values that need pandas if
it is not installed, become placeholders instead (``placeholders.py``).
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
"""A function that converts a pyarrow scalar to a Python value."""

_VALUE_ERRORS = (ValueError, OverflowError, pa.ArrowNotImplementedError)
_NANOSECONDS = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}
_DAY_NS = 24 * 60 * 60 * 10**9

SMALL_DICTIONARY_SIZE = 1 << 12
"""Maximum number of entries for an Arrow dictionary to count as small in a batch of any size."""

PARSED_VALUES_MIN = 1 << 6
"""Minimum number of values for which a column is converted by parsing strings.

That method needs an import that takes about 50 ms.
"""


class _Column(NamedTuple):
    """The column context that converters need: its name, and a factory for pandas values."""

    name: Any
    pandas_value: Callable[..., Any]


def column_values(
    name: Any, field: Any, column: Any, problems: dict[int, str], *, to_pickle: bool = False
) -> list[Any]:
    """Convert an Arrow column to a list of Python values.

    Args:
        problems: receives the reason for each row whose value Python cannot represent. Such values
            are None in the result.
        to_pickle: whether the values will be sent to another process, which might not have pandas.
            If so, pandas objects are created only on unpickling.

    Raises:
        ConfigError: a time zone that the values need is not installed on this machine.
    """
    convert = _converter(_Column(name, PandasValue if to_pickle else pandas_value), field)
    try:
        try:
            return _to_list(column) if convert is None else [*map(convert, column)]
        except _VALUE_ERRORS:
            return [*_convert_elementwise(name, column, convert or _as_py, problems)]
    except KeyError as error:
        # zoneinfo and pytz raise KeyError for an unknown time zone.
        raise ConfigError(
            f"column {name!r} has a time zone that is unknown here ({error}). To get or update "
            f"it, {hints.install('tzdata')}; or exclude this column"
        ) from error


def lazy_rows(batch: Any) -> Sequence[dict[str, Any]] | None:
    """Return a sequence that converts a batch's rows to dicts on access.

    Only columns that the C extension does not support are converted eagerly. Returns None if any
    row is a bad record, or if the C extension is unavailable.
    """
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
    """Return the same result as ``to_pylist``, but faster.

    ``to_pylist`` is slow for dates, timestamps and decimals. If the C extension cannot convert such
    a column, Arrow formats its values as strings, and Python parses them.
    """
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


def _convert_elementwise(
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

    Dictionaries are decoded, and nanoseconds become microseconds in columns where that is lossless.

    Args:
        keeps_codes: do not decode the columns for which :func:`has_string_dictionary` is true.
    """
    fields = []
    columns = []
    for field, column in zip(rows.schema, rows.columns, strict=True):
        columns.append(
            column if keeps_codes and has_string_dictionary(column) else simplify_column(column)
        )
        fields.append(field.with_type(columns[-1].type))
    return type(rows).from_arrays(columns, schema=pa.schema(fields))


def has_string_dictionary(column: Any) -> bool:
    """Return whether an array is encoded with a small string dictionary that scanners can read."""
    if not types.is_dictionary(column.type):
        return False
    texts = column.dictionary
    is_text = types.is_string(texts.type) or types.is_large_string(texts.type)
    is_small = len(texts) <= max(len(column), SMALL_DICTIONARY_SIZE)
    return bool(is_text and is_small and not texts.offset and not texts.null_count)


def simplify_column(column: Any) -> Any:
    """Like :func:`simplify`, but for a single column."""
    kind = _simple_type(column.type)
    try:
        return column if kind == column.type else column.cast(kind)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError):
        # The cast would lose precision, or pyarrow does not support it.
        return column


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
    if getattr(kind, "extension_name", "") == "arrow.fixed_shape_tensor" and len(kind.shape) > 1:
        return _make_nullable_converter(partial(_convert_tensor, kind.shape, kind.permutation))
    if isinstance(kind, pa.BaseExtensionType):
        serialize = getattr(kind, "__arrow_ext_serialize__", bytes)
        convert_storage = _extension_converter(
            column, kind.extension_name, serialize(), kind.storage_type
        )
        if convert_storage is None:
            return None
        return _make_nullable_converter(lambda scalar: convert_storage(scalar.value))
    # An extension type that this process has not registered appears only in the metadata.
    if name := metadata.get(b"ARROW:extension:name"):
        parameters = metadata.get(b"ARROW:extension:metadata", b"")
        return _extension_converter(column, name.decode(), parameters, kind)
    return _type_converter(column, kind)


def _make_nullable_converter(convert: Converter) -> Converter:
    return lambda scalar: convert(scalar) if scalar.is_valid else None


def _extension_converter(
    column: _Column, name: str, parameters: bytes, storage: Any
) -> Converter | None:
    """Return the converter for an extension type's storage values."""
    if types.is_dictionary(storage):
        convert_value = _extension_converter(column, name, parameters, storage.value_type)
        return (
            None
            if convert_value is None
            else _make_nullable_converter(lambda scalar: convert_value(scalar.value))
        )
    convert_storage = _type_converter(column, storage)
    if name == "pandas.period":
        return _make_nullable_converter(
            partial(_convert_period, column, json.loads(parameters)["freq"])
        )
    if name == "pandas.interval":
        return _make_nullable_converter(
            partial(
                _convert_interval,
                column,
                json.loads(parameters)["closed"],
                convert_storage or _as_py,
            )
        )
    if name == "arrow.uuid":
        return _make_nullable_converter(lambda scalar: uuid.UUID(bytes=scalar.as_py()))
    if name == "arrow.bool8":
        return _make_nullable_converter(lambda scalar: bool(scalar.as_py()))
    return convert_storage


def _type_converter(column: _Column, kind: Any) -> Converter | None:
    if types.is_time(kind):
        return _make_nullable_converter(partial(_convert_time, column, _NANOSECONDS[kind.unit]))
    if (types.is_timestamp(kind) or types.is_duration(kind)) and kind.unit == "ns":
        return _make_nullable_converter(partial(_add_nanoseconds, column, _simple_type(kind)))
    if types.is_dictionary(kind) or types.is_run_end_encoded(kind):
        convert_value = _converter(column, pa.field("", kind.value_type))
        return (
            None
            if convert_value is None
            else _make_nullable_converter(lambda scalar: convert_value(scalar.value))
        )
    fields = [kind.field(at) for at in range(kind.num_fields)]
    converters = [_converter(column, field) for field in fields]
    if not any(converters):
        return None
    inner = [convert or _as_py for convert in converters]
    if types.is_struct(kind):
        return _make_nullable_converter(
            partial(_convert_struct, [field.name for field in fields], inner)
        )
    if types.is_union(kind):
        by_code = dict(zip(kind.type_codes, inner, strict=True))
        return _make_nullable_converter(lambda scalar: by_code[scalar.type_code](scalar.value))
    [convert_item] = inner
    if types.is_map(kind):
        return _make_nullable_converter(
            lambda scalar: [tuple(convert_item(pair).values()) for pair in scalar.values]
        )
    return _make_nullable_converter(lambda scalar: [*map(convert_item, scalar.values)])


def _convert_struct(names: list[str], converters: list[Converter], scalar: Any) -> dict[str, Any]:
    values = {name: converters[at](scalar[at]) for at, name in enumerate(names)}
    if len(values) < len(names):
        raise ValueError("several of its fields have the same name")
    return values


def _convert_tensor(shape: list[int], permutation: list[int] | None, scalar: Any) -> Any:
    """Return a NumPy array, because a tensor is stored as a flat list."""
    array = scalar.value.values.to_numpy(zero_copy_only=False, writable=True).reshape(shape)
    return array.transpose(permutation) if permutation else array


def _convert_time(column: _Column, unit_ns: int, scalar: Any) -> Any:
    nanoseconds = scalar.value * unit_ns
    if nanoseconds % 1000 or not 0 <= nanoseconds < _DAY_NS:
        return InvalidTime(column.name, datetime.time, nanoseconds)
    return (datetime.datetime.min + datetime.timedelta(microseconds=nanoseconds // 1000)).time()


def _add_nanoseconds(column: _Column, in_microseconds: Any, scalar: Any) -> Any:
    """Return a datetime or timedelta, or the pandas subclass if the value has nanoseconds."""
    microseconds, remainder = divmod(scalar.value, 1000)
    coarse = pa.scalar(microseconds, in_microseconds).as_py()
    if not remainder:
        return coarse
    name = "Timedelta" if types.is_duration(in_microseconds) else "Timestamp"
    return column.pandas_value(column.name, type(coarse), name, scalar.value, coarse)


def _convert_period(column: _Column, frequency: str, scalar: Any) -> Any:
    return column.pandas_value(column.name, object, "Period", scalar.as_py(), frequency)


def _convert_interval(column: _Column, closed: str, convert_ends: Converter, scalar: Any) -> Any:
    return column.pandas_value(
        column.name, object, "Interval", *convert_ends(scalar).values(), closed
    )
