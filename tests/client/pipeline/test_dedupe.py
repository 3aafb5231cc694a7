"""``dedupe=True`` and ``estimate()``, checked against the calls that are actually made."""

import itertools
import os
import random
import re
import uuid
from functools import partial
from operator import methodcaller
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from map_reduce import Options, ServerInterface, origin
from map_reduce.errors import BadRecordsError, ConfigError, UserCodeError

pytestmark = pytest.mark.filterwarnings("ignore")

WORDS = ["b", "aa", "b", "ccc", "aa", "b", "dddd"]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MR_CACHE_FOLDER", str(tmp_path_factory.mktemp("cache")))
        with ServerInterface("inline") as server:
            yield server


def logged(log, function, item):
    with open(log, "a") as file:
        file.write(f"{item!r}\n")
    return function(item)


class Calls:
    """Counts the calls of the functions that it has wrapped."""

    def __init__(self, folder):
        self.log = Path(folder) / uuid.uuid4().hex

    def of(self, function):
        return partial(logged, os.fspath(self.log), function)

    def take(self):
        self.log.touch()
        lines = self.log.read_text().splitlines()
        self.log.unlink()
        return lines


@pytest.fixture
def calls(tmp_path):
    return Calls(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("options", [Options(), Options(seed=1, cache=True)], ids=["plain", "seed"])
@pytest.mark.parametrize(
    ("method", "function", "expected"),
    [
        ("map", len, [*map(len, WORDS)]),
        ("filter", partial(re.match, "[ab]"), ["b", "aa", "b", "aa", "b"]),
        ("flat_map", iter, [*"".join(WORDS)]),
    ],
    ids=["map", "filter", "flat_map"],
)
def test_equal_items_share_one_call(server, calls, method, function, expected, options):
    items = getattr(server.read(WORDS, options=options), method)(calls.of(function), dedupe=True)
    assert items.map(lambda item: item).collect() == expected
    assert sorted(calls.take()) == sorted(map(repr, set(WORDS)))


@pytest.mark.long
def test_each_item_has_its_own_copy_and_origin(server):
    def add_origin(letters):
        letters.append(origin().number)
        return letters

    items = server.read(["a b", "a a"]).flat_map(str.split).map(list, dedupe=True)
    assert items.map(add_origin).collect() == [["a", 0], ["b", 0], ["a", 1], ["a", 1]]


def test_equal_values_of_different_types_are_not_deduplicated(server):
    items = [1, 1.0, True, {"a": [1]}, {"a": [1]}, None]
    assert [*server.map(repr, items, dedupe=True)] == [*map(repr, items)]


@pytest.mark.long
def test_all_items_sharing_failed_call_are_bad_records(server, calls):
    items = ["1", "x", "1", "x", "x"]
    numbers = server.read(items, options=Options(on_bad_record="skip")).map(
        calls.of(int), dedupe=True
    )
    handle = numbers.start()
    assert handle.result() == [1, 1]
    assert [record.record for record in handle.bad_records()] == ["x"] * 3
    assert sorted(calls.take()) == ["'1'", "'x'"]
    with pytest.raises(UserCodeError, match=r"step 1, map\(int\) at test_dedupe.*item 1"):
        server.read(items).map(int, dedupe=True).collect()


@pytest.mark.long
@pytest.mark.parametrize("run", [methodcaller("collect"), methodcaller("take", 2)], ids=repr)
def test_duplicate_bad_records_count_toward_limit_and_warning_names_cause(server, run):
    def numbers(rule):
        options = Options(on_bad_record=rule)
        return server.read(["1", "x", "x", "x", "2"], options=options).map(int, dedupe=True)

    with pytest.warns(
        match=r"3 bad records \(2 for being equal .* ValueError \(once\), for example at item 1"
    ):
        assert run(numbers("skip:3")) == [1, 2]
    with pytest.raises(BadRecordsError):
        run(numbers("skip:2"))


@pytest.mark.long
def test_bad_record_percentage_is_based_on_all_items_including_duplicates(server):
    options = Options(on_bad_record="skip:10%")
    assert server.read(["1"] * 19 + ["x"], options=options).map(int, dedupe=True).count() == 19
    with pytest.raises(BadRecordsError, match="3 of 20 records"):
        server.read(["1"] * 17 + [*"xyz"], options=options).map(int, dedupe=True).count()


@pytest.mark.long
def test_calls_max_counts_only_distinct_items_in_server_map(server):
    powers = server.map(pow, [2, 3, 2, 3], itertools.repeat(2), dedupe=True, calls_max=2)
    assert [*powers] == [4, 9, 4, 9]


@pytest.mark.long
def test_take_processes_few_items_and_each_only_once(server, calls):
    numbers = server.read([0] * 5 + [1, 0, 1] + [*range(2, 500)]).map(calls.of(abs), dedupe=True)
    assert numbers.filter(bool).take(3) == [1, 1, 2]
    assert len(made := calls.take()) == len(set(made)) < 20


@pytest.mark.long
def test_take_draws_the_same_numbers_as_collect(server):
    drawn = server.read(WORDS, options=Options(seed=1)).map(lambda _: random.random(), dedupe=True)
    assert drawn.take(4) == drawn.collect()[:4]


@pytest.mark.long
@pytest.mark.parametrize("options", [Options(), Options(seed=1, cache=True)], ids=["plain", "seed"])
def test_batches_contain_only_distinct_items(server, calls, options):
    function = calls.of(partial(map, len))
    lengths = server.read(WORDS, options=options).map_batches(function, 3, dedupe=True)
    assert lengths.estimate()[0][1:5] == (7, 4, 0, 2)
    assert lengths.collect() == [*map(len, WORDS)]
    assert sorted(calls.take()) == ["['b', 'aa', 'ccc']", "['dddd']"]
    assert lengths.take(5) == [*map(len, WORDS[:5])]
    more = server.read(["new", *WORDS], options=options).map_batches(function, 3, dedupe=True)
    assert more.estimate()[0][1:5] == ((8, 5, 4, 1) if options.cache else (8, 5, 0, 2))


@pytest.mark.long
def test_output_of_map_batches_can_be_deduplicated(server):
    assert server.read(WORDS).map_batches(list, 3).map(str, dedupe=True).collect() == WORDS


def test_non_boolean_dedupe_is_rejected(server):
    with pytest.raises(ConfigError, match="True or False"):
        server.read(WORDS).map(len, dedupe="yes")


@pytest.mark.long
def test_estimate_reports_known_call_counts_without_calling(server, calls):
    lengths = server.read(WORDS).map(calls.of(len), rate="1/min", dedupe=True)
    other = server.read([1]).map(abs, retry=2)
    assert str(lengths.map(str, retry=2).concat(other).estimate()).splitlines() == [
        "logged: 7 items, 4 different; 0 are in the cache, so 4 calls; about 4 minutes at this "
        "rate",
        "str: the number of calls is not known until logged has run",
        "abs: 1 item; 0 are in the cache, so 1 call",
    ]
    assert "7 items, 4 different; 0 are in the cache, so at most 4 calls" in str(
        lengths.persist().limit(2).estimate()
    )
    assert calls.take() == []


EDITS = st.fixed_dictionaries(
    {
        "numbers": st.lists(st.integers(0, 9), min_size=1, max_size=8),
        "offset": st.integers(0, 1),
        "function": st.sampled_from([abs, float]),
        "dedupe": st.booleans(),
    }
)


@pytest.mark.slow
@settings(max_examples=max(3, settings().max_examples // 16), deadline=None)
@given(first=EDITS, edits=st.lists(st.tuples(EDITS, st.integers(0, 3)), min_size=2, max_size=3))
def test_estimate_equals_the_calls_of_the_next_run(server, tmp_path_factory, first, edits):
    folder = tmp_path_factory.mktemp("calls")
    logs, state = (Calls(folder), Calls(folder)), dict(first)
    for edit, field in edits:
        name = sorted(edit)[field]
        state[name] = edit[name]
        # Without dedupe, a duplicate item can hit a cache entry from the same run, so remove
        # duplicates to keep the call count deterministic.
        numbers = state["numbers"] if state["dedupe"] else [*dict.fromkeys(state["numbers"])]
        results = (
            server.read(numbers, options=Options(cache=True))
            .map(state["offset"].__add__)
            .map(logs[0].of(state["function"]), retry=2, dedupe=state["dedupe"])
            .map(logs[1].of(repr), dedupe=True)
        )
        estimate = results.estimate()
        assert [log.take() for log in logs] == [[], []]
        assert results.collect() == [repr(state["function"](n + state["offset"])) for n in numbers]
        made = [len(log.take()) for log in logs]
        assert (estimate[0].items, estimate[0].calls) == (len(numbers), made[0])
        assert estimate[1].calls == (None if made[0] else made[1])
    assert [step.calls for step in results.estimate()] == [0, 0]
