"""Groups adjacent splits into one task if their output is small and fully cached.

A cached job has many small splits, so that a change invalidates few of them. Copying a cache entry
takes far less time than the overhead of a task, so a rerun processes cached splits in groups::

    splits   │ a │ b │ c │ new │ d │ e │
    tasks    │ a   b   c │ new │ d   e │

Each split keeps its cache key. An uncached split is never grouped, since it may take hours. The
groups are derived from the job's specification, so every master creates the same ones.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise

import msgspec
from msgspec.structs import replace

from map_reduce.messages import CachedSplit, JobSpec, Split, get_split_block
from map_reduce.messages.cache import GroupMember
from map_reduce.messages.splits import SplitGroup, get_split_chunks
from map_reduce.scheduling.jobs.tasks import StageTasks

SPLITS_MAX = 64
"""Maximum number of splits per group. A node fetches their cache entries sequentially."""

GROUP_BYTES_MAX = 256 << 10
"""Maximum total size of a group's cache entries and serialized splits."""


def group_cached_splits(spec: JobSpec, stage: StageTasks) -> tuple[JobSpec, StageTasks]:
    """Return a stage's specification and properties, with cached splits replaced by groups."""
    assert spec.cache is not None
    splits: list[Split] = []
    reads = {(read.stage, read.input): read for read in spec.cache.inputs}
    # For each new task, the original index of its first split.
    starts: list[int] = []
    for number, (start, end) in enumerate(pairwise((0, *(stage.input_ends or [len(spec.splits)])))):
        own = spec.splits[start:end]
        read = reads.get((stage.number, number))
        if read is None or len(read.splits) != len(own):
            splits += own
            starts += range(start, end)
            continue
        groups = [*_find_groups(own, read.splits, () if stage.number else spec.input_ends)]
        splits += (own[group[0]] if len(group) == 1 else _join(own, group) for group in groups)
        starts += (start + group.start for group in groups)
        cached = tuple(_join_cached(read.splits, group) for group in groups)
        reads[stage.number, number] = replace(read, splits=cached)

    def renumber(ends: Sequence[int]) -> tuple[int, ...]:
        return tuple(bisect_right(starts, end - 1) for end in ends)

    cache = replace(spec.cache, inputs=tuple(reads.values()))
    grouped = replace(spec, splits=tuple(splits), cache=cache, input_ends=renumber(spec.input_ends))
    return grouped, stage._replace(input_ends=renumber(stage.input_ends))


def _find_groups(
    splits: Sequence[Split], cached: Sequence[CachedSplit | None], input_ends: Sequence[int]
) -> Iterator[range]:
    """Yield the range of split indices for each task. A range never spans two inputs."""
    start = total_bytes = 0
    for number, size_bytes in enumerate(map(_measure, splits, cached)):
        total_bytes += size_bytes
        is_full = total_bytes > GROUP_BYTES_MAX or number - start == SPLITS_MAX
        if number and (is_full or number in input_ends):
            yield range(start, number)
            start = number
            total_bytes = size_bytes
    if splits:
        yield range(start, len(splits))


def _measure(split: Split, cached: CachedSplit | None) -> int:
    """Return the number of bytes that a split adds to a group.

    Unless a single cache entry holds the split's entire output, the result exceeds the group limit.
    """
    if cached is None or [(each.first, each.last) for each in cached.ranges] != [(0, None)]:
        return GROUP_BYTES_MAX + 1
    if get_split_chunks(split):
        # A group can have only one block for each of its splits.
        return GROUP_BYTES_MAX + 1
    block = get_split_block(split)
    sent_bytes = len(msgspec.msgpack.encode((split, cached))) + (
        block.content_bytes if block else 0
    )
    return sent_bytes + cached.ranges[0].entry.size_bytes


def _join(splits: Sequence[Split], group: range) -> SplitGroup:
    members = splits[group.start : group.stop]
    return SplitGroup(tuple(split for split in members if not isinstance(split, SplitGroup)))


def _join_cached(cached: Sequence[CachedSplit | None], group: range) -> CachedSplit | None:
    if len(group) == 1:
        return cached[group.start]
    members = [*filter(None, cached[group.start : group.stop])]
    return CachedSplit(
        members[0].key,
        ranges=tuple(member.ranges[0] for member in members),
        members=tuple(GroupMember(member.key, member.place, member.stamps) for member in members),
    )
