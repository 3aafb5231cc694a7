"""Built-in map functions for common jobs.

>>> from map_reduce import ServerInterface, maps, reducers
>>> with ServerInterface() as server:                             # doctest: +SKIP
...     job = server.startup("logs/*.gz", maps.fields(7), reducers.count)

Each is a function ``map(key, value)``. You can call it directly to see which pairs it produces::

    words, lower_words       each word of a line
    lines                    each line, or item, unchanged
    matches("error")         each line in which a regular expression matches
    groups("(.+)=(.+)")      groups of a regular expression, as key and value
    fields(7), fields("city")
                             a field of each line; a column of CSV, or a key of JSON

Each pair has the item to count as its key and 1 as its value, so ``reducers.count`` and
``reducers.sum`` give the same result. Other reducers need real values, which ``fields`` can take
from another field. A line without the field is an error, so you notice a wrong separator
immediately. A field such as ``007`` remains a string unless you request a number.
"""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from map_reduce.counters import counter
from map_reduce.errors import FunctionError, did_you_mean, shortened, shown
from map_reduce.util.column_names import find_name
from map_reduce.util.nested import MISSING, find_nested
from map_reduce.util.written_numbers import (
    NULL_STRINGS,
    UNKNOWN,
    DecimalMarkError,
    parse_number,
    parse_plain_number,
    report_currency,
)

__all__ = ["fields", "groups", "lines", "lower_words", "matches", "words"]

MappedPairs = list[tuple[Any, Any]]
CountedStrings = list[tuple[str, int]]
Field = int | str


def words(key: Any, line: str) -> CountedStrings:
    """Return ``(word, 1)`` for each word of a line, as split by :meth:`str.split`.

    >>> maps.words(0, "to be")
    [('to', 1), ('be', 1)]

    Raises:
        TypeError: the record is not a string (for example, it is a table row).
    """
    if not isinstance(line, str):
        raise _not_text_error("words", line)
    return [(word, 1) for word in line.split()]


def lower_words(key: Any, line: str) -> CountedStrings:
    """Return ``(word, 1)`` for each word in lower case, so ``The`` and ``the`` count as one.

    >>> maps.lower_words(0, "The end")
    [('the', 1), ('end', 1)]
    """
    if not isinstance(line, str):
        raise _not_text_error("lower_words", line)
    return [(word, 1) for word in line.lower().split()]


def lines(key: Any, line: Any) -> MappedPairs:
    """Return ``(line, 1)``, with the line or other input item unchanged.

    >>> maps.lines(0, "to be")
    [('to be', 1)]
    """
    return [(line, 1)]


def matches(pattern: str | re.Pattern[str]) -> Callable[[Any, str], CountedStrings]:
    """Return a map function that gives ``(line, 1)`` for each line that contains a match.

    >>> maps.matches("error")(0, "disk error")
    [('disk error', 1)]

    Args:
        pattern: as for :func:`re.search`: it can match anywhere in the line. Start it with ``(?i)``
            to ignore case.

    Raises:
        FunctionError: the pattern is not a valid regular expression; the message shows where.
    """
    return Matches(pattern)


def groups(
    pattern: str | re.Pattern[str],
    key: Field | Sequence[Field] | None = None,
    *,
    value: Field | None = None,
    number: Field | None = None,
) -> MatchedGroups:
    """Return a map function that gives a pair for each match of a pattern in a line.

    By default, a single group is the key, with the value 1. If there are several groups, the last
    is the value and the others are the key. Without groups, the key is the whole match.

    >>> maps.groups("(.+)=(.+)")(0, "city=Rome")
    [('city', 'Rome')]

    Args:
        pattern: as for :func:`re.finditer`. Lines without a match are skipped.
        key: the number or name of the group that is the key, or a list of several.
        value, number: the group that is the value, as for :func:`fields`.

    Raises:
        FunctionError: the pattern is not a valid regular expression, or has no such group.
    """
    return MatchedGroups(pattern, key, value, number)


def fields(
    field: Field | Sequence[Field],
    separator: str | None = None,
    *,
    value: Field | None = None,
    number: Field | None = None,
    decimal: str | None = None,
) -> Fields:
    """Return a map function that gives ``(field, 1)`` for a field of each line or row.

    The fields of lines and lists are numbered from 1, as in ``awk`` and ``cut``, or from the end,
    so that -1 is the last. The fields of :class:`~map_reduce.Csv` rows and
    :class:`~map_reduce.JsonLines` objects are selected by name. Empty lines are skipped. A line or
    row without the field raises an error that identifies it; use
    ``Options(on_bad_record="skip:1%")`` to skip such records.

    >>> maps.fields(1, number=2)(0, "Rome 12")
    [('Rome', 12)]

    Args:
        field: the field's number or name, or a list of several, which makes the key a tuple of
            these fields. A dotted name such as ``"user.id"`` selects a field of a nested object.
        separator: the text between the fields of a line. Defaults to any whitespace, as for
            :meth:`str.split`.
        value: the field to return unchanged instead of 1, for reducers such as ``distinct``,
            ``last`` and ``collect``.
        number: a numeric field to return instead of 1, for reducers such as ``sum``, ``mean`` and
            ``max``. Text becomes an int or a float; Decimals and fractions keep all their digits.
            The text can have thousands separators and a currency sign. An empty cell or a null
            gives no pair, and is counted in one of the job's counters.
        decimal: "." or ",": the decimal mark of ``number``. By default, it is detected from a
            sample of the files.

    Raises:
        FunctionError: the field or the separator is invalid.
    """
    if decimal not in (None, ".", ",") or (decimal and number is None):
        raise FunctionError(
            f"maps.fields(…, decimal={shown(decimal)}): decimal must be '.' or ',', and requires "
            "number="
        )
    return Fields(field, separator, value, number, decimal or UNKNOWN)


class _ConfiguredMap:
    """Base class for map functions that take arguments. Only those arguments are pickled.

    Attributes:
        __qualname__: the default name of a job that uses this function.
    """

    def __init__(self, text: str, *arguments: Any) -> None:
        self.__qualname__ = text
        self._arguments = arguments

    def __repr__(self) -> str:
        return f"maps.{self.__qualname__}"

    def __reduce__(self) -> Any:
        return type(self), self._arguments


class Matches(_ConfiguredMap):
    """The map function that :func:`matches` returns.

    Attributes:
        pattern: the compiled pattern.
    """

    def __init__(self, pattern: str | re.Pattern[str]) -> None:
        self.pattern = _compile_pattern("matches", pattern)
        super().__init__(f"matches({shown(self.pattern.pattern)})", pattern)

    def __call__(self, key: Any, line: str) -> MappedPairs:
        if not isinstance(line, str):
            raise _not_text_error("matches", line)
        return [(line, 1)] if self.pattern.search(line) else []


class MatchedGroups(_ConfiguredMap):
    """The map function that :func:`groups` returns.

    Attributes:
        pattern: the compiled pattern.
        fields: the groups that form the key.
        value: the group that holds the value, or None if the value is always 1.
    """

    def __init__(
        self,
        pattern: str | re.Pattern[str],
        key: Field | Sequence[Field] | None,
        value: Field | None,
        number: Field | None,
    ) -> None:
        self.pattern = _compile_pattern("groups", pattern)
        super().__init__(f"groups({shown(self.pattern.pattern)})", pattern, key, value, number)
        if value is not None and number is not None:
            raise FunctionError(f"{self!r}: pass value or number, not both")
        self.value = value if number is None else number
        self._is_number = number is not None
        count = self.pattern.groups
        names = self.pattern.groupindex
        if key is None:
            if self.value is None and count > 1:
                self.value = count
            taken = names.get(self.value) if isinstance(self.value, str) else self.value
            key = [group for group in range(1, count + 1) if group != taken] or 0
        self.fields: tuple[Any, ...] = tuple(key) if isinstance(key, list | tuple) else (key,)
        for group in (*self.fields, self.value or 0):
            if group not in (*range(count + 1), *names):
                raise FunctionError(f"{self!r}: the pattern has no group {shown(group)}")

    def __call__(self, key: Any, line: str) -> MappedPairs:
        if not isinstance(line, str):
            raise _not_text_error("groups", line)
        matched = self.pattern.finditer(line)
        if self.value is None:
            return [(match.group(*self.fields), 1) for match in matched]
        pairs = [(match.group(*self.fields), match[self.value]) for match in matched]
        if self._is_number:
            for _, text in pairs:
                report_currency(text or "", f"the group {self.value!r}")
            return [(found, parse_number(text)) for found, text in pairs if text]
        return pairs


def _compile_pattern(name: str, pattern: str | re.Pattern[str]) -> re.Pattern[str]:
    if not isinstance(pattern.pattern if isinstance(pattern, re.Pattern) else pattern, str):
        raise FunctionError(f"maps.{name}({shown(pattern)}): the pattern must be a string")
    try:
        return re.compile(pattern)
    except (re.error, RecursionError, OverflowError) as error:
        raise FunctionError(
            f"maps.{name}({shown(pattern)}): this is not a regular expression: {error}. To "
            f"search for this exact text, pass re.escape({shown(pattern)})"
        ) from None


class Fields(_ConfiguredMap):
    """The map function that :func:`fields` returns.

    Attributes:
        fields: the fields that form the key.
        is_single: whether the key is a single field rather than a tuple.
        value: the field that holds the value, or None if the value is always 1.
        is_number: whether the value must be a number.
        decimal: the decimal mark of that number, as far as it is known
            (``util/written_numbers.py``).
        pick: an equivalent plain function, which is faster to call than this object.
    """

    def __init__(
        self,
        field: Field | Sequence[Field],
        separator: str | None,
        value: Field | None,
        number: Field | None,
        decimal: str = UNKNOWN,
    ) -> None:
        several = isinstance(field, list | tuple)
        self.fields: tuple[Any, ...] = tuple(field) if several else (field,)  # type: ignore[arg-type]
        self.is_single = not several
        self.separator = separator
        self.value = value if number is None else number
        self.is_number = number is not None
        self.decimal = decimal
        arguments = [shown(field)]
        arguments += [] if separator is None else [shown(separator)]
        arguments += [] if value is None else [f"value={shown(value)}"]
        arguments += [] if number is None else [f"number={shown(number)}"]
        super().__init__(
            f"fields({', '.join(arguments)})", field, separator, value, number, decimal
        )
        self.all = self.fields if self.value is None else (*self.fields, self.value)
        if value is not None and number is not None:
            raise FunctionError(f"{self!r}: pass value or number, not both")
        if not self.fields:
            raise FunctionError(f"{self!r}: name a field, as in fields(7) or fields('city')")
        if self.separator is not None and not (isinstance(self.separator, str) and self.separator):
            raise FunctionError(
                f"{self!r}: the separator must be a string, such as ';' or '\\t'; for several "
                "fields pass a list, as in fields([1, 7])"
            )
        for field in self.all:
            if type(field) not in (int, str):
                raise FunctionError(
                    f"{self!r}: a field must be a number or a name, got {shown(field)}"
                )
            if field == 0:
                raise FunctionError(f"{self!r}: fields are counted from 1, as in awk and cut")
        self.pick = self._make_picker()

    def __call__(self, key: Any, record: Any) -> MappedPairs:
        return self.pick(None, record)

    def with_decimal(self, mark: str) -> Fields:
        """Return a copy of this function that parses numbers with the given decimal mark."""
        field, separator, value, number, _ = self._arguments
        return Fields(field, separator, value, number, mark)

    def find_values(self, records: Iterable[Any]) -> Iterator[Any]:
        """Yield each record's unconverted value field, skipping records without that field."""
        assert self.value is not None
        for record in records:
            parts = record.split(self.separator) if isinstance(record, str) else record
            with suppress(TypeError, ValueError):
                yield self._get_field(parts, record, self.value)

    def _make_picker(self) -> Callable[[Any, Any], MappedPairs]:
        """Build a map function that handles typical records as directly as handwritten code.

        Unusual records and all errors fall back to :meth:`_pick_checked`.
        """
        has_names = all(type(field) is str for field in self.all)
        if not (has_names or all(type(field) is int for field in self.all)):
            return self._pick_checked
        places = [field if has_names or field < 0 else field - 1 for field in self.all]
        key_place, value_place, separator = places[0], places[-1], self.separator
        get_key = _tuple_getter(places[: len(self.fields)])
        is_single, has_value, is_number = self.is_single, self.value is not None, self.is_number
        row_type = dict if has_names else list
        has_points = self.decimal in (UNKNOWN, ".")

        def pick(key: Any, record: Any) -> MappedPairs:
            if type(record) is row_type:
                parts = record
            elif type(record) is str and record:
                parts = record.split(separator)
            else:
                return self._pick_checked(key, record)
            try:
                value = parts[value_place] if has_value else 1
                if is_number and type(value) is str:
                    if "." not in value or not has_points:
                        value = int(value) if value.isdecimal() else self._to_number(value)
                    # x - x is NaN, and therefore true, only if x is not finite.
                    elif (value := float(value)) - value:
                        return self._pick_checked(key, record)
                elif is_number and type(value) is not float and type(value) is not int:
                    value = self._to_number(value)
                return [(parts[key_place] if is_single else get_key(parts), value)]
            except (LookupError, TypeError, ValueError):
                # Fall through to the checked path, which reports what is wrong.
                pass
            return self._pick_checked(key, record)

        return pick

    def _pick_checked(self, key: Any, record: Any) -> MappedPairs:
        parts = record
        if isinstance(record, str):
            parts = record.split(self.separator) if record else ()
            if not parts:
                return []
        values = [self._get_field(parts, record, field) for field in self.all]
        value = 1 if self.value is None else values.pop()
        if self.is_number and _is_null(value):
            counter(f"rows without a value in {shortened(repr(self.value), 60)}").add()
            return []
        return [(values[0] if self.is_single else tuple(values), self._to_number(value))]

    def _get_field(self, parts: Any, record: Any, field: Field) -> Any:
        """Return a record's field by number or name. Raise ValueError if there is no such field."""
        named = isinstance(parts, Mapping)
        if named and (value := find_nested(parts, field)) is not MISSING:
            return value
        if named and (spelled := find_name(field, parts)) is not None:
            return parts[spelled]
        if named:
            hint = did_you_mean(str(field), map(str, parts)) or f"; it has {_format_names(parts)}"
            raise ValueError(f"{self!r}: the row has no field {field!r}{hint}")
        if not isinstance(parts, list | tuple):
            raise TypeError(f"{self!r}: only text and rows have fields")
        if isinstance(field, str):
            raise ValueError(
                f"{self!r}: lines have no field names, so use numbers, as in fields(1); or read "
                "rows: Csv(…), JsonLines(…), --input-format csv"
            )
        if not -len(parts) <= field <= len(parts):
            what = "line" if isinstance(record, str) else "row"
            raise ValueError(
                f"{self!r}: the {what} ends after field {len(parts)}; to skip such {what}s, use "
                "on_bad_record"
            )
        return parts[field - 1 if field > 0 else field]

    def _to_number(self, value: Any) -> Any:
        if not self.is_number or isinstance(value, int | float):
            return value
        try:
            if isinstance(value, str):
                number = parse_number(value, self.decimal)
                report_currency(value, f"the field {self.value!r}")
                return number
            is_bytes = isinstance(value, bytes | bytearray)
            return parse_plain_number(value) if is_bytes else _exact_number(value)
        except DecimalMarkError as error:
            raise ValueError(
                f"{self!r}: field {self.value!r} is {shown(value)}, {error} in fields(…)"
            ) from None
        except (TypeError, ValueError):
            raise ValueError(
                f"{self!r}: field {self.value!r} is not a number: {shown(value)}"
            ) from None


def _is_null(value: Any) -> bool:
    if isinstance(value, str):
        return value.strip() in NULL_STRINGS
    return value is None or _is_masked(value)


def _is_masked(value: Any) -> bool:
    if not hasattr(value, "mask"):
        return False
    # Imported lazily, because few values have a mask.
    from map_reduce.util.ordering import is_masked

    return is_masked(value)


def _tuple_getter(places: list[Any]) -> Callable[[Any], Any]:
    first = places[0]
    return operator.itemgetter(*places) if len(places) > 1 else lambda parts: (parts[first],)


def column_names(function: Any) -> tuple[str, ...]:
    """Return the names of the columns that a built-in map function reads."""
    named = function.all if isinstance(function, Fields) else ()
    return tuple(field for field in named if isinstance(field, str))


def is_ready_made(function: Any) -> bool:
    """Return whether ``function`` is one of the built-in map functions in this module."""
    is_plain = any(function is known for known in (words, lower_words, lines))
    return is_plain or isinstance(function, _ConfiguredMap)


def _exact_number(value: Any) -> Any:
    """Convert a number of any type to an int or float if that is lossless, or else return it as is.

    Fractions, and Decimals with decimal places, keep their type so that their sums are exact too.

    Raises:
        TypeError, ValueError: the value is not a real number.
    """
    # Both modules are imported lazily, because most numbers are strings, ints or floats.
    from decimal import Decimal
    from numbers import Rational, Real

    if isinstance(value, Decimal):
        return int(value) if value.as_tuple().exponent == 0 else value
    # operator.index() would return the number behind the mask.
    if _is_masked(value):
        raise ValueError("a masked element is not a number")
    numpy_kind = getattr(getattr(value, "dtype", None), "kind", None)
    if numpy_kind in ("c", "m", "M"):
        raise TypeError("complex numbers and times are not real numbers")
    if numpy_kind == "b" or not hasattr(value, "__float__"):
        return int(value)
    try:
        return operator.index(value)
    except TypeError:
        if isinstance(value, Rational):
            return value
    number = float(value)
    is_rounded = isinstance(value, Real) and value != number and not math.isnan(number)
    return value if is_rounded else number


def _not_text_error(name: str, record: Any) -> TypeError:
    return TypeError(
        f"maps.{name} takes lines of text, not values of type {type(record).__name__}; for a "
        "column of a table write maps.fields('city')"
    )


def _format_names(names: Mapping[Any, Any]) -> str:
    quoted = [repr(name) for _, name in zip(range(8), names, strict=False)]
    return ", ".join([*quoted, *(["…"] if len(names) > len(quoted) else [])]) or "none"
