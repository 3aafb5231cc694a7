"""Makes PostgreSQL's drivers return values that a load stores unchanged.

Each driver alters or rejects some values that Python's types cannot hold. For example, a month
becomes 30 days. Such a value is recognized by its text, and is returned as that text.
"""

from __future__ import annotations

import ipaddress
import json
import re
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from functools import cache, partial
from operator import eq
from typing import Any

from map_reduce.sql.stored_values import DecimalNan, FloatNan, JsonNumber, JsonString
from map_reduce.sql.values import UnfitValue

_BYTEA, _BYTEA_ARRAY, _TEXT_ARRAY = 17, 1001, 1009
_JSON, _JSON_ARRAYS = (114, 3802), (199, 3807)
_MULTIRANGE_ARRAYS = (6150, 6151, 6152, 6153, 6155, 6157)
_NUMBERS = (700, 701, 1700, 1021, 1022, 1231)

_HAS_BOUNDS = r"^\["
"""Matches an array whose first index is not 1."""

_TEXT_PATTERNS = {
    type_id: pattern
    for pattern, type_ids in {
        # Dates and timestamps. The anchor makes the search four times faster.
        r"^(?:[-i]|\d{5}|[^B]*BC)": (1082, 1114, 1184),
        # Their arrays, their ranges and multiranges, and the arrays of these.
        r"infinity|BC|\d{5}-\d\d-": (
            *(1182, 1115, 1185),
            *(3908, 3910, 3912, 4533, 4534, 4535, 3909, 3911, 3913, 6152, 6153, 6155),
        ),
        # Times.
        r"24:00:00": (1083, 1266, 1183, 1270),
        # Intervals with months in each IntervalStyle, and those beyond a timedelta.
        r"mon|year|P[-\d]+[YM]|\d-\d|\d{9}|infinity": (1186, 1187),
        # JSON is decoded by column. An array of boxes has a delimiter of its own.
        "": (*_JSON, 1020),
    }.items()
    for type_id in type_ids
}
"""For each type id, the values that remain text."""


def find_converter(type_id: int) -> Callable[[Sequence[Any]], Sequence[Any]] | None:
    """Return the function that completes a column's values, if it needs one."""
    if type_id in _JSON_ARRAYS:
        return lambda arrays: [_decode_json(one) if type(one) is list else one for one in arrays]
    return _decode_json if type_id in _JSON else _mark_nans if type_id in _NUMBERS else None


def _mark_nans(values: Sequence[Any]) -> Sequence[Any]:
    if list in map(type, values):
        return [_mark_nans(value) if type(value) is list else value for value in values]
    if all(map(eq, values, values)):
        return values
    marked = {float: FloatNan("nan"), Decimal: DecimalNan("NaN")}
    return [value if value == value else marked[type(value)] for value in values]


def _decode_json(texts: Sequence[Any]) -> list[Any]:
    if list in map(type, texts):
        raise UnfitValue("is a nested array of JSON, which a list cannot tell from a JSON array")
    values = [text and _decode(text) for text in texts]
    if values.count(None) != texts.count(None):
        raise UnfitValue(
            "is a JSON null, which None cannot tell from NULL. If they mean the same, select "
            "nullif({column}::jsonb, 'null')"
        )
    return [JsonString(value) if type(value) is str else value for value in values]


def _parse_fraction(text: str) -> float:
    number = float(text)
    # A float keeps any 15 digits.
    if (len(text) <= 16 and 1e-300 < abs(number) < 1e300) or repr(number) == text:
        return number
    if Decimal(repr(number)) == Decimal(text):
        return number
    rounded = JsonNumber(number)
    rounded.exact = Decimal(text)
    return rounded


_decode = json.JSONDecoder(parse_float=_parse_fraction).decode


def _list_rules(array_ids: Iterable[int]) -> dict[int, tuple[str, int]]:
    """Return each type's pattern, and the type whose parser gets all other values."""
    patterns = dict(_TEXT_PATTERNS)
    for type_id in array_ids:
        own = _TEXT_PATTERNS.get(type_id)
        patterns[type_id] = _HAS_BOUNDS if own is None else f"{_HAS_BOUNDS}|{own}"
    return {one: (patterns[one], _TEXT_ARRAY if one in _JSON_ARRAYS else one) for one in patterns}


def _parse_unless(
    search: Callable[[str], Any], parse: Callable[..., Any], text: str | None, *cursor: Any
) -> Any:
    return text if text is None or search(text) else parse(text, *cursor)


def _install_in_psycopg(connection: Any) -> None:
    loader, rules = _define_psycopg_loader()
    for type_id in rules:
        connection.adapters.register_loader(type_id, loader)


@cache
def _define_psycopg_loader() -> tuple[type, Iterable[int]]:
    import psycopg

    defaults: Any = psycopg.adapters
    rules = _list_rules(one.array_oid for one in defaults.types if one.array_oid)

    class Loader(psycopg.adapt.Loader):
        def __init__(self, type_id: int, context: Any = None) -> None:
            pattern, parsed_id = rules[type_id]
            default = defaults.get_loader(parsed_id, self.format) or defaults.get_loader(0, 0)
            self._parse = default(parsed_id, context).load
            self._search = re.compile(pattern.encode()).search
            self._encoding = context.connection.info.encoding.replace("ascii", "utf-8")

        def load(self, data: Any) -> Any:
            return str(data, self._encoding) if self._search(data) else self._parse(data)

    return Loader, rules


def _install_in_psycopg2(connection: Any) -> None:
    from psycopg2 import BINARY, extensions  # type: ignore[import-untyped]

    def to_bytes(text: str | None, cursor: Any) -> bytes | None:
        # A memoryview cannot be pickled.
        return None if text is None else bytes(BINARY(text, cursor))

    single = extensions.new_type((_BYTEA,), "BYTES", to_bytes)
    for parser in single, extensions.new_array_type((_BYTEA_ARRAY,), "BYTES_ARRAY", single):
        extensions.register_type(parser, connection)
    parsers = extensions.string_types | connection.string_types
    rules = _list_rules(one for one in parsers if parsers[one].name.endswith("ARRAY"))
    for type_id, (pattern, parsed_id) in rules.items():
        if parsed_id in parsers:
            parse = partial(_parse_unless, re.compile(pattern).search, parsers[parsed_id])
            extensions.register_type(extensions.new_type((type_id,), "KEPT", parse), connection)


def _install_in_pg8000(connection: Any) -> None:
    from pg8000 import converters  # type: ignore[import-untyped]

    def parse_inet(text: str) -> Any:
        # The driver would clear the host's bits of an address with a netmask.
        value = converters.inet_in(text)
        return value if str(value) == text else ipaddress.ip_interface(text)

    def parse_interval(text: str) -> Any:
        # The driver would apply the sign of "-01:30:00" only to the hours.
        if match := re.fullmatch(r"(.*days? )?-(\d+:.*)", text):
            return converters.interval_in(match[1] or "0 days") - converters.interval_in(match[2])
        return converters.interval_in(text)

    def parse_array(parse: Callable[[str], Any]) -> Callable[[str], Any]:
        def walk(one: Any) -> Any:
            return [*map(walk, one)] if type(one) is list else one and parse(one)

        return lambda text: walk(converters.string_array_in(text))

    parsers = converters.PG_TYPES | {
        converters.INET_ARRAY: parse_array(parse_inet),
        converters.INTERVAL: parse_interval,
        converters.INTERVAL_ARRAY: parse_array(parse_interval),
    }
    connection.register_in_adapter(converters.INET, parse_inet)
    rules = _list_rules(one for name, one in vars(converters).items() if name.endswith("_ARRAY"))
    for type_id, (pattern, parsed_id) in rules.items():
        parse = partial(_parse_unless, re.compile(pattern).search, parsers.get(parsed_id, str))
        connection.register_in_adapter(type_id, parse)
    # A multirange is a list here, so an array of them would look like a nested array.
    for type_id in _MULTIRANGE_ARRAYS:
        connection.register_in_adapter(type_id, converters.string_array_in)


INSTALLERS = {
    "psycopg": _install_in_psycopg,
    "psycopg2": _install_in_psycopg2,
    "pg8000": _install_in_pg8000,
}
"""For each driver, the function that changes the parsers of one of its connections."""
