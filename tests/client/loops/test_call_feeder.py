"""Which items of a loop with call limits are sent, reused or copied."""

import pickle
from contextlib import ExitStack, closing
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest
from loop_fakes import Clock, make_input

from map_reduce.client.inputs.items.chunking import stable_items
from map_reduce.client.loops import call_feeder, dedupe
from map_reduce.client.loops.call_feeder import CallFeeder
from map_reduce.client.loops.driver import RunUpdate
from map_reduce.client.loops.feeder import ReusedResults
from map_reduce.errors import InputTypeError
from map_reduce.execution.calls.cached_results import CacheQuery, FoundCallResult
from map_reduce.messages.call_cache import CallResultKey
from map_reduce.messages.tally import EQUAL_ITEM_ERROR, BadRecord
from map_reduce.scheduling.loops.ledger import ItemOutcomes


def make_cache(looked_up_max=None):
    """Return a cache that has a result for each uppercase letter."""
    stored = SimpleNamespace(counters={"tokens": 5}, pickled=b"123")

    def look_up(queries):
        items = [query.values[0] for query in queries[:looked_up_max]]
        return [
            FoundCallResult(2 * item, stored, b"") if item.isupper() else None for item in items
        ]

    return Mock(
        look_up=look_up,
        build_query=lambda item, first: CacheQuery(CallResultKey(item.encode(), first), [item]),
        digest=lambda values: b"again " + values[0].encode(),
        tokens=("token",),
    )


class Loop:
    """A feeder whose run rejects the item "!". In ``sent``, a "|" ends a range of calls."""

    def __init__(self, items, cache=None, tracker=None, stand_in=..., capacity=50, **arguments):
        self.sent = []
        self.calls = []
        self.input = make_input(items, **arguments)
        self.run = Mock(
            latest=RunUpdate(batches_wanted=capacity + 2),
            batches_in_flight=2,
            add_calls=self._add_calls,
            end_call_range=lambda: self.sent.append("|"),
            unpickle=lambda outcomes: outcomes.results,
        )
        self.feeder = CallFeeder(self.input, self.run, None, cache, tracker, stand_in)
        self.feed = self.feeder.feed

    def _add_calls(self, calls, needs, tokens):
        if any(one.item == "!" for one in calls):
            raise InputTypeError("cannot be pickled")
        self.calls += calls
        self.sent += [one.number for one in calls]
        self.tokens = tokens
        self.run.batches_in_flight += len(calls)

    def complete(self, first, *results):
        return self.feeder.record_outcomes(ItemOutcomes(first, first + len(results), results, 0))


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    return Clock(monkeypatch, call_feeder)


@pytest.fixture
def new_tracker():
    with ExitStack() as stack:
        yield lambda: stack.enter_context(closing(dedupe.DuplicateItemTracker()))


def load(copies):
    assert all(copy.end == copy.first + 1 for copy in copies)
    return {copy.first: pickle.loads(copy.results)[1][0] for copy in copies}


def test_feeder_sends_only_as_many_items_as_the_run_wants():
    loop = Loop("abcd", capacity=2)
    assert loop.feed() == []
    assert not loop.feeder.can_feed()
    loop.run.batches_in_flight -= 1
    assert loop.feeder.can_feed()
    loop.feed()
    assert loop.calls == [(0, "a", b""), (1, "b", b""), (2, "c", b"")]


def test_group_is_limited_by_mutability_time_and_size(clock, new_tracker, monkeypatch):
    monkeypatch.setattr(call_feeder, "READ_BYTES_MAX", 50_000)
    for loop, expected in [
        (Loop("abcde", start_singly=True), 1),
        (Loop("abcde", can_change=True), 1),
        (Loop("abcde", make_cache(), can_change=True), 5),
        (Loop("abcde", tracker=new_tracker(), can_change=True), 5),
        (Loop(clock.delay_each("abcde", 1 / 128)), 3),
        (Loop([letter * 20_000 for letter in "abcdefg"]), 4),
    ]:
        loop.feed()
        assert loop.sent == [*range(expected)]


def test_reused_object_is_sent_with_the_contents_that_it_had_when_read(new_tracker):
    def generate():
        row = {}
        for row["n"] in range(3):
            yield row

    loop = Loop(stable_items(generate()), tracker=new_tracker(), can_change=True)
    loop.feed()
    assert [one.item for one in loop.calls] == [{"n": 0}, {"n": 1}, {"n": 2}]


def test_groups_double_while_items_are_cached(monkeypatch):
    monkeypatch.setattr(call_feeder, "GROUP_ITEMS_MAX", 6)
    loop = Loop("A" * 30, make_cache(), capacity=1)
    assert [len(loop.feed()[0].values) for _ in range(5)] == [1, 2, 4, 6, 6]


def test_cached_items_are_merged_into_ranges_and_separate_the_calls():
    cache = make_cache()
    loop = Loop("ABcdEf", cache)
    finished = loop.feed()
    assert finished == [ReusedResults(0, 2, ["AA", "BB"], 6), ReusedResults(4, 5, ["EE"], 3)]
    assert loop.sent == ["|", 2, 3, "|", 5]
    assert loop.calls == [(2, "c", b"c"), (3, "d", b"d"), (5, "f", b"f")]
    assert loop.tokens == ("token",)
    loop.run.record_reused.assert_called_once_with(3, {"tokens": 15})
    assert cache.record_call.call_count == 3


def test_mutable_item_is_digested_again_before_it_is_sent():
    loop = Loop("a", make_cache(), can_change=True)
    loop.feed()
    assert loop.calls == [(0, "a", b"again a")]


def test_items_after_a_partial_lookup_are_fed_next():
    cache = make_cache(looked_up_max=2)
    loop = Loop("abcde", cache)
    for _ in range(3):
        assert loop.feeder.can_feed()
        loop.feed()
    assert not loop.feeder.can_feed()
    assert loop.sent == [0, 1, 2, 3, 4]


def test_stand_in_replaces_only_uncached_calls():
    loop = Loop("Ab", make_cache(), stand_in=None)
    assert loop.feed() == [ReusedResults(0, 1, ["AA"], 3), ReusedResults(1, 2, [None], 0)]
    assert loop.calls == []


def test_nothing_after_an_unpicklable_item_is_sent_reused_or_copied(new_tracker):
    loop = Loop("Abcb!dbEfgh", make_cache(looked_up_max=9), new_tracker())
    assert loop.feed() == [ReusedResults(0, 1, ["AA"], 3)]
    assert [one.number for one in loop.calls] == [1, 2]
    assert (loop.input.count, type(loop.input.error)) == (4, InputTypeError)
    assert not loop.feeder.can_feed()
    assert load(loop.complete(1, "bb")) == {3: "bb"}


def test_cached_duplicate_adds_no_counters_and_ends_no_call_range(new_tracker):
    cache = make_cache()
    loop = Loop("AbAc", cache, new_tracker())
    loop.feed()
    assert loop.sent == ["|", 1, 3]
    loop.run.record_reused.assert_called_once_with(2, {"tokens": 5})


def test_duplicates_receive_copies_during_and_after_the_call(new_tracker):
    loop = Loop("abcabaacab", tracker=new_tracker(), capacity=6)
    assert loop.feed() == []
    assert load(loop.complete(0, "first", "second")) == {3: "first", 4: "second", 5: "first"}
    assert load(loop.feed()) == {6: "first", 8: "first", 9: "second"}
    assert load(loop.complete(2, "third")) == {7: "third"}
    assert loop.sent == [0, 1, 2]
    assert [len(one.args[0]) for one in loop.run.record_copies.mock_calls] == [3, 3, 1]


def test_reading_a_copy_does_not_overwrite_stored_results(new_tracker):
    tracker = new_tracker()
    for group in range(4):
        tracker.record_call(group, group + 10)
        tracker.record_outcomes(ItemOutcomes(group + 10, group + 11, b"", 0), [group])
        for earlier in range(group, -1, -1):
            assert load(tracker.copy(earlier, 99)) == {99: earlier}


def test_items_that_differ_in_type_or_code_are_not_duplicates(new_tracker):
    items = [1, 1.0, True, lambda: 1, lambda: 2, 1.0]
    assert [*map(new_tracker().find, items, range(6))] == [0, 1, 2, 3, 4, 1]


def test_duplicate_of_a_skipped_item_is_skipped(new_tracker):
    loop = Loop("abcabc", tracker=new_tracker())
    loop.feed()
    outcomes = ItemOutcomes(0, 3, ["cc"], 0, [0, 1], [BadRecord("item 0", "'a'", "error")])
    *skipped, copy = loop.feeder.record_outcomes(outcomes)
    assert load([copy]) == {5: "cc"}
    assert [one[:5] for one in skipped] == [(3, 4, b"", 0, [3]), (4, 5, b"", 0, [4])]
    found = [(bad.where, bad.record, bad.kind) for one in skipped for bad in one.bad]
    assert found == [("item 3", "'a'", EQUAL_ITEM_ERROR), ("item 4", "", EQUAL_ITEM_ERROR)]


def test_feeding_pauses_while_too_many_duplicates_wait(new_tracker, monkeypatch):
    monkeypatch.setattr(dedupe, "WAITING_ITEMS_MAX", 2)
    loop = Loop("aaabbbc", tracker=new_tracker(), start_singly=True)
    for first in (0, 3):
        while loop.feeder.can_feed():
            loop.feed()
        assert loop.input.count == first + 3
        loop.complete(first, "result")


def test_large_copies_are_made_a_few_at_a_time(new_tracker, monkeypatch):
    monkeypatch.setattr(call_feeder, "READ_BYTES_MAX", 2500)
    loop = Loop("a" * 10, tracker=new_tracker(), capacity=5)
    loop.feed()
    loop.complete(0, "x" * 1000)
    assert [[*load(loop.feed())] for _ in range(2)] == [[5, 6, 7], [8, 9]]


def test_cache_is_notified_of_outcomes_and_of_the_end(new_tracker):
    cache = make_cache()
    tracker = Mock(wraps=new_tracker())
    loop = Loop("aa", cache, tracker)
    loop.feed()
    cache.reset_mock()
    outcomes = ItemOutcomes(0, 1, ["result"], 0, stored_id=0)
    assert len(loop.feeder.record_outcomes(outcomes)) == 1
    loop.feeder.finish()
    loop.feeder.close()
    assert cache.mock_calls == [
        call.evictions.poll(),
        call.record_used([0]),
        call.evictions.check(),
        call.close(),
    ]
    tracker.close.assert_called_once()
