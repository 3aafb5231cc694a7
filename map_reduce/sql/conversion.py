"""Converts a plain value for its column, and rejects a value that the database would change.

Databases silently round numbers, and drop the time of a date or the offset of a time, even in their
strict modes. The checks also run in a worker, where a bad row can be named and skipped.

A converter returns a scalar, or a tuple for an array of PostgreSQL. It never receives None.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from map_reduce.sql.columns import MICROSECOND_DIGITS, ColumnType, Kind
from map_reduce.sql.inference import EXACT_FLOAT_MAX, INT64
from map_reduce.sql.stored_values import with_exact_numbers
from map_reduce.sql.values import UnfitValue, to_plain
from map_reduce.writers.values import json_encoder

_BOOLEANS = {0: False, 1: True, "0": False, "1": True, "false": False, "true": True}

_PLAIN_NUMBER = re.compile(r"-?\d*\.\d+")

_BEYOND_PYTHON = re.compile(
    r"-?infinity|\d{4}-.* BC|\d{5,}-\d\d-.*|24:00:00([-+].*)?|(0000-..-..|....-00-..|....-..-00).*"
)
"""The dates and times that only a database can hold. A query returns them as strings."""

_encode_plain_json = json_encoder()


def _encode_json(value: Any) -> str:
    return _encode_plain_json(with_exact_numbers(value))


def convert_column(values: list[Any], column: ColumnType) -> list[Any]:
    """Apply :func:`convert` to each of a column's values, except None."""
    if _are_unchanged([value for value in values if value is not None], column):
        return values
    return [None if value is None else convert(value, column) for value in values]


def _are_unchanged(values: list[Any], column: ColumnType) -> bool:
    """Return True only if :func:`convert` returns each value as it is. This avoids its calls."""
    kinds = {*map(type, values)}
    if column.kind == "other" or (column.kind == "affinity" and kinds.isdisjoint((int, Decimal))):
        return kinds.isdisjoint((dict, list))
    if column.kind == "affinity" and kinds == {int}:
        return min(values) in INT64 and max(values) in INT64
    if [kind.__name__ for kind in kinds] != [column.kind]:
        return False
    match column.kind:
        case "bool" | "date" | "UUID":
            return True
        case "int":
            return min(values) in column.ints and max(values) in column.ints
        case "float":
            return column.scale is None
        case "str":
            fits = column.size is None or max(map(len, values)) <= column.size
            return fits and not column.labels
        case "datetime":
            fits = column.has_zone or not any(value.tzinfo is not None for value in values)
            unit = 10 ** (MICROSECOND_DIGITS - (column.scale or 0))
            return fits and (unit == 1 or not any(value.microsecond % unit for value in values))
        case _:
            return False


def convert(value: Any, column: ColumnType) -> Any:
    """Return the value to send for a column, or raise UnfitValue."""
    is_time = column.kind in ("date", "datetime", "time")
    if is_time and type(value) is str and _BEYOND_PYTHON.fullmatch(value):
        return value
    try:
        return _CONVERTERS[column.kind](value, column)
    except (ValueError, TypeError, ArithmeticError) as error:
        # Python's parsers and constructors raise these. Those of Decimal have no useful message.
        detail = "" if isinstance(error, ArithmeticError) else f" ({error})"
        raise UnfitValue(f"is not a valid {column.kind}{detail}") from None


def _require(value: Any, column: ColumnType, *kinds: type) -> None:
    if type(value) not in kinds:
        raise UnfitValue(f"is of type {type(value).__name__}, but the column holds {column.kind}")


def _to_exact_number(value: Any, column: ColumnType) -> Decimal:
    _require(value, column, int, float, Decimal, str, bool)
    # A float stands for its shortest representation, such as 0.1.
    return Decimal(repr(value) if type(value) is float else value)


def _to_bool(value: Any, column: ColumnType) -> bool:
    _require(value, column, bool, int, str)
    key = value.lower() if type(value) is str else value
    if key not in _BOOLEANS:
        raise UnfitValue("is neither true nor false")
    return _BOOLEANS[key]


def _to_int(value: Any, column: ColumnType) -> int:
    number = value
    if type(value) is not int:
        number = Decimal(value) if type(value) is float else _to_exact_number(value, column)
        if number != number.to_integral_value():
            raise UnfitValue("is not a whole number. Round it")
    if not column.ints.start <= number < column.ints.stop:
        raise UnfitValue(f"is not between {column.ints.start} and {column.ints.stop - 1}")
    return int(number)


def _to_float(value: Any, column: ColumnType) -> float:
    if type(value) is float and column.scale is None:
        return value
    exact = _to_exact_number(value, column)
    _check_decimal_places(exact, column)
    number = float(exact)
    is_rounded = exact.is_finite() and exact not in (Decimal(number), Decimal(repr(number)))
    if is_rounded and type(value) is not str:
        raise UnfitValue("has more digits than a float. Convert it with float()")
    return number


def _to_decimal(value: Any, column: ColumnType) -> Decimal:
    number = _to_exact_number(value, column)
    if column.size is None or column.scale is None or not number or number.is_nan():
        return number
    if not number.is_finite() or number.adjusted() >= column.size - column.scale:
        raise UnfitValue(f"has more than {column.size - column.scale} digits before the point")
    _check_decimal_places(number, column)
    return number


def _to_money(value: Any, column: ColumnType) -> Any:
    # The drivers return strings such as "$1,000.50", whose format depends on the server's locale.
    if type(value) is not str or _PLAIN_NUMBER.fullmatch(value):
        _check_decimal_places(_to_exact_number(value, column), column)
    return value


def _check_decimal_places(number: Decimal, column: ColumnType) -> None:
    if column.scale is None or not number.is_finite():
        return
    # Decimal's own arithmetic would round to 28 digits.
    _, digits, exponent = number.as_tuple()
    excess = -int(exponent) - column.scale
    if excess > 0 and any(digits[-excess:]):
        raise UnfitValue(f"has more than {column.scale} decimal places. Round it")


def _to_year(value: Any, column: ColumnType) -> int:
    year = _to_int(value, ColumnType("int", ints=INT64))
    if 0 < year < 100:
        raise UnfitValue("is a year without a century. Give it four digits")
    return year


def _to_str(value: Any, column: ColumnType) -> str:
    if type(value) is not str:
        if type(value) in (bool, bytes):
            _require(value, column, str)
        value = format_scalar(_to_other(value, column))
    if column.size is not None and len(value) > column.size:
        raise UnfitValue(f"is longer than {column.size} characters")
    if column.labels and value not in column.labels:
        raise UnfitValue(f"is not one of {', '.join(map(repr, column.labels))}")
    return str(value)


def _to_bytes(value: Any, column: ColumnType) -> Any:
    _require(value, column, bytes)
    if column.size is not None and len(value) != column.size:
        raise UnfitValue(f"has {len(value)} bytes, but the column holds exactly {column.size}")
    return value


def _parse_iso(kind: type[datetime | time], text: str) -> Any:
    # Python 3.10 does not accept the Z.
    return kind.fromisoformat(text.replace("Z", "+00:00"))


def _to_date(value: Any, column: ColumnType) -> date:
    _require(value, column, date, datetime, str)
    moment: datetime = _parse_iso(datetime, value) if type(value) is str else value
    if type(moment) is not datetime:
        return moment
    if moment.time() != time() or moment.utcoffset() is not None:
        raise UnfitValue("has a time or a time zone, but the column holds dates. Call its date()")
    return moment.date()


def _to_datetime(value: Any, column: ColumnType) -> Any:
    _require(value, column, datetime, date, str)
    if type(value) is date:
        return datetime.combine(value, time())
    return _check_time(_parse_iso(datetime, value) if type(value) is str else value, column)


def _to_time(value: Any, column: ColumnType) -> Any:
    # MySQL's TIME is also a duration, so its drivers return a timedelta.
    if type(value) is timedelta:
        return _to_timedelta(value, column)
    _require(value, column, time, str)
    return _check_time(_parse_iso(time, value) if type(value) is str else value, column)


def _to_timedelta(value: Any, column: ColumnType) -> Any:
    _require(value, column, timedelta, str)
    if type(value) is timedelta:
        _check_microseconds(value.microseconds, column)
        if column.unit is not None and value % column.unit:
            raise UnfitValue("has smaller units than the column's interval. Round it")
    return value


def _check_time(value: datetime | time, column: ColumnType) -> datetime | time:
    if not column.has_zone:
        reject_zone(value)
    _check_microseconds(value.microsecond, column)
    return value


def reject_zone(value: datetime | time) -> None:
    """Raise UnfitValue if a time has a zone."""
    if value.utcoffset() is not None:
        raise UnfitValue(
            "has a time zone, which the column cannot store. Convert it with "
            ".astimezone(timezone.utc).replace(tzinfo=None)"
        )


def _check_microseconds(microseconds: int, column: ColumnType) -> None:
    if microseconds % 10 ** (MICROSECOND_DIGITS - (column.scale or 0)):
        raise UnfitValue(f"has more than {column.scale} decimal places in its seconds. Round it")


def _to_uuid(value: Any, column: ColumnType) -> Any:
    _require(value, column, UUID, str)
    return UUID(value) if type(value) is str else value


def _to_json(value: Any, column: ColumnType) -> str:
    if type(value) is not str:
        return _encode_json(value)
    # A string is JSON text, as in SQL, and as the drivers of MySQL and SQLite return it.
    json.loads(value)
    return value


def _to_array(value: Any, column: ColumnType) -> Any:
    _require(value, column, list, str)
    if type(value) is str:
        return value
    assert column.element is not None
    return tuple(_to_element(to_plain(one, column.element.kind), column) for one in value)


def _to_element(value: Any, array: ColumnType) -> Any:
    assert array.element is not None
    if value is None:
        return None
    if type(value) is list and array.element.kind != "JSON":
        return _to_array(value, array)
    return convert(value, array.element)


def _to_sequence(value: Any, column: ColumnType) -> Any:
    if type(value) is not list:
        return value
    opening, closing = "()" if column.kind == "point" else "{}"
    return opening + ",".join(format_scalar(to_plain(one)) for one in value) + closing


def _to_hstore(value: Any, column: ColumnType) -> Any:
    _require(value, column, dict, str)
    if type(value) is str:
        return value

    def quote(part: Any) -> str:
        plain = to_plain(part)
        return "NULL" if plain is None else quote_element(_to_str(plain, ColumnType("str")))

    return ",".join(f"{quote(key)}=>{quote(one)}" for key, one in value.items())


def quote_element(text: str) -> str:
    """Quote a part of an array or of an hstore, for PostgreSQL."""
    return '"' + text.replace("\\", r"\\").replace('"', r"\"") + '"'


def _to_affinity(value: Any, column: ColumnType) -> Any:
    if type(value) not in (int, Decimal):
        return _to_other(value, column)
    if INT64.start <= value < INT64.stop and value == int(value):
        return int(value)
    # The shortest representation stands for a fraction such as 0.1, but not for a whole number.
    number = float(Decimal(value))
    if number != value and (abs(number) > EXACT_FLOAT_MAX or Decimal(repr(number)) != value):
        raise UnfitValue(
            "has more digits than SQLite's numbers, which are floats and ints of 64 bits. Round "
            "it, convert it with float(), or store it as text with str()"
        )
    return number


def _to_other(value: Any, column: ColumnType) -> Any:
    return _encode_json(value) if type(value) in (dict, list) else value


def format_scalar(value: Any) -> str:
    """Return the string that all databases accept for a number, time or UUID."""
    if type(value) is Decimal:
        return f"{value:f}"
    if type(value) is not timedelta:
        return str(value)
    sign = "-" if value < timedelta() else ""
    hours, rest = divmod(abs(value), timedelta(hours=1))
    minutes, seconds = divmod(rest.seconds, 60)
    return f"{sign}{hours:02}:{minutes:02}:{seconds:02}.{rest.microseconds:06}"


_CONVERTERS: dict[Kind, Callable[[Any, ColumnType], Any]] = {
    "bool": _to_bool,
    "int": _to_int,
    "float": _to_float,
    "Decimal": _to_decimal,
    "str": _to_str,
    "bytes": _to_bytes,
    "date": _to_date,
    "datetime": _to_datetime,
    "time": _to_time,
    "timedelta": _to_timedelta,
    "UUID": _to_uuid,
    "JSON": _to_json,
    "array": _to_array,
    "point": _to_sequence,
    "multirange": _to_sequence,
    "hstore": _to_hstore,
    "money": _to_money,
    "year": _to_year,
    "affinity": _to_affinity,
    "other": _to_other,
}
