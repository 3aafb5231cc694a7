"""The ready-made reducers: sums, means, counts; the smallest and largest; values as they are."""

from __future__ import annotations

import importlib
import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache
from numbers import Integral, Real
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.errors import FunctionError, shown
from map_reduce.util.ordering import PLAIN, IncomparableError, by_rank, in_order, is_nan, is_nothing

if TYPE_CHECKING:
    from fractions import Fraction


class Part:
    """Replaces some of a key's values, and is not a value itself."""

    __slots__ = ("held",)

    def __init__(self, held: Any) -> None:
        self.held = held

    def __reduce__(self) -> tuple[type, tuple[Any]]:
        return type(self), (self.held,)


class Left(Part):
    """Values that could not be combined. The reducer says why."""


class Reducer:
    """A ready-made ``reduce`` function.

    Attributes:
        name: its name in ``map_reduce.reducers``.
        combines: whether it has a combiner.
        plain: whether a combined value is a normal value, so that the reducer can be used as
            ``combine`` with the user's own reduce function.
    """

    combines = True
    plain = False

    def __init__(self, name: str) -> None:
        self.name = name
        self.__doc__ = type(self).__doc__

    def __repr__(self) -> str:
        return f"reducers.{self.name}"

    def __reduce__(self) -> Any:
        return named, (self.name,)

    def __call__(self, key: Any, values: Iterable[Any]) -> Any:
        """The result for a key.

        Raises:
            TypeError, ValueError: a value has an unsuitable type; the error names key and value.
        """
        raise NotImplementedError

    def combine(self, key: Any, values: Sequence[Any]) -> Any:
        """One value that replaces these. There must be at least one."""
        try:
            return self._combined(key, values)
        except (MemoryError, OSError):
            raise
        except Exception:  # noqa: BLE001  a class's own < or == can raise anything
            return Left(list(values))

    def _combined(self, key: Any, values: Sequence[Any]) -> Any:
        raise NotImplementedError

    def wrong(self, key: Any, value: Any, what: str) -> TypeError:
        """Return the error for a value that the reducer cannot use."""
        return TypeError(
            f"{self!r}: the value {shown(value)} of key {shown(key)}, of type "
            f"{type(value).__name__}, {what}"
        )


def unpacked(values: Iterable[Any]) -> list[Any]:
    """The values, including those that could not be combined."""
    flat: list[Any] = []
    for value in values:
        if type(value) is Left:
            flat.extend(unpacked(value.held))
        else:
            flat.append(value)
    return flat


def named(name: str) -> Any:
    """The reducer with this name. Reducers are pickled as their names."""
    return getattr(importlib.import_module("map_reduce.reducers"), name)


# ------------------------------------------------------------------ sums, means and counts


WHOLE_FLOATS = 1 << 53
"""Floats represent all ints up to this size exactly."""

_INTS = frozenset((int, bool))
_FLOATS = frozenset((float,))
_NOT_ADDED = (str, bytes, bytearray, tuple, list, dict, set, frozenset, Part)
_ADVICE = "cannot be added up; let map leave it out, or return a number instead"


class _Total(NamedTuple):
    """The exact sum of some values, and their number.

    ``exact`` is the sum of the ints (a Fraction if it includes floats that overflow). ``floats``
    are several floats that together are the sum of the floats, or None if there were none.
    ``others`` are all other values, in order.
    """

    values: int
    exact: int | Fraction
    floats: tuple[float, ...] | None
    others: tuple[Any, ...]


class _TotalPart(Part):
    """A part with the fields of a :class:`_Total`."""


def _total(values: Sequence[Any]) -> _Total:
    kinds = set(map(type, values))
    if kinds <= _INTS:
        return _Total(len(values), sum(values), None, ())
    if all(map(_is_whole, kinds)):
        return _Total(len(values), sum(map(int, values)), None, ())
    if kinds == _FLOATS:
        return _Total(len(values), *_expansion(values), ())
    many = 0
    exact: int | Fraction = 0
    floats: list[float] = []
    others: list[Any] = []
    has_floats = False
    for value in values:
        kind: Any = type(value)
        if kind is _TotalPart:
            part = _Total(*value.held)
            many += part.values
            exact += part.exact
            if part.floats is not None:
                has_floats = True
                floats.extend(part.floats)
            others.extend(part.others)
            continue
        many += 1
        if isinstance(value, int) or _is_whole(kind):
            exact += int(value)
        elif isinstance(value, float):
            has_floats = True
            floats.append(float(value))
        else:
            others.append(value)
    if not has_floats:
        return _Total(many, exact, None, tuple(others))
    overflown, expansion = _expansion(floats)
    return _Total(many, exact + overflown, expansion, tuple(others))


@lru_cache(maxsize=1024)
def _is_whole(kind: Any) -> bool:
    """Whether this is one of numpy's types of whole numbers. Added directly, True and True would be
    True, and 200 and 100 of 8 bits would be 44."""
    if kind.__module__ != "numpy":
        return False
    is_bool = kind.__name__ in ("bool", "bool_")
    return is_bool or (issubclass(kind, Integral) and kind.__name__ != "timedelta64")


def _widened(total: _Total) -> _Total:
    """Return the total with numpy's floats of 16 and 32 bits among its floats, if it also has other
    numbers. Added directly, these would be rounded to as few bits."""
    narrow = [value for value in total.others if _is_narrow(value)]
    if not narrow or total.values == len(total.others):
        return total
    overflown, floats = _expansion([*(total.floats or ()), *map(float, narrow)])
    others = tuple(value for value in total.others if not _is_narrow(value))
    return _Total(total.values, total.exact + overflown, floats, others)


def _is_narrow(value: Any) -> bool:
    return type(value).__module__ == "numpy" and type(value).__name__ in ("float16", "float32")


def _enough_digits(total: _Total) -> AbstractContextManager[object]:
    """Return a context in which Decimals are added exactly, if one of them has more digits than the
    current precision. A column of Parquet can have 38 or 76, but Python rounds to 28 by default."""
    import decimal  # late: few jobs need it

    numbers = [one for one in total.others if isinstance(one, decimal.Decimal) and one.is_finite()]
    context = decimal.getcontext().copy()
    if all(len(number.as_tuple().digits) <= context.prec for number in numbers):
        return nullcontext()
    numbers.append(decimal.Decimal(int(total.exact)))
    highest = max(number.adjusted() for number in numbers)
    lowest = min(int(number.as_tuple().exponent) for number in numbers)
    context.prec = highest - lowest + 1 + len(str(len(numbers)))
    return decimal.localcontext(context)


def _expansion(floats: Sequence[float]) -> tuple[int | Fraction, tuple[float, ...]]:
    """An exact number and some floats that together are the exact sum of ``floats``.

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
        return _exactly(floats), ()
    return 0, tuple(parts)


def _rounded(exact: int | Fraction, floats: tuple[float, ...]) -> float:
    """The float nearest to the sum, or an infinity if it is out of range."""
    if floats and not math.isfinite(floats[0]):
        return floats[0]
    if isinstance(exact, int) and -WHOLE_FLOATS <= exact <= WHOLE_FLOATS:
        try:
            return math.fsum([float(exact), *floats]) + 0.0
        except OverflowError:
            pass  # an intermediate sum, perhaps not the result
    return _nearest(exact + _exactly(floats))


def _exactly(floats: Sequence[float]) -> Fraction:
    from fractions import Fraction  # late: needed only if sums leave the range of floats

    return sum(map(Fraction, floats), Fraction(0))


def _nearest(number: int | Fraction) -> float:
    try:
        return float(number)
    except OverflowError:
        return math.inf if number > 0 else -math.inf


class _Adding(Reducer):
    """The common code of sums and means."""

    def __call__(self, key: Any, values: Iterable[Any]) -> Any:
        total = _widened(_total(unpacked(values)))
        for value in total.others:
            if value is None or isinstance(value, _NOT_ADDED):
                raise self.wrong(key, value, _ADVICE)
        if not total.others:
            return self._result(key, total)
        with _enough_digits(total):
            return self._result(key, total)

    def _result(self, key: Any, total: _Total) -> Any:
        raise NotImplementedError

    def _added(self, key: Any, total: _Total) -> Any:
        added = None
        if total.values > len(total.others):  # there are numbers
            added = total.exact if total.floats is None else _rounded(total.exact, total.floats)
        for value in total.others:
            try:
                added = value if added is None else added + value
            except TypeError:
                what = f"cannot be added to {type(added).__name__}"
                raise self.wrong(key, value, what) from None
        return added

    def _combined(self, key: Any, values: Sequence[Any]) -> Any:
        return _TotalPart(tuple(_total(unpacked(values))))


class _Sum(_Adding):
    """The sum of a key's values.

    Ints are added exactly, also those of numpy. If there are floats, the result is the float
    nearest to the exact sum (``math.fsum``): NaN if any value is NaN, and infinite if it is out of
    range. Other values that can be added (decimals, fractions, timedeltas, arrays) are added with
    ``+``, in the order of the sequential run, and are not combined. Decimals that are longer than
    the precision of the decimal context are added with as many digits as they need.

    Raises:
        TypeError: a value is None, a text or a collection, or cannot be added to the others.
    """

    plain = True

    def _result(self, key: Any, total: _Total) -> Any:
        return self._added(key, total)

    def _combined(self, key: Any, values: Sequence[Any]) -> Any:
        total = _total(unpacked(values))
        if total.floats is None and not total.others:
            return total.exact
        return _TotalPart(tuple(total))


class _Mean(_Adding):
    """The arithmetic mean of a key's values: their :data:`sum` divided by their number.

    If all values have one other type of real numbers, such as numpy's ``float16``, the result is as
    exact as that type allows (``statistics.mean``).

    Raises:
        TypeError: see :data:`sum`; or the sum cannot be divided by a number.
    """

    def _result(self, key: Any, total: _Total) -> Any:
        kinds = set(map(type, total.others))
        alike = len(kinds) == 1 and len(total.others) == total.values
        if alike and issubclass(kind := kinds.pop(), Real) and kind.__name__ != "timedelta64":
            from statistics import mean  # late: few jobs need it

            return mean(total.others)
        added = self._added(key, total)
        if total.floats is not None and not total.others and math.isinf(added):
            floats = total.floats
            if not floats or math.isfinite(floats[0]):  # only the sum is out of range
                return _nearest((total.exact + _exactly(floats)) / total.values)
        return added / total.values


class _Count(Reducer):
    """The number of a key's values. Each value is replaced by 1 before grouping."""

    def __call__(self, key: Any, values: Iterable[Any]) -> int:
        return len(list(values))


SUM = _Sum("sum")
MEAN = _Mean("mean")
COUNT = _Count("count")


# ------------------------------------------------------------------ the smallest and the largest


class _Extreme(Reducer):
    """The common code of :data:`min` and :data:`max`."""

    plain = True

    def __call__(self, key: Any, values: Iterable[Any]) -> Any:
        values = unpacked(values)
        kinds = set(map(type, values))
        if len(kinds) > 1 or not kinds <= PLAIN:
            for value in dict(zip(map(type, values), values, strict=True)).values():
                if is_nothing(value):
                    raise self.wrong(key, value, "cannot be ordered; let map leave it out")
            for value in values:
                if is_nan(value):
                    return value
        try:
            return self._chosen(values)
        except IncomparableError as error:
            raise TypeError(f"{self!r}: of key {shown(key)}, {error}") from error

    def _chosen(self, values: list[Any]) -> Any:
        raise NotImplementedError

    def _combined(self, key: Any, values: Sequence[Any]) -> Any:
        return self(key, values)


class _Min(_Extreme):
    """The smallest of a key's values; the first of equal ones. NaN if any value is NaN.

    Raises:
        TypeError: a value is None, or two cannot be compared.
    """

    def _chosen(self, values: list[Any]) -> Any:
        return by_rank(lambda ranked: min(values, key=ranked), values)


class _Max(_Extreme):
    """The largest of a key's values; the first of equal ones. NaN if any value is NaN.

    Raises:
        TypeError: a value is None, or two cannot be compared.
    """

    def _chosen(self, values: list[Any]) -> Any:
        return by_rank(lambda ranked: max(values, key=ranked), values)


class _Top(Reducer):
    """The ``k`` largest or smallest of a key's values, as a list, the best first.

    See :func:`top` and :func:`bottom`.
    """

    def __init__(self, name: str, k: int, key: Callable[[Any], Any] | None) -> None:
        super().__init__(name)
        if type(k) is not int or k < 1:
            raise FunctionError(f"reducers.{name}({k!r}): k must be a whole number, at least 1")
        if key is not None and not callable(key):
            raise FunctionError(
                f"reducers.{name}: key must be a function, not {type(key).__name__}"
            )
        self.k = k
        self.key = key

    def __repr__(self) -> str:
        return f"reducers.{self.name}({self.k}{', key=…' if self.key else ''})"

    def __reduce__(self) -> Any:
        return _Top, (self.name, self.k, self.key)

    def __call__(self, key: Any, values: Iterable[Any]) -> list[Any]:
        flat: list[Any] = []
        for value in unpacked(values):
            flat.extend(value.held) if type(value) is _TopPart else flat.append(value)
        ranks = flat if self.key is None else list(map(self.key, flat))
        for value, rank in zip(flat, ranks, strict=True):
            if is_nothing(rank) or is_nan(rank):
                raise self.wrong(key, value, f"is ranked by {rank!r}, which cannot be ranked")
        try:
            return in_order(flat, self.key, descending=self.name == "top")[: self.k]
        except IncomparableError as error:
            raise TypeError(f"{self!r}: of key {shown(key)}, {error}") from error

    def _combined(self, key: Any, values: Sequence[Any]) -> Any:
        return _TopPart(self(key, values))


class _TopPart(Part):
    """The best of some values, the best first."""


def top(k: int, key: Callable[[Any], Any] | None = None) -> Reducer:
    """A reducer that returns the ``k`` largest values, the largest first.

    Equal values stay in the order of the sequential run.

    Args:
        k: how many values, at least 1. Keys with fewer values return all.
        key: a function that returns the sort key of a value. None compares the values themselves.

    Raises:
        FunctionError: ``k`` or ``key`` cannot be used.
    """
    return _Top("top", k, key)


def bottom(k: int, key: Callable[[Any], Any] | None = None) -> Reducer:
    """A reducer that returns the ``k`` smallest values, the smallest first. See :func:`top`."""
    return _Top("bottom", k, key)


MIN = _Min("min")
MAX = _Max("max")


# ------------------------------------------------------------------ values that stay as they are


class _First(Reducer):
    """A key's first value, in the order of the sequential run."""

    plain = True

    def __call__(self, key: Any, values: Iterable[Any]) -> Any:
        return next(iter(values))

    def _combined(self, key: Any, values: Sequence[Any]) -> Any:
        return values[0]


class _Last(Reducer):
    """A key's last value, in the order of the sequential run."""

    plain = True

    def __call__(self, key: Any, values: Iterable[Any]) -> Any:
        *_, value = values
        return value

    def _combined(self, key: Any, values: Sequence[Any]) -> Any:
        return values[-1]


class _Collect(Reducer):
    """All of a key's values, as a list, in the order of the sequential run."""

    combines = False

    def __call__(self, key: Any, values: Iterable[Any]) -> list[Any]:
        return list(values)


class _Distinct(Reducer):
    """A key's different values, as a list, in the order in which they first occur.

    Of equal values, such as ``1`` and ``1.0``, the first is kept. All NaNs count as equal.

    Raises:
        TypeError: a value cannot be hashed, or its class compares instances only by identity.
    """

    def __call__(self, key: Any, values: Iterable[Any]) -> Any:
        return list(self._known(key, values).values())

    def _known(self, key: Any, values: Iterable[Any]) -> dict[Any, Any]:
        known: dict[Any, Any] = {}
        for value in unpacked(values):
            for one in value.held if type(value) is _DistinctPart else (value,):
                try:
                    known.setdefault(_identity(one), one)
                except TypeError as error:
                    raise self.wrong(
                        key, one, f"cannot be compared with other values: {error}"
                    ) from error
        return known

    def _combined(self, key: Any, values: Sequence[Any]) -> Any:
        return _DistinctPart(list(self._known(key, values).values()))


class _CountDistinct(_Distinct):
    """The number of different values of a key. See :data:`distinct`.

    All different values are kept in memory until they are counted.
    """

    def __call__(self, key: Any, values: Iterable[Any]) -> int:
        return len(self._known(key, values))


class _DistinctPart(Part):
    """Different values."""


def _identity(value: Any) -> Any:
    """An object that is equal for equal values. NaNs are equal here, also inside tuples."""
    kind = type(value)
    if kind in PLAIN:
        return value
    if kind is tuple:
        return tuple(map(_identity, value))
    made_by: Any = kind.__hash__
    if made_by is object.__hash__ and value is not None:
        raise TypeError(f"an instance of {kind.__qualname__} is equal only to itself")
    return _NAN if is_nan(value) else value


class _Nan:
    """Represents every NaN."""


_NAN = _Nan()
FIRST = _First("first")
LAST = _Last("last")
DISTINCT = _Distinct("distinct")
COUNT_DISTINCT = _CountDistinct("count_distinct")
COLLECT = _Collect("collect")
