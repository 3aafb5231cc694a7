"""Proves that a fold is associative, so that each map task can fold its own values.

The proof has two parts. The script recognises the function as ``+``, ``|``, ``min`` or ``max``.
These are associative only for some values: small NumPy integers overflow, a ``Counter`` drops
negative counts, NaN has no order, and a class can define anything. So the combiner also checks its
values, and leaves all others to the sequential fold in the reduce task.
"""

from __future__ import annotations

import builtins
import functools
import operator
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from types import FunctionType
from typing import Any

from map_reduce.analysis import bytecode
from map_reduce.plan.plan import PlanFunction
from map_reduce.reducers.ready_made import MultiValueResult
from map_reduce.util.native import kinds_of

_OPERATIONS: dict[str, tuple[Callable[[Any, Any], Any], ...]] = {
    "add": (operator.add, lambda a, b: a + b, lambda a, b: b + a),
    "or": (operator.or_, lambda a, b: a | b, lambda a, b: b | a),
    "min": (min, lambda a, b: min(a, b), lambda a, b: min(b, a)),
    "max": (max, lambda a, b: max(a, b), lambda a, b: max(b, a)),
}
"""For each operation, its built-in function and the equivalent lambdas."""

_INTS = frozenset((int, bool))
_REALS = _INTS | {float, Decimal, Fraction}
_NUMBERS = _REALS | {complex}
_ADDABLE = frozenset((str, bytes, list, tuple, timedelta))
_ORDERED = frozenset((str, bytes, date, datetime, time, timedelta))
_SETS = frozenset((set, frozenset))


def find_operation(function: Any) -> str | None:
    """Return the name of the operation that a function applies to its two arguments, if known."""
    for name, (builtin, *lambdas) in _OPERATIONS.items():
        if function is builtin or any(_is_equivalent(function, known) for known in lambdas):
            return name
    return None


def _is_equivalent(function: Any, known: Any) -> bool:
    if type(function) is not FunctionType:
        return False
    # A script can define its own ``max``, or import NumPy's.
    return bytecode.is_same_function(function.__code__, known.__code__) and all(
        function.__globals__.get(name, builtin := getattr(builtins, name)) is builtin
        for name in known.__code__.co_names
    )


class FoldIfAssociative(PlanFunction, frozen=True):
    """A combiner that folds a key's values only if a known operation is associative for them.

    These operations modify no argument, so the values need no copies.

    Attributes:
        operation: the result of :func:`find_operation` for ``function``.
        initial: as in ``FoldValues``. It is not folded here, but its type must fit the values.
    """

    function: Callable[[Any, Any], Any]
    operation: str
    initial: tuple[Any, ...]

    def __call__(self, key: Any, values: list[Any]) -> Any:
        if _CHECKS[self.operation]([*self.initial, *values] if self.initial else values):
            return functools.reduce(self.function, values)
        return MultiValueResult(values)


def _can_regroup_sum(values: list[Any]) -> bool:
    """Return whether the grouping of a sum affects at most its rounding."""
    kinds = kinds_of(values)
    if kinds <= _NUMBERS or (len(kinds) == 1 and kinds <= _ADDABLE):
        return True
    if kinds == {Counter}:
        return all(min(counts.values(), default=0) >= 0 for counts in values)
    dtypes = _list_numpy_dtypes(values, _NUMBERS)
    return bool(dtypes) and all(
        dtype.kind in "iufc" and dtype.itemsize >= (8 if dtype.kind in "iu" else 4)
        for dtype in dtypes
    )


def _can_regroup_union(values: list[Any]) -> bool:
    kinds = kinds_of(values)
    if kinds <= _INTS or kinds <= _SETS or kinds == {dict}:
        return True
    if kinds == {Counter}:
        return _can_regroup_sum(values)
    dtypes = _list_numpy_dtypes(values, _INTS)
    return bool(dtypes) and all(dtype.kind in "biu" for dtype in dtypes)


def _has_total_order(values: list[Any]) -> bool:
    kinds = kinds_of(values)
    if kinds <= _INTS or (len(kinds) == 1 and kinds <= _ORDERED):
        return True
    if kinds == {tuple}:
        columns = zip(*values, strict=True)
        return len({*map(len, values)}) == 1 and all(map(_has_total_order, map(list, columns)))
    numpy = sys.modules.get("numpy")
    scalars = (numpy.integer, numpy.floating) if numpy else ()
    are_real = all(kind in _REALS or issubclass(kind, scalars) for kind in kinds)
    return are_real and not any(map(operator.ne, values, values))


def _list_numpy_dtypes(values: Sequence[Any], ignored: frozenset[type]) -> set[Any]:
    """Return the values' dtypes, or an empty set unless all values are NumPy's or ``ignored``."""
    numpy = sys.modules.get("numpy")
    kinds = kinds_of(values) - ignored
    if not numpy or not all(k is numpy.ndarray or issubclass(k, numpy.generic) for k in kinds):
        return set()
    return {value.dtype for value in values if type(value) in kinds}


_CHECKS = {
    "add": _can_regroup_sum,
    "or": _can_regroup_union,
    "min": _has_total_order,
    "max": _has_total_order,
}
