"""Adds the Decimals of a column early, without changing how their sum is rounded.

Python rounds each addition of Decimals to the precision of its context. Only the reducer sees all
values of a key, and so whether any addition would be rounded. Therefore a :class:`DecimalRun` has
both the sum of some values, and the values themselves in a compact form.

Pickles of map outputs name :class:`DecimalRun` in this module.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.reducers.batching import LazyValues

if TYPE_CHECKING:
    from decimal import Decimal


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


def unpack_runs(values: tuple[Any, ...] | LazyValues, start: Any) -> LazyValues:
    """Return values that add up as these do, when they are added to ``start`` in their order. Each
    run is replaced by its sum, or by its Decimals if an addition might be rounded."""
    is_exact = _is_never_rounded(values, start)

    def units_of(run: DecimalRun) -> Collection[int]:
        return (run.total,) if is_exact else memoryview(run.units).cast("q")

    def read() -> Iterator[Any]:
        for value in values:
            if type(value) is DecimalRun:
                yield from (to_decimal(units, value.places) for units in units_of(value))
            else:
                yield value

    count = sum(len(units_of(value)) if type(value) is DecimalRun else 1 for value in values)
    return LazyValues(read, count)


def to_decimal(units: int, places: int) -> Decimal:
    """Return ``units / 10 ** places`` with this many places, whatever the context is."""
    import decimal  # late: few jobs need it

    return decimal.Decimal(f"{units}E-{places}")


def _is_never_rounded(values: tuple[Any, ...] | LazyValues, start: Any) -> bool:
    """Return whether all values are Decimals, and even their absolute values have an exact sum."""
    import decimal  # late: few jobs need it

    context = decimal.getcontext().copy()
    if type(start) is not int or context.rounding == decimal.ROUND_FLOOR:  # there, 1 + -1 is -0
        return False
    context.clear_traps()
    context.clear_flags()
    bound = decimal.Decimal(abs(start))
    for value in values:
        if type(value) is DecimalRun:
            bound = context.add(bound, to_decimal(value.magnitude, value.places))
        elif type(value) is decimal.Decimal:
            bound = context.add(bound, value.copy_abs())
        else:
            return False
    return not any(context.flags.values())
