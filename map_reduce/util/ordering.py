"""Define one total order of keys and values, based on Python's ``<``.

Different processes must always sort the same values in the same way, whatever their first order.
Python's ``<`` ensures that for texts and for numbers; these rules add the rest::

    None          comes before everything else, also inside tuples and lists; pandas' NA is next
    NaN           comes after all other numbers, also inside tuples and lists; all NaNs are equal.
                  NaT (numpy, pandas) comes after all other times
    sets          cannot be sorted: ``<`` means "is part of", which leaves most sets unordered
    mixed types   cannot be sorted, except for those that Python compares, such as int and float

Values that cannot be compared raise an :class:`IncomparableError` with both of them. Objects of
classes that define ``<`` are compared by it; the class must define a total order. If neither of two
objects is smaller, they keep their first order.

There are three ways to sort in this order, and values are sorted by the fastest one that is right
for all of them:

1. as they are, by C code, if Python's own order is the same;
2. by :func:`rank`, if they are numbers, texts, times, ``None``, and tuples and lists of these. It
   returns another value for each, which C code compares in this order;
3. by :class:`Ranked`, which calls :func:`less` for each comparison, and is about twenty times
   slower. It also finds the two values that cannot be compared, after another way has failed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from itertools import chain
from numbers import Real
from operator import ne
from typing import Any, TypeVar

from map_reduce.errors import shown
from map_reduce.util.native import kinds_of

Key = Callable[[Any], Any]
Result = TypeVar("Result")

PLAIN = frozenset((str, bytes, int, bool))
"""Types whose values have a total order without exceptions."""

_NUMBERS = frozenset((int, bool, float))
_SCALARS = PLAIN | {float, date, datetime}
"""Exact types that Python's ``<`` compares in this order inside tuples, except for NaN."""

_SPECIALLY_ORDERED = (type(None), Real, Decimal, tuple, list, set, frozenset)
"""Types whose ``<`` is not this order, at least for some of their values."""

_LIBRARIES = frozenset(("numpy", "pandas"))
"""Libraries with missing values that are no numbers and are unequal to themselves."""

DEPTH_MAX = 10_000
"""Greatest depth of nested tuples or lists. A deeper one probably contains itself."""

_RANKED = frozenset(("datetime64", "timedelta64", "Timestamp", "Timedelta", "NaTType", "NAType"))
"""Types of these libraries, besides their numbers, that have a :func:`rank`."""

_END, _NONE, _NA, _VALUE, _NAT, _NAN = range(6)
"""The parts of ranks, in their order."""


class IncomparableError(TypeError):
    """Two values that cannot be ordered.

    Attributes:
        values: the two values.
        parts: the parts that cannot be ordered: the values themselves, or elements of tuples.
    """

    def __init__(self, values: tuple[Any, Any], parts: tuple[Any, Any]) -> None:
        super().__init__(values, parts)
        self.values = values
        self.parts = parts

    def __str__(self) -> str:
        one, other = map(shown, self.values)
        return f"{one} and {other} cannot be compared: {self.reason}"

    @property
    def reason(self) -> str:
        """The reason, as a clause."""
        one, other = (type(part).__name__ for part in self.parts)
        if one == other:
            return f"values of type {one} have no order"
        return f"{'they are' if self.parts is self.values else 'they contain'} {one} and {other}"


class Ranked:
    """A value that is compared in this order."""

    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value

    def __lt__(self, other: Ranked) -> bool:
        return less(self.value, other.value)


def less(one: Any, other: Any) -> bool:
    """Whether ``one`` comes before ``other``.

    Raises:
        IncomparableError: the values cannot be ordered.
        RecursionError: a value contains itself.
    """
    if not _are_same_sequence_type(one, other):
        return _is_less(one, other)
    # For each level, from the outermost on, the elements that are still to be compared, and the
    # difference in length, which decides if all elements are equal. A recursion would fail for deep
    # keys.
    levels: list[tuple[Iterator[tuple[Any, Any]], int]] = [(iter(((one, other),)), 0)]
    try:
        while levels:
            pairs, otherwise = levels[-1]
            for left, right in pairs:
                if _are_same_sequence_type(left, right):
                    if len(levels) > DEPTH_MAX:
                        raise _too_deep()
                    levels.append((zip(left, right, strict=False), len(left) - len(right)))
                    break
                try:
                    if _is_less(left, right):
                        return True
                    if _is_less(right, left):
                        return False
                except IncomparableError:
                    if not _are_equal(left, right):  # as in Python, equal elements need no order
                        raise
            else:
                levels.pop()
                if otherwise:
                    return otherwise < 0
    except IncomparableError as error:
        from map_reduce.util.mirror_images import as_given  # late: only this error needs it

        parts = as_given(error.parts[0]), as_given(error.parts[1])
        raise IncomparableError((as_given(one), as_given(other)), parts) from error
    return False


def _are_equal(one: Any, other: Any) -> bool:
    return not _is_of_library(type(one)) and bool(one == other)  # type: ignore[arg-type]


def _is_less(one: Any, other: Any) -> bool:
    """Compare two values that are not both tuples or both lists."""
    if one is None or is_missing(other):
        return one is None and other is not None
    if is_missing(one):
        return True
    if isinstance(one, frozenset | set) or isinstance(other, frozenset | set):
        raise _incomparable(one, other)
    if _is_number(one) and _is_number(other) and (is_nan(one) or is_nan(other)):
        return not is_nan(one) and is_nan(other)
    try:
        return bool(one < other) or (is_nan(other) and not is_nan(one))
    except IncomparableError:
        raise  # one of them is a wrapper, which has named the values themselves
    except TypeError as error:
        raise _incomparable(one, other) from error
    except ValueError as error:
        if _is_of_library(type(one)):  # type: ignore[arg-type]  # arrays give no single answer
            raise _incomparable(one, other) from error
        raise


def is_missing(value: Any) -> bool:
    """Whether the value is None, or the NA of pandas, which means a missing value of any type."""
    kind: Any = type(value)
    return value is None or (kind.__name__ == "NAType" and _is_of_library(kind))


def is_nan(value: Any) -> bool:
    """Whether the value is a NaN of any number type, or a NaT."""
    if isinstance(value, Decimal):
        return value.is_nan()
    if isinstance(value, Real):
        return bool(value != value)
    if not _is_of_library(type(value)):  # type: ignore[arg-type]  # types are hashable
        return False
    differs: Any = value != value
    return type(differs).__name__ in ("bool", "bool_") and bool(differs)  # no array, and not NA


def rank(value: Any) -> Any:
    """Return a value that compares with other values' ranks as the values do in this order.

    The rank is a flat tuple of the parts of ``value``, whatever their depth: ``_VALUE`` and a
    value, ``_NONE``, or the end of a tuple or list. So the time to compare nested values grows only
    with their size.

    Raises:
        TypeError: values of this type have no rank.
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
            elif kind is tuple or _is_a(tuple, part):
                ranks += (_VALUE, ())
                levels.append(iter(part))
                break
            elif kind is list or _is_a(list, part):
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
            raise _too_deep()


def _rank_scalar(value: Any) -> tuple[Any, ...]:
    if is_missing(value):
        return (_NONE if value is None else _NA,)
    kind: Any = type(value)
    if not _has_ranks(kind):
        raise TypeError(f"values of type {kind.__name__} cannot be ranked")
    if is_nan(value):
        return (_VALUE, math.inf, _NAN) if _is_number(value) else (_NAT,)
    return _VALUE, value


def _too_deep() -> RecursionError:
    return RecursionError(f"a tuple or list is nested more than {DEPTH_MAX:,} deep")


@lru_cache(maxsize=1024)
def _has_ranks(kind: Any) -> bool:
    """Whether a type can have ranks; for tuples and lists it depends on their elements."""
    if issubclass(kind, Real | Decimal | type(None)):
        return True
    if issubclass(kind, str | bytes | tuple | list):
        return kind.__lt__ in (str.__lt__, bytes.__lt__, tuple.__lt__, list.__lt__)
    return kind.__module__ == "datetime" or (_is_of_library(kind) and kind.__name__ in _RANKED)


@lru_cache(maxsize=1024)
def _is_of_library(kind: Any) -> bool:
    return str(kind.__module__).partition(".")[0] in _LIBRARIES


def choose_sort_key(values: Sequence[Any], scalars: frozenset[type] = _SCALARS) -> Key | None:
    """Return the key function to sort ``values``; None if Python's ``<`` already has this order for
    them, or raises TypeError. Tuples need a key function if an element's type is not in
    ``scalars``."""
    kinds = kinds_of(values)
    if kinds <= _NUMBERS:
        return rank if float in kinds and any(map(ne, values, values)) else None
    if len(kinds) > 1:
        return _ranks_of_kinds(kinds)
    [kind] = kinds
    if kind is tuple:
        inside = list(chain.from_iterable(values))
        kinds_inside = kinds_of(inside)
        if kinds_inside <= scalars:
            return rank if float in kinds_inside and any(map(ne, inside, inside)) else None
        return _ranks_of_kinds(kinds_inside)
    if issubclass(kind, _SPECIALLY_ORDERED) or _is_of_library(kind):  # type: ignore[arg-type]
        return _ranks_of_kinds(kinds)
    return None


def _ranks_of_kinds(kinds: set[type]) -> Key:
    return rank if all(map(_has_ranks, kinds)) else Ranked


def in_order(
    values: Iterable[Any], key: Key | None = None, *, descending: bool = False
) -> list[Any]:
    """Return ``values`` sorted in this order, or sorted by the results of ``key``.

    Equal values keep their order, also with ``descending``.

    Raises:
        IncomparableError: two of the values cannot be ordered.
        Exception: any exception that ``key``, or a class's own ``<``, raises.
    """
    values = list(values)
    if key is None:
        return _in_order(values, descending)
    ranks = [key(value) for value in values]  # map() would take a StopIteration for the end

    def order(ranked: Key | None) -> list[int]:
        by = ranks if ranked is None else list(map(ranked, ranks))
        return sorted(range(len(by)), key=by.__getitem__, reverse=descending)

    return [values[at] for at in call_with_sort_key(order, ranks)]


def _in_order(values: list[Any], descending: bool) -> list[Any]:
    nones: list[None] = []
    if type(None) in kinds_of(values):  # sorting is faster without them
        present = [value for value in values if value is not None]
        nones = [None] * (len(values) - len(present))
        values = present
    ordered = call_with_sort_key(
        lambda ranked: sorted(values, key=ranked, reverse=descending), values
    )
    return ordered + nones if descending else nones + ordered


def call_with_sort_key(compare: Callable[[Key | None], Result], values: Sequence[Any]) -> Result:
    """Return the result of ``compare``, which gets the key function to compare ``values`` with.

    Raises:
        IncomparableError: two of the values cannot be ordered.
        Exception: any exception that a class's own ``<`` raises.
    """
    ranked = choose_sort_key(values)
    if ranked is not Ranked:
        try:
            return compare(ranked)
        except TypeError:
            pass  # Ranked finds the two values
    return compare(Ranked)


def _incomparable(one: Any, other: Any) -> IncomparableError:
    both = (one, other)
    return IncomparableError(both, both)


def _are_same_sequence_type(one: Any, other: Any) -> bool:
    """Whether both are tuples, or both lists, and so are compared element by element."""
    return (_is_a(tuple, one) and _is_a(tuple, other)) or (_is_a(list, one) and _is_a(list, other))


def _is_a(kind: type, value: Any) -> bool:
    return isinstance(value, kind) and type(value).__lt__ is kind.__lt__  # type: ignore[operator]


def _is_number(value: Any) -> bool:
    return isinstance(value, Real | Decimal)
