"""Sorts a pipeline's items stably, by any comparable keys.

The shuffle groups equal keys, and preserves the order of their items. This is a stable sort if the
keys are hashable and keys that tie are also equal, as with numbers, strings and times. Any other
key is wrapped together with its item's position, so that no two keys tie.
"""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from functools import lru_cache
from numbers import Real
from pathlib import Path
from typing import Any

from map_reduce.execution.inputs.side_inputs import read_sample
from map_reduce.execution.map.sort_sample import choose_bounds
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.ranges import sorted_keys
from map_reduce.util.mirror_images import unmirror_key
from map_reduce.util.ordering import IncomparableError, less


class PositionedKey:
    """Wraps a sort key that only supports ordering, and breaks ties by the item's position.

    Positions are unique within a shuffle, so equality and the hash use only the position.
    """

    __slots__ = ("key", "position")

    def __init__(self, key: Any, position: int = 0) -> None:
        self.key = key
        self.position = position

    def __reduce__(self) -> tuple[type, tuple[Any, int]]:
        return PositionedKey, (self.key, self.position)

    def __repr__(self) -> str:
        return repr(unmirror_key(self.key))

    def __hash__(self) -> int:
        return self.position

    def __eq__(self, other: object) -> bool:
        return type(other) is PositionedKey and self.position == other.position

    def __lt__(self, other: Any) -> bool:
        if isinstance(other, RangeBound):
            return other.follows(self.key)
        if type(other) is not PositionedKey:
            return less(self.key, other)
        if self.position == other.position:
            return False
        if less(self.key, other.key):
            return True
        return self.position < other.position and not less(other.key, self.key)

    def __gt__(self, other: Any) -> bool:
        return other < self if type(other) is PositionedKey else less(other, self.key)


class RangeBound:
    """A copy of a wrapped sort key that marks the start of a partition.

    The copy is also compared with its original, which fails for a key such as ``(1, object)``. So
    keys that cannot be compared with the bound are placed after it. If there are two such keys,
    sorting their partition fails.
    """

    __slots__ = ("key",)

    def __init__(self, key: Any) -> None:
        self.key = key

    def follows(self, key: Any) -> bool:
        """Whether the key belongs to an earlier partition."""
        try:
            return less(key, self.key)
        except IncomparableError:
            return False

    __gt__ = follows


def sortable(key: Any) -> Any:
    """Return a hashable key that sorts in the same order as ``key``."""
    kind: Any = type(key)
    if _is_ordered_scalar(kind) and not issubclass(kind, (tuple, list)):
        return key
    key = _without_lists(key)
    return key if _ties_are_equal(key) else PositionedKey(key)


def _without_lists(key: Any) -> Any:
    is_sequence = type(key).__lt__ in (tuple.__lt__, list.__lt__)
    return tuple(map(_without_lists, key)) if is_sequence else key


def _ties_are_equal(key: Any) -> bool:
    if type(key) is tuple:
        return all(map(_ties_are_equal, key))
    return _is_ordered_scalar(type(key))  # type: ignore[arg-type]  # types are hashable


@lru_cache(maxsize=1024)
def _is_ordered_scalar(kind: Any) -> bool:
    if kind.__hash__ is None:
        return False
    package = kind.__module__.partition(".")[0]
    is_known = package in ("datetime", "uuid", "pathlib", "ipaddress", "numpy", "pandas")
    compares_as_text = kind.__lt__ in (str.__lt__, bytes.__lt__)
    is_text = compares_as_text and kind.__eq__ in (str.__eq__, bytes.__eq__)
    return is_known or is_text or issubclass(kind, Real | Decimal | None)


def make_tie_breaker(position: Callable[[], int], reverse: bool) -> Callable[[Any], Any]:
    """Return a function that sets the position in each (key, item) pair's wrapped key."""

    def numbered(pair: Any) -> Any:
        if type(pair[0]) is not PositionedKey:
            return pair
        return PositionedKey(pair[0].key, -position() if reverse else position()), pair[1]

    return numbered


def find_bounds(sample: Path, partitions: int) -> list[Any]:
    """Return the keys that split the sampled pairs into ranges of roughly equal size.

    Raises:
        UnsortableKeys: two keys cannot be compared.
    """
    weights = Groups()
    for number, (key, weight) in enumerate(read_sample(sample)):
        is_wrapped = type(key) is PositionedKey
        weights[PositionedKey(key.key, number) if is_wrapped else key].append(weight)
    ordered = sorted_keys(weights)
    bounds = choose_bounds(ordered, [sum(weights[key]) for key in ordered], partitions)
    return [RangeBound(key.key) if type(key) is PositionedKey else key for key in bounds]
