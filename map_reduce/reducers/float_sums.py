"""Adds floats exactly, so that a sum is rounded only once and its order does not matter."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fractions import Fraction


WHOLE_FLOATS = 1 << 53
"""Floats represent all ints up to this size exactly."""


def expand_sum(floats: Sequence[float]) -> tuple[int | Fraction, tuple[float, ...]]:
    """Return an exact number and some floats that together are the exact sum of ``floats``.

    ``math.fsum`` returns the sum rounded to the nearest float. After subtracting that, the next
    call returns the rounding error, and so on.
    """
    if not all(map(math.isfinite, floats)):
        specials = [value for value in floats if not math.isfinite(value)]
        return 0, (sum(specials),)  # an infinity, or NaN
    rest = list(floats)
    parts: list[float] = []
    try:
        while part := math.fsum(rest):
            parts.append(part)
            rest.append(-part)
    except OverflowError:
        return fraction_sum(floats), ()
    return 0, tuple(parts)


def round_sum(exact: int | Fraction, floats: tuple[float, ...]) -> float:
    """Return the float nearest to the sum, or an infinity if it is out of range."""
    if floats and not math.isfinite(floats[0]):
        return floats[0]
    if isinstance(exact, int) and -WHOLE_FLOATS <= exact <= WHOLE_FLOATS:
        try:
            return math.fsum([float(exact), *floats]) + 0.0
        except OverflowError:
            pass  # an intermediate sum, perhaps not the result
    return nearest_float(exact + fraction_sum(floats))


def fraction_sum(floats: Sequence[float]) -> Fraction:
    """Return the exact sum as a fraction. This is slow, but cannot overflow."""
    from fractions import Fraction  # late: needed only if sums leave the range of floats

    return sum(map(Fraction, floats), Fraction(0))


def nearest_float(number: int | Fraction) -> float:
    """Return the nearest float, or an infinity if the number is out of range."""
    try:
        return float(number)
    except OverflowError:
        return math.inf if number > 0 else -math.inf
