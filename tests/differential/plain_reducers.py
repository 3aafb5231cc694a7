"""The built-in reducers as plain functions of a list, written from the manual."""

from __future__ import annotations

import decimal
import math
import statistics
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from typing import Any, Literal, NamedTuple

from plain_steps import group, is_nan


class PlainReducer(NamedTuple):
    """A reducer's source code in a program, and the function that computes the same result.

    Attributes:
        takes: which values are valid. "ranked" values can be compared, and are not NaN.
        needs_order: whether the result depends on the order of the values.
        empty: the aggregate of a group that has no values.
    """

    code: str
    compute: Callable[[list[Any]], Any]
    takes: Literal["anything", "keys", "comparable", "ranked", "numbers"]
    needs_order: bool = False
    empty: int | None = None

    def aggregate(self, values: list[Any]) -> Any:
        present = [value for value in values if value is not None]
        return self.compute(present) if present else self.empty


def unless_nan(compute: Callable[[list[Any]], Any]) -> Callable[[list[Any]], Any]:
    return lambda values: math.nan if any(map(is_nan, values)) else compute(values)


@unless_nan
def total(values: list[Any]) -> Any:
    if any(isinstance(value, float) for value in values):
        return float(sum(map(Fraction, values)))
    return sum(values)


def mean(values: list[Any]) -> Any:
    return total(values) / len(values)


@unless_nan
def upper_quartile(values: list[Any]) -> Any:
    ordered = sorted(values)
    index, quarters = divmod(3 * (len(values) - 1), 4)
    low = ordered[index]
    if not quarters:
        return low
    high = ordered[index + 1]
    # As in NumPy, the interpolation starts at the nearer value, which determines the rounding.
    if quarters == 1:
        return low + (high - low) / 4
    return high - (high - low) * (4 - quarters) / 4


def stdev(values: list[Any]) -> Any:
    """Return the correctly rounded result, which ``statistics`` has only since Python 3.11."""
    if len(values) == 1:
        return None
    if any(map(is_nan, values)):
        return math.nan
    variance = statistics.variance(map(Fraction, values))
    with decimal.localcontext(decimal.Context(prec=100)):
        root = (Decimal(variance.numerator) / variance.denominator).sqrt()
    return +root if isinstance(values[0], Decimal) else float(root)


def distinct(values: list[Any]) -> list[Any]:
    return [value for value, _ in group(values, lambda value: value)]


COUNT = PlainReducer("reducers.count", len, "anything", empty=0)

COMBINING = [
    COUNT,
    PlainReducer("reducers.sum", total, "numbers"),
    PlainReducer("reducers.mean", mean, "numbers"),
    PlainReducer("reducers.stdev", stdev, "numbers"),
    PlainReducer("reducers.min", unless_nan(min), "comparable"),
    PlainReducer("reducers.max", unless_nan(max), "comparable"),
    PlainReducer("reducers.top(3)", lambda values: sorted(values, reverse=True)[:3], "ranked"),
    PlainReducer("reducers.bottom(2)", lambda values: sorted(values)[:2], "ranked"),
    PlainReducer(
        "reducers.top(2, key=lambda value: value > 1)",
        lambda values: sorted(values, key=lambda value: value > 1, reverse=True)[:2],
        "numbers",
        needs_order=True,
    ),
    PlainReducer("reducers.first", lambda values: values[0], "anything", needs_order=True),
    PlainReducer("reducers.last", lambda values: values[-1], "anything", needs_order=True),
    PlainReducer("reducers.distinct", distinct, "keys", needs_order=True),
    PlainReducer("reducers.count_distinct", lambda values: len(distinct(values)), "keys", empty=0),
]
"""The reducers that have a combiner. The C extension condenses a group only if all have one."""

REDUCERS = [
    *COMBINING,
    PlainReducer("reducers.median", unless_nan(statistics.median), "numbers"),
    PlainReducer("reducers.quantile(0.75)", upper_quartile, "numbers"),
    PlainReducer("reducers.collect", list, "anything", needs_order=True),
    PlainReducer("lambda key, values: len(values) % 7", lambda values: len(values) % 7, "anything"),
    PlainReducer(
        "lambda key, values: list(values[1::50])",
        lambda values: values[1::50],
        "anything",
        needs_order=True,
    ),
]
