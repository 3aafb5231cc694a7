"""Infers the column types of a new table, from all of its values.

Each worker summarizes its batch, and the script merges the summaries. Types are merged only if no
value changes, so a column with ints and strings is an error.
"""

from __future__ import annotations

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

from map_reduce.errors import OutputError

INT64 = range(-(2**63), 2**63)

EXACT_FLOAT_MAX = 2**53
"""The largest int up to which a float represents every int exactly."""

SCALE_MAX = 30
"""MySQL's maximum number of decimal places. A Decimal of unknown scale gets all of them."""

_AWARE = " with a time zone"

_KINDS: dict[type, str] = {
    **{kind: kind.__name__ for kind in (bool, int, float, Decimal, str, bytes, UUID)},
    **{kind: kind.__name__ for kind in (date, datetime, time, timedelta)},
    dict: "JSON",
    list: "JSON",
}


class Summary(NamedTuple):
    """What a column's type must be able to hold.

    Attributes:
        kinds: the names of the values' types, other than None.
        low: the smallest int, if it is negative.
        high: the largest int, if it is positive.
        scale: the maximum number of decimal places of a Decimal.
        digits: the maximum number of a Decimal's digits before the point.
    """

    kinds: frozenset[str] = frozenset()
    low: int = 0
    high: int = 0
    scale: int = 0
    digits: int = 0

    def merge(self, other: Summary) -> Summary:
        return Summary(
            self.kinds | other.kinds,
            min(self.low, other.low),
            max(self.high, other.high),
            max(self.scale, other.scale),
            max(self.digits, other.digits),
        )

    @property
    def fits_float(self) -> bool:
        """Whether all ints can be converted to floats exactly."""
        return max(-self.low, self.high) <= EXACT_FLOAT_MAX

    @property
    def common_kind(self) -> str | None:
        """The kind that holds all values, "" if all values are None, or None if there is none."""
        if self.kinds == {"int"} and not (self.low in INT64 and self.high in INT64):
            return "Decimal"
        if self.kinds == {"int", "Decimal"}:
            return "Decimal"
        if self.kinds == {"int", "float"} and self.fits_float:
            return "float"
        return max(self.kinds, default="") if len(self.kinds) <= 1 else None


def summarize(values: list[Any]) -> Summary:
    """Summarize the plain values of a column."""
    summary = Summary()
    for kind in set(map(type, values)) - {type(None)}:
        own: list[Any] = [value for value in values if type(value) is kind]
        names = frozenset([_KINDS[kind]])
        if kind is int:
            summary = summary.merge(Summary(names, min(own), max(own)))
        elif kind is Decimal:
            finite = [value for value in own if value.is_finite()]
            scale = max(map(_count_places, finite), default=0)
            digits = max((value.adjusted() + 1 for value in finite if value), default=0)
            summary = summary.merge(Summary(names, scale=scale, digits=digits))
        elif kind in (datetime, time):
            suffixes = {"" if value.utcoffset() is None else _AWARE for value in own}
            summary = summary.merge(Summary(frozenset(_KINDS[kind] + end for end in suffixes)))
        else:
            summary = summary.merge(Summary(names))
    return summary


def _count_places(number: Decimal) -> int:
    """Return the number of decimal places, without any trailing zeros beyond ``SCALE_MAX``."""
    places = -int(number.as_tuple().exponent)
    if places <= SCALE_MAX:
        return places
    return max(SCALE_MAX, len(f"{number:f}".partition(".")[2].rstrip("0")))


def check_common_kind(name: str, summary: Summary) -> str:
    """Return the kind that holds all values of a column, or raise OutputError."""
    kind = summary.common_kind
    if kind is None:
        kinds = " and ".join(sorted(summary.kinds))
        raise OutputError(
            f"the column {name!r} has values of the types {kinds}, and no type can hold all of "
            "them unchanged. Convert them to one type, or create the table first"
        )
    return kind
