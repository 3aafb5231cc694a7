"""Adds Decimals early, without changing how their sum is rounded.

Python rounds each addition of Decimals to the precision of its context. Only the reducer sees all
values of a key, and so whether any addition would be rounded. Therefore a *run* has both the sum
of some values, and the values themselves in a compact form: as ints if they are from a column, and
otherwise as text.

Pickles of map outputs name the classes of this module.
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
"""Fewer Decimals are sent faster as they are."""

_NEVER_ROUNDING = decimal.Context(
    prec=100, rounding=decimal.ROUND_HALF_EVEN, clamp=0, traps=[decimal.Rounded, decimal.Clamped]
)


class DecimalRun(NamedTuple):
    """Consecutive Decimals of a key, counted in units of their last place.

    Attributes:
        places: the number of decimal places that each has.
        total: their sum.
        magnitude: the sum of their absolute values.
        units: the values, as ints of 64 bits.
    """

    places: int
    total: int
    magnitude: int
    units: bytes

    @property
    def length(self) -> int:
        return len(self.units) // 8

    def get_sums(self) -> tuple[Decimal, Decimal]:
        """Return the sum of the values, and that of their absolute values."""
        return to_decimal(self.total, self.places), to_decimal(self.magnitude, self.places)

    def read(self) -> Iterator[Decimal]:
        return (to_decimal(units, self.places) for units in memoryview(self.units).cast("q"))


class WrittenRun(NamedTuple):
    """Consecutive Decimals of a key, as a text with spaces between them."""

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
    """Return one run for these Decimals, or themselves if they are few or unusual."""
    if len(numbers) < RUN_LENGTH_MIN:
        return tuple(numbers)
    text = " ".join(map(_NEVER_ROUNDING.to_sci_string, numbers))  # as ``str``, but quicker
    try:
        with decimal.localcontext(_NEVER_ROUNDING):
            total = sum(numbers[1:], numbers[0])
            magnitude = sum(map(Decimal.copy_abs, numbers), Decimal()) if "-" in text else total
    except decimal.DecimalException:
        return tuple(numbers)
    # The reducer adds the sum of a run to the int 0. That would change -0 and 1E+3.
    if not total.is_finite() or int(total.as_tuple().exponent) > 0 or not magnitude:
        return tuple(numbers)
    return (WrittenRun(len(numbers), total, magnitude, text),)


def add_unrounded(numbers: list[Decimal]) -> Decimal | None:
    """Return the sum of Decimals in the current context, or None if it rounds one of them or an
    addition. Such long numbers need a wider context, also for their mean."""
    flags = decimal.getcontext().flags
    was_rounded, flags[decimal.Rounded] = flags[decimal.Rounded], False
    try:
        deque(map(pos, numbers), maxlen=0)
        total = sum(numbers[1:], numbers[0])
        return None if flags[decimal.Rounded] else total
    except decimal.DecimalException:
        return None
    finally:
        flags[decimal.Rounded] = was_rounded


def add_each(lists: list[list[Decimal]]) -> list[Decimal]:
    """Return the sum of each list. Raises ``decimal.Rounded`` if the context rounds an addition."""
    with decimal.localcontext() as context:
        context.traps[decimal.Rounded] = True
        return [*map(partial(reduce, add), lists)]


def unpack_runs(values: tuple[Any, ...] | LazyValues, start: Any) -> LazyValues:
    """Return values that add up as these do, when they are added to ``start`` in their order. Each
    run is replaced by its sum, or by its Decimals if an addition might be rounded."""
    is_exact = _is_never_rounded(values, start)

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
    """Return ``units / 10 ** places`` with this many places, whatever the context is."""
    return Decimal(f"{units}E-{places}")


def _is_never_rounded(values: tuple[Any, ...] | LazyValues, start: Any) -> bool:
    """Return whether all values are Decimals, and even their absolute values have an exact sum."""
    context = decimal.getcontext().copy()
    if type(start) is not int or context.rounding == decimal.ROUND_FLOOR:  # there, 1 + -1 is -0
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
