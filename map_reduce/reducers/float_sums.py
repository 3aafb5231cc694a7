"""Adds floats exactly, so that a sum is rounded only once and does not depend on their order."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fractions import Fraction


EXACT_INT_MAX = 1 << 53
"""The magnitude up to which a float can represent every int exactly."""


def expand_sum(floats: Sequence[float]) -> tuple[int | Fraction, tuple[float, ...]]:
    """Return a rational number and a few floats whose total is the exact sum of ``floats``.

    ``math.fsum`` returns the sum rounded to the nearest float. Once that is subtracted, the next
    call returns the rounding error, and so on until nothing remains.
    """
    if not all(map(math.isfinite, floats)):
        specials = [value for value in floats if not math.isfinite(value)]
        # The sum is an infinity or NaN, whatever the finite values are.
        return 0, (sum(specials),)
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
    """Round an exact sum to the nearest float, or to an infinity if it is out of range."""
    if floats and not math.isfinite(floats[0]):
        return floats[0]
    if isinstance(exact, int) and -EXACT_INT_MAX <= exact <= EXACT_INT_MAX:
        try:
            return math.fsum([float(exact), *floats]) + 0.0
        except OverflowError:
            # An intermediate sum overflowed, but the final result might not, so retry with
            # fractions.
            pass
    return nearest_float(exact + fraction_sum(floats))


def fraction_sum(floats: Sequence[float]) -> Fraction:
    """Return the exact sum of floats as a Fraction. This is slow, but cannot overflow."""
    # Imported lazily, because it is needed only for sums that exceed the range of floats.
    from fractions import Fraction

    return sum(map(Fraction, floats), Fraction(0))


def nearest_float(number: int | Fraction) -> float:
    """Convert a number to the nearest float, or to an infinity if it is out of range."""
    try:
        return float(number)
    except OverflowError:
        return math.inf if number > 0 else -math.inf
