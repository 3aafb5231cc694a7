"""Pickles the items that another worker takes over, if their copies behave like the originals."""

from __future__ import annotations

import io
import math
import pickle
from dataclasses import is_dataclass
from typing import Any

from map_reduce.execution.shuffle.values_in_use import find_mutable_objects
from map_reduce.pickling import pickler

STORED_BYTES_PER_S = 50 << 20
"""Assumed rate of storing items. An item is not stored if that takes longer than it can save."""

LISTS = frozenset((list, tuple, range))
"""The results of ``flat_map`` that are complete when its function returns."""


class ExactPickler(pickler.Pickler):
    """Rejects iterators and resources, whose copies would behave differently."""

    def reducer_override(self, value: Any) -> Any:
        if hasattr(type(value), "__next__") or hasattr(type(value), "__del__"):
            raise pickle.PicklingError("an iterator or a resource cannot be copied")
        return super().reducer_override(value)


class ItemPickler(ExactPickler):
    """Also rejects the values that an earlier step can share with a later one by identity.

    A copy of a marker or of NaN does not equal the original, a copy of a function has its own
    variables, and a copy of a frozenset can have another order.
    """

    def persistent_id(self, value: Any) -> None:
        is_nan = isinstance(value, float) and math.isnan(value)
        is_function = callable(value) and not isinstance(value, type)
        if is_nan or is_function or type(value) in (object, frozenset):
            raise pickle.PicklingError("a copy would behave differently")


class _BoundedBuffer(io.BytesIO):
    """Rejects data beyond a size, so that a large value is not pickled in vain."""

    def __init__(self, bytes_max: float) -> None:
        super().__init__()
        self._bytes_max = bytes_max

    def write(self, data: Any, /) -> int:
        if self.tell() + memoryview(data).nbytes > self._bytes_max:
            raise pickle.PicklingError("the item is too large")
        return super().write(data)


def try_to_pickle(value: Any, kind: type[ExactPickler], bytes_max: float) -> bytes | None:
    """Return a value's pickle, or None if it is rejected, too large, or cannot be loaded."""
    try:
        with _BoundedBuffer(bytes_max) as buffer:
            pickler.dump(value, kind, buffer)
            data = buffer.getvalue()
        pickle.loads(data)
    except Exception:  # noqa: BLE001  user classes can raise anything
        return None
    return data


def has_plain_parts(items: list[Any]) -> bool:
    """Return whether all mutable objects within the items are dicts, lists or dataclasses.

    A copy of a set can have another order, and an array can be a view.
    """
    kinds = {*map(type, find_mutable_objects(items).values())}
    return all(issubclass(kind, dict | list) or is_dataclass(kind) for kind in kinds)
