"""Makes the deep copies that a fold's function can modify."""

from __future__ import annotations

import copy
import copyreg
import functools
import pickle
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any

from map_reduce.execution.shuffle.serialization import SCALARS, dumps
from map_reduce.pickling import installed_constants, markers, objects
from map_reduce.util.native import compiled

_IMMUTABLE_TYPES = SCALARS | {date, datetime, timedelta, Decimal, frozenset, object}

_IMMUTABLE, _RECORD, _CUSTOM, _OTHER = range(4)
"""The kinds of types for ``native/copies.c``. A custom type defines how it is copied."""


def copy_all(values: Iterable[Any]) -> Iterator[Any]:
    """Lazily apply :func:`copy_value` to each value, in the C extension if possible."""
    if compiled is None:
        return map(copy_value, values)
    return map(functools.partial(compiled.copy_tree, _choose_rule, copy_value), values)


@functools.lru_cache(maxsize=1024)
def _choose_rule(kind: Any) -> int:
    if kind in _IMMUTABLE_TYPES or issubclass(kind, Enum):
        return _IMMUTABLE
    if hasattr(kind, "__deepcopy__") or kind in copyreg.dispatch_table:
        return _CUSTOM
    is_named_tuple = kind.__base__ is tuple and hasattr(kind, "_make")
    return _RECORD if is_named_tuple or markers.is_marker_class(kind) else _OTHER


def copy_value(value: Any, keeps_markers: bool = False) -> Any:
    """Return a deep copy. For the usual types, this is several times faster than ``deepcopy``.

    Args:
        keeps_markers: whether all markers that compare by identity stay the same objects.
            Otherwise only those without attributes do.
    """
    kind = type(value)
    if kind in _IMMUTABLE_TYPES:
        return value
    if kind is tuple:
        return tuple(copy_value(member, keeps_markers) for member in value)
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
    sentinels = {
        id(part): part
        for part in memo.get(id(memo), ())
        if _is_sentinel(part) or (keeps_markers and _is_identity_marker(part))
    }
    return copy.deepcopy(value, sentinels) if sentinels else copied


def _is_identity_marker(value: Any) -> bool:
    kind: Any = type(value)
    return id(value) in markers.TOKENS and kind.__eq__ is object.__eq__


def _is_sentinel(value: Any) -> bool:
    """Return whether a value is a marker without attributes that a function could modify."""
    kind: Any = type(value)
    if kind is object:
        return True
    if installed_constants.find_family(value, with_unhashable=False):
        # An object that is hashed by its value must not be modified.
        return kind.__hash__ is not object.__hash__ or not any(objects.attributes_and_slots(value))
    return id(value) in markers.TOKENS and getattr(value, "__dict__", None) == {}
