"""A batch function that always returns None is valid. Other unusable results are failures."""

import threading
from functools import partial

import numpy as np
import pytest

from map_reduce import Options, reducers
from map_reduce.errors import BadPairError, MapReduceWarning, OutputError, UserCodeError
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
def test_functions_that_only_return_none_are_detected(function):
    assert returns_only_none(function) == (function in WITHOUT_RESULTS)


@pytest.mark.parametrize("result", [[{"error": "busy"}], ["busy"], [-1]])
def test_transient_invalid_item_of_batch_loses_no_rows(worker_server, tmp_path, result):
    def fail_once(rows):
        if (tmp_path / "failed").exists():
            return rows
        (tmp_path / "failed").touch()
        return result

    assert worker_server.read([{"a": 1}]).map_batches(fail_once).select("a").count() == 1


ROWS = [{"a": 1}]

REJECTIONS = {
    "not a row": (lambda rows, f: rows.map(f).assign(b=str), 3, TypeError),
    "not a cell": (
        lambda rows, f: rows.map(f).map_batches(list, format="arrow"),
        {"a": object()},
        OutputError,
    ),
    "join key": (lambda rows, f: rows.map(f).join(rows, on="a"), {"a": [1]}, TypeError),
    "sort key": (lambda rows, f: rows.sort(f, reverse=[True, False]), 1, ValueError),
}


@pytest.mark.long
@pytest.mark.parametrize(("build", "result", "error"), REJECTIONS.values(), ids=REJECTIONS)
def test_invalid_item_is_retried(worker_server, calls, build, result, error):
    pipeline = build(worker_server.read(ROWS), calls.wrap("call", lambda _: result))
    with pytest.raises(error) as caught:
        pipeline.collect()
    assert isinstance(caught.value, UserCodeError)
    assert calls.count("call") == 2


@pytest.mark.long
@pytest.mark.parametrize("format", ["jsonl", "parquet"])
def test_unwritable_row_is_retried(worker_server, calls, tmp_path, format):
    rows = worker_server.read(ROWS).map(calls.wrap("call", lambda _: {"a": threading.Lock()}))
    with pytest.raises(OutputError):
        rows.save(tmp_path / "out", format)
    assert calls.count("call") == 2


def test_invalid_pair_is_not_retried(worker_server, calls):
    with pytest.raises(BadPairError):
        worker_server.read(ROWS).map(calls.wrap("call", len)).reduce_by_key(reducers.max).collect()
    assert calls.count("call") == 1


@pytest.mark.parametrize("result", [1, True, OSError(), {"error": "busy"}])
def test_result_for_frame_that_has_no_items_is_not_retried(worker_server, calls, result):
    function = calls.wrap("call", lambda _: result)
    with pytest.raises(TypeError, match="the function returned"):
        worker_server.read(ROWS).map_batches(function, format="arrow").collect()
    assert calls.count("call") == 1


def test_numpy_scalar_is_rejected_unless_it_is_iterable(read):
    record = np.array([(1, 2)], dtype="i8,i8")[0]
    assert read([0]).flat_map(lambda _: record).collect() == [1, 2]
    with pytest.raises(TypeError, match="instead of a list"):
        read([0]).flat_map(np.int64).collect()


@pytest.mark.parametrize("arguments", [{}, {"retry": 2}, {"format": "arrow"}])
@pytest.mark.parametrize("seed", [None, 1])
@pytest.mark.parametrize("on_bad_record", ["fail", "skip"])
@pytest.mark.sampled
def test_a_batch_can_return_nothing(read, calls, arguments, seed, on_bad_record):
    note = calls.wrap("row")

    def insert(rows):
        for number in range(len(rows)):
            note(number)

    rows = read([{"n": 1}] * 6, options=Options(seed=seed, on_bad_record=on_bad_record))
    assert rows.map_batches(decorate(insert), size=3, **arguments).count() == 0
    assert calls.count("row") == 6


def test_batch_function_with_missing_return_warns(read):
    with pytest.warns(MapReduceWarning, match="returned None"):
        assert read([1]).map_batches(store).collect() == []
    with pytest.warns(MapReduceWarning, match="returned None"):
        assert read([1]).map_batches(store).filter(bool).count() == 0
