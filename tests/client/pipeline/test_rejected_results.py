"""A batch function can be without results. Any other unusable result is a failure."""

import threading
from functools import partial
from pathlib import PurePath

import numpy as np
import pytest

from map_reduce import Options
from map_reduce.errors import (
    BadKeyError,
    BadPairError,
    MapReduceWarning,
    OutputError,
    UserCodeError,
)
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


@pytest.mark.parametrize(
    "result",
    [None, False, "busy", OSError(), {"error": "busy"}, [{"error": "busy"}], ["busy"], [[]]],
)
def test_transient_invalid_batch_result_loses_no_rows(worker_server, tmp_path, result):
    def fail_once(rows):
        if (tmp_path / "failed").exists():
            return rows
        (tmp_path / "failed").touch()
        return result

    assert worker_server.read([{"a": 1}]).map_batches(fail_once).select("a").count() == 1


ROWS = [{"a": 1}]

REJECTIONS = {
    "flat_map": (lambda rows, f: rows.flat_map(f), 3, TypeError),
    "true": (lambda rows, f: rows.flat_map(f), True, TypeError),
    "quoted error": (lambda rows, f: rows.flat_map(f), PurePath("Permission denied"), TypeError),
    "batch": (lambda rows, f: rows.map_batches(f), 3, TypeError),
    "numpy scalar": (lambda rows, f: rows.map_batches(f), np.int64(3), TypeError),
    "frame": (lambda rows, f: rows.map_batches(f, format="arrow"), 3, TypeError),
    "retry": (lambda rows, f: rows.map_batches(f, retry=3), 3, TypeError),
    "per_item": (lambda rows, f: rows.map_batches(f, per_item=True), [1, 2], ValueError),
    "with_column": (lambda rows, f: rows.with_column("b", f, "a", batch_size=2), [], ValueError),
    "after a group": (lambda rows, f: rows.group_by("a").flat_map(f), 3, TypeError),
    "not a row": (lambda rows, f: rows.map(f).assign(b=str), 3, TypeError),
    "not a cell": (
        lambda rows, f: rows.map(f).map_batches(list, format="arrow"),
        {"a": object()},
        OutputError,
    ),
    "not a pair": (lambda rows, f: rows.map(f).reduce_by_key(max), 3, BadPairError),
    "count key": (lambda rows, f: rows.count_by(f), [1], BadKeyError),
    "join key": (lambda rows, f: rows.map(f).join(rows, on="a"), {"a": [1]}, TypeError),
    "sort key": (lambda rows, f: rows.sort(f, reverse=[True, False]), 1, ValueError),
}


@pytest.mark.long
@pytest.mark.parametrize(("build", "result", "error"), REJECTIONS.values(), ids=REJECTIONS)
def test_rejected_result_is_not_retried(worker_server, calls, build, result, error):
    pipeline = build(worker_server.read(ROWS), calls.noting("call", lambda _: result))
    with pytest.raises(error) as caught:
        pipeline.collect()
    assert isinstance(caught.value, UserCodeError)
    assert calls.count("call") == 1


@pytest.mark.long
@pytest.mark.parametrize("format", ["csv", "jsonl", "parquet"])
def test_unwritable_row_is_not_retried(worker_server, calls, tmp_path, format):
    rows = worker_server.read(ROWS).map(calls.noting("call", lambda _: {"a": threading.Lock()}))
    with pytest.raises(OutputError):
        rows.save(tmp_path / "out", format)
    assert calls.count("call") == 1


def reject(item):
    raise TypeError(item)


@pytest.mark.parametrize(
    ("result", "build"),
    [
        ("x", lambda items: items.map(reject)),
        ("x", lambda items: items.map(int)),
        ("x", lambda items: items.flat_map(partial(map, int))),
        (None, lambda items: items.assign(b=str)),
    ],
)
def test_user_exception_or_none_result_is_retried(worker_server, calls, result, build):
    items = worker_server.read(ROWS).map(calls.noting("call", lambda _: result))
    with pytest.raises(UserCodeError):
        build(items).collect()
    assert calls.count("call") == 2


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


def test_batch_function_with_missing_return_warns(read):
    with pytest.warns(MapReduceWarning, match="returned None"):
        assert read([1]).map_batches(store).collect() == []
    with pytest.warns(MapReduceWarning, match="returned None"):
        assert read([1]).map_batches(store).filter(bool).count() == 0


def test_none_result_caused_by_bad_item_skips_only_that_item(read):
    numbers = read(range(6), options=Options(on_bad_record="skip"))
    with pytest.warns(MapReduceWarning, match="1 bad record"):
        assert numbers.map_batches(lambda some: some if 2 not in some else None).count() == 5
