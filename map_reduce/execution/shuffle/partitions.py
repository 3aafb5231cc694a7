"""Divides a task's groups or pairs into partitions, and encodes these as segments.

A partition's groups are one segment, or several if they are many: a reader holds one at a time, so
a segment has at most ``VALUES_MAX`` values and about ``PIECE_BYTES`` bytes. A key's values can be
cut, and then the key is in both segments.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate, chain, pairwise
from typing import Any

from map_reduce.errors import BadKeyError, BadPairError
from map_reduce.execution.error_text import shown
from map_reduce.execution.failures import Stopped
from map_reduce.execution.shuffle.keys import PRIMES, hashes_of, partitions_of
from map_reduce.execution.shuffle.pairs import Pairs, grouped
from map_reduce.execution.shuffle.ranges import RangePartitioner
from map_reduce.execution.shuffle.segments import encoded
from map_reduce.execution.shuffle.serialization import at_a_time, pickles, told_of_unpicklable
from map_reduce.util.native import compiled

VALUES_MAX = 1 << 16
"""Values in a segment. Small ones need a hundred times as much room in memory as in the file."""


def written(
    groups: dict[Any, Any],
    partitions: int,
    *,
    plain: bool,
    listed: bool = True,
    level: int = 0,
    ranges: RangePartitioner | None = None,
) -> Iterator[tuple[int, bytes, int]]:
    """Yield (partition, segment, number of values) for partitions 0 … ``partitions`` - 1 in turn.

    Args:
        groups: for each key its list of values, or its only value if not ``listed``.
        plain: whether each key is its own form (see ``keys.py``).
        level: how often the keys were already divided by their hashes.
        ranges: the ranges that decide a key's partition; None: its hash decides.

    Raises:
        Stopped: a key or a value does not pickle, or two keys have no order.
    """
    keys: list[list[Any]]
    held: list[list[Any]]
    held_of_all: Iterable[Any] = groups.values()
    if listed and sum(map(len, groups.values())) == len(groups):
        # One value each: take them out in the order in which their lists were made, which is their
        # order in memory. Taking them by partition would be slower.
        held_of_all, listed = chain.from_iterable(groups.values()), False
        if ranges is not None:
            groups = dict(zip(groups, held_of_all, strict=True))
    if ranges is not None:
        keys = ranges.stretches(groups)
        held = []
    else:
        keys = [[] for _ in range(partitions)]
        held = [[] for _ in range(partitions)]
        _deal_out(list(groups), list(held_of_all), plain, level, keys, held)
    for partition in range(len(keys)):
        if not keys[partition]:
            continue
        pieces = _pieces if listed else _single
        of_keys = held[partition] if held else list(map(groups.__getitem__, keys[partition]))
        for piece in pieces(keys[partition], of_keys):
            yield partition, _encoded(partition, *piece), len(piece[2])
        keys[partition] = []
        if held:
            held[partition] = []


def _deal_out(
    keys: list[Any],
    held: list[Any],
    plain: bool,
    level: int,
    hands_of_keys: list[list[Any]],
    hands_of_held: list[list[Any]],
) -> None:
    """Divide keys and values by partition. The arguments are those of :func:`written`."""
    if compiled is not None and plain:
        done = compiled.deal_out(keys, held, PRIMES[level], hands_of_keys, hands_of_held)
        if done is None:
            return
        keys, held = keys[done:], held[done:]
    homes = partitions_of(hashes_of(keys, plain), len(hands_of_keys), level)
    add_key, add_held = [[hand.append for hand in some] for some in (hands_of_keys, hands_of_held)]
    for home, key, values in zip(homes, keys, held, strict=True):
        add_key[home](key)
        add_held[home](values)


def written_as_they_came(pairs: Pairs, partitions: int) -> Iterator[tuple[int, bytes, int]]:
    """Like :func:`written`, for ungrouped pairs: a key is in a segment once for each value."""
    keys: list[list[Any]] = [[] for _ in range(partitions)]
    values: list[list[Any]] = [[] for _ in range(partitions)]
    _deal_out(pairs.keys, pairs.values, True, 0, keys, values)
    pairs.clear()
    for partition in range(partitions):
        yield from encoded_pieces(partition, _single(keys[partition], values[partition]))
        keys[partition] = values[partition] = []


def written_in_order(pairs: Pairs, ranges: RangePartitioner) -> Iterator[tuple[int, bytes, int]]:
    """Like :func:`written`, for sorted pairs. They are not grouped: their reader sorts them again."""
    cuts = ranges.cuts(pairs.keys)
    for partition, (first, last) in enumerate(pairwise(cuts)):
        pieces = _single(pairs.keys[first:last], pairs.values[first:last])
        yield from encoded_pieces(partition, pieces)


def encoded_in_order(
    partition: int, chunks: Iterable[tuple[list[Any], list[Any]]]
) -> Iterator[tuple[int, bytes]]:
    """Yield segments of sorted keys and values, each with the partition."""
    for keys, values in chunks:
        for some, _, of_some in _single(keys, values):
            yield partition, _encoded(partition, *grouped(some), of_some)


_Piece = tuple[list[Any], list[int], list[Any]]
"""Keys, the number of values of each, and all these values."""


def _single(keys: list[Any], values: list[Any]) -> Iterator[_Piece]:
    """Pieces of pairs: each key has one value."""
    first = 0
    while first < len(keys):
        most = min(at_a_time(values, first, VALUES_MAX), at_a_time(keys, first, VALUES_MAX))
        whole = most == len(keys)
        cut = slice(first, first + most)
        yield keys if whole else keys[cut], [1] * most, values if whole else values[cut]
        first += most


def _pieces(keys: list[Any], held: list[list[Any]]) -> Iterator[_Piece]:
    counts = list(map(len, held))
    ends = list(accumulate(counts))
    first = 0
    while first < len(keys):
        before = ends[first - 1] if first else 0
        last = max(first + 1, bisect_right(ends, before + VALUES_MAX, first))
        some = held[first:last]
        values = some[0] if len(some) == 1 else _joined(some)
        most = at_a_time(values, 0, VALUES_MAX)
        most_keys = at_a_time(keys, first, last - first)
        if most_keys < last - first:
            most = min(most, most_keys)
        if len(values) <= most:
            whole = first == 0 and last == len(keys)
            cut = slice(first, last)
            yield (
                keys if whole else keys[cut],
                counts if whole else counts[cut],
                values,
            )
        else:
            yield from _cut(keys[first:last], counts[first:last], values, most)
        first = last


def pieces_of(keys: list[Any], counts: list[int], values: list[Any]) -> Iterator[_Piece]:
    """Pieces of groups whose values are already in one list."""
    most = at_a_time(values, 0, VALUES_MAX)
    most_keys = at_a_time(keys, 0, len(keys))
    if most_keys < len(keys):
        most = min(most, most_keys)
    if len(values) <= most:
        yield keys, counts, values
    else:
        yield from _cut(keys, counts, values, most)


def encoded_pieces(partition: int, pieces: Iterable[_Piece]) -> Iterator[tuple[int, bytes, int]]:
    """Encode pieces as segments, as :func:`written` does."""
    for piece in pieces:
        yield partition, _encoded(partition, *piece), len(piece[2])


def _joined(lists: list[list[Any]]) -> list[Any]:
    joined = None if compiled is None else compiled.joined(lists)
    return list(chain.from_iterable(lists)) if joined is None else joined


def _cut(keys: list[Any], counts: list[int], values: list[Any], most: int) -> Iterator[_Piece]:
    """Pieces with at most ``most`` values each."""
    ends = list(accumulate(counts))
    first, start = 0, 0
    while start < len(values):
        end = min(len(values), start + most)
        last = bisect_left(ends, end)  # the key of the last value
        some = counts[first : last + 1]
        some[0] = ends[first] - start
        some[-1] -= ends[last] - end
        yield keys[first : last + 1], some, values[start:end]
        first = last + (ends[last] == end)
        start = end


def _encoded(partition: int, keys: list[Any], counts: list[int], values: list[Any]) -> bytes:
    try:
        return encoded(partition, keys, counts, values)
    except MemoryError:
        raise
    except Exception as error:  # a user's __reduce__ can raise anything
        raise _unpicklable(keys, counts, values, error) from error


def _unpicklable(
    keys: list[Any], counts: list[int], values: list[Any], error: Exception
) -> Stopped:
    rest = iter(values)
    for key, its_count in zip(keys, counts, strict=True):
        if why := pickles(key):
            return Stopped(
                BadKeyError,
                f"from map, the key {shown(key)}",
                told_of_unpicklable(key, "key", why),
                unpicklable=True,
            )
        for _ in range(its_count):
            value = next(rest)
            if why := pickles(value):
                return Stopped(
                    BadPairError,
                    f"from map, the value {shown(value)} of key {shown(key)}",
                    told_of_unpicklable(value, "value", why),
                    unpicklable=True,
                )
    return Stopped(BadPairError, "from map", f"its output cannot be pickled: {error}")
