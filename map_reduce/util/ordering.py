"""Defines a total order for keys and values, based on Python's ``<``.

All processes must sort the same values in the same way, whatever their initial order. Python's
``<`` guarantees this for strings and for numbers. These rules cover the other cases::

    None          sorts before everything else, even inside tuples and lists; pandas' NA and
                  NumPy's masked elements are next
    NaN           sorts after all other numbers, even inside tuples and lists; all NaNs are equal.
                  NaT (NumPy, pandas) sorts after all other times
    sets          cannot be sorted: ``<`` means "is a subset of", which is only a partial order
    mixed types   cannot be sorted, unless Python can compare them, as with int and float

Comparing incomparable values raises an :class:`IncomparableError` that contains both values.
Instances of a class that defines ``<`` are compared with that operator, which must be a total
order. Sorting is stable.

There are three ways to sort in this order. Each sort uses the fastest one that is correct for all
of its values:

1. Without a key function, entirely in C, if Python's own order is the same.
2. By :func:`rank`, for numbers, strings, times, ``None``, and tuples and lists of these. It maps
   each value to a tuple that C code compares in this order.
3. By :class:`Ranked`, which calls :func:`less` for each comparison and is about twenty times
   slower. It is also used to identify the two incomparable values after a faster way has failed.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from itertools import chain
from numbers import Real
from operator import itemgetter, ne
from typing import Any, TypeVar

from map_reduce.errors import shown
from map_reduce.util.native import compiled, kinds_of

Key = Callable[[Any], Any]
Result = TypeVar("Result")

PLAIN = frozenset((str, bytes, int, bool))
"""Types whose values are totally ordered by ``<``, with no special cases such as NaN."""

_NUMBERS = frozenset((int, bool, float))
_SCALARS = PLAIN | {float, date, datetime}
"""Exact types that Python's ``<`` orders correctly inside tuples, apart from NaN."""

_SPECIALLY_ORDERED = (type(None), Real, Decimal, tuple, list, set, frozenset)
"""Types for which Python's ``<`` differs from this module's order for at least some values."""

_LIBRARIES = frozenset(("numpy", "pandas"))
"""Libraries with non-numeric missing values, such as NaT, that are not equal to themselves."""

NAIVE_AND_AWARE = "naive and timezone-aware datetimes are mixed"
"""The reason in all errors about datetimes of which only some have a time zone."""

TIME_ZONE_HINT = (
    "give the naive datetimes their time zone, for example with value.replace(tzinfo=timezone.utc)"
)

DEPTH_MAX = 10_000
"""Maximum nesting depth of tuples and lists. A deeper value probably contains itself."""

_RANKED = frozenset(("datetime64", "timedelta64", "Timestamp", "Timedelta", "NaTType", "NAType"))
"""Names of the non-numeric NumPy and pandas types that :func:`rank` supports."""

_END, _NONE, _NA, _VALUE, _NAT, _NAN = range(6)
"""The tags in the tuples that :func:`rank` returns, in ascending sort order."""


class IncomparableError(TypeError):
    """Raised when two values cannot be ordered.

    Attributes:
        values: the two values.
        parts: the incomparable parts, which are either the values themselves or elements of them.
    """

    def __init__(self, values: tuple[Any, Any], parts: tuple[Any, Any]) -> None:
        super().__init__(values, parts)
        self.values = values
        self.parts = parts

    def __str__(self) -> str:
        one, other = map(shown, self.values)
        text = f"{one} and {other} cannot be compared: {self.reason}"
        return f"{text}; {self.hint}" if self.hint else text

    @property
    def hint(self) -> str:
        """A clause that says how to make the values comparable, or "" if the fix is unknown."""
        return TIME_ZONE_HINT if self.reason == NAIVE_AND_AWARE else ""

    @property
    def reason(self) -> str:
        """A clause that explains why the values cannot be compared."""
        are_datetimes = all(isinstance(part, datetime) for part in self.parts)
        if are_datetimes and sum(part.tzinfo is None for part in self.parts) == 1:
            return NAIVE_AND_AWARE
        one, other = (type(part).__name__ for part in self.parts)
        if one == other:
            return f"values of type {one} have no order"
        return f"{'they are' if self.parts is self.values else 'they contain'} {one} and {other}"


class Ranked:
    """A sort key wrapper that compares values with :func:`less`."""

    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value

    def __lt__(self, other: Ranked) -> bool:
        return less(self.value, other.value)


def less(one: Any, other: Any) -> bool:
    """Return whether ``one`` sorts before ``other`` in this module's total order.

    Raises:
        IncomparableError: the values cannot be ordered.
        RecursionError: a value contains itself.
    """
    if not _are_same_sequence_type(one, other):
        return _is_less(one, other)
    # Use an explicit stack, because recursion would fail on deeply nested keys. Each level holds
    # the element pairs that remain to be compared, and the difference in length, which breaks the
    # tie if all elements are equal.
    levels: list[tuple[Iterator[tuple[Any, Any]], int]] = [(iter(((one, other),)), 0)]
    try:
        while levels:
            pairs, length_difference = levels[-1]
            for left, right in pairs:
                if _are_same_sequence_type(left, right):
                    if len(levels) > DEPTH_MAX:
                        raise _make_nesting_error()
                    levels.append((zip(left, right, strict=False), len(left) - len(right)))
                    break
                try:
                    if _is_less(left, right):
                        return True
                    if _is_less(right, left):
                        return False
                except IncomparableError:
                    # As in Python's own comparisons, equal elements do not have to be orderable.
                    if not _are_equal(left, right):
                        raise
            else:
                levels.pop()
                if length_difference:
                    return length_difference < 0
    except IncomparableError as error:
        # Imported lazily, because only this error path needs it.
        from map_reduce.util.mirror_images import unmirror_key

        parts = unmirror_key(error.parts[0]), unmirror_key(error.parts[1])
        raise IncomparableError((unmirror_key(one), unmirror_key(other)), parts) from error
    return False


def _are_equal(one: Any, other: Any) -> bool:
    return not _is_numpy_or_pandas(type(one)) and bool(one == other)  # type: ignore[arg-type]


def _is_less(one: Any, other: Any) -> bool:
    """Return whether ``one`` sorts before ``other``, for anything but two tuples or two lists."""
    if one is None or is_missing(other):
        return one is None and other is not None
    if is_missing(one):
        return True
    if isinstance(one, frozenset | set) or isinstance(other, frozenset | set):
        raise _make_incomparable_error(one, other)
    if _is_number(one) and _is_number(other) and (is_nan(one) or is_nan(other)):
        return not is_nan(one) and is_nan(other)
    try:
        return bool(one < other) or (is_nan(other) and not is_nan(one))
    except IncomparableError:
        # One operand is a wrapper, and its error already refers to the unwrapped values.
        raise
    except TypeError as error:
        raise _make_incomparable_error(one, other) from error
    except ValueError as error:
        # Comparing arrays gives an array, whose truth value is ambiguous.
        if _is_numpy_or_pandas(type(one)):  # type: ignore[arg-type]
            raise _make_incomparable_error(one, other) from error
        raise


def is_missing(value: Any) -> bool:
    """Return whether a value is None, ``pandas.NA`` or masked, which can replace any type."""
    kind: Any = type(value)
    if not _is_numpy_or_pandas(kind):
        return value is None
    return kind.__name__ == "NAType" or is_masked(value)


def is_masked_array(kind: type) -> bool:
    """Return whether a class is a NumPy masked array, which includes ``numpy.ma.masked``."""
    return issubclass(kind, getattr(sys.modules.get("numpy.ma"), "MaskedArray", ()))


def is_masked(value: Any) -> bool:
    """Return whether a value is a single masked element, such as ``numpy.ma.masked``."""
    return is_masked_array(type(value)) and not value.ndim and value.tolist() is None


def is_nan(value: Any) -> bool:
    """Return whether a value is a NaN of any numeric type, or a NaT."""
    if isinstance(value, Decimal):
        return value.is_nan()
    if isinstance(value, Real):
        return bool(value != value)
    if not _is_numpy_or_pandas(type(value)):  # type: ignore[arg-type]  # types are hashable
        return False
    differs: Any = value != value
    # For arrays and pandas.NA, the comparison does not return a bool.
    return type(differs).__name__ in ("bool", "bool_") and bool(differs)


def rank(value: Any) -> Any:
    """Return a sort key for ``value`` that Python's ``<`` compares in this module's total order.

    The key is a flat tuple, however deeply ``value`` is nested. Each part of the value contributes
    ``_VALUE`` and the part itself, or a tag such as ``_NONE``, and ``_END`` closes a tuple or list.
    The time to compare nested values is therefore linear in their size.

    Raises:
        TypeError: the value's type is not supported.
        RecursionError: the value contains itself.
    """
    if type(value) in PLAIN:
        return _VALUE, value
    ranks: list[Any] = []
    levels = [iter((value,))]
    while True:
        for part in levels[-1]:
            kind = type(part)
            if kind in PLAIN:
                ranks += (_VALUE, part)
            elif kind is tuple or _inherits_comparison(tuple, part):
                ranks += (_VALUE, ())
                levels.append(iter(part))
                break
            elif kind is list or _inherits_comparison(list, part):
                ranks += (_VALUE, [])
                levels.append(iter(part))
                break
            else:
                ranks += _rank_scalar(part)
        else:
            levels.pop()
            if not levels:
                return tuple(ranks)
            ranks.append(_END)
        if len(levels) > DEPTH_MAX:
            raise _make_nesting_error()


def _rank_scalar(value: Any) -> tuple[Any, ...]:
    if is_missing(value):
        return (_NONE if value is None else _NA,)
    kind: Any = type(value)
    if not _is_rankable_type(kind):
        raise TypeError(f"values of type {kind.__name__} cannot be ranked")
    if is_nan(value):
        return (_VALUE, math.inf, _NAN) if _is_number(value) else (_NAT,)
    return _VALUE, value


def _make_nesting_error() -> RecursionError:
    return RecursionError(f"a tuple or list is nested more than {DEPTH_MAX:,} deep")


@lru_cache(maxsize=1024)
def _is_rankable_type(kind: Any) -> bool:
    """Return whether :func:`rank` supports a type. Elements of tuples and lists are not checked."""
    if issubclass(kind, Real | Decimal | type(None)):
        return True
    if issubclass(kind, str | bytes | tuple | list):
        return kind.__lt__ in (str.__lt__, bytes.__lt__, tuple.__lt__, list.__lt__)
    return kind.__module__ == "datetime" or (_is_numpy_or_pandas(kind) and kind.__name__ in _RANKED)


@lru_cache(maxsize=1024)
def _is_numpy_or_pandas(kind: Any) -> bool:
    return str(kind.__module__).partition(".")[0] in _LIBRARIES


def choose_sort_key(values: Sequence[Any], scalars: frozenset[type] = _SCALARS) -> Key | None:
    """Return the fastest key function that sorts ``values`` correctly, or None if none is needed.

    None means that Python's ``<`` either gives the right order or raises TypeError. Tuples need a
    key function if the type of any element is not in ``scalars``.
    """
    if compiled and compiled.are_uniform_tuples(values):
        # The other tuples have the same types as the first, and contain no NaN.
        values = values[:1]
    kinds = kinds_of(values)
    if kinds <= _NUMBERS:
        return rank if float in kinds and any(map(ne, values, values)) else None
    if len(kinds) > 1:
        return _sort_key_for_types(kinds)
    [kind] = kinds
    if kind is tuple:
        inside = list(chain.from_iterable(values))
        kinds_inside = kinds_of(inside)
        if kinds_inside <= scalars:
            return rank if float in kinds_inside and any(map(ne, inside, inside)) else None
        return _sort_key_for_types(kinds_inside)
    if kind is Decimal:
        return rank if any(map(Decimal.is_nan, values)) else None
    if kind.__module__ == "numpy" and issubclass(kind, Real):
        return rank if any(map(ne, values, values)) else None
    if issubclass(kind, _SPECIALLY_ORDERED) or _is_numpy_or_pandas(kind):  # type: ignore[arg-type]
        return _sort_key_for_types(kinds)
    return None


def _sort_key_for_types(kinds: set[type]) -> Key:
    return rank if all(map(_is_rankable_type, kinds)) else Ranked


def in_order(
    values: Iterable[Any], key: Key | None = None, *, descending: bool = False
) -> list[Any]:
    """Return ``values`` sorted in this module's total order, optionally by a ``key`` function.

    The sort is stable, even with ``descending``.

    Raises:
        IncomparableError: two of the values cannot be ordered.
        Exception: any exception raised by ``key`` or by a class's own ``<``.
    """
    values = list(values)
    if key is None:
        return _sort_values(values, descending)
    # Avoid map(), which would mistake a StopIteration raised by `key` for the end of the values.
    ranks = [key(value) for value in values]

    def order(ranked: Key | None) -> list[int]:
        by = ranks if ranked is None else list(map(ranked, ranks))
        return sorted(range(len(by)), key=by.__getitem__, reverse=descending)

    return [values[at] for at in call_with_sort_key(order, ranks)]


def _sort_values(values: list[Any], descending: bool) -> list[Any]:
    if compiled and not descending and compiled.sort_tuples(values):
        return values
    nones: list[None] = []
    # Sorting is faster without the None values, so set them aside.
    if type(None) in kinds_of(values):
        present = [value for value in values if value is not None]
        nones = [None] * (len(values) - len(present))
        values = present
    ordered = call_with_sort_key(
        lambda ranked: sorted(values, key=ranked, reverse=descending), values
    )
    return ordered + nones if descending else nones + ordered


def call_with_sort_key(compare: Callable[[Key | None], Result], values: Sequence[Any]) -> Result:
    """Call ``compare`` with the right key function for ``values``, and return its result.

    Raises:
        IncomparableError: two of the values cannot be ordered.
        Exception: any exception raised by a class's own ``<``.
    """
    ranked = choose_sort_key(values)
    if ranked is not Ranked:
        try:
            return compare(ranked)
        except TypeError:
            # Retry with Ranked, whose error identifies the two incomparable values.
            pass
    return compare(Ranked)


def _make_incomparable_error(one: Any, other: Any) -> IncomparableError:
    both = (one, other)
    return IncomparableError(both, both)


def _are_same_sequence_type(one: Any, other: Any) -> bool:
    """Return whether both values are tuples or both are lists, which compare element-wise."""
    return (_inherits_comparison(tuple, one) and _inherits_comparison(tuple, other)) or (
        _inherits_comparison(list, one) and _inherits_comparison(list, other)
    )


def _inherits_comparison(kind: type, value: Any) -> bool:
    return isinstance(value, kind) and type(value).__lt__ is kind.__lt__  # type: ignore[operator]


def _is_number(value: Any) -> bool:
    return isinstance(value, Real | Decimal)


def select_top_k(pairs: list[tuple[Any, Any]], count: int, reverse: bool) -> list[tuple[Any, Any]]:
    """Return the first ``count`` (key, item) pairs of a stable sort. Raises IncomparableError."""
    return in_order(pairs, itemgetter(0), descending=reverse)[:count]
