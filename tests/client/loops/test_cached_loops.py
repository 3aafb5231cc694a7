"""A cached loop with call limits calls its function only for items without a cached result."""

import itertools
import pickle
import random
import uuid
from dataclasses import dataclass
from decimal import Decimal

import pytest
from expected_warnings import may_start_over

from map_reduce import Cache, Options, Retry, counter, origin
from map_reduce.client.loops import dedupe as equal_items
from map_reduce.client.loops import map_loop
from map_reduce.client.loops.run import LoopRun
from map_reduce.errors import BadRecordsError, CallLimitError, MapError, MapReduceWarning
from map_reduce.execution.calls.cached_results import CacheQuery, CallResultLookup
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.messages.call_cache import SCRIPT_PREFIX, CachedCallResult, CallResultKey


@dataclass(frozen=True)
class Review:
    text: str


def ask(item):
    return uuid.uuid4().hex


@pytest.fixture
def cached():
    return Options(cache=Cache(values=uuid.uuid4().hex))


@pytest.fixture
def sent(monkeypatch):
    """A list that records the indexes of the items sent to workers."""
    numbers, add_calls = [], LoopRun.add_calls

    def note_and_add(run, calls, *arguments):
        numbers.extend(call.number for call in calls)
        return add_calls(run, calls, *arguments)

    monkeypatch.setattr(LoopRun, "add_calls", note_and_add)
    return numbers


@pytest.mark.long
@pytest.mark.parametrize("kind", [list, iter])
@may_start_over
def test_only_uncached_items_are_sent_to_workers(server, cached, sent, kind):
    first = [*server.map(ask, kind(range(0, 600, 2)), concurrency=4, options=cached)]
    sent.clear()
    items = [*range(0, 300, 2), 7, *range(300, 600, 2), 9]
    again = [*server.map(ask, kind(items), concurrency=4, options=cached)]
    assert sent == [150, 301]
    assert again[:150] + again[151:-1] == first


@pytest.mark.long
@pytest.mark.parametrize("seed", [None, 1])
@pytest.mark.parametrize("step", [{"retry": 2}, {"version": "1"}, {"dedupe": True}], ids=str)
@may_start_over
def test_loops_and_pipelines_share_cached_results(server, step, seed):
    run = uuid.uuid4().hex
    items, options = [run, Review(run), {run: Decimal("1.5")}], Options(cache=True, seed=seed)
    of_loop = [*server.map(ask, items, options=options, **step)]
    items += [(run, 1), Review(f"{run}!")]
    of_pipeline = server.read(items, options=options).map(ask, **step).collect()
    assert of_pipeline[:3] == of_loop
    assert [*server.map(ask, items, options=options, calls_max=0, **step)] == of_pipeline


@pytest.mark.long
def test_results_cached_by_pipeline_update_counters_in_loop(server, cached, sent):
    letters, items = counter("letters"), [Review("a"), Review("bc")]

    def measure(review):
        letters.add(len(review.text))
        return ask(review)

    stored = server.read(items, options=cached).map(measure, retry=1).collect()
    for _ in range(2):
        assert [*server.map(measure, items, calls_max=0, options=cached)] == stored
        record = server.record(server.history()[0].id)
        assert record.counters == {"letters": 3}
        assert sent == [0, 1]


@pytest.mark.long
def test_equal_items_that_share_a_cached_result_warn(server, cached):
    stored = server.read([Decimal(1)], options=cached).map(ask, retry=1).collect()
    for _ in ("found by a lane", "found by the script"):
        with pytest.warns(MapReduceWarning, match="copies of the same result"):
            assert [*server.map(ask, [Decimal(1)] * 2, retry=1, options=cached)] == stored * 2


@pytest.mark.long
@may_start_over
def test_second_loop_reuses_results_of_loop_that_is_still_open(server, cached):
    results = server.map(ask, "abc", retry=1, options=cached)
    first = [*itertools.islice(results, 3)]
    assert [*server.map(ask, "abc", retry=1, options=cached)] == first


@pytest.mark.long
@pytest.mark.filterwarnings("error:.* cannot use the results")
@pytest.mark.parametrize("is_loop", [True, False])
@pytest.mark.parametrize(
    ("before", "after", "advice"),
    [({}, {"retry": 3}, "remove them"), ({"retry": 3}, {}, "restore them")],
)
@may_start_over
def test_changed_limits_warn_once_before_any_call(server, cached, is_loop, before, after, advice):
    def run(limits, items="abc"):
        if is_loop:
            return [*server.map(ask, [*items], options=cached, **limits)]
        return server.read([*items], options=cached).map(ask, **limits).collect()

    first = run(before)
    with pytest.raises(MapReduceWarning, match=advice):
        run(after)
    # The warning repeats, which shows that the previous run cached nothing.
    with pytest.warns(MapReduceWarning, match=advice):
        run(after)
    run(after, "abcd")
    assert run(before) == first


def test_lookup_skips_references_to_missing_cached_results():
    rows = {
        SCRIPT_PREFIX + bytes(16): [CachedCallResult(n, bytes([n]), {}, False, ()) for n in (1, 2)],
        b"\2": [CachedCallResult(3, pickle.dumps("paid"), {}, False, ())],
    }

    def find(keys):
        usable = ([r for r in rows.get(key.digest, ()) if r.id not in key.rejected] for key in keys)
        return [next(iter(some), None) for some in usable]

    lookup = CallResultLookup(find, ItemDigester(with_code=True), (), pickle.loads)
    questions = [CacheQuery(CallResultKey(SCRIPT_PREFIX + bytes(16), b""), [])]
    assert lookup.look_up(questions)[0].result == "paid"
    del rows[b"\2"]
    assert lookup.look_up(questions) == [None]


@pytest.mark.long
def test_cached_results_keep_their_classes_and_counters(server, cached):
    letters = counter("letters")

    def review(text):
        letters.add(len(text))
        return Review(text)

    for calls_max in (2, 0):
        results = server.map(review, ["a", "bc"], calls_max=calls_max, options=cached)
        assert [*results] == [Review("a"), Review("bc")]
        assert server.record(server.history()[0].id).counters == {"letters": 3}


@pytest.mark.long
@pytest.mark.parametrize("kind", [str, Review])
@may_start_over
def test_result_that_depends_on_origin_is_not_reused_at_another_position(server, cached, kind):
    def locate(item):
        return item, origin().number

    a, b = kind("a"), kind("b")
    assert [*server.map(locate, [a, b], retry=2, options=cached)] == [(a, 0), (b, 1)]
    assert [*server.map(locate, [b, a], retry=2, options=cached)] == [(b, 0), (a, 1)]


@pytest.mark.long
def test_cached_results_are_yielded_only_up_to_first_error(server, cached):
    def invert(number):
        return 1 / number

    assert [*server.map(invert, [1, 2, 4], retry=1, options=cached)] == [1, 0.5, 0.25]
    for error, limit in (MapError, None), (CallLimitError, 0):
        got = []
        with pytest.raises(error):
            got += server.map(invert, [1, 2, 0, 4], retry=1, calls_max=limit, options=cached)
        assert got == [1, 0.5]


@pytest.mark.long
def test_slow_uncached_item_does_not_delay_unordered_cached_results(server, cached, gate):
    wait, got = gate.waiter(), []

    def work(number):
        return number or wait()

    assert len([*server.map(work, range(1, 50), concurrency=2, options=cached)]) == 49
    for result in server.map(work, range(50), concurrency=2, options=cached, ordered=False):
        got.append(result)
        if len(got) == 49:
            gate.open()
    assert got == [*range(1, 50), True]


@pytest.mark.long
def test_cached_results_behind_slow_item_use_bounded_memory(server, cached, gate, monkeypatch):
    wait, numbers, has_capacity = gate.waiter(), itertools.count(), map_loop.MapLoop._has_capacity

    def work(number):
        return number or wait()

    def open_when_full(loop):
        if not (capacity := has_capacity(loop)):
            gate.open()
        return capacity

    assert len([*server.map(work, range(1, 300), concurrency=2, options=cached)]) == 299
    monkeypatch.setattr(map_loop, "WAITING_BYTES_MAX", 1000)
    monkeypatch.setattr(map_loop.MapLoop, "_has_capacity", open_when_full)
    assert next(server.map(work, numbers, concurrency=2, options=cached)) is True
    assert next(numbers) < 50


@pytest.mark.long
def test_result_is_cached_under_item_contents_at_call_time(server, cached):
    def rows():
        yield from ([number] for number in range(-40, 0))
        row = [0]
        for row[0] in range(200):
            yield row

    [*server.map(sum, rows(), concurrency=8, options=cached)]
    items = [[number] for number in range(200)]
    assert [*server.map(sum, items, concurrency=8, options=cached)] == [*range(200)]


@pytest.mark.long
def test_equal_items_share_one_call_and_each_has_a_copy(server, sent, monkeypatch):
    monkeypatch.setattr(equal_items, "MEMORY_BYTES_MAX", 1)
    items = itertools.islice(itertools.cycle("abc"), 3000)
    results = [*server.map(lambda letter: [letter], items, dedupe=True)]
    assert results == [["a"], ["b"], ["c"]] * 1000
    assert len(set(map(id, results))) == 3000
    assert sent == [0, 1, 2]


@pytest.mark.long
def test_deduplicated_loop_draws_same_random_numbers_as_pipeline(server):
    def draw(_):
        return random.random()

    limits, options = {"dedupe": True, "concurrency": 1}, Options(seed=3)
    expected = server.read(["a", "b", "a"], options=options).map(draw, **limits).collect()
    assert [*server.map(draw, "aba", options=options, **limits)] == expected


@pytest.mark.long
def test_each_duplicate_of_failed_item_is_a_bad_record(server):
    def parse(rule):
        options = Options(on_bad_record=rule)
        return [*server.map(int, ["1", "x", "x", "x", "2"], dedupe=True, options=options)]

    named = r"3 bad records \(2 for being equal .* ValueError \(once\), for example at item 1"
    for rule in ("skip:3", "skip:40%"):
        with pytest.warns(MapReduceWarning, match=named):
            assert parse(rule) == [1, 2]
    for rule in ("skip:2", "skip:20%"):
        with pytest.raises(BadRecordsError):
            parse(rule)


def label_all(server, cached, items, **limits):
    """Return the labels of the items. The call fails for each negative one."""

    def label(number):
        if number < 0:
            raise ConnectionError("no response")
        return "food"

    limits |= {"concurrency": 50, "retry": Retry(1), "default": None}
    return list(server.map(label, items, options=cached, **limits))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::map_reduce.errors.MapReduceWarning")
class TestRerunWithFailures:
    @pytest.mark.parametrize("dedupe", [False, True])
    @pytest.mark.parametrize("bad", [range(1, 450, 3), range(100, 220)], ids=["spread", "adjacent"])
    def test_permanent_failures_are_not_an_outage(self, server, cached, bad, dedupe):
        label_all(server, cached, range(450))
        items = [-number if number in bad else number for number in range(450)]
        expected = [None if number in bad else "food" for number in range(450)]
        assert label_all(server, cached, items, dedupe=dedupe) == expected

    def test_outage_stops_loop_even_if_some_items_are_cached(self, server, cached):
        label_all(server, cached, range(20))
        with pytest.raises(BadRecordsError, match="in a row failed"):
            label_all(server, cached, [*range(10), *range(-400, 0), *range(10, 20)])

    def test_outage_stops_the_loop_despite_duplicates(self, server, cached):
        label_all(server, cached, [0])
        items = [item for number in range(-400, 0) for item in (0, number, number)]
        with pytest.raises(BadRecordsError, match="in a row failed"):
            label_all(server, cached, items, dedupe=True)
