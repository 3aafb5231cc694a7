"""The sizes of the batches that a loop sends."""

from unittest.mock import Mock

import pytest
from loop_fakes import Clock, make_input

from map_reduce.client.inputs.items.chunking import CHUNK_BYTES_TARGET
from map_reduce.client.loops import batch_feeder
from map_reduce.client.loops.batch_feeder import BatchFeeder
from map_reduce.client.loops.batch_sizing import ITEMS_MAX, LoopBatchSizer, choose_batch_s
from map_reduce.client.loops.driver import RunUpdate
from map_reduce.errors import InputTypeError
from map_reduce.scheduling.loops.ledger import ItemOutcomes

ITEM_S = 1 / 1024


class Run:
    """Records batches, and rejects any batch that contains None."""

    def __init__(self, is_inline=False, item_bytes=1, **latest):
        self.latest = RunUpdate(**latest)
        self.session = Mock(uses_engine=False)
        self.is_inline = is_inline
        self.item_bytes = item_bytes
        self.items = []
        self.items_added = self.batches_in_flight = 0

    def add(self, items, needs, item_s):
        if None in items:
            raise InputTypeError("cannot be pickled")
        self.items += items
        self.items_added += len(items)
        self.batches_in_flight += 1
        self.last = len(items), item_s
        return self.item_bytes * len(items)


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    return Clock(monkeypatch, batch_feeder)


def make_outcomes(count, item_s=0.0, results=b""):
    return ItemOutcomes(50, 50 + count, results, count * item_s)


def make_warm_feeder(items, run):
    feeder = BatchFeeder(items, run, Mock())
    feeder.record_outcomes(make_outcomes(1000, ITEM_S))
    return feeder


def test_half_of_the_queue_is_filled_until_the_first_result():
    for wanted, before in [(1, 1), (7, 3)]:
        run = Run(batches_wanted=wanted)
        feeder = BatchFeeder(make_input(range(99)), run, None)
        for expected in (before, wanted):
            while feeder.can_feed():
                feeder.feed()
            assert run.batches_in_flight == expected
            feeder.record_outcomes(make_outcomes(1))


@pytest.mark.parametrize(("item_s", "later"), [(1e-6, 4), (1.0, 64)])
def test_engine_queue_is_filled_only_after_batches_stop_growing(item_s, later):
    run = Run(batches_wanted=64)
    run.session = Mock(uses_engine=True, capacity=lambda: (2, {}))
    feeder = BatchFeeder(make_input(range(999)), run, None)
    for expected in (4, later):
        while feeder.can_feed():
            feeder.feed()
        assert run.batches_in_flight == expected
        feeder.record_outcomes(make_outcomes(1, item_s))


def test_batch_size_follows_elapsed_time_round_trip_and_remaining_items(clock):
    for run, arguments, elapsed_s, expected in [
        (Run(), {}, 0, 81),
        (Run(), {}, 0.5, 128),
        (Run(round_trip_s=0.5), {}, 0, 512),
        (Run(is_inline=True), {}, 0, 1),
        (Run(), {"start_singly": True}, 0, 1),
        (Run(slots=3), {"length": 999}, 0, 81),
        (Run(slots=3), {"length": 310}, 0, 50),
        (Run(slots=30), {"length": 310}, 9, 20),
        (Run(slots=30, round_trip_s=0.5), {"length": 310}, 0, 128),
    ]:
        items = make_input(range(999), **arguments)
        items.read(10)
        feeder = make_warm_feeder(items, run)
        clock.advance(elapsed_s)
        feeder.feed()
        assert run.last == (expected, ITEM_S)


def test_slow_or_large_items_shrink_the_next_batch(clock):
    for read_s, item_bytes, expected in [(1 / 16, 1, 4), (0, CHUNK_BYTES_TARGET // 5, 5)]:
        run = Run(item_bytes=item_bytes)
        feeder = make_warm_feeder(make_input(clock.delay_each(range(999), read_s)), run)
        clock.advance(50)
        feeder.feed()
        feeder.feed()
        assert run.last[0] == expected


def test_input_is_truncated_at_the_first_unpicklable_item():
    for position in (0, 1, 2, 39, 40, 80):
        run = Run(batches_wanted=99)
        items = make_input([*range(position), None, 1, None, *range(99)])
        feeder = make_warm_feeder(items, run)
        feeder.feed()
        assert run.items == [*range(position)]
        assert (items.count, type(items.error)) == (position, InputTypeError)
        assert not feeder.can_feed()


def test_target_duration_is_bounded():
    assert [*map(choose_batch_s, [0, 0.5, 9])] == [0.08, 0.125, 0.25]


def test_size_grows_with_the_largest_finished_batch():
    sizer = LoopBatchSizer()
    assert sizer.size(1) == 1
    for count, expected in [(1, 8), (5, 40), (2, 40), (ITEMS_MAX, ITEMS_MAX)]:
        sizer.record_outcomes(make_outcomes(count))
        assert sizer.size(1) == expected


def test_large_results_limit_the_size():
    sizer = LoopBatchSizer()
    sizer.record_outcomes(make_outcomes(2, results=bytes(CHUNK_BYTES_TARGET // 4)))
    assert sizer.size(1) == 8


def test_earlier_batches_have_half_the_weight():
    sizer = LoopBatchSizer()
    sizer.record_outcomes(make_outcomes(2, 8))
    sizer.record_outcomes(make_outcomes(3, 4))
    assert (sizer.item_s, sizer.size(1), sizer.size(16)) == (5, 1, 3)


def test_share_at_its_boundaries():
    sizer = LoopBatchSizer()
    sizer.record_outcomes(make_outcomes(100, ITEM_S))
    assert [sizer.share(items, 2) for items in (4, 5, 39, 40, 41, 3)] == [2, 3, 20, 20, 10, 2]
