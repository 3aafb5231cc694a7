"""A function does not run again because of what it has returned."""

import pytest

from map_reduce import Options
from map_reduce.errors import MapError, MapReduceWarning


@pytest.mark.parametrize("result", [3, "Permission denied", [None], [{"b": 1}], [{"a": 1j}]])
def test_a_refused_result_is_made_once(worker_server, calls, tmp_path, result):
    rows = worker_server.read([1]).map_batches(calls.noting("call", lambda _: result))
    with pytest.raises(MapError):
        rows.select("a").save(tmp_path / "out", format="jsonl")
    assert calls.count("call") == 1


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
    assert rows.map_batches(insert, size=3, **arguments).count() == 0
    assert calls.count("row") == 6


def test_a_forgotten_return_is_named(read):
    with pytest.warns(MapReduceWarning, match="returned None"):
        assert read([1]).map_batches(list.sort).collect() == []


def test_none_for_a_bad_item_costs_only_that_item(read):
    numbers = read(range(6), options=Options(on_bad_record="skip"))
    with pytest.warns(MapReduceWarning, match="1 bad record"):
        assert numbers.map_batches(lambda some: some if 2 not in some else None).count() == 5
