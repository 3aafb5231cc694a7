"""A batch function can be without results. Any other unusable result is a failure."""

from functools import partial

import pytest

from map_reduce import Options
from map_reduce.errors import MapReduceWarning
from map_reduce.execution.pipeline.empty_results import returns_only_none


def store(rows, table=None):
    if not rows:
        return
    print(rows, table)


def fetch(rows):
    return rows or None


def recurse(rows):
    return recurse(rows)


def decorate(function):
    return lambda *args, **kwargs: function(*args, **kwargs)


class Database:
    __call__ = insert = store


DATABASE = Database()

WITHOUT_RESULTS = [
    store,
    partial(store, table="a"),
    decorate(store),
    DATABASE,
    DATABASE.insert,
    lambda rows: store(fetch(rows), table="a"),
    lambda rows: DATABASE.insert(rows[1:]),
]
WITH_RESULTS = [
    fetch,
    recurse,
    sorted,
    Database,
    decorate(fetch),
    lambda rows: "None",
    lambda rows: fetch(store),
    lambda rows: fetch(store(rows)),
    lambda rows: store(rows).copy(),
    lambda rows: rows or store(rows),
    lambda rows: (fetch if rows else store)(rows),
    lambda store: store(),
]


@pytest.mark.parametrize("function", WITHOUT_RESULTS + WITH_RESULTS)
def test_functions_without_results_are_recognised(function):
    assert returns_only_none(function) == (function in WITHOUT_RESULTS)


@pytest.mark.parametrize("result", [None, [{"error": "busy"}]])
def test_a_passing_failure_loses_no_rows(worker_server, tmp_path, result):
    def fail_once(rows):
        if (tmp_path / "failed").exists():
            return rows
        (tmp_path / "failed").touch()
        return result

    assert worker_server.read([{"a": 1}]).map_batches(fail_once).select("a").count() == 1


@pytest.mark.long
@pytest.mark.parametrize("arguments", [{}, {"retry": 2}, {"format": "arrow"}])
@pytest.mark.parametrize("seed", [None, 1])
@pytest.mark.parametrize("on_bad_record", ["fail", "skip"])
def test_a_batch_can_return_nothing(read, calls, arguments, seed, on_bad_record):
    note = calls.noting("row")

    def insert(rows):
        for number in range(len(rows)):
            note(number)

    rows = read([{"n": 1}] * 6, options=Options(seed=seed, on_bad_record=on_bad_record))
    assert rows.map_batches(decorate(insert), size=3, **arguments).count() == 0
    assert calls.count("row") == 6


def test_a_forgotten_return_is_named(read):
    with pytest.warns(MapReduceWarning, match="returned None"):
        assert read([1]).map_batches(store).collect() == []
    with pytest.warns(MapReduceWarning, match="returned None"):
        assert read([1]).map_batches(store).filter(bool).count() == 0


def test_none_for_a_bad_item_costs_only_that_item(read):
    numbers = read(range(6), options=Options(on_bad_record="skip"))
    with pytest.warns(MapReduceWarning, match="1 bad record"):
        assert numbers.map_batches(lambda some: some if 2 not in some else None).count() == 5
