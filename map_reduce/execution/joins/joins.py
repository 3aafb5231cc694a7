"""Implements broadcast joins, which probe a table in every worker, and shuffle joins.

In a shuffle join, a key with many items would leave much of the work to one reduce task. So each
*hot* key, detected from the samples of both sides, is salted: it is replaced by several subkeys,
called *cells*. The side with more items for that key distributes them round-robin over the cells,
and the other side copies each item to all cells. Every pair of items therefore meets exactly once.
Items without a key match nothing, and are distributed in the same way.

A key that contains a NaN, such as a function's tuple, matches nothing either. A broadcast table is
a dict, which needs no rule for that. A shuffle join must check each group (:func:`contains_nan`).
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, cycle, filterfalse, repeat
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.errors import shown
from map_reduce.execution.inputs.side_inputs import JoinTable, read_sample
from map_reduce.execution.operations.keys import KeyFunction, key_function
from map_reduce.execution.shuffle.keys import PLAIN, canonical_form
from map_reduce.execution.shuffle.packing import unpack_item
from map_reduce.plan.plan import (
    ItemKey,
    JoinKind,
    KeyForJoin,
    ProbeBroadcast,
    ProbeStored,
    RouteForJoin,
)
from map_reduce.util.native import compiled
from map_reduce.util.ordering import is_missing, is_nan

RIGHT, LEFT = 0, 1
"""Tags that mark the side of a shuffled item. A reduce task receives the right side first."""

CELLS_PER_PARTITION = 4
"""Number of cells (subgroups) into which each partition's worth of a hot key's items is split.

Several are needed for an even load, because cells are assigned to partitions by their hashes.
"""

ITEMS_IN_MEMORY_MAX = 1 << 12
"""Maximum number of right-side items per key that are unpacked into a list.

If there are more, they are read repeatedly from the key's values, which can be on disk.
"""

_CELL = "\0a cell of a join"
"""Marker that is the first element of every cell's key."""

_NO_MATCH: Any = object()

_TAG = itemgetter(0)
_ITEM = itemgetter(1)
_IS_COPY = itemgetter(2)

ItemExpander = Callable[[Any], list[Any]]
Unpacker = Callable[[Iterator[Any]], Iterator[Any]]


class HotKey(NamedTuple):
    """A join key with so many items that they are spread over several cells.

    If ``is_left_split``, the left items are distributed and the right ones copied; otherwise the
    reverse.
    """

    number: int
    cells: int
    is_left_split: bool


def join_key_function(
    key: ItemKey, seen: list[Any] | None = None, *, omits_ints: bool = False
) -> KeyFunction:
    """Return a function that computes an item's join key, or None if the item cannot match.

    Args:
        seen: a list that receives all keys, for ``key_checks.py``.
        omits_ints: whether one key that consists of ints can stand for the following ones.
    """
    get_key = key_function(key)
    check = partial(_check_key, isinstance(key, tuple))
    if compiled is not None:
        return compiled.make_join_key(key, get_key, check, seen, omits_ints)

    def join_key(item: Any) -> Any:
        value = get_key(item)
        if seen is not None and value is not None:
            seen.append(value)
        if type(value) in PLAIN or (type(value) is tuple and PLAIN.issuperset(map(type, value))):
            return value
        return check(value)

    return join_key


def _check_key(has_columns: bool, value: Any) -> Any:
    """Return the key, or None if it cannot match. Raises an error if the key is invalid."""
    if any(map(_is_missing_key, value)) if has_columns else _is_missing_key(value):
        return None
    try:
        hash(value)
    except TypeError as error:
        raise TypeError(
            f"the key {shown(value)} cannot be used for a join: {error}; use a str, a number "
            "or a tuple"
        ) from None
    # This raises if a copy of the key would not be equal to the key.
    canonical_form(value)
    return value


def _is_missing_key(value: Any) -> bool:
    return type(value) not in PLAIN and (is_missing(value) or is_nan(value))


def contains_nan(key: Any) -> bool:
    """Return whether a key is a NaN, or a tuple, frozenset or dataclass with a NaN at any depth.

    Such a key equals none of its copies, but a shuffle puts them all into one group.
    """
    if type(key) in PLAIN or canonical_form(key) is key:
        return False
    parts = [key]
    # The loop appends to its own list, because keys can be nested too deeply for recursion.
    for part in parts:
        if isinstance(part, tuple | frozenset):
            parts += part
        elif fields := getattr(type(part), "__dataclass_fields__", None):
            parts += (getattr(part, name, None) for name in fields if fields[name].compare)
        # Like None, pandas' NaT is a singleton, so the tuples that contain it are equal.
        elif is_nan(part) and type(part).__name__ != "NaTType":
            return True
    return False


def make_pairs(operation: KeyForJoin) -> ItemExpander:
    """Return a function that turns an item into the (key, item) pair to store, if any."""
    get_key = join_key_function(operation.key)
    keeps_unmatched = operation.keeps_unmatched
    needs_item = operation.is_left or operation.how not in ("semi", "anti")
    if compiled is not None:
        return compiled.make_join_pairs(get_key, needs_item, keeps_unmatched)

    def pairs(item: Any) -> list[Any]:
        key = get_key(item)
        return [(key, item if needs_item else None)] if key is not None or keeps_unmatched else []

    return pairs


def make_probe(
    operation: ProbeBroadcast,
    table: JoinTable,
    get_key: KeyFunction,
    extra: tuple[Any, ...],
    key_filter: bytes | None,
) -> ItemExpander:
    """Return a function that joins an item with its matches in the table.

    Args:
        extra: at most one element to append to each pair.
        key_filter: a Bloom filter of the table's keys, for a semi join or an anti join.
    """
    first, later = table
    if operation.how in ("semi", "anti"):
        is_wanted = operation.how == "semi"
        if compiled is not None:
            return compiled.make_join_filter(get_key, first, is_wanted, key_filter)
        return lambda item: [item] if (get_key(item) in first) is is_wanted else []
    is_left = operation.is_left
    if compiled is not None:
        return compiled.make_join_probe(get_key, *table, is_left, operation.keeps_unmatched, extra)
    unmatched = None if operation.keeps_unmatched else _NO_MATCH

    def probe(item: Any) -> list[Any]:
        key = get_key(item)
        other = first.get(key, unmatched)
        if other is _NO_MATCH:
            return []
        if key in later:
            return [pair + extra for pair in _pair_with_each(item, [other, *later[key]], is_left)]
        return [((item, other) if is_left else (other, item)) + extra]

    return probe


def adapt_probe_to_compact_table(probe: ItemExpander, is_left: bool) -> ItemExpander:
    """Adapt a probe that returns pairs to a table in which each key's first item is packed."""
    side = 1 if is_left else 0

    def probe_compact(item: Any) -> list[Any]:
        if pairs := probe(item):
            pair = [*pairs[0]]
            pair[side] = unpack_item(pair[side])
            pairs[0] = tuple(pair)
        return pairs

    return probe_compact


def _pair_with_each(item: Any, others: list[Any], is_left: bool) -> list[Any]:
    return list(zip(repeat(item), others) if is_left else zip(others, repeat(item)))


def find_hot_keys(how: JoinKind, left: Path, right: Path, partitions: int) -> dict[Any, HotKey]:
    """Return the keys that would fill more than one partition, judging by both sides' samples."""
    lefts, rights = _estimate_key_weights(left), _estimate_key_weights(right)
    partition_items = (lefts.total() + rights.total()) / partitions
    hot: dict[Any, HotKey] = {}
    for key, items in (lefts + rights).items():
        if key is not None and items > partition_items:
            is_left_split = how in ("semi", "anti") or lefts[key] >= rights[key]
            split_items = lefts[key] if is_left_split else rights[key]
            cells = max(1, math.ceil(CELLS_PER_PARTITION * split_items / partition_items))
            hot[key] = HotKey(len(hot), cells, is_left_split)
    return hot


def estimate_item_counts(samples: Mapping[int, Path]) -> dict[int, int]:
    """Return the approximate number of items that each of the sampled stages has stored."""
    return {
        stage: sum(weight for _, weight in read_sample(path)) for stage, path in samples.items()
    }


def _estimate_key_weights(sample: Path) -> Counter[Any]:
    weights: Counter[Any] = Counter()
    for key, weight in read_sample(sample):
        weights[key] += weight
    return weights


def make_router(operation: RouteForJoin, hot: dict[Any, HotKey], partitions: int) -> ItemExpander:
    """Return a function that turns a stored (key, item) pair into the pairs to shuffle.

    Each shuffled value is ``(tag, item, is_copy)``. The choice of a cell depends only on the task's
    earlier pairs, so a task that is rerun sends each item to the same cell.
    """
    tag = LEFT if operation.is_left else RIGHT
    needs_one_copy = operation.how in ("semi", "anti")
    # A key has an endless iterator of cells, or None if its items are copied to all cells.
    cells: dict[Any, Any] = {None: _cycle_cells(-1 - tag, CELLS_PER_PARTITION * partitions)}
    for key, (number, count, is_left_split) in hot.items():
        cells[key] = _cycle_cells(number, count) if operation.is_left == is_left_split else None
    copied = set[int]()

    def route(pair: Any) -> list[Any]:
        key, item = pair
        if key not in cells:
            return [(key, (tag, item, False))]
        if cells[key] is not None:
            return [(next(cells[key]), (tag, item, False))]
        number, count, _ = hot[key]
        if needs_one_copy and number in copied:
            return []
        copied.add(number)
        return [((_CELL, number, cell), (tag, item, True)) for cell in range(count)]

    return route if compiled is None else compiled.make_join_router(tag, cells, route)


def _cycle_cells(number: int, count: int) -> Iterator[Any]:
    return zip(repeat(_CELL), repeat(number), cycle(range(count)))


def join_group(
    how: JoinKind, unpackers: list[Unpacker], key: Any, values: list[Any]
) -> Iterable[Any]:
    """Return the join results for the tagged items of one key or cell.

    A copied item never counts as unmatched, because the sample proves that some cell has an item
    from the other side.

    Args:
        unpackers: the functions that decode the left and the right items.
    """
    first_left = bisect_left(values, LEFT, key=_TAG)
    rights, lefts = values[:first_left], values[first_left:]
    unpack_left, unpack_right = unpackers
    if how in ("semi", "anti"):
        return unpack_left(map(_ITEM, lefts)) if bool(rights) is (how == "semi") else ()
    if not lefts:
        unmatched = filterfalse(_IS_COPY, rights) if how in ("right", "outer") else ()
        return zip(repeat(None), unpack_right(map(_ITEM, unmatched)))
    if not rights:
        unmatched = filterfalse(_IS_COPY, lefts) if how in ("left", "outer") else ()
        return zip(unpack_left(map(_ITEM, unmatched)), repeat(None))
    left_items = unpack_left(map(_ITEM, lefts))
    if len(rights) > ITEMS_IN_MEMORY_MAX:
        return ((left, right) for left in left_items for right in unpack_right(map(_ITEM, rights)))
    right_items = [*unpack_right(map(_ITEM, rights))]
    if len(right_items) == 1:
        return zip(left_items, repeat(right_items[0]))
    return ((left, right) for left in left_items for right in right_items)


def join_unmatched_group(
    how: JoinKind, unpackers: list[Unpacker], key: Any, values: list[Any]
) -> Iterable[Any]:
    """Like :func:`join_group`, but for a key whose items match nothing."""
    first_left = bisect_left(values, LEFT, key=_TAG)
    rights = join_group(how, unpackers, key, values[:first_left])
    lefts = join_group(how, unpackers, key, values[first_left:])
    return chain(rights, lefts)


def adapt_probe_to_keyed_items(operation: ProbeStored, probe: ItemExpander) -> ItemExpander:
    """Adapt a probe to stored (key, item) pairs. ``probe`` must join such pairs by their keys."""
    if operation.keeps_keys:
        return probe
    get_item = (lambda pair: unpack_item(pair[1])) if operation.is_packed else _ITEM
    if operation.how in ("semi", "anti"):
        return lambda pair: [*map(get_item, probe(pair))]
    is_left = operation.is_left

    def probe_pair(pair: Any) -> list[Any]:
        if not (found := probe(pair)):
            return found
        if len(found) == 1:
            return [(get_item(pair), found[0][1]) if is_left else (found[0][0], get_item(pair))]
        return _pair_with_each(get_item(pair), [match[is_left] for match in found], is_left)

    return probe_pair
