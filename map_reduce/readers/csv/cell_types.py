"""Converts the strings in a CSV column to values of the column's type.

Each type has one parsing function, which implements all of its rules. If all cells of a column are
simple, a fast path produces the same values. Each distinct date is parsed only once.

An *inferred* type is stricter than a type that the user specified. It accepts only cells from which
it could have been inferred, so a ``007`` late in the file does not become 7.

Date formats are matched explicitly, because ``fromisoformat`` differs between Python versions.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import date, datetime, timedelta, timezone
from decimal import MAX_PREC, Context, Decimal, InvalidOperation
from typing import Any, NamedTuple

from map_reduce.errors import shortened
from map_reduce.messages.splits import ColumnType
from map_reduce.util.native import compiled
from map_reduce.util.written_numbers import (
    EITHER,
    NULL_STRINGS,
    DecimalMarkError,
    find_currencies,
    parse_number,
    parse_plain_number,
)

ZONED = "zoned"
"""The ``ColumnType.form`` of inferred timestamps that have a time zone."""

CACHED_CELLS_MAX = 1 << 13
"""Number of distinct cell values per column above which the conversion cache is cleared."""

_EXACT = Context(prec=MAX_PREC, traps=[InvalidOperation])
"""A decimal context that never rounds. The user's context might also turn errors into NaN."""

_PLAIN_NUMBERS: dict[str, Callable[[str], Any]] = {
    "int": int,
    "float": float,
    "Decimal": _EXACT.create_decimal,
}

_BOOLEANS = {
    **dict.fromkeys(("true", "t", "yes", "y", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0"), False),
}

_DAY = r"(\d{4})([-/])(\d\d?)\2(\d\d?)"
_DATE = re.compile(_DAY, re.ASCII)
_DATETIME = re.compile(
    rf"{_DAY}(?:[Tt ](\d\d?):(\d\d)(?::(\d\d)(?:[.,](\d+))?)?"
    r" ?(?:([Zz]|UTC)|([-+])(\d\d)(?::?([0-5]\d))?)?)?",
    re.ASCII,
)
_CLOCK = r"[T ](?:[01]\d|2[0-3]):\d\d:\d\d"
_PLAIN_DATETIMES = re.compile(rf"(?:\d{{4}}-\d\d-\d\d{_CLOCK}(?:\.\d{{6}})?\n)*", re.ASCII)

_UNUSUAL_NUMBER = re.compile(r"\n-?(?:0\d|\d{16})")
"""Matches a line that might be a code or ID: it has a leading zero, or at least 16 digits."""


class TypeMismatch(NamedTuple):
    """Marker for a cell that does not match its column's type.

    ``reason`` is a clause that completes the error message about the cell.
    """

    reason: str


class CellReader:
    """Converts the cells of one column.

    Args:
        missing: additional strings that the user has declared as missing values.
        function: the user's converter, if the column has one instead of a type.

    Attributes:
        currencies: the currencies that have been dropped from numbers so far.
    """

    def __init__(
        self,
        column: ColumnType,
        missing: Iterable[str] = (),
        *,
        is_inferred: bool = False,
        function: Callable[[str], Any] | None = None,
    ) -> None:
        self._column = column
        self._missing = frozenset(missing)
        self._is_inferred = is_inferred
        self._function = function
        self._known: dict[str, Any] = {}
        self.currencies: set[str] = set()

    def read(self, texts: list[str]) -> tuple[Sequence[Any], bool]:
        """Return the converted cells, and whether they might include a :class:`TypeMismatch`."""
        # Converter results are not cached, so that each row gets its own object.
        if self._function is not None:
            return [self._call(self._function, text) for text in texts], True
        if self._column.type == "str":
            if not self._missing and "" not in texts:
                return texts, False
            return [None if self._is_absent(text) else text for text in texts], False
        # If the fast path fails, the full rules below report the problem.
        with suppress(ValueError, ArithmeticError):
            if (values := self._read_plain(texts)) is not None:
                return values, False
        known = self._known
        with suppress(KeyError):
            return list(map(known.__getitem__, texts)), False
        if len(known) > CACHED_CELLS_MAX:
            known.clear()
        unknown = [*{*texts}.difference(known)]
        converted = self._read_with_c_extension(unknown) or map(self.read_cell, unknown)
        new = dict(zip(unknown, converted, strict=True))
        known.update(new)
        if self._column.type in _PLAIN_NUMBERS and not self._is_inferred:
            amounts = (text for text in new if type(new[text]) in (int, float, Decimal))
            self.currencies.update(find_currencies(amounts))
        values = list(map(known.__getitem__, texts))
        if has_misfits := TypeMismatch in map(type, new.values()):
            known.clear()
        return values, has_misfits

    def read_cell(self, text: str) -> Any:
        """Convert one cell of a non-``str`` column. Return its value, None or a
        :class:`TypeMismatch`."""
        text = text.strip()
        kind = self._column.type
        form = self._column.form
        if text in NULL_STRINGS or text in self._missing:
            return None
        parse, description = _TYPES[kind]
        try:
            if not self._is_inferred or _is_unambiguous(text, kind, form):
                return parse(text, form)
        except DecimalMarkError as error:
            return TypeMismatch(f"{error} in Csv(…)")
        except (ValueError, ArithmeticError):
            # The message below is the same whatever the cause.
            pass
        if self._is_inferred:
            return TypeMismatch(f"which does not fit the inferred type {kind}")
        return TypeMismatch(f"which is not {description}")

    def _is_absent(self, text: str) -> bool:
        """Return whether a cell is empty or is one of the column's missing-value markers.

        In this column, ``NA`` can be a real value.
        """
        return not text or text.strip() in self._missing

    def _call(self, function: Callable[[str], Any], text: str) -> Any:
        if self._is_absent(text):
            return None
        try:
            return function(text)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  the user's function can raise anything
            if text.strip() in NULL_STRINGS:
                return None
            problem = shortened(f"{type(error).__name__}: {error}", 200)
            return TypeMismatch(f"for which {_describe_converter(function)} raises {problem}")

    def _read_with_c_extension(self, texts: list[str]) -> list[Any] | None:
        """Return the values if the C extension can convert all cells; otherwise None."""
        if compiled is None or self._missing or self._column.form == ZONED:
            return None
        return compiled.read_cells(texts, *encode_type(self._column))

    def _read_plain(self, texts: list[str]) -> list[Any] | None:
        """Return the values if all cells are simple numbers or timestamps; otherwise None."""
        kind = self._column.type
        form = self._column.form
        if kind in ("date", "bool") or (self._missing and not self._missing.isdisjoint(texts)):
            return None
        # In a batch with missing values, equal timestamps share one object. That affects their
        # pickles, and therefore the cache keys of later stages.
        if (values := self._read_with_c_extension(texts)) and (kind != "datetime" or all(values)):
            return values
        joined = "\n".join(("", *texts, ""))
        if joined.count("\n") != len(texts) + 1:
            return None
        if kind == "datetime":
            is_plain = form != ZONED and _PLAIN_DATETIMES.fullmatch(joined, 1)
            return list(map(datetime.fromisoformat, texts)) if is_plain else None
        mark = "" if kind == "int" or form == EITHER else form or "."
        if joined.encode("ascii").translate(None, f"0123456789-\n{mark}".encode()):
            return None
        if (self._is_inferred or kind == "float") and _UNUSUAL_NUMBER.search(joined):
            return None
        if mark == ",":
            if ",\n" in joined:
                return None
            texts = joined[1:-1].replace(",", ".").split("\n")
        convert = _PLAIN_NUMBERS[kind]
        if "\n\n" in joined:
            return [convert(text) if text else None for text in texts]
        return list(map(convert, texts))


def encode_type(column: ColumnType) -> str:
    """Encode a column's type letter and decimal mark for ``native/typed_cells.h``."""
    letter = "t" if column.type == "datetime" else column.type[0]
    return letter + (" " if column.form == EITHER else column.form or ".")


def infer_type(name: str, texts: Iterable[str], mark: str, missing: Iterable[str]) -> ColumnType:
    """Return the narrowest type that all cells unambiguously have, or str if all are missing."""
    absent = NULL_STRINGS.union(missing)
    cells = [text for text in texts if text.strip() not in absent]
    forms = (("int", mark), ("float", mark), ("date", ""), ("datetime", ""), ("datetime", ZONED))
    has_digits = re.search("[0-9]", "".join(cells))
    if not cells:
        return ColumnType(name, "str")
    for kind, form in forms if has_digits else (("bool", ""),):
        reader = CellReader(column := ColumnType(name, kind, form), is_inferred=True)
        if type(reader.read_cell(cells[0])) is not TypeMismatch and not reader.read(cells)[1]:
            return column
    return ColumnType(name, "str")


def format_types(columns: Iterable[ColumnType]) -> str:
    """Format the ``types=`` argument of ``Csv`` that specifies these column types."""
    return f"types={{{', '.join(f'{column.name!r}: {column.type}' for column in columns)}}}"


def format_override(name: str, kind: str) -> str:
    """Format a ``types=`` argument that specifies one column's type and infers the others."""
    return f"types={{{name!r}: {kind}, '*': 'infer'}}"


def format_flag(name: str, kind: str) -> str:
    """Format the shell's equivalent of :func:`format_override`."""
    return f"--types {f'{name}={kind},infer'!r}"


def _describe_converter(function: Any) -> str:
    name = getattr(function, "__qualname__", type(function).__name__)
    code = getattr(function, "__code__", None)
    return name if code is None else f"{name} ({code.co_filename}, line {code.co_firstlineno})"


def _number_pattern(mark: str, *, is_whole: bool) -> str:
    """Return a regular expression for numbers whose type can be inferred safely.

    It rejects plus signs, leading zeros, units, and more digits than a float can hold.
    """
    groups = {".": r"|[1-9]\d{0,2}(?:,\d{3}){1,4}", ",": r"|[1-9]\d{0,2}(?:\.\d{3}){1,4}"}
    whole = rf"(?:0|[1-9]\d{{0,14}}{groups.get(mark, '')})"
    if is_whole:
        return f"-?{whole}"
    point = {",": ",", EITHER: "[.,]"}.get(mark, r"\.")
    fraction = rf"(?:{whole}{point}\d*|{point}\d+)(?:[eE][-+]?\d+)?"
    return rf"-?(?:{whole}(?:[eE][-+]\d+)?|{fraction}|(?i:nan|inf|infinity))"


_UNAMBIGUOUS_NUMBERS = {
    (kind, mark): _number_pattern(mark, is_whole=kind == "int")
    for kind in ("int", "float")
    for mark in ("", ".", ",", EITHER)
}


def _is_unambiguous(text: str, kind: str, form: str) -> bool:
    """Return whether a string is unambiguously of this type, and converts to it without loss."""
    if kind == "bool":
        return text.lower() in ("true", "false")
    if kind == "date":
        return True
    if kind != "datetime":
        return bool(re.fullmatch(_UNAMBIGUOUS_NUMBERS[kind, form], text, re.ASCII))
    match = _DATETIME.fullmatch(text)
    if match is None or not match[5] or (match[8] or "")[6:].strip("0"):
        return False
    return bool(match[9] or match[10]) == (form == ZONED)


def _to_decimal(text: str) -> Decimal:
    # This call only validates the syntax, and raises if the string is not a number.
    parse_plain_number(text)
    return Decimal(text, _EXACT)


def _parse_decimal(text: str, mark: str) -> Decimal:
    return parse_number(text, mark, _to_decimal)


def _parse_int(text: str, mark: str) -> int:
    exact = _parse_decimal(text, mark)
    if (whole := int(exact)) != exact:
        raise ValueError("it has a fraction")
    return whole


def _parse_float(text: str, mark: str) -> float:
    number = parse_number(text, mark)
    # Zero is parsed again as a Decimal, which preserves the sign of -0.
    return float(number) if number else float(_parse_decimal(text, mark))


def _parse_bool(text: str, form: str) -> bool:
    if (truth := _BOOLEANS.get(text.lower())) is None:
        raise ValueError("it is neither true nor false")
    return truth


def _parse_date(text: str, form: str) -> date:
    if (match := _DATE.fullmatch(text)) is None:
        raise ValueError("it is not a date")
    return date(int(match[1]), int(match[3]), int(match[4]))


def _parse_datetime(text: str, form: str) -> datetime:
    if (match := _DATETIME.fullmatch(text)) is None:
        raise ValueError("it is not a timestamp")
    year, _, month, day, hour, minute, second, fraction, utc, sign, hours, minutes = match.groups(
        ""
    )
    zone = timezone.utc if utc else None
    if sign:
        zone = timezone(timedelta(hours=int(sign + hours), minutes=int(sign + (minutes or "0"))))
    return datetime(
        int(year),
        int(month),
        int(day),
        int(hour or 0),
        int(minute or 0),
        int(second or 0),
        int(fraction[:6].ljust(6, "0")),
        zone,
    )


_OTHER_FORMS = "; for other formats, pass a parsing function as the type"

_TYPES: dict[str, tuple[Callable[[str, str], Any], str]] = {
    "int": (_parse_int, "a whole number"),
    "float": (_parse_float, "a number"),
    "Decimal": (_parse_decimal, "a number"),
    "bool": (_parse_bool, "true or false, yes or no, 1 or 0"),
    "date": (_parse_date, f"a date such as 2026-12-31{_OTHER_FORMS}"),
    "datetime": (_parse_datetime, f"a timestamp such as 2026-12-31 23:59:00{_OTHER_FORMS}"),
}
"""Maps each type name to its parser and to a description of valid cells for error messages.

A parser takes the cell and the column's ``form``.
"""
