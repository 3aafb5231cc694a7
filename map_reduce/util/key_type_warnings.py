"""Warns about keys that probably do not have the type that the user intended.

CSV cells are strings unless ``types=`` is given. As a result they never equal numbers, empty cells
match each other, and "9" sorts after "100". The checks in this module inspect samples of the keys,
and never affect results.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import date, datetime
from itertools import pairwise
from numbers import Number
from typing import Any

from map_reduce.errors import shown
from map_reduce.util.user_warnings import Warnings, warn
from map_reduce.util.written_numbers import UNKNOWN_VALUE, parse_with_each_decimal_mark

KEYS_MAX = 256
"""Approximate maximum number of keys that one check samples."""

GROUP_KEYS_MAX = 4 * KEYS_MAX

_TEXT = "text"

_MIXED = "text among numbers"
"""The warning subject shared by ``concat`` and later grouping steps, so that only one warns."""

_SHORT_NUMERAL = r"-?[0-9]{1,15}(\.[0-9]{1,6})?"

_INT_VERSUS_FLOAT_DIGITS = ([{""}, {"0"}], [{"0"}, {""}])
"""The fractional digits of a join's keys when one side uses "1" and the other uses "1.0"."""

_STRING_FORMS = {
    "numbers": (("int", "float", "Decimal"), r"\s*[-+]?\d+([.,]\d+)?\s*"),
    "dates": (("date", "datetime"), r"\d{4}-\d\d-\d\d([T ]\d.*)?"),
    "bools": (("bool",), "(?i)true|false"),
}
"""For each kind of value, the names of its classes and a pattern that matches its string form."""

_TYPES_FOR_KINDS = {
    "numbers": "int",
    "dates": "date",
    "timestamps without a time zone": "datetime",
    "timestamps with a time zone": "datetime",
}

_EMPTY = frozenset(("",))

_NUMERAL = r"\s*[-+]?(?!0\d)[\d.,]*\d([eE][-+]?\d+)?\s*"
"""A pattern for numeric strings. It excludes codes with a leading zero, such as 007."""

_ID_PAIR = r"\d+,\d+"
"""A pattern for a pair of ids, such as "12,34".

Such a string is treated as a number only in a named column.
"""

_CURRENCY = r"[^-+\d\s.,()'eE]"
"""A pattern for currency characters, which distinguish amounts from codes and phone numbers."""


def issue_warnings(warnings: Warnings) -> None:
    """Issue the warnings that a check has returned."""
    for subject, text in warnings:
        warn(text, subject=subject)


def spread(values: Sequence[Any]) -> Sequence[Any]:
    """Return an evenly spaced sample of at most ``KEYS_MAX`` values."""
    return values[:: len(values) // KEYS_MAX + 1]


def check_join_keys(
    lefts: Iterable[Any], rights: Iterable[Any], keys: Sequence[Any], where: str
) -> Warnings:
    """Return a warning if the keys of a join's two sides, or one of their columns, can never match.

    Args:
        keys: the key argument of each side, as the user passed it.
        where: the name of the step, for the message.
    """
    for at, sides in enumerate(zip(_as_columns(lefts), _as_columns(rights), strict=False)):
        left, right = kinds = [_find_kinds(values) for values in sides]
        if left and right and left.keys().isdisjoint(right) and "" not in left | right:
            (one, one_key), (other, other_key) = (next(iter(side.items())) for side in kinds)
            changed = 0 if one == _TEXT or (other != _TEXT and one != "dates") else 1
            name = _name_column(keys[changed], at)
            argument = f"types={{{name}: {_TYPES_FOR_KINDS[(other, one)[changed]]}}}"
            text = (
                f"{where}: the left side has {one} in its key, such as {shown(one_key)}, and the "
                f"right side has {other}, such as {shown(other_key)}. These never match. Give both "
                f"the same type, with Csv(…, {argument}) or with assign()"
            )
            return ((f"types of keys in {where}", text),)
        if left.keys() == right.keys() == {_TEXT} and (pair := _find_notation_mismatch(*sides)):
            names = dict.fromkeys(_name_column(key, at) for key in keys)
            kind = "int" if float(pair[0]).is_integer() else "float"
            argument = " and ".join(f"types={{{name}: {kind}}}" for name in names)
            text = (
                f"{where}: the keys are text, and the two sides write numbers differently, such as "
                f"{pair[0]!r} and {pair[1]!r}. These never match. Read both as numbers, with "
                f"Csv(…, {argument}), or convert them with assign()"
            )
            return ((f"types of keys in {where}", text),)
    return ()


def _find_notation_mismatch(lefts: Iterable[Any], rights: Iterable[Any]) -> tuple[str, str] | None:
    """Return an example key from each side of a join whose numbers differ only in notation.

    For example, one side has "1" and the other has "1.0". Otherwise return None.
    """
    left, right = sides = [dict.fromkeys(filter(None, side)) for side in (lefts, rights)]
    if not left.keys().isdisjoint(right):
        return None
    if not all(re.fullmatch(_SHORT_NUMERAL, text) for side in sides for text in side):
        return None
    numerals = {float(text): text for text in right}
    for text in left:
        if float(text) in numerals:
            return text, numerals[float(text)]
    fractions = [{text.partition(".")[2] for text in side} for side in sides]
    return (next(iter(left)), next(iter(right))) if fractions in _INT_VERSUS_FLOAT_DIGITS else None


class GroupKeys:
    """Samples the group keys of a reduce task, to detect strings mixed with numbers.

    Args:
        key: the key argument, as the user passed it.
        where: the name of the step, for the message.
    """

    def __init__(self, key: Any, where: str) -> None:
        self._key = key
        self._where = where
        self._keys: list[Any] = []

    @property
    def has_capacity(self) -> bool:
        """Whether the sample can take more keys."""
        return len(self._keys) < GROUP_KEYS_MAX

    def add(self, keys: Sequence[Any]) -> None:
        """Add some of ``keys`` to the sample, unless it is full."""
        if self.has_capacity:
            self._keys += spread(keys)

    def check(self) -> Warnings:
        """Return a warning if a key column mixes typed values with their string forms."""
        rows = [key if type(key) is tuple else (key,) for key in self._keys]
        for at, cells in enumerate(zip(*rows, strict=False)):
            if str not in (types := {*map(type, cells)}) or types <= {str, type(None)}:
                continue
            for kind, (classes, pattern) in _STRING_FORMS.items():
                values = [row for row in rows if type(row[at]).__name__ in classes]
                texts = [row for row in rows if type(row[at]) is str] if values else []
                texts = [row for row in texts if re.fullmatch(pattern, row[at])]
                if texts and _other_columns_overlap(texts, values, at):
                    return self._describe(kind, [row[at] for row in texts], values[0][at], at)
        return ()

    def _describe(self, kind: str, texts: list[str], value: Any, at: int) -> Warnings:
        written = str(value) if str(value) in texts else texts[0]
        text = (
            f"{self._where}: some keys are text, such as {shown(written)}, and others are {kind}, "
            f"such as {shown(value)}. These are never in the same group. Give them all the same "
            f"type, with Csv(…, types={{{_name_column(self._key, at)}: str}}) or with assign()"
        )
        return ((_MIXED, text),)


def _other_columns_overlap(texts: list[Any], values: list[Any], mixed: int) -> bool:
    """Return whether two lists of tuple keys could match if column ``mixed`` were ignored.

    This is false if another column separates them, as in ("zip", "10115") and ("year", 2026).
    """
    columns = zip(zip(*texts, strict=False), zip(*values, strict=False), strict=False)
    return all(
        at == mixed or {*map(type, one)} != {*map(type, other)} or not {*one}.isdisjoint(other)
        for at, (one, other) in enumerate(columns)
    )


def describe_mixed_column(name: str, kind: str, where: str) -> Warnings:
    """Return the warning for a column that is str in one ``concat`` input, but not in another."""
    text = (
        f"{where}: the column {name!r} is text in one input and {kind} in another, and text never "
        f"equals numbers or dates. Give it the same type in all, with "
        f'Csv(…, types={{"{name}": str}}) or with assign()'
    )
    return ((_MIXED, text),)


def _as_columns(keys: Iterable[Any]) -> Iterator[Sequence[Any]]:
    rows = (key if isinstance(key, tuple | list) else (key,) for key in keys if key is not None)
    return zip(*rows, strict=False)


def _find_kinds(values: Iterable[Any]) -> dict[str, Any]:
    """Classify values by kind, such as text, numbers or dates, and return the first value of each.

    Values of different kinds are never equal. The exception is the kind "", which holds all
    unrecognised types.
    """
    kinds: dict[str, Any] = {}
    for value in values:
        if value is not None and not (type(value) is str and not value):
            kinds.setdefault(_classify_value(value), value)
    return kinds


def _classify_value(value: Any) -> str:
    if isinstance(value, datetime):
        return f"timestamps {'without' if value.tzinfo is None else 'with'} a time zone"
    if isinstance(value, date):
        return "dates"
    if isinstance(value, str):
        return _TEXT
    return "numbers" if isinstance(value, Number) else ""


def _name_column(key: Any, at: int) -> str:
    name = key[at] if isinstance(key, tuple) and at < len(key) else key
    return f'"{name}"' if isinstance(name, str) else '"column"'


def has_empty_cell(key: Any) -> bool:
    """Return whether a hashable key is the empty string, or a tuple that contains it."""
    return not _EMPTY.isdisjoint(key) if type(key) is tuple else key in _EMPTY


def describe_empty_match(value: Any, key: Any, where: str) -> Warnings:
    """Return the warning for a join key that has an empty cell and occurs on both sides."""
    cells = value if type(value) is tuple else (value,)
    name = _name_column(key, next(at for at, cell in enumerate(cells) if cell in _EMPTY))
    text = (
        f"{where}: both sides have empty cells in their keys, and these match each other. If they "
        f"stand for missing values, read them as None, which matches nothing: "
        f"Csv(…, types={{{name}: str}})"
    )
    return ((f"empty keys in {where}", text),)


def check_ranking(values: Iterable[Any], key: Any, where: str) -> Warnings:
    """Return a warning if sort keys are numeric strings whose string and numeric orders differ."""
    # Imported lazily, because only sorts and some aggregates need it.
    from map_reduce.util.mirror_images import unmirror_key

    if key is str or key is repr:
        return ()
    for at, cells in enumerate(_as_columns(map(unmirror_key, values))):
        numbers = _parse_numeric_strings(cells)
        if not isinstance(key, str | tuple) and all(re.fullmatch(_ID_PAIR, one) for one in numbers):
            continue
        for lower, higher in pairwise(sorted(numbers)):
            if numbers[lower] > numbers[higher]:
                is_whole = all(type(number) is int for number in numbers.values())
                argument = f"types={{{_name_column(key, at)}: {'int' if is_whole else 'float'}}}"
                text = (
                    f"{where}: numerals are compared as text, so {higher!r} ranks above {lower!r}. "
                    f"Read them as numbers, with Csv(…, {argument}), or convert them first"
                )
                return ((f"numerals in {where}", text),)
    return ()


def check_top_keys(pairs: Sequence[tuple[Any, Any]], key: Any, where: str) -> None:
    """Warn if ``top`` ranks its (key, item) pairs by numeric strings instead of numbers."""
    issue_warnings(check_ranking([pair[0] for pair in spread(pairs)], key, where))


def _parse_numeric_strings(cells: Iterable[Any]) -> dict[str, float]:
    """Map each numeric string to its value. Return {} if any non-missing cell is not numeric."""
    readings: dict[str, dict[str, float]] = {}
    for cell in cells:
        if type(cell) is not str:
            if cell is not None:
                return {}
        elif re.fullmatch(_NUMERAL, cell):
            # Skip version numbers and IP addresses.
            if "," in cell or cell.count(".") < 2:
                readings[cell] = parse_with_each_decimal_mark(cell)
        elif re.search(_CURRENCY, cell) and (amounts := parse_with_each_decimal_mark(cell)):
            readings[cell] = amounts
        elif not re.fullmatch(UNKNOWN_VALUE, cell):
            return {}
    mark = "." if all("." in values for values in readings.values() if values) else ","
    return {
        cell: values.get(mark, next(iter(values.values())))
        for cell, values in readings.items()
        if values
    }
