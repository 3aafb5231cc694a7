"""Implements the standard deviation reducer.

The combiner stores the number of values, their sum, and the sum of their squares. The sums are ints
over a common denominator, so nothing is rounded until the final square root.

Pickled map outputs refer to ``_MomentsPart`` in this module by name.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from decimal import Decimal, getcontext
from itertools import repeat
from numbers import Real
from operator import mul
from typing import Any

from map_reduce.errors import shown
from map_reduce.reducers.batching import in_batches
from map_reduce.reducers.number_types import python_number
from map_reduce.reducers.ready_made import Left, Part, Reducer

FLOAT_BITS = 53

_INTS = frozenset((int, bool))


class _MomentsPart(Part):
    """A partial result for ``stdev``, which holds the tuple from :meth:`_Moments.content`."""


class _Moments:
    """Accumulates the exact sum and sum of squares of some values.

    Attributes:
        count: the number of values.
        sums: for each denominator, the sum of the numerators and the sum of their squares.
        examples: the first value in each category that affects the result: "wrong" (not a real
            number), "infinite" (including NaN), "decimal", and "other" (a float or a fraction).
    """

    def __init__(self, values: Iterable[Any]) -> None:
        self.count = 0
        self.sums: dict[int, tuple[int, int]] = {}
        self.examples: dict[str, Any] = {}
        for batch in in_batches(values):
            self._add_batch(batch)

    def content(self) -> tuple[int, int, int, int, dict[str, Any]]:
        """Return the count, common denominator, sum, sum of squares, and example values."""
        common = math.lcm(*self.sums)
        total = squares = 0
        for denominator, (numerators, their_squares) in self.sums.items():
            factor = common // denominator
            total += numerators * factor
            squares += their_squares * factor * factor
        return self.count, common, total, squares, self.examples

    def _add_batch(self, values: list[Any]) -> None:
        # An earlier partial result usually comes first. Handle it separately, so that the remaining
        # values can use a fast path.
        if type(values[0]) is _MomentsPart:
            self._add_value(values[0])
            values = values[1:]
        kinds = set(map(type, values))
        if kinds <= _INTS:
            self._add_numerators(values, 1)
        elif kinds == {float} and (scaled := _scale_to_ints(values)):
            self.examples.setdefault("other", values[0])
            self._add_numerators(*scaled)
        else:
            for value in values:
                self._add_value(value)

    def _add_value(self, value: Any) -> None:
        if type(value) is _MomentsPart:
            count, denominator, total, squares, examples = value.content
            self.examples = examples | self.examples
            self._add(count, denominator, total, squares)
            return
        if type(value) is Left:
            self._add_batch(value.content)
            return
        number = value if type(value) in (int, float) else python_number(value)
        numerator = 0
        denominator = 1
        if isinstance(number, int):
            numerator = number
        elif isinstance(number, float | Decimal | Real) and hasattr(number, "as_integer_ratio"):
            self.examples.setdefault("decimal" if isinstance(number, Decimal) else "other", value)
            try:
                numerator, denominator = number.as_integer_ratio()
            except (ValueError, OverflowError):
                self.examples.setdefault("infinite", value)
        else:
            self.examples.setdefault("wrong", value)
        self._add(1, denominator, numerator, numerator * numerator)

    def _add_numerators(self, numerators: list[int], denominator: int) -> None:
        squares = sum(map(mul, numerators, numerators))
        self._add(len(numerators), denominator, sum(numerators), squares)

    def _add(self, count: int, denominator: int, total: int, squares: int) -> None:
        self.count += count
        earlier_total, earlier_squares = self.sums.get(denominator, (0, 0))
        self.sums[denominator] = earlier_total + total, earlier_squares + squares


def _scale_to_ints(floats: list[float]) -> tuple[list[int], int] | None:
    """Convert floats exactly to integer numerators and a common denominator.

    Return None if any float is not finite, or if their magnitudes differ too much.
    """
    smallest = min(filter(None, map(abs, floats)), default=1.0)
    shift = max(0, FLOAT_BITS - math.frexp(smallest)[1])
    try:
        return list(map(int, map(math.ldexp, floats, repeat(shift)))), 1 << shift
    except (ValueError, OverflowError):
        return None


def _square_root(numerator: int, denominator: int, scale: int) -> tuple[int, int]:
    """Approximate the square root of a fraction closely enough to round it correctly.

    The result is a (numerator, denominator) pair. It either equals the root, or lies between the
    same two multiples of ``1 / scale``. At any lower precision, both therefore round to the same
    number.
    """
    scaled = numerator * scale * scale
    root = math.isqrt(scaled // denominator)
    is_inexact = root * root * denominator != scaled
    return 2 * root + is_inexact, 2 * scale


def _rounded_root(numerator: int, denominator: int, as_decimal: bool) -> float | Decimal:
    """Return the correctly rounded square root of a fraction."""
    leading_zero_bits = max(0, denominator.bit_length() - numerator.bit_length()) // 2 + 2
    if as_decimal:
        # Each decimal digit holds more than 3 bits, so dividing by 3 gives enough digits.
        digits = getcontext().prec + leading_zero_bits // 3 + 3
        root, scale = _square_root(numerator, denominator, 10**digits)
        return Decimal(root) / Decimal(scale)
    root, scale = _square_root(numerator, denominator, 1 << (FLOAT_BITS + leading_zero_bits + 2))
    try:
        return root / scale
    except OverflowError:
        return math.inf


class _Stdev(Reducer):
    """The sample standard deviation of a key's values (``statistics.stdev``); None for one value.

    The result is computed exactly and rounded once: to a Decimal if there are Decimals, and
    otherwise to a float. It is NaN if any value is NaN or infinite.

    Raises:
        TypeError: a value is not a real number, or Decimals are mixed with floats or fractions.
    """

    def __call__(self, key: object, values: Iterable[Any]) -> Any:
        count, denominator, total, squares, examples = _Moments(values).content()
        if "wrong" in examples:
            what = "is not a real number; filter it out, or convert it to a number first"
            raise self.wrong(key, examples["wrong"], what)
        as_decimal = "decimal" in examples
        if as_decimal and "other" in examples:
            what = f"cannot be added to {shown(examples['decimal'])}; convert them to one type"
            raise self.wrong(key, examples["other"], what)
        if count < 2:
            return None
        if "infinite" in examples:
            return Decimal("NaN") if as_decimal else math.nan
        spread = count * squares - total * total
        return _rounded_root(spread, count * (count - 1) * denominator * denominator, as_decimal)

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        return _MomentsPart(_Moments(values).content())


STDEV = _Stdev("stdev")
