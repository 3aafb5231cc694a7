"""The fast path and the general path assign each key to the same partition."""

from itertools import combinations_with_replacement

import pytest

from map_reduce.execution.shuffle.ranges import RangePartitioner


@pytest.mark.parametrize("kind", [int, str])
def test_each_partition_starts_at_its_inclusive_lower_bound(kind):
    keys = [kind(number) for number in (1, 2, 2, 4, 5)]
    for bounds in combinations_with_replacement(map(kind, range(7)), 3):
        starts = [sum(key < bound for key in keys) for bound in bounds]
        expected = [0, *starts, len(keys)]
        partitioner = RangePartitioner(list(bounds))
        assert partitioner.cuts(keys) == expected, bounds
        assert partitioner.find_cuts_for_same_type_keys(keys) == expected, bounds
