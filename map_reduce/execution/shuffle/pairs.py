"""Holds pairs in two lists, and sorts them without grouping them first.

A job that sorts has mostly different keys. Grouping them first, with a list and a dict entry for
each, would be most of the work. Sorting alone is enough, because equal keys become neighbours::

    keys     "b"  "a"  "c"  "a"            "a"  "a"  "b"  "c"
    values    1    2    3    4     sort     2    4    1    3
                                            └── one ──┘

This requires that the order treats exactly those keys as equal that a dict treats as equal. So it
is done only for keys of a few types (:func:`are_totally_ordered`): keys that are their own form,
have the same hash in every process, and are ordered by their own ``<`` (``util/ordering.py``). The
sort is stable. So a key's values stay in the order in which they came, and of equal keys (``1``,
``True``, ``1.0``) the first is kept, as in ``keys.py``. Tests compare both ways.

The positions are sorted by the keys, and then keys and values are picked in this order. That is
faster than sorting pairs, and creates no objects for the garbage collector. But positions need 52
bytes a pair, and the pairs themselves 24. So if there are many pairs, keys and values are sorted
separately, both by the keys.
"""

from __future__ import annotations

from functools import partial
from itertools import chain, compress, count, islice, pairwise, repeat
from operator import eq, itemgetter, ne
from typing import Any

from map_reduce.execution.shuffle.ranges import Indexed
from map_reduce.execution.shuffle.segments import Segment
from map_reduce.util.native import compiled, kinds_of
from map_reduce.util.ordering import PLAIN, choose_sort_key

_SCALARS = PLAIN | {float}
_KINDS = _SCALARS | {tuple}

PICKED_MAX = 1 << 18
"""With more pairs, the positions would need too much memory."""

SAMPLE = 1 << 12

KEYS_SHARE_MIN = 0.5
"""If the share of different keys is smaller, a dict groups the pairs faster."""


class UnorderedKeys(Exception):
    """Keys cannot be compared, at least not directly."""


class Pairs:
    """Pairs in two lists: ``values[i]`` belongs to ``keys[i]``."""

    __slots__ = ("keys", "values")

    def __init__(self) -> None:
        self.keys: list[Any] = []
        self.values: list[Any] = []

    def __len__(self) -> int:
        return len(self.keys)

    def add(self, keys: list[Any], values: list[Any]) -> bool:
        """Add pairs. Returns False if pairs with these keys must not be sorted."""
        self.keys += keys
        self.values += values
        return are_totally_ordered(keys)

    def take(self, segment: Segment) -> bool:
        """Add a segment's pairs. Returns the same as :meth:`add`."""
        keys, counts, values = segment.lists
        if counts is not None:
            keys = list(chain.from_iterable(map(repeat, keys, counts)))
        return self.add(keys, values)

    def sort(self) -> None:
        """Sort by keys. Pairs with equal keys stay in the order in which they came.

        Raises:
            UnorderedKeys: some keys cannot be compared. Nothing is changed.
        """
        keys = self.keys
        try:
            if len(keys) > PICKED_MAX:
                ordered = sorted(keys)
                self.values.sort(key=partial(next, iter(keys)))
                self.keys = ordered
                return
            if compiled is not None and compiled.sort_pairs(keys, self.values):
                return
            order = sorted(range(len(keys)), key=keys.__getitem__)
        except TypeError as error:
            raise UnorderedKeys from error
        if len(order) > 1:  # for one position, itemgetter would return the item itself
            pick = itemgetter(*order)
            self.keys, self.values = list(pick(keys)), list(pick(self.values))

    def clear(self) -> None:
        """Free the pairs."""
        self.keys, self.values = [], []


def are_totally_ordered(keys: list[Any]) -> bool:
    """Whether these keys are their own form, and any that are neither smaller nor larger are equal.

    Keys for which this is True can still fail to compare, which the sort finds out. It can be False
    for keys that would be fine.
    """
    kinds = kinds_of(keys)
    if len(kinds) <= 1 and kinds <= PLAIN:
        return True
    return kinds <= _KINDS and choose_sort_key(keys, _SCALARS) is None


def are_mostly_different(keys: Indexed) -> bool:
    """Estimate from a sample whether most keys are different, so that a dict does not help.

    In a sample, that share of the repeated keys meets an equal one. Its distances vary, or else it
    could miss keys that come in turn.
    """
    step = max(1, len(keys) // SAMPLE)
    sample = [keys[at + hash((at,)) % step] for at in range(0, len(keys) - step + 1, step)]
    twice = len(sample) - len(set(sample))
    return twice * len(keys) <= (1 - KEYS_SHARE_MIN) * len(sample) ** 2


def count_sorted_keys(keys: list[Any]) -> tuple[list[Any], list[int]]:
    """The different keys among sorted ``keys``, and how often each occurs."""
    if not any(map(eq, keys, islice(keys, 1, None))):
        return keys, [1] * len(keys)
    firsts = [0, *compress(count(1), map(ne, keys, islice(keys, 1, None)))]
    counts = [last - first for first, last in pairwise([*firsts, len(keys)])]
    return list(map(keys.__getitem__, firsts)), counts
