"""Adds Decimals in the combiner, without changing how their final sum is rounded.

Python rounds every Decimal addition to the precision of the current context. Only the reducer sees
all of a key's values, so only the reducer can determine whether any addition would be rounded. A
*run* therefore stores both the sum of some consecutive values and the values themselves. The values
are stored compactly, as ints if they come from a column, and otherwise as a string.

Pickled map outputs refer to this module's classes by name.
"""

from __future__ import annotations

import decimal
from collections import deque
from collections.abc import Iterator, Sequence
from decimal import Decimal
from functools import partial, reduce
from operator import add, pos
from typing import Any, NamedTuple

from map_reduce.reducers.batching import LazyValues

RUN_LENGTH_MIN = 8
"""Minimum number of Decimals in a run. Fewer values are faster to send individually."""

_NEVER_ROUNDING = decimal.Context(
    prec=100, rounding=decimal.ROUND_HALF_EVEN, clamp=0, traps=[decimal.Rounded, decimal.Clamped]
)


class DecimalRun(NamedTuple):
    """Consecutive Decimal values of a key, stored as integer multiples of ``10 ** -places``.

    Attributes:
        places: the number of decimal places, which is the same for all values.
        total: the sum of the values.
        magnitude: the sum of their absolute values.
        units: the values, as 64-bit ints.
    """

    places: int
    total: int
    magnitude: int
    units: bytes

    @property
    def length(self) -> int:
        return len(self.units) // 8

    def get_sums(self) -> tuple[Decimal, Decimal]:
        """Return the sum of the values and the sum of their absolute values."""
        return to_decimal(self.total, self.places), to_decimal(self.magnitude, self.places)

    def read(self) -> Iterator[Decimal]:
        return (to_decimal(units, self.places) for units in memoryview(self.units).cast("q"))


class WrittenRun(NamedTuple):
    """Consecutive Decimal values of a key, stored as a space-separated string with their sums."""

    length: int
    total: Decimal
    magnitude: Decimal
    text: str

    def get_sums(self) -> tuple[Decimal, Decimal]:
        return self.total, self.magnitude

    def read(self) -> Iterator[Decimal]:
        return map(Decimal, self.text.split())


RUNS = frozenset((DecimalRun, WrittenRun))


def pack_run(numbers: Sequence[Decimal]) -> tuple[Any, ...]:
    """Compact Decimals into a single run, returned in a tuple.

    If there are too few, or their sum is a special case, return the Decimals themselves instead.
    """
    if len(numbers) < RUN_LENGTH_MIN:
        return tuple(numbers)
    # to_sci_string gives the same result as str, but is faster.
    text = " ".join(map(_NEVER_ROUNDING.to_sci_string, numbers))
    try:
        with decimal.localcontext(_NEVER_ROUNDING):
            total = sum(numbers[1:], numbers[0])
            magnitude = sum(map(Decimal.copy_abs, numbers), Decimal()) if "-" in text else total
    except decimal.DecimalException:
        return tuple(numbers)
    # Leave special cases uncombined. The reducer adds the precomputed sum to the integer 0, which
    # would alter values such as -0 and 1E+3.
    if not total.is_finite() or int(total.as_tuple().exponent) > 0 or not magnitude:
        return tuple(numbers)
    return (WrittenRun(len(numbers), total, magnitude, text),)


def add_unrounded(numbers: list[Decimal]) -> Decimal | None:
    """Return the sum of Decimals in the current context, or None if any rounding would occur.

    This includes rounding of an operand. Such long numbers need a higher precision, for their mean
    as well as for their sum.
    """
    flags = decimal.getcontext().flags
    was_rounded = flags[decimal.Rounded]
    flags[decimal.Rounded] = False
    try:
        # Unary plus rounds each value to the context's precision, so it sets the Rounded flag if a
        # value has too many digits.
        deque(map(pos, numbers), maxlen=0)
        total = sum(numbers[1:], numbers[0])
        return None if flags[decimal.Rounded] else total
    except decimal.DecimalException:
        return None
    finally:
        flags[decimal.Rounded] = was_rounded


def sum_each_list(lists: list[list[Decimal]]) -> list[Decimal]:
    """Return the sum of each list of Decimals. Raise ``decimal.Rounded`` if any sum is inexact."""
    with decimal.localcontext() as context:
        context.traps[decimal.Rounded] = True
        return [*map(partial(reduce, add), lists)]


def unpack_runs(values: tuple[Any, ...] | LazyValues, start: Any) -> LazyValues:
    """Replace the runs in ``values`` with Decimals that can be added to ``start`` in order.

    Each run is replaced by its sum, or by its individual Decimals if any addition might be rounded.
    """
    is_exact = _can_sum_without_rounding(values, start)

    def read() -> Iterator[Any]:
        for value in values:
            if type(value) not in RUNS:
                yield value
            elif is_exact:
                yield value.get_sums()[0]
            else:
                yield from value.read()

    count = sum(value.length if type(value) in RUNS and not is_exact else 1 for value in values)
    return LazyValues(read, count)


def to_decimal(units: int, places: int) -> Decimal:
    """Return ``units / 10 ** places`` with exactly ``places`` decimal places, in any context."""
    return Decimal(f"{units}E-{places}")


def _can_sum_without_rounding(values: tuple[Any, ...] | LazyValues, start: Any) -> bool:
    """Return whether all values are Decimals whose absolute values sum without rounding."""
    context = decimal.getcontext().copy()
    # With ROUND_FLOOR, 1 + -1 is -0, which the precomputed sum of a run would not reproduce.
    if type(start) is not int or context.rounding == decimal.ROUND_FLOOR:
        return False
    context.clear_traps()
    context.clear_flags()
    bound = Decimal(abs(start))
    for value in values:
        if type(value) in RUNS:
            bound = context.add(bound, value.get_sums()[1])
        elif type(value) is Decimal:
            bound = context.add(bound, value.copy_abs())
        else:
            return False
    return not any(context.flags.values())
