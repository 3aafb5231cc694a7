"""How many results a loop yields before it reports too many skipped items."""

import pytest

from map_reduce.client.loops.skip_limit import SkipLimit
from map_reduce.job import Skip
from map_reduce.scheduling.loops.ledger import ItemOutcomes


@pytest.mark.parametrize(("has_default", "expected"), [(True, 7), (False, 5)])
def test_skipped_items_count_as_results_only_with_default(has_default, expected):
    limit = SkipLimit(Skip(up_to=3), length=20)
    earlier = ItemOutcomes(first=0, end=10, results=b"", wall_s=0, left_out=[4])
    assert limit.count(earlier, has_default) is None

    # Item 17 exceeds the limit. Seven items of its batch precede it, two of which are skipped.
    later = ItemOutcomes(first=10, end=20, results=b"", wall_s=0, left_out=[11, 13, 17, 18])
    assert limit.count(later, has_default) == expected
