"""Warns of keys that are most probably not of the type that the user has in mind.

The cells of a CSV file are text until ``types=`` says otherwise. So they match no numbers, empty
ones match each other, and "9" ranks above "100". These checks look at samples of keys, and change
no answer.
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
from map_reduce.util.written_numbers import EITHER, UNKNOWN_VALUE, parse_number

KEYS_MAX = 256
"""A check looks at about this many keys."""

_TEXT = "text"

_TYPES_FOR_KINDS = {
    "numbers": "int",
    "dates": "date",
    "timestamps without a time zone": "datetime",
    "timestamps with a time zone": "datetime",
}

_EMPTY = frozenset(("",))

_NUMERAL = r"\s*[-+]?(?!0\d)[\d.,]*\d([eE][-+]?\d+)?\s*"
"""A code with a leading zero, such as 007, is no numeral."""


def tell(warnings: Warnings) -> None:
    """Warn of what one of the checks has found."""
    for subject, text in warnings:
        warn(text, subject=subject)


def spread(values: Sequence[Any]) -> Sequence[Any]:
    """Return some of the values, from the first to the last."""
    return values[:: len(values) // KEYS_MAX + 1]


def check_join_keys(
    lefts: Iterable[Any], rights: Iterable[Any], keys: Sequence[Any], where: str
) -> Warnings:
    """Return a warning if the keys of the two sides, or a column of them, cannot be equal.

    Args:
        keys: the keys of the sides, as the user has given them.
        where: names the step.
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
    return ()


def _as_columns(keys: Iterable[Any]) -> Iterator[Sequence[Any]]:
    rows = (key if isinstance(key, tuple | list) else (key,) for key in keys if key is not None)
    return zip(*rows, strict=False)


def _find_kinds(values: Iterable[Any]) -> dict[str, Any]:
    """Return the first value of each kind. Values of different kinds are unequal, except for those
    of the kind "", about which nothing is known."""
    kinds: dict[str, Any] = {}
    for value in values:
        if value is not None and not (type(value) is str and not value):
            kinds.setdefault(_name_kind(value), value)
    return kinds


def _name_kind(value: Any) -> str:
    if isinstance(value, datetime):
        return f"timestamps {'without' if value.tzinfo is None else 'with'} a time zone"
    if isinstance(value, date):
        return "dates"
    return _TEXT if isinstance(value, str) else "numbers" if isinstance(value, Number) else ""


def _name_column(key: Any, at: int) -> str:
    name = key[at] if isinstance(key, tuple) and at < len(key) else key
    return f'"{name}"' if isinstance(name, str) else '"column"'


def has_empty_cell(key: Any) -> bool:
    """Whether a key, which has a hash, is the empty text or a tuple with it."""
    return not _EMPTY.isdisjoint(key) if type(key) is tuple else key in _EMPTY


def describe_empty_match(value: Any, key: Any, where: str) -> Warnings:
    """Return the warning for a ``value`` of the key, on both sides, with an empty cell."""
    cells = value if type(value) is tuple else (value,)
    name = _name_column(key, next(at for at, cell in enumerate(cells) if cell in _EMPTY))
    text = (
        f"{where}: both sides have empty cells in their keys, and these match each other. If they "
        f"stand for missing values, read them as None, which matches nothing: "
        f"Csv(…, types={{{name}: str}})"
    )
    return ((f"empty keys in {where}", text),)


def check_ranking(values: Iterable[Any], key: Any, where: str) -> Warnings:
    """Return a warning if the values of a key, or a column of them, are numerals whose order as
    text differs from that of their numbers."""
    from map_reduce.util.mirror_images import as_given  # late: only sorts need it

    if key is str or key is repr:
        return ()
    for at, cells in enumerate(_as_columns(map(as_given, values))):
        numbers = _read_numerals(cells)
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


def check_best(pairs: Sequence[tuple[Any, Any]], key: Any, where: str) -> None:
    """Warn as :func:`check_ranking` does, for the (key, item) pairs of ``top``."""
    tell(check_ranking([pair[0] for pair in spread(pairs)], key, where))


def _read_numerals(cells: Iterable[Any]) -> dict[str, float]:
    """Return the number of each cell, if all that are not missing are numerals."""
    numbers: dict[str, float] = {}
    for cell in cells:
        if type(cell) is str and re.fullmatch(_NUMERAL, cell):
            try:
                numbers[cell] = parse_number(cell, EITHER if "," in cell else ".")
            except ValueError:  # such as 1.2.3, or 1,234 with either mark
                continue
        elif not (cell is None or (type(cell) is str and re.fullmatch(UNKNOWN_VALUE, cell))):
            return {}
    return numbers
