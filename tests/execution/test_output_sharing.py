"""A task shares its records only if the script can join the outputs, and can do so cheaply."""

from functools import partial
from types import SimpleNamespace

from map_reduce.execution.outputs.result_writer import INLINE_BYTES_MAX
from map_reduce.execution.outputs.sharing import (
    CONCURRENT_SPLITS_MAX,
    MERGED_BYTES_PER_S_MAX,
    can_merge_cached,
    can_merge_items,
    is_cheap_to_merge,
)


def writer(encoded_bytes, size_bytes=0):
    return SimpleNamespace(encoded_bytes=encoded_bytes, bytes=size_bytes, is_mergeable=True)


def test_concurrent_tasks_divide_the_maximum_rate_between_them():
    for splits, concurrent in (
        (1, 1),
        (4, 4),
        (0, CONCURRENT_SPLITS_MAX),
        (999, CONCURRENT_SPLITS_MAX),
    ):
        work = SimpleNamespace(splits=splits)
        limit = 2 * MERGED_BYTES_PER_S_MAX // concurrent
        assert is_cheap_to_merge(work, writer(limit), 2.0)
        assert not is_cheap_to_merge(work, writer(limit + 1), 2.0)


def test_items_are_shared_only_if_they_would_be_a_separate_split():
    for first, splits, size_bytes, expected in [
        (0, 2, INLINE_BYTES_MAX, False),
        (0, 0, 0, False),
        (0, 2, INLINE_BYTES_MAX + 1, True),
        (0, 1, 0, True),
        (1, 2, 0, True),
    ]:
        work = SimpleNamespace(first=first, splits=splits)
        assert can_merge_items(work, writer(0, size_bytes), 1.0) == expected
        assert not can_merge_items(work, writer(1 << 40, size_bytes), 1.0)


def test_rate_of_a_cached_task_is_measured_only_on_its_partial_output():
    work = SimpleNamespace(splits=1)
    large_output = partial(is_cheap_to_merge, work, writer(1 << 40))
    assert can_merge_cached(large_output, work, writer(1), 1.0)
    assert not can_merge_cached(large_output, work, writer(1 << 40), 1.0)
    assert not can_merge_cached(lambda spent_s: False, work, writer(1), 1.0)
