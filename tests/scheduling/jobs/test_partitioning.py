"""How a job's input becomes map tasks, and its partitions become reduce tasks."""

from itertools import combinations, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scheduling_fakes import items, job

from map_reduce.errors import ProtocolError
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.partitioning import (
    CELLS_MAX,
    PARTITIONS_MAX,
    REDUCE_TASK_BYTES_MAX,
    REDUCE_TASK_BYTES_MIN,
    SPLITS_USUAL_MAX,
    check_partition_count,
    group_partitions,
    partitions_for,
    reduce_tasks_max,
    split_bytes_for,
    splits_max_for,
)

MIB = 1 << 20
GIB = 1 << 30

sizes_drawn = st.lists(st.one_of(st.just(0), st.integers(0, 9), st.integers(0, 10**9)), max_size=40)


def test_map_tasks_are_selected_by_split_range():
    ledger = Ledger()
    ledger.create_map_tasks(job(items(0), items(10), items(20)))
    firsts = {
        (first, last): [task.index for task in ledger.map_tasks(first, last)]
        for first, last in [(0, None), (0, 2), (1, None), (1, 2)]
    }
    assert firsts == {(0, None): [0, 1, 2], (0, 2): [0, 1], (1, None): [1, 2], (1, 2): [1]}


def test_partition_count_exceeds_slots_and_grows_with_input():
    small, large = partitions_for(10, 4, MIB), partitions_for(1000, 4, 10 * GIB)
    assert 4 * 4 <= small < large <= PARTITIONS_MAX


@given(st.integers(2, 10**6), st.integers(1, 10**5), st.integers(0, 1 << 50))
def test_partition_count_is_bounded(splits, slots, input_bytes):
    partitions = partitions_for(splits, slots, input_bytes)
    assert 1 <= partitions <= PARTITIONS_MAX
    assert partitions * splits <= CELLS_MAX


@given(st.integers(0, 1 << 30), st.integers(1, 10**5), st.integers(0, 1 << 50))
def test_partition_count_chosen_by_client_passes_validation(splits, slots, input_bytes):
    check_partition_count(splits, partitions_for(splits, slots, input_bytes))


@pytest.mark.parametrize(
    ("splits", "partitions"),
    [(2, 0), (2, -1), (1, PARTITIONS_MAX + 1), (2, 1 << 40), (CELLS_MAX, 2)],
)
def test_zero_or_excessive_partition_count_is_rejected(splits, partitions):
    with pytest.raises(ProtocolError, match="partitions"):
        check_partition_count(splits, partitions)


def test_tiny_shuffle_gets_one_reduce_task_regardless_of_slots():
    assert reduce_tasks_max(1000, 500) == 1


def test_large_shuffle_gets_two_to_four_reduce_tasks_per_slot():
    assert [reduce_tasks_max(mib << 20, 4) for mib in (16, 95, 96, 128, 1024)] == [8, 8, 12, 16, 16]


def test_many_map_outputs_lower_reduce_task_count():
    assert [reduce_tasks_max(GIB, 4, maps) for maps in (256, 257, 10_000)] == [16, 12, 8]


def test_reduce_can_be_planned_with_zero_slots():
    assert reduce_tasks_max(GIB, 0) == GIB // REDUCE_TASK_BYTES_MAX


def test_reduce_task_count_above_slots_is_multiple_of_slots():
    counts = [reduce_tasks_max(tasks * REDUCE_TASK_BYTES_MIN, 4) for tasks in range(1, 10)]
    assert counts == [1, 2, 3, 4, 4, 4, 4, 8, 8]


def test_reduce_task_size_is_bounded_even_with_few_slots():
    assert reduce_tasks_max(100 * GIB, 1) == 100 * GIB // REDUCE_TASK_BYTES_MAX


@given(sizes_drawn, st.integers(1, 12))
def test_partition_ranges_are_contiguous_and_complete(sizes, tasks_max):
    ranges = group_partitions(sizes, tasks_max)
    if not any(sizes):
        assert ranges == ()
        return
    assert len(ranges) <= tasks_max
    assert ranges[0][0] == 0
    assert ranges[-1][1] == len(sizes)
    assert all(end == start for (_, end), (start, _) in pairwise(ranges))
    assert all(any(sizes[first:last]) for first, last in ranges)


@given(st.lists(st.integers(0, 30), min_size=1, max_size=9), st.integers(1, 9))
def test_partition_grouping_minimizes_size_of_largest_group(sizes, tasks_max):
    """Compare with brute force, ignoring indivisible groups of one non-empty partition."""

    def cost(cuts):
        ends = zip((0, *cuts), (*cuts, len(sizes)), strict=True)
        pieces = [sizes[first:last] for first, last in ends]
        return max((sum(p) for p in pieces if sum(map(bool, p)) > 1), default=0)

    ranges = group_partitions(sizes, tasks_max)
    if not ranges:
        return
    best = min(
        cost(cuts)
        for count in range(min(tasks_max, len(sizes)))
        for cuts in combinations(range(1, len(sizes)), count)
    )
    assert cost([first for first, _ in ranges[1:]]) == best


def test_hot_partition_is_isolated_and_other_ranges_are_balanced():
    sizes = [10] * 8 + [1000] + [10] * 8
    assert group_partitions(sizes, 5) == ((0, 4), (4, 8), (8, 9), (9, 13), (13, 17))


def test_split_size_is_rounded_up_and_split_limit_grows_with_slots():
    assert [split_bytes_for(size, 10) for size in (0, 1, 100, 101)] == [0, 1, 10, 11]
    assert splits_max_for(1) == SPLITS_USUAL_MAX
    assert splits_max_for(SPLITS_USUAL_MAX) == 4 * SPLITS_USUAL_MAX


def test_partition_count_at_its_limits_is_chosen_and_accepted():
    for splits, slots, input_bytes, expected in [
        (0, 4, 1000, 1),
        (1, 0, 0, 1),
        (1, 2, 160, 16),
        (1, 2, 161, 17),
        (SPLITS_USUAL_MAX, 2, GIB, PARTITIONS_MAX),
        (SPLITS_USUAL_MAX + 1, 2, GIB, PARTITIONS_MAX - 1),
        (CELLS_MAX + 1, 2, GIB, 1),
    ]:
        assert partitions_for(splits, slots, input_bytes, 10) == expected
        check_partition_count(splits, expected)


def test_reduce_task_count_changes_exactly_at_size_thresholds():
    for size, expected in [
        (0, 1),
        (MIB, 1),
        (MIB + 1, 2),
        (4 * MIB + 1, 4),
        (7 * MIB, 4),
        (7 * MIB + 1, 8),
        (96 * MIB - 1, 8),
        (96 * MIB, 12),
        (128 * MIB, 16),
        (4 * GIB, 16),
        (4 * GIB + 1, 17),
    ]:
        assert reduce_tasks_max(size, 4) == expected
    assert reduce_tasks_max(90 * MIB, 4, task_bytes_max=10 * MIB) == 9
    assert [reduce_tasks_max(192 * MIB, 4, maps) for maps in (64, 65)] == [12, 8]


def test_empty_partitions_never_get_their_own_reduce_task():
    assert group_partitions([0, 9, 0, 1, 1, 0], 6) == ((0, 3), (3, 4), (4, 6))
