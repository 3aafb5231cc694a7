"""Turns a dict of reducers into a single reducer, whose result is a dict with the same keys.

If every reducer has a combiner, a combined value holds one partial result per reducer. Otherwise
all values must be sent anyway, and partial results would only add work. In that case nothing is
combined, and every reducer reads the same values.

Pickled jobs and map outputs refer to ``_DictReducer`` and ``_DictPart`` in this module by name.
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
"""Python built-ins that are easily mistaken for reducers, each with the reducer to use instead."""

_FACTORIES = ((top, "top(3)"), (bottom, "bottom(3)"), (quantile, "quantile(0.95)"))


class _DictPart(Part):
    """A partial result that holds one combined value per reducer of a dict, in the dict's order."""


class _DictReducer(Reducer):
    """Applies several named reducers to the same values, and returns a dict of their results."""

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
        # The values are sorted only once, and shared by all quantiles.
        ordered = None
        for (name, part), own in zip(
            self.parts.items(), self._values_per_reducer(values), strict=True
        ):
            if isinstance(part, Quantile):
                ordered = part.sort(key, own) if ordered is None else ordered
                results[name] = part.compute_from_sorted(key, ordered)
            else:
                is_builtin = type(part).__module__.startswith(f"{__package__}.")
                # A user function gets a copy, because it might modify the list.
                results[name] = part(key, own if is_builtin else as_list(own).copy())
        return results

    def _combine(self, key: Any, values: Sequence[Any]) -> Any:
        pairs = zip(self.parts.values(), self._values_per_reducer(values), strict=True)
        return _DictPart(tuple(part.combine(key, as_list(own)) for part, own in pairs))

    def _values_per_reducer(self, values: Sequence[Any]) -> list[Any]:
        """Return the list of input values for each reducer.

        Each partial result (``_DictPart``) is replaced by its entry for that reducer.
        """
        if not self.combines or _DictPart not in map(type, values):
            return [values] * len(self.parts)
        return [_values_for_reducer(values, index) for index in range(len(self.parts))]


def _values_for_reducer(values: Sequence[Any], index: int) -> Iterable[Any]:
    def read() -> Iterator[Any]:
        return (value.content[index] if type(value) is _DictPart else value for value in values)

    return list(read()) if type(values) is list else LazyValues(read, len(values))


@overload
def as_reducer(reduce: Mapping[Any, Any]) -> Reducer: ...
@overload
def as_reducer(reduce: _Other) -> _Other: ...
def as_reducer(reduce: Any) -> Any:
    """Convert a dict of reducers to a single reducer. Return any other argument unchanged.

    Jobs do this automatically. Use this function to call a dict of reducers directly:

    >>> from map_reduce import reducers
    >>> as_reducer({"orders": reducers.count, "median": reducers.median})("Oslo", [5, 1, 3])
    {'orders': 3, 'median': 3}

    Args:
        reduce: a mapping from names to built-in reducers, ``reduce(key, values)`` functions, or
            nested mappings of the same form.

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
    """Return ``part`` if it is a valid reduce function, and otherwise raise FunctionError."""
    if not callable(part):
        raise FunctionError(
            f"{where} must be a function reduce(key, values) or a built-in reducer such as "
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
    # Imported lazily, because workers do not need it.
    from inspect import signature

    try:
        parameters = signature(function, follow_wrapped=False)
    except (TypeError, ValueError):
        # Some functions implemented in C have no signature, so assume that they are valid.
        return True
    try:
        parameters.bind(None, None)
    except TypeError:
        return False
    return True
