"""Sorts the items of a pipeline, stably, by any keys that have an order.

The shuffle groups equal keys, and keeps their items in order. That is a stable sort if keys have
hashes, and if keys that tie are equal, as numbers, texts and times do. Any other key is wrapped
with the position of its item, so that no two of them tie.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from decimal import Decimal
from functools import lru_cache
from numbers import Real
from pathlib import Path
from typing import Any

from map_reduce.execution.map.sort_sample import choose_bounds
from map_reduce.execution.pipeline.side_inputs import read_sample
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.keys import PLAIN
from map_reduce.execution.shuffle.ranges import sorted_keys
from map_reduce.util.mirror_images import as_given
from map_reduce.util.ordering import IncomparableError, less


class PositionedKey:
    """A key of which only the order is known. Of two that tie, the lower position comes first.

    In a shuffle each item has its own position, so that alone identifies the key.
    """

    __slots__ = ("key", "position")

    def __init__(self, key: Any, position: int = 0) -> None:
        self.key = key
        self.position = position

    def __reduce__(self) -> tuple[type, tuple[Any, int]]:
        return PositionedKey, (self.key, self.position)

    def __repr__(self) -> str:
        return repr(as_given(self.key))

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
    """A copy of a wrapped key, at which a partition begins.

    It is also compared with its original, and a key such as ``(1, object)`` has no order with that.
    So all keys that have no order with it come after it. If there are two, their partition fails.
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
    """Return a key that has a hash, and the same order."""
    if type(key) in PLAIN:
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
    is_text = kind.__lt__ in (str.__lt__, bytes.__lt__) and kind.__eq__ in (
        str.__eq__,
        bytes.__eq__,
    )
    return is_known or is_text or issubclass(kind, Real | Decimal | None)


def number_ties(position: Callable[[], int], reverse: bool) -> Callable[[Any], Any]:
    """Return a function that gives the wrapped keys of (key, item) pairs their positions."""

    def numbered(pair: Any) -> Any:
        if type(pair[0]) is not PositionedKey:
            return pair
        return PositionedKey(pair[0].key, -position() if reverse else position()), pair[1]

    return numbered


def in_order_of_input(key: Any, items: list[Any]) -> Iterable[Any]:
    """The reduce function of a sort."""
    return items


def in_reverse_order(key: Any, items: list[Any]) -> Iterable[Any]:
    """The reduce function of a sort whose whole output is reversed afterwards."""
    backwards: Iterable[Any] = reversed(items)
    return backwards


def sampled_keys(sample: Path) -> list[Any]:
    """Return the keys of a sample, without their wrappers."""
    return [key.key if type(key) is PositionedKey else key for key, _ in read_sample(sample)]


def find_bounds(sample: Path, partitions: int) -> list[Any]:
    """Return the keys that cut the sampled pairs into ranges of about equal size.

    Raises:
        UnsortableKeys: two keys have no order.
    """
    weights = Groups()
    for number, (key, weight) in enumerate(read_sample(sample)):
        is_wrapped = type(key) is PositionedKey
        weights[PositionedKey(key.key, number) if is_wrapped else key].append(weight)
    ordered = sorted_keys(weights)
    bounds = choose_bounds(ordered, [sum(weights[key]) for key in ordered], partitions)
    return [RangeBound(key.key) if type(key) is PositionedKey else key for key in bounds]
