"""``server.map`` has the semantics of the built-in ``map``."""

import gc
import inspect
import io
import itertools
import math
import os
import pickle
import random
import threading
import weakref
from collections.abc import Sized
from contextlib import closing
from pathlib import Path

import pytest
from expected_warnings import may_change_limits
from tqdm import tqdm
from waiting import eventually, hang, take_time

from map_reduce import Options, ServerInterface
from map_reduce.client.inputs.items.chunking import find_length
from map_reduce.client.loops import map_loop, server_map
from map_reduce.errors import (
    BadRecordsError,
    ConfigError,
    FunctionError,
    InputTypeError,
    MapError,
    MapReduceWarning,
    TaskTimeoutError,
    WorkerDiedError,
)

WAYS = {
    "batches": {},
    "limits": {"concurrency": 4},
    "retry": {"retry": 2},
    "cache": {"options": Options(cache=True)},
    "cached calls": {"concurrency": 4, "options": Options(cache=True)},
    "dedupe": {"dedupe": True},
}
each_way = pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)


def results_before(error, results):
    got = []
    with pytest.raises(error) as caught:
        got += results
    return got, caught.value


@pytest.mark.long
@each_way
@may_change_limits
def test_results_are_yielded_in_input_order(server, way):
    assert list(server.map(lambda n: n * n, range(3000), **way)) == [n * n for n in range(3000)]


@pytest.mark.long
@each_way
@may_change_limits
def test_multiple_iterables_stop_at_shortest(server, way):
    assert list(server.map(pow, itertools.count(), [2, 3, 4], **way)) == [0, 1, 16]


@each_way
def test_empty_input_yields_no_results(server, way):
    assert list(server.map(str, [], **way)) == []


@pytest.mark.long
@each_way
@pytest.mark.parametrize("items", [[Path("a.txt")], "a.txt", {"key": 1}, b"ab"], ids=repr)
@may_change_limits
def test_items_are_not_interpreted_as_files_or_key_value_pairs(server, items, way):
    assert list(server.map(repr, items, **way)) == list(map(repr, items))


@pytest.mark.long
def test_an_async_function_gets_several_arguments(server):
    async def add(left, right):
        return left + right

    assert list(server.map(add, [1, 2], [10, 20])) == [11, 22]


@pytest.mark.long
def test_item_mutated_by_generator_after_yield_is_snapshotted(server):
    def rows():
        row = {}
        for row["n"] in range(500):
            yield row

    assert list(server.map(lambda row: row["n"], rows())) == list(range(500))


@pytest.mark.long
def test_loop_over_infinite_input_limits_read_ahead_and_can_be_closed(server, gate):
    # Later calls wait: otherwise one worker can make thousands of them while the other starts.
    wait, numbers = gate.waiter(), itertools.count()
    results = server.map(lambda n: n if n < 3 else wait(), numbers)
    assert list(itertools.islice(results, 3)) == [0, 1, 2]
    assert next(numbers) < 1000
    results.close()
    eventually(lambda: not server.jobs())


@pytest.mark.long
def test_slow_item_does_not_block_later_calls(server, gate):
    wait, path = gate.waiter(), gate.path

    def work(number):
        if number == 999:
            path.touch()
        return wait() if number == 0 else number

    assert list(server.map(work, range(1000))) == [True, *range(1, 1000)]


@pytest.mark.long
def test_results_behind_a_slow_item_take_bounded_memory(server, gate, monkeypatch):
    monkeypatch.setattr(map_loop, "WAITING_BYTES_MAX", 1)
    wait, numbers, seen = gate.waiter(), itertools.count(), []
    has_capacity = map_loop.MapLoop._has_capacity

    def open_when_full(loop):
        if loop._waiting_bytes and loop._run.batches_in_flight == 1 and not has_capacity(loop):
            seen.append(loop._run.items_added)
            gate.open()
        return has_capacity(loop)

    monkeypatch.setattr(map_loop.MapLoop, "_has_capacity", open_when_full)
    assert next(server.map(lambda n: n or wait(), numbers)) is True
    assert seen[0] < 100


@pytest.mark.long
def test_unordered_results_are_yielded_as_they_complete(server, gate):
    wait, got = gate.waiter(), []
    for result in server.map(lambda n: n or wait(), range(100), ordered=False):
        got.append(result)
        if len(got) == 99:
            gate.open()
    assert got[-1] is True
    assert sorted(got[:-1]) == list(range(1, 100))


@pytest.mark.long
@each_way
@may_change_limits
def test_error_is_raised_after_results_of_preceding_items(server, way):
    got, error = results_before(
        MapError, server.map(lambda n: n + 0 // (n - 700), range(900), **way)
    )
    assert got == list(range(700))
    assert "at item 700" in str(error)


@pytest.mark.long
def test_error_of_earliest_item_is_raised_even_if_later_item_fails_first(server, gate):
    wait, path = gate.waiter(), gate.path

    def work(number):
        if number == 0:
            raise KeyError(wait())
        path.touch()
        raise ValueError

    _, error = results_before(MapError, server.map(work, range(2)))
    assert "KeyError: True" in str(error)


@pytest.mark.long
def test_worker_crash_is_raised_after_results_of_preceding_items(server):
    results = server.map(lambda n: os._exit(1) if n == 300 else n, range(500))
    assert results_before(WorkerDiedError, results)[0] == list(range(300))


@each_way
@may_change_limits
def test_input_error_is_raised_after_results_of_preceding_items(server, way):
    items = (10 // n for n in (5, 2, 0, 1))
    assert results_before(ZeroDivisionError, server.map(str, items, **way))[0] == ["2", "5"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("limit", "kind", "limits", "end"),
    [
        ("skip:3", list, {}, 151),
        ("skip:2", iter, {"concurrency": 4}, 150),
        ("skip:1%", list, {}, 150),
        ("skip:1%", iter, {}, 200),  # the percentage is known only at the end
    ],
    ids=["count", "count in lanes", "share", "share of a generator"],
)
def test_error_is_raised_at_item_that_exceeds_bad_record_limit(server, limit, kind, limits, end):
    bad, options = (1, 120, 150, 151), Options(on_bad_record=limit)
    results = server.map(lambda n: n // (n not in bad), kind(range(200)), options=options, **limits)
    assert results_before(BadRecordsError, results)[0] == [n for n in range(end) if n not in bad]


def test_bad_items_are_skipped_up_to_percentage_limit(server):
    options = Options(on_bad_record="skip:10%")
    with pytest.warns(MapReduceWarning, match="4 bad records"):
        assert len([*server.map(lambda n: 1 / (n > 3), range(40), options=options)]) == 36


def test_bad_items_can_be_skipped(server):
    with pytest.warns(MapReduceWarning, match="1 bad record was skipped"):
        results = list(server.map(int, ["1", "x", "3"], options=Options(on_bad_record="skip")))
    assert results == [1, 3]


@pytest.mark.long
def test_seeded_loop_draws_same_random_numbers_as_pipeline(server):
    def draw(_):
        return random.random()

    options = Options(seed=7)
    expected = server.read(range(200), options=options).map(draw).collect()
    assert list(server.map(draw, iter(range(200)), options=options)) == expected


@pytest.mark.long
def test_calls_have_no_time_limit_unless_the_options_set_one(monkeypatch):
    monkeypatch.setenv("MR_MAX_TASK_TIMEOUT", "0.1")
    with ServerInterface(slots=1, quiet=True) as server:
        assert list(server.map(take_time, [0.6])) == [None]
        unlimited = server.read([0.6], options=Options(timeout_s=math.inf))
        assert unlimited.map(take_time).collect() == [None]
        with pytest.raises(TaskTimeoutError):
            list(server.map(lambda _: hang(), [0], options=Options(timeout_s=0.1)))


@pytest.mark.parametrize(
    ("arguments", "keywords", "error", "text"),
    [
        ((3, [1]), {}, FunctionError, "map needs a function"),
        ((abs,), {}, InputTypeError, "needs the items after the function"),
        ((abs, 3), {}, InputTypeError, "not int"),
        ((abs, [1]), {"rate": "fast"}, ConfigError, "rate"),
        ((abs, [1]), {"options": {}}, ConfigError, "Options"),
    ],
    ids=["function", "no items", "no iterable", "rate", "options"],
)
def test_arguments_are_validated_before_iteration(server, arguments, keywords, error, text):
    with pytest.raises(error, match=text):
        server.map(*arguments, **keywords)


@pytest.mark.long
@pytest.mark.parametrize("way", ["batches", "limits", "cached calls", "dedupe"])
@may_change_limits
def test_unpicklable_item_raises_after_results_of_preceding_items(server, way):
    items = [*range(700), threading.Lock(), *range(50)]
    got, error = results_before(InputTypeError, server.map(abs, items, **WAYS[way]))
    assert got == list(range(700))
    assert "item 700 " in str(error)


@pytest.mark.long
@each_way
@may_change_limits
def test_stop_iteration_in_the_function_is_an_error_that_names_the_item(server, way):
    got, error = results_before(MapError, server.map(lambda row: next(iter(row)), ["a", ""], **way))
    assert got == ["a"]
    assert "item 1 " in str(error)
    assert type(error.__cause__) is StopIteration


@pytest.mark.long
@each_way
@may_change_limits
def test_each_call_gets_own_copy_of_repeated_array(server, way):
    numpy = pytest.importorskip("numpy")
    array = numpy.zeros(1 << 18)

    def add(data, number, small):
        data[0] += number + small
        return data[0]

    iterables = itertools.repeat(array, 5), range(9), itertools.repeat(1)
    assert list(server.map(add, *iterables, **way)) == [1, 2, 3, 4, 5]
    assert not array.any()
    (items,), arrays = server_map._extract_repeated_arrays([itertools.repeat(array, 2)])
    assert arrays[0] is array
    assert list(items) == ["<array>"] * 2


def test_results_support_len_until_iteration_starts(server):
    items = [-1, -2]
    results = server.map(abs, items)
    items.append(-3)
    assert tqdm(results, file=io.StringIO()).total == 3
    assert next(results) == 1
    assert tqdm(results, file=io.StringIO()).total is None
    assert list(results) == [2, 3]
    with closing(server.map(pow, range(5), {1, 2})) as results:
        assert len(results) == 2


def test_the_results_have_no_length_if_it_could_be_wrong(server):
    frame = pytest.importorskip("pandas").DataFrame({"column": [1, 2]})
    with closing(server.map(abs, frame["column"])) as results:
        assert len(results) == 2
    for results in (
        server.map(abs, iter([1])),
        server.map(len, frame),
        server.map(abs, [1], options=Options(on_bad_record="skip")),
    ):
        with closing(results), pytest.raises(TypeError):
            len(results)


def test_sized_results_still_behave_like_a_generator(server):
    results = server.map(abs, [])
    assert results
    assert iter(results) is results
    # Polars would try to index a sized object.
    assert not isinstance(results, Sized)
    assert not hasattr(results, "__len__")
    # A known length would change the chunk boundaries, and therefore the cache keys.
    assert find_length(results) is None
    with pytest.raises(TypeError, match="cannot pickle 'generator' object"):
        pickle.dumps(results)


@pytest.mark.long
def test_exhausted_results_release_their_input(server):
    items = {-1}
    results, watched = server.map(abs, items), weakref.ref(items)
    del items
    assert list(results) == [1]
    gc.collect()
    assert watched() is None


def test_repr_of_results_explains_lazy_evaluation(server):
    results = server.map(abs, [-1, -2])
    # numpy.sum detects generators, but silently returns other iterators unchanged.
    assert inspect.isgenerator(results)
    assert "as in list(server.map(...))" in repr(results)
    assert next(results) == 1
    results.close()
    assert [*results] == []
