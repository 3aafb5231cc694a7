"""Turns a dict of reducers into one reducer, whose result is a dict with the same names.

If all its reducers combine, a combined value holds one partial result for each. Otherwise all
values have to be sent anyway, and partial results beside them would only add to the work. So
nothing is combined, and every reducer reads the same values.

Pickles of jobs and of map outputs name ``_DictReducer`` and ``_DictPart`` in this module.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar, overload

from map_reduce.errors import FunctionError, shown
from map_reduce.reducers.batching import LazyValues, as_list
from map_reduce.reducers.quantiles import Quantile, quantile
from map_reduce.reducers.ready_made import Part, Reducer, bottom, top

_Other = TypeVar("_Other")

_BUILT_INS = ((sum, "sum"), (min, "min"), (max, "max"), (len, "count"), (list, "collect"))
"""Functions that look like reducers but take no key, each with the reducer to use instead."""

_FACTORIES = ((top, "top(3)"), (bottom, "bottom(3)"), (quantile, "quantile(0.95)"))


class _DictPart(Part):
    """A combined value for each reducer of a dict, in the order of the dict."""


class _DictReducer(Reducer):
    """Several reducers of the same values. The result is a dict with the name of each."""

    def __init__(self, parts: dict[Any, Any]) -> None:
        super().__init__("dict")
        self.parts = parts
        self.combines = all(isinstance(part, Reducer) and part.combines for part in parts.values())

    def __repr__(self) -> str:
        entries = (
            f"{name!r}: {getattr(part, '__qualname__', part)}" for name, part in self.parts.items()
        )
        return f"{{{', '.join(entries)}}}"

    def __reduce__(self) -> Any:
        return _DictReducer, (self.parts,)

    @property
    def has_small_parts(self) -> bool:
        return self.combines and all(part.has_small_parts for part in self.parts.values())

    @property
    def has_user_code(self) -> bool:
        return any(not isinstance(one, Reducer) or one.has_user_code for one in self.parts.values())

    def __call__(self, key: object, values: Iterable[Any]) -> dict[Any, Any]:
        values = as_list(values)
        results = {}
        ordered = None  # sorted once for all quantiles
        for (name, part), own in zip(self.parts.items(), self._values_of_each(values), strict=True):
            if isinstance(part, Quantile):
                ordered = part.sort(key, own) if ordered is None else ordered
                results[name] = part.of_sorted(key, ordered)
            else:
                is_ready_made = type(part).__module__.startswith(f"{__package__}.")
                results[name] = part(key, own if is_ready_made else as_list(own).copy())
        return results

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        pairs = zip(self.parts.values(), self._values_of_each(values), strict=True)
        return _DictPart(tuple(part.combine(key, as_list(own)) for part, own in pairs))

    def _values_of_each(self, values: Sequence[Any]) -> list[Any]:
        """Return the values for each reducer: of a combined value, it gets only its own share."""
        if not self.combines or _DictPart not in map(type, values):
            return [values] * len(self.parts)
        return [_shares(values, index) for index in range(len(self.parts))]


def _shares(values: Sequence[Any], index: int) -> Iterable[Any]:
    def read() -> Iterator[Any]:
        return (value.content[index] if type(value) is _DictPart else value for value in values)

    return list(read()) if type(values) is list else LazyValues(read, len(values))


@overload
def as_reducer(reduce: Mapping[Any, Any]) -> Reducer: ...
@overload
def as_reducer(reduce: _Other) -> _Other: ...
def as_reducer(reduce: Any) -> Any:
    """Return one reducer for a dict of reducers, and anything else as it is.

    Jobs call this themselves. Use it to call a dict of reducers directly:

    >>> from map_reduce import reducers
    >>> as_reducer({"orders": reducers.count, "median": reducers.median})("Oslo", [5, 1, 3])
    {'orders': 3, 'median': 3}

    Args:
        reduce: a mapping from names to ready-made reducers, functions ``reduce(key, values)``, or
            further such mappings.

    Raises:
        FunctionError: the mapping is empty, or one of its values is not a reduce function.
    """
    if not isinstance(reduce, Mapping):
        return reduce
    if not reduce:
        raise FunctionError(
            "the dict of reducers is empty: name at least one, as in {'total': reducers.sum}"
        )
    parts = {
        name: check_reducer(f"{shown(name)} in the dict of reducers", as_reducer(part))
        for name, part in reduce.items()
    }
    return _DictReducer(parts)


def check_reducer(where: str, part: Any) -> Any:
    """Return one of several reducers, or raise FunctionError if it is no reduce function."""
    if not callable(part):
        raise FunctionError(
            f"{where} must be a function reduce(key, values) or a ready-made reducer such as "
            f"reducers.sum, not {type(part).__name__} ({shown(part)})"
        )
    for mistaken, meant in (*_BUILT_INS, *_FACTORIES):
        if part is mistaken:
            raise FunctionError(
                f"{where} is not a function reduce(key, values): write reducers.{meant}"
            )
    if not isinstance(part, Reducer) and not _takes_two_arguments(part):
        raise FunctionError(
            f"{where} must take two arguments, a key and a list of values, as in "
            "lambda key, values: len(values)"
        )
    return part


def _takes_two_arguments(function: Callable[..., Any]) -> bool:
    from inspect import signature  # late: workers do not need it

    try:
        parameters = signature(function, follow_wrapped=False)
    except (TypeError, ValueError):  # some compiled functions have no signature
        return True
    try:
        parameters.bind(None, None)
    except TypeError:
        return False
    return True
