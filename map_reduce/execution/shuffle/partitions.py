"""Divides a task's groups or pairs into partitions, and encodes these as segments.

A large partition is split into several segments, because a reader holds one whole segment in memory
at a time. A segment has at most ``VALUES_MAX`` values and about ``PIECE_BYTES`` bytes. A key's
values can span segments, in which case each of these segments contains the key.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate, chain, pairwise
from typing import Any

from map_reduce.errors import BadKeyError, BadPairError
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.shuffle.keys import PRIMES, assign_partitions, hash_keys
from map_reduce.execution.shuffle.pairs import Pairs, count_sorted_keys
from map_reduce.execution.shuffle.ranges import RangePartitioner
from map_reduce.execution.shuffle.segments import encode_segment
from map_reduce.execution.shuffle.serialization import (
    estimate_fitting_count,
    explain_unpicklable,
    pickling_error,
)
from map_reduce.pickling.constants import KeysAndValues
from map_reduce.util.native import compiled

VALUES_MAX = 1 << 16
"""Maximum number of values per segment. Small values are 100 times larger in memory than on disk.
"""


def encode_groups(
    groups: dict[Any, Any],
    partitions: int,
    *,
    plain: bool,
    listed: bool = True,
    level: int = 0,
    ranges: RangePartitioner | None = None,
) -> Iterator[tuple[int, bytes, int]]:
    """Encode groups, and yield (partition, segment, number of values) in partition order.

    Args:
        groups: maps each key to its list of values, or to its only value if ``listed`` is false.
        plain: whether every key is its own canonical form (see ``keys.py``).
        level: how many times the keys have already been partitioned by hash.
        ranges: the range partitioner, or None to partition by hash.

    Raises:
        UserCodeFailure: a key or value cannot be pickled, or two keys cannot be compared.
    """
    keys: list[list[Any]]
    payloads: list[list[Any]]
    all_payloads: Iterable[Any] = groups.values()
    if listed and sum(map(len, groups.values())) == len(groups):
        # Every key has exactly one value. Unwrap the lists in creation order, which is also their
        # order in memory. Unwrapping them partition by partition would be slower.
        all_payloads = chain.from_iterable(groups.values())
        listed = False
        if ranges is not None:
            groups = dict(zip(groups, all_payloads, strict=True))
    if ranges is not None:
        keys = ranges.partition_keys(groups)
        payloads = []
    else:
        keys = [[] for _ in range(partitions)]
        payloads = [[] for _ in range(partitions)]
        _distribute(list(groups), list(all_payloads), plain, level, keys, payloads)
    for partition in range(len(keys)):
        if not keys[partition]:
            continue
        split_into_chunks = _chunk_groups if listed else _chunk_pairs
        key_payloads = (
            payloads[partition] if payloads else list(map(groups.__getitem__, keys[partition]))
        )
        yield from encode_chunks(partition, split_into_chunks(keys[partition], key_payloads))
        keys[partition] = []
        if payloads:
            payloads[partition] = []


def _distribute(
    keys: list[Any],
    payloads: list[Any],
    plain: bool,
    level: int,
    keys_by_partition: list[list[Any]],
    payloads_by_partition: list[list[Any]],
) -> None:
    """Append each key and payload to its partition's list. See :func:`encode_groups`."""
    if compiled is not None and plain:
        done = compiled.deal_out(
            keys, payloads, PRIMES[level], keys_by_partition, payloads_by_partition
        )
        if done is None:
            return
        keys = keys[done:]
        payloads = payloads[done:]
    targets = assign_partitions(hash_keys(keys, plain), len(keys_by_partition), level)
    add_key, add_payload = [
        [bucket.append for bucket in subset]
        for subset in (keys_by_partition, payloads_by_partition)
    ]
    for partition, key, values in zip(targets, keys, payloads, strict=True):
        add_key[partition](key)
        add_payload[partition](values)


def encode_unsorted_pairs(pairs: Pairs, partitions: int) -> Iterator[tuple[int, bytes, int]]:
    """Encode ungrouped pairs like :func:`encode_groups`, repeating a key for each of its values."""
    keys: list[list[Any]] = [[] for _ in range(partitions)]
    values: list[list[Any]] = [[] for _ in range(partitions)]
    _distribute(
        pairs.keys,
        pairs.values,
        plain=True,
        level=0,
        keys_by_partition=keys,
        payloads_by_partition=values,
    )
    pairs.clear()
    for partition in range(partitions):
        yield from encode_chunks(partition, _chunk_pairs(keys[partition], values[partition]))
        keys[partition] = values[partition] = []


def encode_sorted_pairs(pairs: Pairs, ranges: RangePartitioner) -> Iterator[tuple[int, bytes, int]]:
    """Encode sorted pairs like :func:`encode_groups`. The reader sorts again and groups them."""
    boundaries = ranges.cuts(pairs.keys)
    for partition, (first, last) in enumerate(pairwise(boundaries)):
        chunks = _chunk_pairs(pairs.keys[first:last], pairs.values[first:last])
        yield from encode_chunks(partition, chunks)


def encode_sorted_chunks(
    partition: int, chunks: Iterable[KeysAndValues]
) -> Iterator[tuple[int, bytes]]:
    """Encode chunks of sorted keys and values, and yield (partition, segment) tuples."""
    for keys, values in chunks:
        for subset, _, subset_values in _chunk_pairs(keys, values):
            yield partition, _encode_chunk(partition, *count_sorted_keys(subset), subset_values)


_Chunk = tuple[list[Any], list[int], list[Any]]
"""The contents of one segment: the keys, the number of values per key, and the flat values."""


def _chunk_pairs(keys: list[Any], values: list[Any]) -> Iterator[_Chunk]:
    """Split pairs into segment-sized chunks, in which each key has one value."""
    first = 0
    while first < len(keys):
        values_max = min(
            estimate_fitting_count(values, first, VALUES_MAX),
            estimate_fitting_count(keys, first, VALUES_MAX),
        )
        is_whole = values_max == len(keys)
        span = slice(first, first + values_max)
        yield (
            keys if is_whole else keys[span],
            [1] * values_max,
            values if is_whole else values[span],
        )
        first += values_max


def _chunk_groups(keys: list[Any], payloads: list[list[Any]]) -> Iterator[_Chunk]:
    counts = list(map(len, payloads))
    ends = list(accumulate(counts))
    first = 0
    while first < len(keys):
        before = ends[first - 1] if first else 0
        last = max(first + 1, bisect_right(ends, before + VALUES_MAX, first))
        subset = payloads[first:last]
        values = subset[0] if len(subset) == 1 else _concatenate(subset)
        yield from chunk_flat_groups(keys[first:last], counts[first:last], values)
        first = last


def chunk_flat_groups(keys: list[Any], counts: list[int], values: list[Any]) -> Iterator[_Chunk]:
    """Split groups whose values are already in one flat list into segment-sized chunks."""
    values_max = estimate_fitting_count(values, 0, VALUES_MAX)
    keys_max = estimate_fitting_count(keys, 0, len(keys))
    if keys_max < len(keys):
        values_max = min(values_max, keys_max)
    if len(values) <= values_max:
        yield keys, counts, values
    else:
        yield from _chunk_by_values(keys, counts, values, values_max)


def encode_chunks(partition: int, chunks: Iterable[_Chunk]) -> Iterator[tuple[int, bytes, int]]:
    """Encode each chunk as a segment, and yield (partition, segment, number of values)."""
    for chunk in chunks:
        yield partition, _encode_chunk(partition, *chunk), len(chunk[2])


def _concatenate(lists: list[list[Any]]) -> list[Any]:
    joined = None if compiled is None else compiled.joined(lists)
    return list(chain.from_iterable(lists)) if joined is None else joined


def _chunk_by_values(
    keys: list[Any], counts: list[int], values: list[Any], values_max: int
) -> Iterator[_Chunk]:
    """Split groups into chunks of at most ``values_max`` values. A key can span several chunks."""
    ends = list(accumulate(counts))
    first = 0
    start = 0
    while start < len(values):
        end = min(len(values), start + values_max)
        # Find the key that owns the chunk's last value.
        last = bisect_left(ends, end)
        subset = counts[first : last + 1]
        subset[0] = ends[first] - start
        subset[-1] -= ends[last] - end
        yield keys[first : last + 1], subset, values[start:end]
        first = last + (ends[last] == end)
        start = end


def _encode_chunk(partition: int, keys: list[Any], counts: list[int], values: list[Any]) -> bytes:
    try:
        return encode_segment(partition, keys, counts, values)
    except MemoryError:
        raise
    # A user's __reduce__ can raise any exception.
    except Exception as error:
        raise _explain_unpicklable(keys, counts, values, error) from error


def _explain_unpicklable(
    keys: list[Any], counts: list[int], values: list[Any], error: Exception
) -> UserCodeFailure:
    rest = iter(values)
    for key, count in zip(keys, counts, strict=True):
        if reason := pickling_error(key):
            return UserCodeFailure(
                BadKeyError,
                f"from map, the key {format_value(key)}",
                explain_unpicklable(key, "key", reason),
                unpicklable=True,
            )
        for _ in range(count):
            value = next(rest)
            if reason := pickling_error(value):
                return UserCodeFailure(
                    BadPairError,
                    f"from map, the value {format_value(value)} of key {format_value(key)}",
                    explain_unpicklable(value, "value", reason),
                    unpicklable=True,
                )
    return UserCodeFailure(BadPairError, "from map", f"its output cannot be pickled: {error}")
