"""The general merger, which groups any keys and values, and spills to disk if necessary.

Keys are grouped in a dict. In a job that sorts, most keys are usually distinct, and sorting the
pairs is faster (``shuffle/pairs.py``), so that is tried first. ``overflow.py`` spills data when
memory is low. At the end, the spilled data consists either of sorted runs, which are merged, or of
parts, each of which is merged like a separate partition.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import chain
from typing import Any, NamedTuple

from map_reduce.errors import MapReduceError, ReduceError
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.reduce.batches import KeyBatch, MergeContext, Segments, SumBatch, drain
from map_reduce.execution.reduce.external_sort import SortedRuns, group_block, group_merged_blocks
from map_reduce.execution.reduce.overflow import (
    RANGE_LEVELS_MAX,
    PartitionOverflow,
    open_disk_lists,
)
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.key_errors import to_key_failure
from map_reduce.execution.shuffle.pairs import (
    DISTINCT_FRACTION_MIN,
    Pairs,
    UnorderedKeys,
    are_mostly_distinct,
)
from map_reduce.execution.shuffle.ranges import sorted_keys
from map_reduce.execution.shuffle.segments import Segment


class PartOfPartition(NamedTuple):
    """Describes the input of a merge: a whole partition, or a part of one that was spilled.

    Attributes:
        level: 1 for a whole partition, plus 1 for each time that it has been divided.
        carried: additional keys in this part's key range, each with all of its values.
        sample: a sample of the part's keys, in a job that sorts.
    """

    level: int = 1
    carried: Mapping[Any, Any] = {}
    sample: Sequence[Any] = ()


NEW_PARTITION = PartOfPartition()

Merge = Callable[[Segments, MergeContext, PartOfPartition], Iterator[KeyBatch | SumBatch]]


class GeneralMerger:
    """Groups the segments of one partition, or of one part of a partition.

    Args:
        merge_part: the function that recursively merges each spilled part.
    """

    def __init__(self, context: MergeContext, part: PartOfPartition, merge_part: Merge) -> None:
        self._context = context
        self._part = part
        self._merge_part = merge_part
        self._sorts_runs = context.sorts and not part.carried
        self._overflow = PartitionOverflow(
            context.gauge, context.folder, part.level, context.sorts, self._sorts_runs, part.sample
        )

    def run(self, segments: Segments) -> Iterator[KeyBatch | SumBatch]:
        """Yield all keys with their values, in key order if the job sorts.

        Raises:
            UserCodeFailure: a key's method raised an exception, or two keys cannot be compared.
            OSError: spilling to disk failed.
        """
        with closing(self._overflow) as overflow:
            if self._sorts_runs and self._part.level < RANGE_LEVELS_MAX:
                pairs, segments = self._sort_pairs(segments)
                if pairs is not None and not overflow.has_runs:
                    yield KeyBatch(*group_block(pairs))
                    return
                if pairs is not None:
                    overflow.spill_sorted(pairs)
            groups = self._group(segments)
            if overflow.has_runs:
                overflow.run(groups)
            open_disk_lists(groups)
            if overflow.merging:
                yield from self._merge_runs(overflow.merging, groups)
            else:
                yield from self._merge_parts(groups)
            self._context.count_spill(overflow.bytes)

    def _sort_pairs(self, segments: Segments) -> tuple[Pairs | None, Segments]:
        """Collect pairs without grouping, as long as their keys are sortable and rarely repeat.

        On success, return the sorted pairs that are still in memory, and the exhausted segments.
        Otherwise return None, and the segments that have to be grouped.
        """
        pairs = Pairs()
        taken: list[tuple[int, Segment]] = []
        for size_bytes, segment in segments:
            taken.append((size_bytes, segment))
            if not (_has_mostly_distinct_keys(segment) and pairs.take(segment)):
                return None, chain(drain(taken), segments)
            if self._context.is_memory_low(size_bytes):
                are_different = are_mostly_distinct(pairs.keys)
                if not _try_to_sort(pairs):
                    return None, chain(drain(taken), segments)
                taken.clear()
                self._overflow.spill_sorted(pairs)
                if not are_different:
                    return None, segments
        if are_mostly_distinct(pairs.keys) and _try_to_sort(pairs):
            return pairs, segments
        return None, drain(taken)

    def _group(self, segments: Segments) -> Groups:
        """Group the segments by key, spilling as needed. Return the groups still in memory."""
        groups = Groups()
        for size_bytes, segment in segments:
            lists = segment.lists
            try:
                groups.take(*lists)
            except MapReduceError:
                raise
            except Exception as error:
                # The error comes from a user-defined __eq__ or __hash__, possibly written in C.
                failure = to_key_failure(error, ReduceError)
                raise (
                    failure or UserCodeFailure(ReduceError, "while grouping keys", original=error)
                ) from error
            if self._context.is_memory_low(size_bytes):
                self._overflow.free_memory(groups)
        return groups

    def _merge_runs(self, runs: SortedRuns, groups: Groups) -> Iterator[KeyBatch]:
        """Merge the sorted runs with the groups that are in memory, and yield the keys in order."""
        others = sorted_keys(groups)
        total_bytes = max(1, runs.held_bytes)
        done_bytes = 0
        start = 0.0
        blocks = group_merged_blocks(
            runs.iter_merged_pairs(), self._context.gauge, self._overflow.values
        )
        for keys, lists, read_bytes in blocks:
            if others and keys:
                for key in others[: (cut := bisect_left(others, keys[-1]))]:
                    keys.insert(index := bisect_left(keys, key), key)
                    lists.insert(index, groups[key])
                del others[:cut]
            done_bytes += read_bytes
            end = min(1.0, done_bytes / total_bytes)
            yield KeyBatch(keys, lists, start, end)
            start = end
        yield KeyBatch(others, [groups[key] for key in others], start, 1.0)

    def _merge_parts(self, groups: Groups) -> Iterator[KeyBatch | SumBatch]:
        """Yield the groups that are in memory, followed by the groups of each spilled part."""
        overflow = self._overflow
        runs = self._overflow.runs
        groups.update(self._part.carried)
        carried = self._take_by_range(groups)
        yield self._take_all(groups, end=0.0 if runs.runs else 1.0)
        done_bytes = 0
        samples = overflow.get_part_samples()
        for number in range(runs.partitions if runs.runs else 0):
            start = done_bytes / runs.bytes
            fraction = runs.get_partition_bytes(number) / runs.bytes
            done_bytes += runs.get_partition_bytes(number)
            segments = (
                (header.body_bytes, segment)
                for header, segment, _ in runs.iter_decoded_segments(number)
            )
            part = PartOfPartition(overflow.level + 1, carried.get(number, {}), samples[number])
            for batch in self._merge_part(segments, self._context, part):
                if isinstance(batch, KeyBatch):
                    start_in_whole = start + fraction * batch.start
                    end = start + fraction * batch.end
                    batch = batch._replace(start=start_in_whole, end=end)
                yield batch

    def _take_by_range(self, groups: Groups) -> dict[int, Mapping[Any, Any]]:
        """Remove all groups from ``groups``, and return them divided by key range.

        The result maps part numbers to groups. If the spilled data is not divided by key range,
        nothing is removed and the result is empty.
        """
        ranges = self._overflow.ranges
        if ranges is None:
            return {}
        by_part = [{key: groups[key] for key in keys} for keys in ranges.partition_keys(groups)]
        groups.clear()
        return dict(enumerate(by_part))

    def _take_all(self, groups: Groups, end: float) -> KeyBatch:
        if self._context.sorts:
            keys = sorted_keys(groups)
            lists = list(map(groups.__getitem__, keys))
        else:
            keys = list(groups)
            lists = list(groups.values())
        groups.clear()
        return KeyBatch(keys, lists, 0.0, end)


def _has_mostly_distinct_keys(segment: Segment) -> bool:
    return segment.counts is None or len(segment.keys) >= DISTINCT_FRACTION_MIN * len(
        segment.values
    )


def _try_to_sort(pairs: Pairs) -> bool:
    """Sort the pairs. Return False if their keys cannot be compared."""
    try:
        pairs.sort()
    except UnorderedKeys:
        return False
    return True
