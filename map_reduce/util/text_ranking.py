"""Rejects numerals and dates that are ranked as text, if their values have another order.

No task sees a whole column, so each keeps a few *witnesses*, from which the same verdict follows as
from all cells. Strings of one *shape*, such as the numerals with three digits, have the same order
as their values. So the smallest and the largest string of each shape are enough. A single *word*,
which is any other value, shows that the column is not numeric, and replaces all other witnesses.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Any

from map_reduce.util.key_kinds import AmbiguousKeysError, suggest_function, suggest_type
from map_reduce.util.native import kinds_of
from map_reduce.util.ordering import is_missing, is_nan
from map_reduce.util.written_numbers import UNKNOWN_VALUE, parse_with_each_decimal_mark

_NUMERAL = re.compile(r"\s*[-+]?(?!0\d)[\d.,]*\d([eE][-+]?\d+)?\s*")
"""Matches numerals, but not codes with a leading zero, such as 007."""

_CURRENCY = re.compile(r"[^-+\d\s.,()'eE]")
"""Matches a currency's characters, which distinguish amounts from codes and phone numbers."""

_DATE = re.compile(
    r"(?:(\d\d?)([-/.])(\d\d?)\2(\d{4}|(?<=/)\d\d)|(\d{4})([-/])(?!\d\d.\d\d)(\d\d?)\6(\d\d?))"
    r"(?:,? (\d\d?):(\d\d)(?::(\d\d))? ?([AP]M)?)?",
    re.ASCII,
)
"""Matches dates that end with the year, or that are not padded with zeros like ISO dates."""

_NAMED_DATE = re.compile(r"\d\d?-[A-Za-z]{3}-\d\d(\d\d)?")
"""Matches dates such as 31-Dec-2025, as Excel and Oracle write them."""

_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_ISO_DATE = re.compile(r"\d{4}-\d\d-\d\d")
_PLACEHOLDER = re.compile(rf"{UNKNOWN_VALUE}|#[A-Z/0]+[!?]")
"""Matches missing values, and the errors of a spreadsheet, such as #DIV/0!."""

_INFINITY = re.compile(r"(?ai)[-+]?inf(inity)?")
_DIGITS_AS_ZERO = str.maketrans("123456789", "0" * 9)
_WORD = "word"


def is_word(cell: Any) -> bool:
    """Return whether a value shows that its column has neither numerals nor dates as text."""
    return _find_shape(cell) == _WORD


def _find_shape(cell: Any) -> str | None:
    """Return a cell's shape, or None if the cell is missing."""
    if type(cell) is not str:
        return None if is_missing(cell) or is_nan(cell) else _WORD
    if _ISO_DATE.match(cell):
        return _WORD
    if _PLACEHOLDER.fullmatch(cell):
        return "placeholder"
    if not (readings := _read(cell)):
        return _WORD
    shape = cell.translate(_DIGITS_AS_ZERO)
    if date := _DATE.fullmatch(cell):
        return f"{shape} {date[3]} {date[4]} {'/'.join(readings)}"
    year = cell.rpartition("-")[2] if _NAMED_DATE.fullmatch(cell) else ""
    return f"{shape} {year} {'/'.join(readings)}"


def _read(cell: str) -> dict[str, Any]:
    """Return a string's value in each notation that it fits."""
    if date := _DATE.fullmatch(cell):
        hour, minute, second = (int(part or 0) for part in date.group(9, 10, 11))
        time = (hour % 12 + 12 * (date[12] == "PM") if date[12] else hour), minute, second
        orders = {"%m/%d/%Y": (4, 1, 3), "%d/%m/%Y": (4, 3, 1)}
        if date[5]:
            orders = {"%Y/%m/%d": (5, 7, 8)}
        elif date[2] == ".":
            del orders["%m/%d/%Y"]
        days = {form: (*map(int, date.group(*groups)), *time) for form, groups in orders.items()}
        return {form: day for form, day in days.items() if 0 < day[1] <= 12 and 0 < day[2] <= 31}
    if _NAMED_DATE.fullmatch(cell):
        return _read_named_date(cell)
    if _INFINITY.fullmatch(cell):
        return dict.fromkeys(".,", float(cell))
    cell = cell.removesuffix("%")
    # Two points without a comma are a version number or an IP address.
    is_numeral = _NUMERAL.fullmatch(cell) and ("," in cell or cell.count(".") < 2)
    return parse_with_each_decimal_mark(cell) if is_numeral or _CURRENCY.search(cell) else {}


def _read_named_date(cell: str) -> dict[str, Any]:
    day, month, year = cell.split("-")
    number = _MONTHS.index(month.title()) if month.title() in _MONTHS else None
    form = "%d-%b-%Y" if len(year) == 4 else "%d-%b-%y"
    return {} if number is None else {form: (int(year), number, int(day))}


def find_witnesses(cells: Sequence[Any]) -> list[Any]:
    """Return a few of the cells, for which :func:`check_ranking` has the same outcome."""
    if not cells or is_word(cells[0]):
        return [*cells[:1]]
    if kinds_of(cells) == {str} and len({*map(len, cells)}) == 1 and "".join(cells).isdecimal():
        return [min(cells), max(cells)]
    extremes: dict[str, tuple[str, str]] = {}
    seen = set[str]()
    for cell in cells:
        if type(cell) is str:
            if cell in seen:
                continue
            seen.add(cell)
        if (shape := _find_shape(cell)) == _WORD:
            return [cell]
        if shape is not None:
            low, high = extremes.get(shape, (cell, cell))
            extremes[shape] = min(low, cell), max(high, cell)
    return [*dict.fromkeys(cell for pair in extremes.values() for cell in pair)]


def check_ranking(
    cells: Sequence[Any],
    name: str | int | None,
    count: int | None = None,
    *,
    reverse: bool = False,
    reducer: str = "",
) -> None:
    """Raise AmbiguousKeysError if a column's values have another order than its strings.

    Args:
        count: how many of the first cells are in the result, or None for all.
        reducer: the name of the reducer that ranks, if any. It would omit a missing value, which
            is otherwise the smallest.
    """
    witnesses = find_witnesses(cells)
    if any(map(is_word, witnesses)):
        return
    texts = sorted({*witnesses}, reverse=reverse)
    readings = {text: _read(text) for text in texts if not _PLACEHOLDER.fullmatch(text)}
    # Outside a named column, a string such as "12,34" is more probably a pair of ids.
    is_named = reducer or isinstance(name, str)
    if not is_named and all(re.fullmatch(r"\d+,\d+", text) for text in readings):
        return
    for notation in _list_notations(readings.values()):
        ranks = {
            value: at for at, value in enumerate(sorted(r[notation] for r in readings.values()))
        }
        missing = math.inf if reducer and not reverse else -math.inf
        sign = -1 if reverse else 1
        ranked = [
            (sign * (ranks[readings[text][notation]] if text in readings else missing), text)
            for text in texts
        ]
        best_from = [*accumulate(reversed(ranked), min)][::-1]
        for (rank, text), (best, other) in zip(ranked[:count], best_from, strict=False):
            if best < rank:
                low, high = sorted((text, other))
                raise AmbiguousKeysError(_describe(low, high, name, notation, readings, reducer))


def _list_notations(readings: Iterable[dict[str, Any]]) -> Iterator[str]:
    """Yield the notations that fit all strings. A decimal point takes precedence over a comma."""
    first, *others = [*readings] or [{}]
    common = [notation for notation in first if all(notation in other for other in others)]
    return iter(["."] if "." in common else common)


def _describe(
    low: str,
    high: str,
    name: str | int | None,
    notation: str,
    readings: dict[str, dict[str, Any]],
    reducer: str,
) -> str:
    is_date = "%" in notation
    if is_date:
        kind = (
            f'lambda text: datetime.strptime(text, "{_format_of(next(iter(readings)), notation)}")'
        )
    else:
        kind = "int" if all(type(one[notation]) is int for one in readings.values()) else "float"
    typed = suggest_type(name, kind)
    if not isinstance(name, str):
        subject = "items" if name is None else "keys"
        place = "in a map or in types="
        confirmation = f"a function such as {suggest_function(name)}"
        if reducer:
            subject = f"values of reducers.{reducer}"
            place += ", or write number= instead of value= in fields(…)" * (not is_date)
            confirmation = f"key=str to reducers.{reducer}"
        if reducer in ("min", "max"):
            confirmation = f"the function lambda key, values: {reducer}(values, key=str)"
        return (
            f"the {subject} are compared as text, so {high!r} ranks above {low!r}. To compare them "
            f"as {'dates' if is_date else 'numbers'}, convert them with {kind}, {place}. For text "
            f"order, pass {confirmation}"
        )
    if placeholders := [text for text in (low, high) if text and text not in readings]:
        typed = f"{typed[:-1]}, missing={placeholders!r})"
    return (
        f"the cells of the column {name!r} are compared as text, "
        f"so {high!r} ranks above {low!r}. To compare them as {'dates' if is_date else 'numbers'}, "
        f"convert them, as with {typed}. For text order, pass {suggest_type(name, 'str')}, or a "
        f"function such as {suggest_function(name)}"
    )


def _format_of(text: str, notation: str) -> str:
    """Return the ``strptime`` format of a date whose fields are in the order of ``notation``."""
    if (date := _DATE.fullmatch(text)) is None:
        return notation
    day = notation.replace("/", date[2] or date[6])
    if len(date[4] or date[5]) == 2:
        day = day.replace("%Y", "%y")
    if not date[9]:
        return day
    clock = f"{'%I' if date[12] else '%H'}:%M{':%S' if date[11] else ''}{' %p' if date[12] else ''}"
    return f"{day}{',' if ',' in text else ''} {clock}"


class SortWitnesses:
    """Collects the witnesses of a sort key's columns.

    Args:
        columns: the index in the key and the name of each column to check.

    Attributes:
        cells: the witnesses of each checked column.
    """

    def __init__(self, columns: Sequence[tuple[int, str | int | None]]) -> None:
        self._columns = columns
        self.cells: list[list[Any]] = [[] for _ in columns]

    @property
    def is_settled(self) -> bool:
        """Whether every column has a word, so that no further key can cause an error."""
        return all(cells and is_word(cells[0]) for cells in self.cells)

    def add(self, keys: Sequence[Any]) -> set[int]:
        """Add sort keys, and return the indexes of those that are new witnesses."""
        added = set[int]()
        if tuple in kinds_of(keys):
            # Imported lazily, because aggregates do not need it.
            from map_reduce.util.mirror_images import unmirror_key

            keys = [*map(unmirror_key, keys)]
        for (at, _), known in zip(self._columns, self.cells, strict=True):
            if known and is_word(known[0]):
                continue
            cells = [_get_cell(key, at) for key in keys]
            old = {*map(id, known)}
            known[:] = find_witnesses([*known, *cells])
            indexes = dict(zip(map(id, cells), range(len(cells)), strict=True))
            added.update(indexes[id(cell)] for cell in known if id(cell) not in old)
        return added

    def list_shapes(self) -> list[str]:
        """Return a name for each shape that has occurred."""
        shapes = (f"{at} {_find_shape(cell)}" for at, own in enumerate(self.cells) for cell in own)
        return [*dict.fromkeys(shapes)]

    def export(self) -> list[list[Any]]:
        """Return the witnesses for another task. A word is replaced, since it can be any object."""
        return [[_WORD if is_word(cell) else cell for cell in cells] for cells in self.cells]

    def merge(self, cells: list[list[Any]]) -> None:
        """Add the witnesses that another task has exported."""
        for known, more in zip(self.cells, cells, strict=True):
            known += more

    def check(self, count: int | None, reverse: bool) -> None:
        """Check each column with :func:`check_ranking`. ``count`` applies to a single column."""
        for (at, name), cells in zip(self._columns, self.cells, strict=True):
            check_ranking(
                cells, name, None if at or len(self.cells) > 1 else count, reverse=reverse
            )


def _get_cell(key: Any, at: int) -> Any:
    return key[at] if isinstance(key, tuple | list) and at < len(key) else key
