"""How ``LoopBatchSizer`` distributes a loop's items among the slots."""

import pytest

from map_reduce.client.loops.batch_sizing import LoopBatchSizer
from map_reduce.scheduling.loops.ledger import ItemOutcomes


def pace(item_s):
    sizer = LoopBatchSizer()
    sizer.record_outcomes(ItemOutcomes(0, 100, b"", 100 * item_s, [], []))
    return sizer


@pytest.mark.parametrize("slots", [1, 2, 32])
def test_few_very_fast_items_form_one_batch(slots):
    assert pace(1e-5).share(16, slots) == pace(2e-4).share(16, slots) == 16


def test_short_map_gets_one_batch_per_slot():
    assert pace(0.001).share(31, 2) == 16


def test_short_map_uses_only_some_of_many_slots():
    assert pace(0.001).share(33, 64) == 8


def test_long_map_reserves_half_its_items_for_load_balancing():
    assert pace(0.001).share(400, 2) == 100


@pytest.mark.parametrize("sizer", [LoopBatchSizer(), pace(1.0)], ids=["unknown", "slow"])
def test_potentially_slow_items_get_one_slot_each(sizer):
    assert sizer.share(16, 32) == 1
