"""The functions that ``map_values`` and ``fold_by_key`` apply to (key, value) pairs."""

from __future__ import annotations

import copy
import copyreg
import functools
import pickle
from collections import Counter
from collections.abc import Callable
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any

from map_reduce.execution.shuffle.serialization import SCALARS, dumps
from map_reduce.execution.user_code.map_errors import PAIR_TYPES, explain_bad_pair
from map_reduce.pickling import installed_constants, markers, objects
from map_reduce.plan.plan import PlanFunction
from map_reduce.util.native import compiled

_IMMUTABLE_TYPES = SCALARS | {date, datetime, timedelta, Decimal, frozenset, object}

_IMMUTABLE, _RECORD, _CUSTOM, _OTHER = range(4)
"""The kinds of types for ``native/copies.c``. A custom type defines how it is copied."""


class MapValue(PlanFunction, frozen=True):
    """Applies a function to the value of a pair."""

    function: Callable[[Any], Any]

    def __call__(self, pair: Any) -> tuple[Any, Any]:
        # Unpacking alone would accept a string or a dict of length two.
        if not isinstance(pair, PAIR_TYPES) or len(pair) != 2:
            raise TypeError(explain_bad_pair(pair, is_item=True))
        return pair[0], self.function(pair[1])


class FoldValues(PlanFunction, frozen=True):
    """Folds copies of a key's values with a function of two values, as a reducer or a combiner.

    The function can modify its first argument, while the same object can belong to other pairs or
    to the script. Copying only the first value is not enough, because the function's result can
    contain parts of its second argument, which the next call would modify.
    """

    function: Callable[[Any, Any], Any]

    def __call__(self, key: Any, values: list[Any]) -> Any:
        if len(values) == 1:
            return values[0]
        copier: Callable[[Any], Any] = copy_value
        if compiled is not None:
            copier = functools.partial(compiled.copy_tree, _choose_rule, copy_value)
        return functools.reduce(self.function, map(copier, values))


@functools.lru_cache(maxsize=1024)
def _choose_rule(kind: Any) -> int:
    if kind in _IMMUTABLE_TYPES or issubclass(kind, Enum):
        return _IMMUTABLE
    if hasattr(kind, "__deepcopy__") or kind in copyreg.dispatch_table:
        return _CUSTOM
    is_named_tuple = kind.__base__ is tuple and hasattr(kind, "_make")
    return _RECORD if is_named_tuple or markers.is_marker_class(kind) else _OTHER


def copy_value(value: Any) -> Any:
    """Return a deep copy. For the usual types, this is several times faster than ``deepcopy``."""
    kind = type(value)
    if kind in _IMMUTABLE_TYPES:
        return value
    if kind is tuple:
        return tuple(map(copy_value, value))
    if kind in (list, set, dict, Counter):
        members = value.values() if isinstance(value, dict) else value
        if _IMMUTABLE_TYPES.issuperset(map(type, members)):
            return value.copy()
    memo: dict[int, Any] = {}
    try:
        copied = copy.deepcopy(value, memo)
    except TypeError:
        # The shuffle supports more types than deepcopy, such as generators and dict views.
        return pickle.loads(dumps(value))
    # Sentinels must keep their identity. deepcopy lists the objects that it copied in the memo.
    sentinels = {id(part): part for part in memo.get(id(memo), ()) if _is_sentinel(part)}
    return copy.deepcopy(value, sentinels) if sentinels else copied


def _is_sentinel(value: Any) -> bool:
    """Return whether a value is a marker without attributes that a function could modify."""
    kind: Any = type(value)
    if kind is object:
        return True
    if installed_constants.find_family(value, with_unhashable=False):
        # An object that is hashed by its value must not be modified.
        return kind.__hash__ is not object.__hash__ or not any(objects.attributes_and_slots(value))
    return id(value) in markers.TOKENS and getattr(value, "__dict__", None) == {}
