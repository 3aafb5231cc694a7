"""Helper functions that ``map-reduce run`` inserts between the user's. They run in workers."""

from __future__ import annotations

import inspect
import re
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from map_reduce.cli.numerals import MISSING
from map_reduce.counters import counter, origin
from map_reduce.errors import FunctionError
from map_reduce.util.written_numbers import report_currency

NO_KEY = ()
"""The key of a total over all records. It is empty, so it adds no columns to the output."""

WITHOUT_VALUE = "rows without a value"

_NOT_AVAILABLE = re.compile(r"(?i)\s*(?:[-.?*]+|#?n[/.]a\.?)\s*")
"""Pattern for symbols and abbreviations that mark a missing number, such as ``-`` or ``n/a``."""

_NUMERAL = {mark: re.compile(rf"\s*[-+]?(?!0\d)\d+(?:[{mark}]\d+)?\s*") for mark in ".,"}


@dataclass(frozen=True)
class WithRecordKey:
    """Calls ``map(key, record)`` with the key that a job would pass: a path or a record number."""

    function: Callable[[Any, Any], Any]
    key_is_path: bool

    @property
    def name(self) -> str | None:
        """The name of the step in messages."""
        return getattr(self.function, "__name__", None)

    def __call__(self, record: Any) -> Any:
        place = origin()
        return self.function(place.file if self.key_is_path else place.number, record)


class AwaitedWithRecordKey(WithRecordKey):
    """A :class:`WithRecordKey` for an ``async def`` function."""

    async def __call__(self, record: Any) -> Any:
        result = super().__call__(record)
        return [pair async for pair in result] if inspect.isasyncgen(result) else await result


@dataclass(frozen=True)
class ItemsOf:
    """Calls a function on a record, and returns the result as a sequence of items.

    None produces no items, and a list or an iterator produces its elements.
    """

    function: Callable[[Any], Any]
    keeps_none: bool = False
    """Whether None also counts as an item, as it does for keys."""

    @property
    def name(self) -> str:
        """The name of the step in messages."""
        return repr(self.function)

    def __call__(self, record: Any) -> Any:
        result = self.function(record)
        if result is None and not self.keeps_none:
            return []
        return result if isinstance(result, list | Iterator) else [result]


@dataclass(frozen=True)
class KeyAndValue:
    """Builds a record's ``(key, value)`` pairs from the ``--key`` and ``--value`` functions."""

    key: Callable[[Any], Any]
    value: Callable[[Any], Any] | None

    def __call__(self, record: Any) -> list[tuple[Any, Any]]:
        values = [1] if self.value is None else self.value(record)
        return [(key, value) for key in self.key(record) for value in values]


@dataclass(frozen=True)
class HalfOfPairs:
    """Extracts the keys (``half=0``) or the values (``half=1``) from a built-in map's pairs."""

    function: Callable[[Any, Any], Any]
    half: int

    def __call__(self, record: Any) -> list[Any]:
        return [pair[self.half] for pair in self.function(None, record)]


def counted_pair(item: Any) -> tuple[Any, Any]:
    """Convert an item to a ``(key, value)`` pair. A single value becomes a key with the value 1."""
    if isinstance(item, tuple) and len(item) > 1:
        return (item[0] if len(item) == 2 else item[:-1]), item[-1]
    return item, 1


def summed_pair(item: Any) -> tuple[Any, Any]:
    """Convert an item to a ``(key, value)`` pair. A single value is added to the total."""
    return counted_pair(item) if isinstance(item, tuple) and len(item) > 1 else (NO_KEY, item)


def in_total(value: Any) -> tuple[Any, Any]:
    """Return the pair that adds a value to the total."""
    return NO_KEY, value


def counted_in_total(record: Any) -> tuple[Any, int]:
    """Return the pair that adds one to the total count of records."""
    return NO_KEY, 1


def without_key(pair: Any) -> tuple[Any, Any]:
    """Replace a pair's key with ``NO_KEY``, so that its value is added to the total."""
    _, value = pair
    return NO_KEY, value


def whole_item(item: Any) -> Any:
    """Return the item itself. As a sort key, this confirms text order."""
    return item


def key_of(pair: Any) -> Any:
    """Return the key of a pair."""
    return pair[0]


def value_of(pair: Any) -> Any:
    """Return the value of a pair."""
    return pair[1]


@dataclass(frozen=True)
class NumeralsInOrder:
    """The sort key for ``--sort``, which orders numeric strings by their value.

    Numeric strings sort together, at the position of "1" among the other strings. Codes such as
    ``007`` therefore sort as text, and the months ``01`` to ``09`` come before ``10``. A numeric
    string is mapped to another string, so that all other strings need no wrapper and sort at full
    speed.

    Attributes:
        mark: the decimal mark.
        of_pairs: whether the items are pairs, which are sorted by key only.
    """

    mark: str
    of_pairs: bool

    def __call__(self, item: Any) -> Any:
        return self._rank(item[0] if self.of_pairs else item)

    def _rank(self, key: Any) -> Any:
        if type(key) is not str:
            return tuple(map(self._rank, key)) if type(key) is tuple else key
        if not _NUMERAL[self.mark].fullmatch(key):
            return key
        (bits,) = struct.unpack("q", struct.pack("d", float(key.replace(",", "."))))
        # Map the float's bits to an unsigned integer with the same ordering.
        place = ~bits if bits < 0 else bits + (1 << 63)
        # Append the string itself, because different long ids can round to the same float.
        return f"1\0{place:016x}{len(key):04x}{key}"


@dataclass(frozen=True)
class WithNumber:
    """Converts a pair's value to a number, and drops the pair if the value is missing.

    Attributes:
        convert: None if the values are only counted, or ``str`` if they are known to be text.
        counter_name: the name of the counter for missing values.
        text_reducer: the name of a reducer, such as ``first``, that needs the original values.
        for_aggregate: whether to return the rows that ``Query`` aggregates: the key, the number,
            the value to count, and with ``text_reducer`` the original value.
        keeps_missing: whether to keep pairs with a missing value, for the reducers that use them.
    """

    convert: Callable[[Any], Any] | None
    counter_name: str = WITHOUT_VALUE
    text_reducer: str = ""
    for_aggregate: bool = False
    keeps_missing: bool = False

    def __call__(self, pair: Any) -> list[tuple[Any, ...]]:
        key, value = pair
        number = self._read(value)
        row: tuple[Any, ...] = (key, number, value)
        if number is None:
            counter(self.counter_name).add()
            if not self.keeps_missing:
                return []
            row = (key, value if self.convert in (None, str) else None, None)
        if not self.for_aggregate:
            return [row[:2]]
        return [(*row, value) if self.text_reducer else row]

    def _read(self, value: Any) -> Any:
        if self.convert in (None, str) and type(value) is str and value.strip() == "NA":
            if self.convert is None:
                raise FunctionError(
                    "the value 'NA' can be missing, or text such as the code of Namibia. To count "
                    "it, wrap the value in str(…), as in --value 'str(f[2])'. To skip it, write "
                    """--value 'num(f[2])' for numbers, or add --where 'f[2] != "NA"'"""
                )
            return value
        if self.convert in (None, str):
            return None if _is_missing(value) else value
        number = read_number(self.convert, value)
        if type(value) is str and isinstance(number, int | float):
            report_currency(value, "--value or --map")
        return number


def read_number(convert: Any, value: Any) -> Any:
    """Return ``convert(value)``, or None if the value marks a missing number."""
    number = None if _is_missing(value) else convert(value)
    return None if type(number) is str and _NOT_AVAILABLE.fullmatch(number) else number


def row_as_pair(names: tuple[Any, ...], row: dict[str, Any]) -> tuple[Any, Any]:
    """Convert a row from ``aggregate`` to a ``(key, value)`` pair.

    The value is a dict of the aggregates by name, unless there is only one unnamed reducer.
    """
    key, *aggregates = row.values()
    return key, aggregates[0] if names == ("",) else dict(zip(names, aggregates, strict=True))


def _is_missing(value: Any) -> bool:
    if isinstance(value, str):
        return value.strip() in MISSING
    return value is None or (type(value) is float and value != value)
