"""Rejects join keys and group keys that look equal to the user, but can never be equal.

CSV cells are strings unless ``types=`` is given, so they never equal numbers, and empty cells match
each other. A task reduces each key column to its *traits*, such as "numbers" or "a numeral", with
one example of each. Traits of different tasks can be merged, and some pairs of them conflict.

Two notations for numerals, as in 007 and 7 or in 7.0 and 7, also occur in codes and versions. They
conflict only in untyped CSV, if the sides spell one number in both ways, or have too many strings
to compare.

Only columns are checked. A key function states exactly what the user wants to compare.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import date, datetime
from decimal import Decimal
from itertools import product
from numbers import Number
from operator import itemgetter
from types import NoneType
from typing import Any

from map_reduce.errors import BadKeyError, shown
from map_reduce.util.native import kinds_of
from map_reduce.util.ordering import is_missing, is_nan
from map_reduce.util.written_numbers import UNKNOWN_VALUE

Traits = dict[str, str]
"""The traits of one key column, each with an example as messages show it."""

STRINGS_MAX = 1000
"""Maximum number of distinct strings to keep for a key column. They become part of a sample."""

_TEXT, _NUMBERS, _DATES, _UUIDS, _BYTES = "text", "numbers", "dates", "UUIDs", "bytes"
_NAIVE, _AWARE = "timestamps without a time zone", "timestamps with a time zone"
_OTHER = "objects that can equal anything"
_BOOLS, _FLOATS, _INEXACT = "bools", "floats", "Decimals that no float equals"
_EMPTY, _WHOLE, _POINT_ZERO = "empty cells", "whole numbers as text", "text that ends in .0"
_NUMERALS, _DATE_TEXT = "numbers as text", "dates as text"
_BOOL_TEXT, _UUID_TEXT = "bools as text", "UUIDs as text"
_PADDED, _UNPADDED, _DIGITS = "codes with leading zeros", "codes without leading zeros", "digits"
_MANY = "too many strings to keep"

_KINDS = (_TEXT, _NUMBERS, _DATES, _NAIVE, _AWARE, _UUIDS, _BYTES)
"""The traits whose values never equal those of another one."""

_TEXT_PATTERNS = {
    _WHOLE: r"-?\d+",
    _POINT_ZERO: r"-?\d+\.0+",
    _NUMERALS: r" *[-+]?\d+(?:[.,]\d+)? *",
    _DATE_TEXT: r"\d{4}-\d\d-\d\d(?:[T ]\d.*)?",
    _BOOL_TEXT: r"(?i:true|false)",
    _UUID_TEXT: r"[\da-fA-F]{8}(?:-?[\da-fA-F]{4}){3}-?[\da-fA-F]{12}",
}

_LOOKALIKES = {
    (_NUMERALS, _NUMBERS): "str",
    (_DATE_TEXT, _DATES): "date",
    (_DATE_TEXT, _NAIVE): "datetime",
    (_DATE_TEXT, _AWARE): "datetime",
    (_BOOL_TEXT, _BOOLS): "bool",
    (_UUID_TEXT, _UUIDS): "UUID",
    (_INEXACT, _FLOATS): "Decimal",
}
"""Pairs of traits whose values can be written alike, with a type that suits both."""

_JOIN_CONFLICTS = {
    **_LOOKALIKES,
    (_WHOLE, _POINT_ZERO): "float",
    (_PADDED, _UNPADDED): "int",
    (_DATES, _NAIVE): "datetime",
    (_DATES, _AWARE): "date",
    (_NAIVE, _AWARE): "datetime",
    (_EMPTY, _EMPTY): "str",
}

_NOTATIONS = {
    _WHOLE: _TEXT_PATTERNS[_WHOLE],
    _POINT_ZERO: _TEXT_PATTERNS[_POINT_ZERO],
    _PADDED: r"0\d+",
    _UNPADDED: r"[1-9]\d*",
}


class AmbiguousKeysError(BadKeyError, ValueError):
    """The values of a whole column allow two results, so skipping a record would not help."""

    _is_about_column = True


def list_columns(key: Any) -> tuple[str | int, ...]:
    """Return the names or positions that a key consists of, or () if it involves a function."""
    parts = key if isinstance(key, tuple) else (key,)
    return parts if all(isinstance(part, str | int) for part in parts) else ()


def suggest_type(name: object, kind: str) -> str:
    """Return the ``Csv`` argument that gives a column a type."""
    return f'Csv(…, types={{"{name if isinstance(name, str) else "column"}": {kind}}})'


def suggest_function(key: Any) -> str:
    """Return the source of a function that computes the same key as some columns."""
    cells = ", ".join(f"row[{name!r}]" for name in list_columns(key)) or "row"
    return f"lambda row: ({cells})" if isinstance(key, tuple) else f"lambda row: {cells}"


class KeyTraits:
    """Collects the traits of keys.

    Args:
        key: the key argument, which must consist of columns.
        other: the finished traits of a join's other side. With them, strings are searched only
            for the traits that can conflict.

    Attributes:
        columns: the traits of each column.
        strings: the distinct strings of each column, or none if it has too many.
    """

    def __init__(self, key: Any, other: KeyTraits | None = None) -> None:
        self.key = key
        self.columns: list[Traits] = [{} for _ in list_columns(key)]
        self.strings = [set[str]() for _ in self.columns]
        self._wanted = [{*_TEXT_PATTERNS} for _ in self.columns]
        if other is not None:
            self._wanted = [{*_list_conflicting(traits)} for traits in other.columns]

    @property
    def has_values(self) -> bool:
        """Whether each column has had a value other than a placeholder."""
        return all(traits.keys() - {_EMPTY} for traits in self.columns)

    def add(self, keys: Sequence[Any]) -> None:
        """Add keys. A key of several columns is a tuple, or None if it is missing."""
        if not isinstance(self.key, tuple):
            self.add_columns([keys])
            return
        rows = [*filter(None, keys)]
        self.add_columns([*map(itemgetter(at), rows)] for at in range(len(self.columns)))

    def add_columns(self, columns: Iterable[Sequence[Any]]) -> None:
        """Add keys that are given as the cells of each column."""
        for at, (traits, cells) in enumerate(zip(self.columns, columns, strict=True)):
            types = kinds_of(cells)
            for kind in types - {NoneType}:
                own = cells
                if len(types) > 1:
                    own = [cell for cell in cells if type(cell) is kind]
                if issubclass(kind, str):
                    _add_strings(traits, own, self._wanted[at])
                    self._keep_strings(at, own)
                else:
                    _add_values(traits, own)

    def add_group_keys(self, keys: Sequence[Any]) -> None:
        """Add keys. Raises AmbiguousKeysError if a column has both values and their strings."""
        self.add(keys)
        for name, traits in zip(list_columns(self.key), self.columns, strict=True):
            for (one, other), kind in _LOOKALIKES.items():
                if one in traits and other in traits:
                    raise AmbiguousKeysError(
                        f"the key {name!r} has {one}, such as {traits[one]}, and {other}, such as "
                        f"{traits[other]}. These are never in the same group. Give them all the "
                        f"same type, with {suggest_type(name, kind)} or with assign(). To keep "
                        f"them apart, pass a key function such as {suggest_function(self.key)}"
                    )

    def merge(self, columns: Sequence[Traits], strings: Iterable[Collection[str]]) -> None:
        """Add the traits and the strings that another task has collected."""
        self.columns = [new | old for old, new in zip(self.columns, columns, strict=True)]
        for at, cells in enumerate(strings):
            self._keep_strings(at, cells)

    def _keep_strings(self, at: int, cells: Collection[str]) -> None:
        if _MANY not in self.columns[at]:
            self.strings[at].update(cells)
        if len(self.strings[at]) > STRINGS_MAX:
            self.forget_strings(at)

    def forget_strings(self, at: int) -> None:
        """Record that not all strings of a column are known, so that only its traits count."""
        self.columns[at][_MANY] = ""
        self.strings[at].clear()

    def list_numerals(self) -> list[list[str]]:
        """Return the strings of each column that can be part of a conflict."""
        is_numeral = re.compile(_TEXT_PATTERNS[_NUMERALS]).fullmatch
        return [sorted(filter(is_numeral, cells)) for cells in self.strings]


def _list_conflicting(traits: Traits) -> Iterator[str]:
    for pair in _JOIN_CONFLICTS:
        yield from (one for one, other in (pair, pair[::-1]) if other in traits)


def _add_strings(traits: Traits, cells: Sequence[str], wanted: set[str]) -> None:
    # A placeholder such as "n/a" is not meant to match, so it says nothing about the column.
    words = (cell for cell in cells if not re.fullmatch(UNKNOWN_VALUE, cell))
    if _TEXT not in traits and (word := next(words, None)):
        traits[_TEXT] = shown(word)
    if not all(cells):
        traits[_EMPTY] = "''"
    if numerals := [*filter(str.isdecimal, cells)]:
        if len(lowest := min(numerals)) > 1 and lowest[0] == "0":
            traits.setdefault(_PADDED, shown(lowest))
        for width in {*map(len, numerals)}:
            if (name := f"{width} {_DIGITS}") not in traits:
                traits[name] = shown(max(one for one in numerals if len(one) == width))
    missing = [name for name in _TEXT_PATTERNS if name in wanted and name not in traits]
    # One search of all cells is several times faster than a call for each.
    lines = "\n".join(("", *cells, "")) if missing else ""
    while missing:
        patterns = "|".join(f"({_TEXT_PATTERNS[name]})" for name in missing)
        if (match := re.search(rf"\n(?=[-+ \da-fA-FtT])(?:{patterns})\n", lines, re.ASCII)) is None:
            return
        assert match.lastindex
        traits[missing.pop(match.lastindex - 1)] = shown(match[match.lastindex])


def _add_values(traits: Traits, cells: Sequence[Any]) -> None:
    """Add the traits of values that all have the same class."""
    present = (cell for cell in cells if not (is_missing(cell) or is_nan(cell)))
    if (first := next(present, None)) is None:
        return
    examples = {_classify(first): first}
    if isinstance(first, datetime):
        for zone, cell in {cell.tzinfo: cell for cell in cells if not is_nan(cell)}.items():
            examples[_NAIVE if zone is None else _AWARE] = cell
    elif isinstance(first, bool | float):
        examples[_BOOLS if isinstance(first, bool) else _FLOATS] = first
    elif isinstance(first, Decimal) and _INEXACT not in traits:
        inexact = (cell for cell in cells if cell.is_finite() and cell != Decimal(float(cell)))
        if (found := next(inexact, None)) is not None:
            examples[_INEXACT] = found
    for trait in examples.keys() - traits.keys():
        traits[trait] = shown(examples[trait])


def _classify(value: Any) -> str:
    if isinstance(value, datetime):
        return _NAIVE if value.tzinfo is None else _AWARE
    for kind, trait in ((date, _DATES), (Number, _NUMBERS), (bytes, _BYTES)):
        if isinstance(value, kind):
            return trait
    # Comparing the module's name avoids importing it.
    return _UUIDS if type(value).__module__ == "uuid" else _OTHER


def _find_lost_zeros(padded: Traits, other: Traits) -> Traits:
    """Return the trait of numerals that are shorter than the other side's codes, like 7 and 007.

    A spreadsheet drops the leading zeros of a column. A lone 0 is a placeholder instead.
    """
    widths, others = (
        [int(name.split()[0]) for name in side if name.endswith(_DIGITS) and side[name] != "'0'"]
        for side in (padded, other)
    )
    is_lost = _PADDED in padded and _PADDED not in other and len(widths) == 1
    shorter = [width for width in others if is_lost and width < widths[0]]
    return {_UNPADDED: other[f"{max(shorter)} {_DIGITS}"]} if shorter else {}


def _find_two_spellings(notations: Sequence[str], sides: Sequence[set[str]]) -> list[str]:
    """Return both sides' spellings of a number for which one of them has no match, or []."""
    ones, others = (
        {Decimal(cell): cell for cell in filter(re.compile(_NOTATIONS[name]).fullmatch, cells)}
        for name, cells in zip(notations, sides, strict=True)
    )
    matched = sides[0] & sides[1]
    for number in sorted(ones.keys() & others.keys()):
        if not {ones[number], others[number]} <= matched:
            return [shown(ones[number]), shown(others[number])]
    return []


def find_join_conflict(
    left: KeyTraits, right: KeyTraits, untyped: Collection[int], *, is_complete: bool
) -> str:
    """Return the reason why the keys of a join's sides do not fit together, or "" if they do.

    Args:
        untyped: the positions of the key columns whose strings can be untyped CSV cells. Other
            strings are meant as they are.
        is_complete: whether all keys have been added, so that absent traits count too.
    """
    for at, (ones, others) in enumerate(zip(left.columns, right.columns, strict=True)):
        ones = ones | _find_lost_zeros(others, ones)
        others = others | _find_lost_zeros(ones, others)
        pairs = [
            (one, other, kind)
            for pair, kind in _JOIN_CONFLICTS.items()
            for one, other in (pair, pair[::-1])
            if one in ones and other in others
        ]
        kinds = [[kind for kind in _KINDS if kind in side] for side in (ones, others)]
        names = dict.fromkeys(list_columns(side.key)[at] for side in (left, right))
        # The keys of plain pairs often have several kinds, of which a task can see only one.
        needs_common_kind = is_complete and str in map(type, names) and _OTHER not in ones | others
        if needs_common_kind and {*kinds[0]}.isdisjoint(kinds[1]):
            pairs += [(one, other, "str") for one, other in product(*kinds)]
        for one, other, kind in pairs:
            is_notation = one in _NOTATIONS
            if (is_notation or one == _EMPTY) and at not in untyped:
                continue
            examples = [ones[one], others[other]]
            if is_notation and _MANY not in ones | others:
                examples = _find_two_spellings((one, other), (left.strings[at], right.strings[at]))
            if not examples:
                continue
            column = " and ".join(map(repr, names))
            types = " and ".join(suggest_type(name, kind) for name in names)
            if _NUMERALS in (one, other):
                # The numbers can come from a Parquet file or a database, whose types are fixed.
                number = "float" if "." in ones[one] + others[other] else "int"
                types += f", with {number} in place of str if one side is not CSV,"
            function = f"pass the key as a function, such as {suggest_function(left.key)}"
            if is_notation:
                function = f"pass the type str instead, or {function}"
            if one == _EMPTY:
                return (
                    f"both sides have empty cells in the key {column}, and these would match each "
                    f"other. To read them as None, which matches nothing, pass {types}. To join "
                    f"them, {function}"
                )
            return (
                f"the key {column} has {one} on the left side, such as {examples[0]}, and {other} "
                f"on the right side, such as {examples[1]}. These never match. Give both sides "
                f"the same type, with {types} or with assign(). To compare the keys as they are, "
                f"{function}"
            )
    return ""
