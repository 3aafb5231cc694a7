"""Prevents values that map can still mutate from being combined or spilled.

A value is *unfinished* while user code holds a reference to it (``shuffle/values_in_use.py``). It
stays in memory as an object. So do all later values with the same key, because a key's values must
stay in order.

Some values stay unfinished forever, such as the rows of a lookup table that map returns repeatedly.
If keeping them would defeat the spill, they are spilled too, and a :class:`ChangeDetector` fails
the task if any of them is mutated afterwards.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections.abc import Iterable
from itertools import chain
from typing import Any, NamedTuple

from map_reduce.errors import BadPairError
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.keys import canonical_form
from map_reduce.execution.shuffle.pairs import Pairs
from map_reduce.execution.shuffle.serialization import dumps_without_consuming
from map_reduce.execution.shuffle.values_in_use import (
    find_externally_referenced,
    find_indices_containing,
    has_mutable_values,
    objects_in_use,
)

PAIRS_PER_OBJECT_MAX = 4
"""Number of pairs that are allowed to remain unspilled for each object that user code holds.

This few pairs add little to the memory that the object occupies anyway.
"""


class UnfinishedPairs(NamedTuple):
    """Pairs that were removed from a collector because map can still mutate their values.

    Attributes:
        can_stay: whether a spill frees enough memory even if these pairs stay in memory.
    """

    pairs: Pairs
    can_stay: bool


def take_from_groups(groups: Groups) -> UnfinishedPairs:
    """Remove and return the values that the map function can still mutate.

    All later values of the same key are removed too.
    """
    taken = Pairs()
    values = list(chain.from_iterable(groups.values()))
    if not has_mutable_values(values):
        return UnfinishedPairs(taken, can_stay=True)
    total = len(values)
    # Delete the list, or its references would be mistaken for references from user code.
    del values
    in_use = objects_in_use(chain.from_iterable(groups.values()))
    if not in_use:
        return UnfinishedPairs(taken, can_stay=True)
    positions = find_indices_containing(in_use, list(chain.from_iterable(groups.values())))
    emptied = []
    end = 0
    for key, values in groups.items():
        start, end = end, end + len(values)
        at = bisect_left(positions, start)
        if at < len(positions) and positions[at] < end:
            cut = positions[at] - start
            taken.keys += [key] * (len(values) - cut)
            taken.values += values[cut:]
            del values[cut:]
            if not values:
                emptied.append(key)
    for key in emptied:
        del groups[key]
        groups.irregular.pop(canonical_form(key), None)
    return UnfinishedPairs(taken, _can_keep_in_memory(len(taken), total, len(in_use)))


def take_from_pairs(pairs: Pairs) -> UnfinishedPairs:
    """Remove and return the pairs with unfinished values, and later pairs with their keys."""
    taken = Pairs()
    total = len(pairs)
    in_use = objects_in_use(pairs.values) if has_mutable_values(pairs.values) else {}
    positions = find_indices_containing(in_use, pairs.values)
    if positions:
        first = positions[0]
        unfinished = set(positions)
        rest = zip(range(first, total), pairs.keys[first:], pairs.values[first:], strict=True)
        del pairs.keys[first:], pairs.values[first:]
        keys_taken = set()
        for position, key, value in rest:
            if position in unfinished:
                keys_taken.add(key)
            target = taken if key in keys_taken else pairs
            target.keys.append(key)
            target.values.append(value)
    return UnfinishedPairs(taken, _can_keep_in_memory(len(taken), total, len(in_use)))


def _can_keep_in_memory(pairs: int, total: int, objects: int) -> bool:
    return pairs <= max(total // 2, PAIRS_PER_OBJECT_MAX * objects)


class ChangeDetector:
    """Detects whether user code mutates objects after they have been spilled to disk."""

    def __init__(self) -> None:
        self._objects: list[Any] = []
        self._checksums: list[int | None] = []

    def watch(self, values: Iterable[Any]) -> None:
        """Track the objects in ``values`` that user code still references.

        Objects that user code no longer references are dropped.

        Raises:
            UserCodeFailure: see :meth:`check`.
        """
        self.check()
        self._objects = find_externally_referenced(chain(self._objects, values))
        self._checksums = list(map(_checksum, self._objects))

    def check(self) -> None:
        """Raise UserCodeFailure if a watched object has changed."""
        for watched, checksum in zip(self._objects, self._checksums, strict=True):
            if _checksum(watched) != checksum:
                raise UserCodeFailure(
                    BadPairError,
                    f"from map, the {type(watched).__name__} {format_value(watched)}",
                    "map changed this object after emitting it as a value, or as part of one. The "
                    "task's pairs did not fit in memory, so a copy without the change was already "
                    "on disk. Emit the value once it is complete, emit a copy of it, or give the "
                    "job more memory",
                )


def _checksum(value: Any) -> int | None:
    """Return the checksum of the pickled value, or None if the value cannot be pickled."""
    try:
        return zlib.crc32(dumps_without_consuming(value))
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001
        # The value can be unpicklable even if its owner is not. For example, an object can omit a
        # connection from its pickle.
        return None
