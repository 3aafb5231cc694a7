"""Splits are joined in order and within limits, and each keeps its own cache entries."""

import random
from itertools import chain, pairwise

from msgspec.structs import replace
from scheduling_fakes import items, job

from map_reduce.messages import CachedSplit, OutputPart, PartItems, PartSpan, derive_work_key
from map_reduce.messages.cache import CachedInput, CachedRange, CacheEntry, CachePlan
from map_reduce.messages.splits import SplitGroup
from map_reduce.scheduling.jobs import split_coalescing
from map_reduce.scheduling.jobs.cache_work import StageCache
from map_reduce.scheduling.jobs.saved_parts import merge_saved_parts
from map_reduce.scheduling.jobs.split_groups import GROUP_BYTES_MAX, SPLITS_MAX, group_cached_splits
from map_reduce.scheduling.jobs.tasks import MapTask, StageTasks

LARGE = GROUP_BYTES_MAX * 2 // 5


def cached(key, size_bytes=1, spans=((0, None),)):
    entry = CacheEntry(key, "entry", size_bytes)
    return CachedSplit(key, ranges=tuple(CachedRange(*span, entry) for span in spans))


def cached_job(splits, *inputs, **fields):
    return replace(job(*map(items, range(splits))), cache=CachePlan(inputs), **fields)


def list_members(split):
    return split.splits if isinstance(split, SplitGroup) else (split,)


def test_only_adjacent_fully_cached_splits_are_grouped_up_to_the_limits():
    small, large, partial = cached("k"), cached("k", LARGE), cached("k", spans=[(0, 5)])
    for entries, input_ends, lengths, new_ends in [
        ([small] * (2 * SPLITS_MAX + 1), (), [SPLITS_MAX, SPLITS_MAX, 1], ()),
        ([large] * 5, (), [2, 2, 1], ()),
        ([None, small, small, None, small, partial, small], (), [1, 2, 1, 1, 1, 1], ()),
        ([small] * 5, (2, 3, 5), [2, 1, 2], (1, 2, 3)),
    ]:
        entries = [entry and replace(entry, key=str(n)) for n, entry in enumerate(entries)]
        spec = cached_job(len(entries), CachedInput(0, 0, tuple(entries)), input_ends=input_ends)
        grouped, _ = group_cached_splits(spec, StageTasks())
        groups = [*map(list_members, grouped.splits)]
        assert ([*map(len, groups)], grouped.input_ends) == (lengths, new_ends)
        assert tuple(chain(*groups)) == spec.splits
        for group, entry in zip(groups, grouped.cache.inputs[0].splits, strict=True):
            if len(group) == 1:
                assert entry == entries[group[0].first_index]
            else:
                assert [one.key for one in entry.members] == [str(s.first_index) for s in group]
                assert len(entry.ranges) == len(group)


def test_each_input_of_a_stage_is_grouped_separately():
    three = (cached("k"),) * 3
    inputs = CachedInput(2, 0, three), CachedInput(1, 1, three), CachedInput(2, 2, three)
    spec = cached_job(9, *inputs)
    grouped, stage = group_cached_splits(spec, StageTasks(2, input_ends=(3, 6, 9)))
    assert [len(list_members(split)) for split in grouped.splits] == [3, 1, 1, 1, 3]
    assert stage.input_ends == (1, 4, 5)


def test_attempt_gets_only_the_cache_entries_that_overlap_its_records():
    split = cached("k", spans=[(0, 10), (10, 20), (20, None)])
    inputs = CachedInput(2, 1, (None, split)), CachedInput(2, 2, salt="s"), CachedInput(1, 0)
    cache = StageCache(cached_job(6, *inputs), StageTasks(2, input_ends=(2, 4, 6)))
    for first, last, expected in [(10, 20, [10]), (9, 21, [0, 10, 20]), (20, None, [20])]:
        work = cache.work(MapTask(3, size_bytes=1, first=first, last=last), 1)
        assert [each.first for each in work.split.ranges] == expected
    assert cache.work(MapTask(0, size_bytes=1), 0) is None
    assert cache.work(MapTask(2, size_bytes=1), 1) is None
    assert cache.work(MapTask(5, size_bytes=1), 2).split.key == derive_work_key("s", 1)


def test_joined_splits_are_as_large_as_all_limits_allow(monkeypatch):
    monkeypatch.setattr(split_coalescing, "MERGED_PARTS_MAX", 4)
    monkeypatch.setattr(split_coalescing, "JOINED_INLINE_BYTES_MAX", 12)

    def fits(group, bytes_max):
        return len(group) <= 4 and sum(map(len, group)) <= min(bytes_max, 12)

    for seed in range(60):
        rng = random.Random(seed)
        parts = [PartItems(bytes([n]) * rng.randint(1, 7), None, 3) for n in range(20)]
        bytes_max = rng.randint(5, 20)
        joined = [*split_coalescing.merge_splits(parts, bytes_max)]
        groups = [split.pieces or (split.inline,) for split in joined]
        assert [*chain(*groups)] == [part.inline for part in parts]
        assert [split.count for split in joined] == [3 * len(group) for group in groups]

        assert all(len(group) == 1 or fits(group, bytes_max) for group in groups)
        assert not any(fits((*group, after[0]), bytes_max) for group, after in pairwise(groups))


def test_several_kept_parts_are_joined_into_at_least_two_splits():
    for parts, bytes_max, counts in [
        (2, 99, [1, 1]),
        (5, 99, [3, 2]),
        (5, 20, [2, 2, 1]),
        (0, 9, []),
    ]:
        joined = split_coalescing.merge_kept_parts(
            [PartItems(bytes(10), None, 1)] * parts, bytes_max
        )
        assert [split.count for split in joined] == counts


def test_files_saved_early_are_merged_in_input_order_and_numbered_as_splits():
    saved, a, b, c = (OutputPart(records, b"", None) for records in range(4))
    inputs = [items(0), saved, items(1)]
    assert [*merge_saved_parts(inputs, [a, b])] == [a, saved, b]
    spans = PartSpan(0, 0, 0), PartSpan(1, 0, 5), PartSpan(1, 5, 0)
    divided = [replace(part, span=span) for part, span in zip((a, b, c), spans, strict=True)]
    assert [(part.records, part.span) for part in merge_saved_parts(inputs, divided)] == [
        (1, PartSpan(0, 0, 0)),
        (0, PartSpan(1, 0, 0)),
        (2, PartSpan(2, 0, 5)),
        (3, PartSpan(2, 5, 0)),
    ]
