"""Re-encodes finished segments for other partitions.

An unsorted job with a single task returns its keys in input order, and saved files and later cache
keys depend on that order. If idle slots can share such a task, the job has an additional last
partition, the *order partition*. Each shared part writes an unpartitioned copy of its pairs there.
A reduce task that has all partitions and all copies reduces only these copies. Any other reduce
task ignores them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import repeat
from operator import itemgetter
from typing import Any

from map_reduce.execution.shuffle.keys import are_plain, assign_partitions, hash_keys
from map_reduce.execution.shuffle.runs import decode_own_segment
from map_reduce.execution.shuffle.segments import encode_segment, mark_as_sums


def repartition(
    data: bytes, partitions: int, *, as_ones: bool = False
) -> Iterator[tuple[int, bytes]]:
    """Re-encode a segment for this process's classes and this job's partitions."""
    header, segment, _ = decode_own_segment(data)
    keys, counts, values = segment.lists
    if as_ones:
        counts, values = None, counts or [1] * len(keys)
    targets = assign_partitions(hash_keys(keys, are_plain(keys)), partitions)
    parts: dict[int, tuple[list[Any], list[int], list[Any]]] = {}
    start = 0
    for partition, key, count in zip(targets, keys, counts or repeat(1), strict=False):
        own_keys, own_counts, own_values = parts.setdefault(partition, ([], [], []))
        own_keys.append(key)
        own_counts.append(count)
        own_values += values[start : start + count]
        start += count
    for partition, lists in parts.items():
        encoded = encode_segment(partition, *lists)
        yield partition, mark_as_sums(encoded) if header.added else encoded


def add_ordered_copy(segments: Iterable[bytes], partitions: int) -> list[tuple[int, bytes]]:
    """Divide unpartitioned segments into ``partitions``, and append them as the order partition."""
    encoded: list[tuple[int, bytes]] = []
    for data in segments:
        encoded += repartition(data, partitions)
        header, segment, _ = decode_own_segment(data)
        keys, counts, values = segment.lists
        copy = encode_segment(partitions, keys, counts or [1] * len(keys), values)
        encoded.append((partitions, mark_as_sums(copy) if header.added else copy))
    return sorted(encoded, key=itemgetter(0))
