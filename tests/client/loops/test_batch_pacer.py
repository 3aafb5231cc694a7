"""How ``BatchPacer`` shares the items of a map among the slots."""

import pytest

from map_reduce.client.loops.batch_sizing import BatchPacer
from map_reduce.scheduling.loops.ledger import ItemOutcomes


def pace(item_s):
    pacer = BatchPacer()
    pacer.record_outcomes(ItemOutcomes(0, 100, b"", 100 * item_s, [], []))
    return pacer


@pytest.mark.parametrize("slots", [1, 2, 32])
def test_a_few_tiny_items_are_one_batch(slots):
    assert pace(1e-5).share(16, slots) == pace(2e-4).share(16, slots) == 16


def test_a_short_round_is_one_batch_for_each_slot():
    assert pace(0.001).share(31, 2) == 16


def test_a_short_round_uses_only_some_of_many_slots():
    assert pace(0.001).share(33, 64) == 8


def test_half_of_a_long_map_is_kept_for_the_slots_that_end_first():
    assert pace(0.001).share(400, 2) == 100


@pytest.mark.parametrize("pacer", [BatchPacer(), pace(1.0)], ids=["unknown", "slow"])
def test_items_that_may_be_slow_get_a_slot_each(pacer):
    assert pacer.share(16, 32) == 1
