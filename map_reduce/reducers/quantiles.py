"""Implements the median and quantile reducers.

An exact quantile needs all values, so there is no combiner. The reducer sorts a copy of its list,
on disk if the list is disk-backed, and then reads one or two values from it.

Pickled jobs refer to :func:`quantile` in this module by name.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from decimal import Decimal
from numbers import Rational, Real
from operator import ne
from typing import Any

from map_reduce.errors import FunctionError, shown
from map_reduce.reducers.batching import as_list
from map_reduce.reducers.number_types import (
    NOT_ADDABLE,
    is_narrow_float,
    python_number,
    without_masked,
)
from map_reduce.reducers.ready_made import Reducer, format_key_suffix
from map_reduce.util.ordering import is_missing, is_nan, less

_NUMBERS = frozenset((int, bool, float))

_HINT = "is not a number; filter it out, or convert it to a number first"


class Quantile(Reducer):
    """The value below which the fraction ``q`` of a key's values lies. See :func:`quantile`."""

    combines = False

    def __init__(self, name: str, q: Any) -> None:
        super().__init__(name)
        self.q = q
        # Use the number as the user wrote it: 0.95 means exactly 19/20, not the nearest float.
        written: Any = q if isinstance(q, Rational) else Decimal(str(q))
        self._ratio: tuple[int, int] = python_number(written).as_integer_ratio()

    def __repr__(self) -> str:
        return f"reducers.quantile({self.q})"

    def __reduce__(self) -> Any:
        return quantile, (self.q,)

    def __call__(self, key: object, values: Iterable[Any]) -> Any:
        return self.compute_from_sorted(key, self.sort(key, as_list(values)))

    def sort(self, key: Any, values: list[Any]) -> list[Any]:
        """Return a sorted copy of the values, or a list of just the first NaN if there is one.

        Masked elements are omitted. If there are no other values, the list has just the first.

        Raises:
            TypeError: a value is None, a string or a collection, or two values cannot be compared.
        """
        kinds = set(map(type, values))
        examples = []
        if not kinds <= _NUMBERS:
            present = without_masked(values, kinds)
            if not present:
                return [values[0]]
            values = present
            examples = list(dict(zip(map(type, values), values, strict=True)).values())
        for value in examples:
            if is_missing(value) or isinstance(value, NOT_ADDABLE):
                raise self.wrong(key, value, _HINT)
        if examples or (float in kinds and any(map(ne, values, values))):
            for value in filter(is_nan, values):
                return [value]
        has_numpy = any(kind.__module__ == "numpy" for kind in kinds)
        ordered = values.copy()
        try:
            # Compare one value of each type first, because less() raises an error that shows both
            # values.
            for value in examples[1:]:
                less(python_number(examples[0]), python_number(value))
            ordered.sort(key=python_number if has_numpy else None)
        # Comparing arrays raises ValueError instead of TypeError.
        except (TypeError, ValueError) as error:
            raise TypeError(
                f"{self!r}: the values{format_key_suffix(key)}, such as {shown(values[0])}, "
                "cannot be "
                f"sorted: {error}"
            ) from error
        return ordered

    def compute_from_sorted(self, key: Any, ordered: list[Any]) -> Any:
        """Return the quantile of a list that :meth:`sort` has returned.

        Raises:
            TypeError: the two nearest values cannot be interpolated.
            ValueError: there are no values.
        """
        if not ordered:
            raise ValueError(f"{self!r}: key {shown(key)} has no values")
        last = len(ordered) - 1
        part, whole = self._ratio
        position = last * part
        if isinstance(python_number(ordered[position // whole]), int | float):
            # Compute the position in floating point, so that it is rounded as in NumPy.
            position, whole = (last * (part / whole)).as_integer_ratio()
        index, part = divmod(position, whole)
        if not part:
            return ordered[index]
        low, high = ordered[index], ordered[index + 1]
        try:
            if self._ratio == (1, 2):
                between = _midpoint(python_number(low), python_number(high))
            else:
                between = _interpolate(python_number(low), python_number(high), part, whole)
        except (TypeError, ArithmeticError) as error:
            raise self.wrong(key, high, f"cannot be averaged with {shown(low)}: {error}") from error
        return type(low)(between) if is_narrow_float(low) and type(low) is type(high) else between


def _midpoint(low: Any, high: Any) -> Any:
    try:
        return (low + high) / 2
    except TypeError:
        # Dates and timestamps can be subtracted, but not added.
        return low + (high - low) / 2


def _interpolate(low: Any, high: Any, part: int, whole: int) -> Any:
    """Return the value that lies ``part / whole`` of the way from ``low`` to ``high``."""
    fraction = part / whole
    if isinstance(low, int | float) and isinstance(high, int | float):
        distance = high - low
        if not math.isfinite(distance):
            return low * (1 - fraction) + high * fraction
        # Start from the nearer value, so that the rounded result stays between the two.
        return low + distance * fraction if fraction < 0.5 else high - distance * (1 - fraction)
    if isinstance(low, Real | Decimal) and type(low).__module__ != "numpy":
        return (low * (whole - part) + high * part) / whole
    return low + (high - low) * fraction


class _Median(Quantile):
    """The median of a key's values: the middle one, or the mean of the middle two.

    This matches ``statistics.median``. The result is NaN if any value is NaN.

    Raises:
        TypeError: a value is None, a string or a collection, or two values cannot be compared.
    """

    __repr__ = Reducer.__repr__
    __reduce__ = Reducer.__reduce__


def quantile(q: float | Rational | Decimal) -> Reducer:
    """Return a reducer that computes the exact quantile ``q`` of a key's values.

    It interpolates linearly between values, as ``numpy.quantile`` does by default. The result is
    NaN if any value is NaN.

    >>> reducers.quantile(0.25)("Rome", [1.0, 2.0, 3.0])
    1.5

    Args:
        q: a number from 0 (the smallest value) to 1 (the largest). 0.5 is the :data:`median`.

    Raises:
        FunctionError: ``q`` is not a number from 0 to 1.
    """
    number: Any = q
    is_number = isinstance(number, Real | Decimal) and not isinstance(q, bool)
    if not is_number or is_nan(number) or not 0 <= number <= 1:
        raise FunctionError(
            f"reducers.quantile({shown(q)}): q must be a number from 0 to 1, such as 0.95 for the "
            "95th percentile"
        )
    return Quantile("quantile", q)


MEDIAN = _Median("median", 0.5)
