"""Implements the reducers that :mod:`map_reduce.reducers` offers.

Pickles of jobs and of map outputs name :func:`named`, ``_Top`` and the subclasses of :class:`Part`
in this module, so these keep their names and their place.
"""

from __future__ import annotations

import decimal
import importlib
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import chain, groupby
from numbers import Real
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.errors import FunctionError, shown
from map_reduce.reducers.batching import BATCH_SIZE, LazyValues, as_list, in_batches
from map_reduce.reducers.decimal_runs import (
    RUN_LENGTH_MIN,
    RUNS,
    add_unrounded,
    pack_run,
    unpack_runs,
)
from map_reduce.reducers.float_sums import expand_sum, fraction_sum, nearest_float, round_sum
from map_reduce.reducers.number_types import (
    NOT_ADDABLE,
    is_narrow_float,
    is_numpy_integer,
    python_number,
)
from map_reduce.util.native import kinds_of
from map_reduce.util.ordering import (
    PLAIN,
    IncomparableError,
    call_with_sort_key,
    in_order,
    is_missing,
    is_nan,
)

if TYPE_CHECKING:
    from fractions import Fraction

_INTS = frozenset((int, bool))

_FLOATS = frozenset((float,))

_DECIMALS = frozenset((decimal.Decimal,))

_ADVICE = "cannot be added up; filter it out, or convert it to a number first"

_COLLECTION_ADVICE = (
    "cannot be added up; write your own reduce function for such values, and pass combine= to add "
    "them before the shuffle"
)

_NEVER_MISSING = PLAIN | {tuple}
"""Types whose values are never None or NaN."""


class Part:
    """A partial result of a combiner. It replaces some of a key's values, but is not a value."""

    __slots__ = ("content",)

    def __init__(self, content: Any) -> None:
        self.content = content

    def __reduce__(self) -> tuple[type, tuple[Any]]:
        return type(self), (self.content,)


class Left(Part):
    """Values that were left as they are, because combining them failed. The reducer says why."""


class SeveralValues(list[Any]):
    """A result of a combiner that replaces a key's values by these, and not by one."""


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

    @property
    def calls_functions(self) -> bool:
        """Whether its last call for a key can call a reduce function of the user."""
        return not self.combines

    @property
    def has_user_code(self) -> bool:
        """Whether a call can run any code of the user, such as a key function or a subclass."""
        return not type(self).__module__.startswith(f"{__package__}.")

    @property
    def has_small_parts(self) -> bool:
        """Whether its combiner always leaves far fewer objects than it gets."""
        return self.combines

    def __call__(self, key: object, values: Iterable[Any]) -> Any:
        """The result for a key.

        Raises:
            TypeError, ValueError: a value has an unsuitable type; the error names key and value.
        """
        raise NotImplementedError

    def reduce_at_once(self, keys: list[Any], groups: list[list[Any]]) -> list[Any] | None:
        """The results for several keys, or None if each needs a call of its own."""
        return None

    def combine(self, key: Any, values: Sequence[Any]) -> Any:
        """One value that replaces these. There must be at least one."""
        try:
            return self._combine(key, values)
        except (MemoryError, OSError):
            raise
        except Exception:  # noqa: BLE001  a class's own < or == can raise anything
            return Left(list(values))

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        raise NotImplementedError

    def wrong(self, key: Any, value: Any, what: str) -> TypeError:
        """Return the error for a value that the reducer cannot use."""
        return TypeError(
            f"{self!r}: the value {shown(value)}{of_key(key)}, of type "
            f"{type(value).__name__}, {what}"
        )


def of_key(key: Any) -> str:
    """Return the words that name a key; none for the empty one of ``aggregate`` without ``by``."""
    return "" if type(key) is tuple and not key else f" of key {shown(key)}"


def _flatten(values: Iterable[Any]) -> list[Any]:
    """Return the values, with each :class:`Left` replaced by the values in it. A list without one
    is not copied."""
    values = as_list(values)
    if Left not in (kinds_of(values) if type(values) is list else map(type, values)):
        return values
    flat: list[Any] = []
    for value in values:
        if type(value) is Left:
            flat.extend(_flatten(value.content))
        else:
            flat.append(value)
    return flat


def _has_natural_order(values: Iterable[Any]) -> bool:
    """Return whether the values are a list in memory, of one plain type or of floats without a NaN.
    Python's own comparisons are right for these, so they need no checks."""
    if type(values) is not list:
        return False
    kinds = kinds_of(values)
    if kinds == _FLOATS:
        return not math.isnan(sum(values))
    return len(kinds) == 1 and kinds <= PLAIN


def _simple_sum(values: list[Any]) -> Any:
    """Return the exact sum of only ints or only Decimals, or the rounded exact sum of only floats.
    None if the values are anything else, or if they have no such sum."""
    kinds = kinds_of(values)
    if kinds == _DECIMALS:
        return add_unrounded(values)
    if kinds != _FLOATS:
        return sum(values) if kinds == {int} else None
    try:
        total = math.fsum(values)
    except (OverflowError, ValueError):
        return None
    return total + 0.0 if math.isfinite(total) else None


def named(name: str) -> Any:
    """Return the reducer with this name. Reducers are pickled as their names."""
    return getattr(importlib.import_module("map_reduce.reducers"), name)


class _Total(NamedTuple):
    """The exact sum of some values, and their number.

    ``exact`` is the sum of the ints (a Fraction if it includes floats that overflow). ``floats``
    are several floats that together are the sum of the floats, or None if there were none.
    ``others`` are all other values, in order; a run of Decimals there stands for several.
    """

    values: int
    exact: int | Fraction
    floats: tuple[float, ...] | None
    others: tuple[Any, ...] | LazyValues


class _TotalPart(Part):
    """A part with the fields of a :class:`_Total`."""


def _add_up(values: Sequence[Any]) -> _Total:
    """Return the exact sum of values and of partial sums."""
    kinds = kinds_of(values)
    if kinds <= _INTS:
        return _Total(len(values), sum(values), None, ())
    if all(map(is_numpy_integer, kinds)):
        return _Total(len(values), sum(map(int, values)), None, ())
    if kinds == _FLOATS:
        return _Total(len(values), *expand_sum(values), ())
    if kinds == _DECIMALS:
        return _Total(len(values), 0, None, tuple(values))
    count = 0
    exact: int | Fraction = 0
    floats: list[float] = []
    others: list[Any] = []
    has_floats = False
    for value in values:
        kind: Any = type(value)
        if kind is _TotalPart:
            part = _Total(*value.content)
            count += part.values
            exact += part.exact
            if part.floats is not None:
                has_floats = True
                floats.extend(part.floats)
            others.extend(part.others)
            continue
        count += 1
        if isinstance(value, int) or is_numpy_integer(kind):
            exact += int(value)
        elif isinstance(value, float):
            has_floats = True
            floats.append(float(value))
        else:
            others.append(value)
    if not has_floats:
        return _Total(count, exact, None, tuple(others))
    overflown, expansion = expand_sum(floats)
    return _Total(count, exact + overflown, expansion, tuple(others))


def _add_up_early(values: Sequence[Any]) -> _Total:
    """Return :func:`_add_up` for a combiner, with runs in place of Decimals."""
    total = _add_up(_flatten(values))
    if len(total.others) < RUN_LENGTH_MIN:
        return total
    if kinds_of(numbers := tuple(total.others)) == _DECIMALS:
        return total._replace(others=pack_run(numbers))
    others: list[Any] = []
    for kind, group in groupby(total.others, type):
        alike = list(group)
        others += pack_run(alike) if kind is decimal.Decimal else alike
    return total._replace(others=tuple(others))


def _add_up_all(values: Iterable[Any]) -> _Total:
    """Return :func:`_add_up` of values that can be larger than memory. In that case, the values
    without an exact sum are not kept, but read again whenever they are needed."""
    if type(values) is list or not isinstance(values, list | LazyValues):
        return _add_up(_flatten(values))

    def totals() -> Iterator[_Total]:
        return (_add_up(_flatten(batch)) for batch in in_batches(values))

    total = _add_up(())
    others = 0
    for more in totals():
        others += len(more.others)
        total = _add_up([_TotalPart(total), _TotalPart(more._replace(others=()))])
    lazy = LazyValues(lambda: chain.from_iterable(more.others for more in totals()), others)
    return total._replace(others=lazy if others else ())


def _widen_floats(total: _Total) -> _Total:
    """Return the total with numpy's floats of 16 and 32 bits among its floats, if it also has other
    numbers. Added directly, these would be rounded to as few bits."""
    if total.values == len(total.others) or not any(map(is_narrow_float, total.others)):
        return total
    rest = _TotalPart((total.values - len(total.others), total.exact, total.floats, ()))

    def widened() -> Iterator[Any]:
        return chain([rest], map(python_number, total.others))

    return _add_up_all(LazyValues(widened, 1 + len(total.others)))


def _enough_digits(total: _Total) -> AbstractContextManager[object]:
    """Return a context in which Decimals are added exactly, if one of them has more digits than the
    current precision. A column of Parquet can have 38 or 76, but Python rounds to 28 by default."""

    def numbers() -> Iterator[decimal.Decimal]:
        decimals = (value for value in total.others if isinstance(value, decimal.Decimal))
        return filter(decimal.Decimal.is_finite, decimals)

    context = decimal.getcontext().copy()
    if all(len(number.as_tuple().digits) <= context.prec for number in numbers()):
        return nullcontext()
    count = 1
    highest = decimal.Decimal(int(total.exact)).adjusted()
    lowest = 0
    for number in numbers():
        count += 1
        highest = max(highest, number.adjusted())
        lowest = min(lowest, int(number.as_tuple().exponent))
    context.prec = highest - lowest + 1 + len(str(count))
    return decimal.localcontext(context)


class _Adding(Reducer):
    """The common code of sums and means."""

    def __call__(self, key: object, values: Iterable[Any]) -> Any:
        if type(values) is list and (added := _simple_sum(values)) is not None:
            return self._simple_result(added, len(values))
        total = _add_up_all(values)
        if not RUNS.isdisjoint(map(type, total.others)):
            start = total.exact if total.floats is None else round_sum(total.exact, total.floats)
            total = total._replace(others=unpack_runs(total.others, start))
        total = _widen_floats(total)
        for value in total.others:
            if value is None or isinstance(value, (*NOT_ADDABLE, Part)):
                is_collection = isinstance(value, tuple | list | dict | set | frozenset)
                raise self.wrong(key, value, _COLLECTION_ADVICE if is_collection else _ADVICE)
        if not total.others:
            return self._result(key, total)
        with _enough_digits(total):
            return self._result(key, total)

    def _result(self, key: Any, total: _Total) -> Any:
        raise NotImplementedError

    def _simple_result(self, added: float, count: int) -> float:
        raise NotImplementedError

    def _add(self, key: Any, total: _Total) -> Any:
        added = None
        if total.values > len(total.others):  # there are numbers
            added = total.exact if total.floats is None else round_sum(total.exact, total.floats)
        for value in total.others:
            try:
                added = value if added is None else added + value
            except TypeError:
                what = f"cannot be added to {type(added).__name__}"
                raise self.wrong(key, value, what) from None
        return added

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        return _TotalPart(tuple(_add_up_early(values)))


class _Sum(_Adding):
    """The sum of a key's values.

    Ints are added exactly, also those of numpy. If there are floats, the result is the float
    nearest to the exact sum (``math.fsum``): NaN if any value is NaN, and infinite if it is out of
    range. Other values that can be added (decimals, fractions, timedeltas, arrays) are added with
    ``+``, in the order of the sequential run. Decimals that are longer than the precision of the
    decimal context are added with as many digits as they need.

    These other values are not combined before the shuffle. For arrays, pass your own ``combine=``.

    Raises:
        TypeError: a value is None, a string or a collection, or cannot be added to the others.
    """

    plain = True

    def _result(self, key: Any, total: _Total) -> Any:
        return self._add(key, total)

    def _simple_result(self, added: float, count: int) -> float:
        return added

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        total = _add_up_early(values)
        if total.floats is None and not total.others:
            return total.exact
        return _TotalPart(tuple(total))


class _Mean(_Adding):
    """The arithmetic mean of a key's values: their :data:`sum` divided by their number.

    If all values have the same non-standard real type, such as numpy's ``float16``, the result is
    as exact as that type allows (``statistics.mean``).

    Raises:
        TypeError: see :data:`sum`; or the sum cannot be divided by a number.
    """

    def _result(self, key: Any, total: _Total) -> Any:
        kinds = set(map(type, total.others))
        alike = len(kinds) == 1 and len(total.others) == total.values
        if alike and issubclass(kind := kinds.pop(), Real) and kind.__name__ != "timedelta64":
            from statistics import mean  # late: few jobs need it

            return mean(total.others)
        added = self._add(key, total)
        if total.floats is not None and not total.others and math.isinf(added):
            floats = total.floats
            if not floats or math.isfinite(floats[0]):  # only the sum is out of range
                return nearest_float((total.exact + fraction_sum(floats)) / total.values)
        return added / total.values

    def _simple_result(self, added: float, count: int) -> float:
        return added / count


class _Count(Reducer):
    """The number of a key's values. Each value is replaced by 1 before grouping."""

    def __call__(self, key: object, values: Iterable[Any]) -> int:
        if type(values) is list and _CountPart not in kinds_of(values):
            return len(values)
        return sum(value.content if type(value) is _CountPart else 1 for value in values)

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        return _CountPart(self(key, values))


class _CountPart(Part):
    """A number of values. Only a dict of reducers needs it: its other reducers need the values."""


class _Extreme(Reducer):
    """The common code of :data:`min` and :data:`max`."""

    plain = True
    _extreme: Callable[..., Any]

    def __call__(self, key: object, values: Iterable[Any]) -> Any:
        if _has_natural_order(values):
            return self._extreme(values)
        values = _flatten(values)
        kinds = set(map(type, values))
        if len(kinds) > 1 or not kinds <= PLAIN:
            for value in dict(zip(map(type, values), values, strict=True)).values():
                if is_missing(value):
                    raise self.wrong(key, value, "cannot be ordered; filter it out")
            for value in values:
                if is_nan(value):
                    return value
        try:
            if type(values) is not list:  # on disk
                values = list(map(self._choose, in_batches(values)))
            return self._choose(values)
        except IncomparableError as error:
            raise TypeError(f"{self!r}: among the values{of_key(key)}, {error}") from error

    def _choose(self, values: list[Any]) -> Any:
        return call_with_sort_key(lambda ranked: self._extreme(values, key=ranked), values)

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        return self(key, values)


class _Min(_Extreme):
    """The smallest of a key's values, or NaN if any value is NaN. In a tie, the first wins.

    Raises:
        TypeError: a value is None, or two cannot be compared.
    """

    _extreme = staticmethod(min)


class _Max(_Extreme):
    """The largest of a key's values, or NaN if any value is NaN. In a tie, the first wins.

    Raises:
        TypeError: a value is None, or two cannot be compared.
    """

    _extreme = staticmethod(max)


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

    @property
    def has_user_code(self) -> bool:
        return self.key is not None

    def __call__(self, key: object, values: Iterable[Any]) -> list[Any]:
        if self.key is None and _has_natural_order(values):
            return sorted(values, reverse=self.name == "top")[: self.k]
        best: list[Any] = []
        for batch in in_batches(values, max(BATCH_SIZE, 4 * self.k)):
            best = self._best(key, best + batch)
        return best

    def _best(self, key: Any, values: list[Any]) -> list[Any]:
        flat: list[Any] = []
        for value in _flatten(values):
            flat.extend(value.content) if type(value) is _TopPart else flat.append(value)
        ranks = flat if self.key is None else list(map(self.key, flat))
        if not (kinds_of(ranks) <= _NEVER_MISSING or _has_natural_order(ranks)):
            for value, rank in zip(flat, ranks, strict=True):
                if is_missing(rank) or is_nan(rank):
                    what = f"has the sort key {rank!r}, which cannot be ranked"
                    raise self.wrong(key, value, what)
        try:
            return in_order(flat, self.key, descending=self.name == "top")[: self.k]
        except IncomparableError as error:
            raise TypeError(f"{self!r}: among the values{of_key(key)}, {error}") from error

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        return _TopPart(self(key, values))


class _TopPart(Part):
    """The best of some values, the best first."""


def top(k: int, key: Callable[[Any], Any] | None = None) -> Reducer:
    """Return a reducer that gives the ``k`` largest values, in descending order.

    Equal values stay in the order of the sequential run.

    >>> reducers.top(2)("Rome", [5, 1, 3])
    [5, 3]

    Args:
        k: the number of values, at least 1. A key with fewer values gets all of them.
        key: a function that returns the sort key of a value. None compares the values themselves.

    Raises:
        FunctionError: ``k`` or ``key`` is invalid.
    """
    return _Top("top", k, key)


def bottom(k: int, key: Callable[[Any], Any] | None = None) -> Reducer:
    """Return a reducer that gives the ``k`` smallest values, in ascending order.

    See :func:`top` for the arguments.

    >>> reducers.bottom(2)("Rome", [5, 1, 3])
    [1, 3]
    """
    return _Top("bottom", k, key)


class _First(Reducer):
    """A key's first value, in the order of the sequential run."""

    plain = True

    def __call__(self, key: object, values: Iterable[Any]) -> Any:
        return next(iter(values))

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        return values[0]


class _Last(Reducer):
    """A key's last value, in the order of the sequential run."""

    plain = True

    def __call__(self, key: object, values: Iterable[Any]) -> Any:
        [value] = deque(values, maxlen=1)
        return value

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        return values[-1]


class _Collect(Reducer):
    """All of a key's values, as a list, in the order of the sequential run."""

    combines = False

    def __call__(self, key: object, values: Iterable[Any]) -> list[Any]:
        return list(values)


class _Distinct(Reducer):
    """A key's distinct values, as a list, in the order in which they first occur.

    Among equal values, such as ``1`` and ``1.0``, the first is kept. All NaNs count as equal.

    Raises:
        TypeError: a value cannot be hashed, or its class compares instances only by identity.
    """

    has_small_parts = False

    def __call__(self, key: object, values: Iterable[Any]) -> Any:
        return self._different(key, values)

    def _different(self, key: Any, values: Iterable[Any]) -> list[Any]:
        if (plain := _plain_items(values)) is not None:
            return list(dict.fromkeys(plain))
        return list(self._by_identity(key, values).values())

    def _by_identity(self, key: Any, values: Iterable[Any]) -> dict[Any, Any]:
        distinct: dict[Any, Any] = {}
        for value in chain.from_iterable(map(_flatten, in_batches(values))):
            for item in value.content if type(value) is _DistinctPart else (value,):
                try:
                    distinct.setdefault(_identity(item), item)
                except TypeError as error:
                    raise self.wrong(
                        key, item, f"cannot be compared with other values: {error}"
                    ) from error
        return distinct

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        return _DistinctPart(self._different(key, values))


class _CountDistinct(_Distinct):
    """The number of a key's distinct values. See :data:`distinct`.

    All distinct values are kept in memory until they are counted.
    """

    def __call__(self, key: object, values: Iterable[Any]) -> int:
        if (plain := _plain_items(values)) is not None:
            return len(set(plain))
        return len(self._by_identity(key, values))


class _DistinctPart(Part):
    """Different values."""


def _plain_items(values: Iterable[Any]) -> list[Any] | None:
    """Return the values of a list in memory, with those in its parts, if all have plain types."""
    if type(values) is not list:
        return None
    if _DistinctPart not in (kinds := kinds_of(values)):
        return values if kinds <= PLAIN else None
    items: list[Any] = []
    for value in values:
        items += value.content if type(value) is _DistinctPart else (value,)
    return items if kinds_of(items) <= PLAIN else None


def _identity(value: Any) -> Any:
    """An object that is equal for equal values. NaNs are equal here, also inside tuples."""
    kind = type(value)
    if kind in PLAIN:
        return value
    if kind is tuple:
        return tuple(map(_identity, value))
    hash_function: Any = kind.__hash__
    if hash_function is object.__hash__ and value is not None:
        raise TypeError(f"an instance of {kind.__qualname__} is equal only to itself")
    return _NAN if is_nan(value) else value


class _Nan:
    """Represents every NaN."""


_NAN = _Nan()


SUM = _Sum("sum")
MEAN = _Mean("mean")
COUNT = _Count("count")
MIN = _Min("min")
MAX = _Max("max")
FIRST = _First("first")
LAST = _Last("last")
DISTINCT = _Distinct("distinct")
COUNT_DISTINCT = _CountDistinct("count_distinct")
COLLECT = _Collect("collect")
