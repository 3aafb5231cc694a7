"""Placeholders for cells whose values cannot be represented exactly in this process.

A job that does not use such a cell runs normally, even if it passes whole rows along. Any operation
that needs the exact value raises an error that names the column. This module needs neither pyarrow
nor pandas.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, time, timedelta
from functools import cache
from typing import Any, NoReturn

from map_reduce.util import hints

_COARSE_ATTRIBUTES = frozenset(
    {"year", "month", "day", "hour", "minute", "second", "microsecond", "tzinfo", "utcoffset"}
    | {"date", "weekday", "isoweekday", "isocalendar", "toordinal", "strftime"}
    | {"days", "seconds", "microseconds"}
)
"""Attributes of timestamps and durations that do not depend on their nanoseconds."""

_OPERATIONS = (
    "eq ne lt le gt ge hash bool str format int float neg pos abs contains add radd sub rsub mul "
    "rmul truediv rtruediv floordiv rfloordiv mod rmod divmod rdivmod"
)


class CellPlaceholder:
    """A stand-in for a cell value that cannot be represented.

    Every operation except ``repr``, ``isinstance``, copying and pickling raises an error.
    """

    __slots__ = ("_arguments", "_column", "_kind")

    def __init__(self, column: Any, kind: type, *arguments: Any) -> None:
        self._column = column
        self._kind = kind
        self._arguments = arguments

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The class of the real value, so that ``isinstance`` treats the placeholder like it."""
        return self._kind

    def __repr__(self) -> str:
        return f"<unreadable value of column {self._column!r}, stored as {self._arguments!r}>"

    def __getattr__(self, name: str) -> Any:
        # Libraries probe for protocol attributes, and expect AttributeError.
        if name.startswith("_"):
            raise AttributeError(name)
        raise self._error()

    def _error(self) -> Exception:
        raise NotImplementedError


def _raise_unreadable(placeholder: CellPlaceholder, *operands: Any) -> NoReturn:
    raise placeholder._error()


for _operation in _OPERATIONS.split():
    setattr(CellPlaceholder, f"__{_operation}__", _raise_unreadable)


class InvalidTime(CellPlaceholder):
    """Placeholder for a time of day that has nanoseconds or is outside the 24-hour range."""

    __slots__ = ()

    def _error(self) -> Exception:
        return ValueError(
            f"column {self._column!r} has a time that Python cannot represent, "
            f"{self._arguments[0]} nanoseconds after midnight. Read it with Parquet(…, "
            "batches=True), or skip such rows with on_bad_record"
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return InvalidTime, (self._column, time, *self._arguments)


class PandasValue(CellPlaceholder):
    """Placeholder for a pandas value, used if pandas is not installed.

    Unpickling it in a process that has pandas produces the real value. For a timestamp or duration,
    the last argument is the value rounded down to microseconds.
    """

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        if name in _COARSE_ATTRIBUTES and self._kind in (datetime, timedelta):
            return getattr(self._arguments[-1], name)
        return super().__getattr__(name)

    def _error(self) -> Exception:
        return ModuleNotFoundError(
            f"column {self._column!r} has nanoseconds, periods or intervals, which need pandas; "
            + hints.install("pandas"),
            name="pandas",
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return pandas_value, (self._column, self._kind, *self._arguments)


def pandas_value(column: Any, kind: type, name: str, *arguments: Any) -> Any:
    """Return an instance of the pandas class ``name``, or a placeholder if pandas is missing."""
    if (pandas := _import_pandas()) is None:
        return PandasValue(column, kind, name, *arguments)
    return _FACTORIES[name](pandas, *arguments)


@cache
def _import_pandas() -> Any:
    try:
        import pandas
    except ImportError:
        return None
    return pandas


def _timestamp(pandas: Any, nanoseconds: int, coarse: datetime) -> Any:
    return pandas.Timestamp(nanoseconds, tz=coarse.tzinfo, unit="ns")


def _interval(pandas: Any, left: Any, right: Any, closed: str) -> Any:
    if isinstance(left, datetime):
        left, right = pandas.Timestamp(left), pandas.Timestamp(right)
    elif isinstance(left, timedelta):
        left, right = pandas.Timedelta(left), pandas.Timedelta(right)
    return pandas.Interval(left, right, closed=closed)


_FACTORIES: dict[str, Callable[..., Any]] = {
    "Timestamp": _timestamp,
    "Timedelta": lambda pandas, nanoseconds, coarse: pandas.Timedelta(nanoseconds, "ns"),
    "Period": lambda pandas, ordinal, frequency: pandas.Period(ordinal=ordinal, freq=frequency),
    "Interval": _interval,
}
