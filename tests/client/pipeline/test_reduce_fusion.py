"""The steps after a shuffle run in its reduce tasks, and rows pass through shuffles as bytes."""

import os
import pickle
from decimal import Decimal

import pytest
from waiting import take_time

from map_reduce import errors, reducers
from map_reduce.client.pipeline.planning import reduce_fusion

SHUFFLES = {
    "distinct": lambda numbers: numbers.distinct(),
    "sort": lambda numbers: numbers.sort(),
    "descending": lambda numbers: numbers.sort(reverse=True),
    "count": lambda numbers: numbers.count_by().map(lambda pair: pair[0]),
    "join": lambda numbers: numbers.join(numbers, lambda n: n, "outer").map(lambda pair: pair[0]),
}


@pytest.fixture(autouse=True)
def steps_in_small_reduce_tasks(monkeypatch):
    monkeypatch.setattr(reduce_fusion, "ITEMS_MIN", 0)


def run(pipeline):
    """Return the items, and the progress of the stages that have run."""
    handle = pipeline.start()
    items = handle.result()
    return items, [stage for stage in handle.progress.stages if stage.state != "skipped"]


@pytest.mark.parametrize("shuffle", SHUFFLES.values(), ids=SHUFFLES)
def test_shuffle_stores_only_items_that_pass_fused_filter(read, shuffle):
    items, stages = run(shuffle(read(range(1000))).filter(lambda n: n % 250 == 0))
    assert sorted(items) == [0, 250, 500, 750]
    assert stages[-2].items == 4


def test_sums_are_combined_in_preceding_reduce_tasks(read):
    pairs = read(range(5000)).distinct().map(lambda n: (n % 2, Decimal(1) if n == 7 else 1))
    items, stages = run(pairs.reduce_by_key(reducers.sum))
    assert sorted(items) == [(0, 2500), (1, 2500)]
    assert stages[0].items < 100


@pytest.mark.long
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.workers
def test_slow_steps_are_deferred_to_next_stage_in_order_and_called_once(read, calls, reverse):
    def work(n):
        # The step must be slow enough for the task to defer it.
        take_time(0.02)
        return n % 3

    numbers = read(range(24)).sort(reverse=reverse).filter(calls.wrap("work", work))
    items, stages = run(numbers)
    assert items == sorted((n for n in range(24) if n % 3), reverse=reverse)
    assert calls.count("work") == 24
    assert len(items) < stages[-2].items < 24


def test_steps_are_not_fused_if_there_are_few_items(read, monkeypatch):
    monkeypatch.undo()
    items, stages = run(read(range(10)).distinct().filter(lambda n: n == 3))
    assert (items, stages[0].items) == ([3], 10)


@pytest.mark.long
@pytest.mark.workers
def test_slow_items_after_many_fast_ones_are_deferred_to_next_stage(read):
    def drop(n):
        return n >= 20_000 and take_time(0.3)

    _, stages = run(read(range(20_004)).sort().filter(drop))
    assert stages[-2].items > 0


def test_flat_map_output_is_not_stored_before_count_by(read):
    items, stages = run(read([100]).distinct().flat_map(lambda n: ["a"] * n).count_by())
    assert (items, stages[0].items) == ([("a", 100)], 1)


def test_memoryview_items_are_not_mistaken_for_serialized_rows(read):
    assert read([b"ab", b"\x01"]).map(memoryview).sort(len).collect() == [b"\x01", b"ab"]


def test_intermediate_items_need_not_be_picklable(read):
    files = read([1, 2]).distinct().map(lambda n: os.scandir)
    streams = files.map(lambda scan: (letter for letter in "ab"))
    assert streams.count() == 2
    assert streams.map_batches(lambda batch: map(next, batch)).collect() == ["a", "a"]


def test_iterators_in_reducer_results_are_converted_to_lists(read):
    pairs = read([("a", 1), ("a", 2)]).reduce_by_key(lambda key, values: (0, iter(values)))
    assert pairs.map(lambda pair: pair[1][1][-1]).collect() == [2]


def test_an_error_names_its_step_and_item(read):
    with pytest.raises(ZeroDivisionError, match=r"(?s)step 2, map\(lambda\).*: 0\n") as caught:
        read([2, 0]).distinct().map(lambda n: 1 / n).collect()
    assert isinstance(caught.value, errors.MapError)


def test_explain_shows_steps_fused_into_reduce_tasks(read):
    lines = read(["ab"]).distinct().map(str.upper).count_by().explain().splitlines()
    assert [line.strip() for line in lines if "upper" in line] == [
        "fused into the reduce tasks, unless slow: map(upper)"
    ]


@pytest.mark.long
@pytest.mark.parametrize("reverse", [False, True])
def test_rows_and_bytes_items_pass_through_sort_and_join_unchanged(read, reverse):
    items = [{"n": 1}, pickle.dumps("trap"), {"a": 1, "b": 2}, b"abc"]
    ordered = sorted(items, key=len, reverse=reverse)
    assert read(items).sort(len, reverse).collect() == ordered
    assert read(items).sort(len, reverse).map(repr).collect() == [*map(repr, ordered)]
    pairs = read(items).join(read(items), len, "outer").sort(lambda pair: len(pair[0]), reverse)
    assert pairs.collect() == [*zip(ordered, ordered, strict=True)]


def test_shuffle_of_few_items_uses_few_tasks(read):
    few = read(range(20_000)).filter(lambda n: n % 100 == 0).map(lambda n: f"{n:0200}")
    items, (_, shuffle) = run(few.sort())
    assert len(items) == 200
    assert shuffle.tasks_total == 2


def test_later_step_cannot_mutate_an_object_that_the_reducer_keeps(read):
    kept = []
    reduced = read([(1, 1)]).reduce_by_key(lambda _key, _values: kept)
    assert reduced.map(lambda pair: pair[1] is kept).collect() == [False]
