"""An item that breaks its worker is skipped alone, or else the run fails."""

import sqlite3

import pytest
from test_crashing_items import BAD, GOOD, NUMBERS, PAGES, SHAPES, after_list, in_batch, run

from map_reduce import Options, per_worker
from map_reduce.errors import MapError, MapReduceError, WorkerBrokenError

pytestmark = [
    pytest.mark.workers,
    pytest.mark.filterwarnings("ignore:.*(as on_bad_record allows|with batches of one item)"),
]


@per_worker
def get_state():
    return {"database": sqlite3.connect(":memory:", check_same_thread=False)}


def declares(number):
    if number in BAD:
        raise WorkerBrokenError("the device is lost")
    return number


def breaks_device(number):
    state = get_state()
    if number in BAD or "is_broken" in state:
        state["is_broken"] = True
        raise RuntimeError("CUDA error: device-side assert triggered")
    return number


def closes_connection(number):
    database = get_state()["database"]
    if number in BAD:
        database.close()
    return database.execute("select ?", [number]).fetchone()[0]


def test_declaration_after_flat_map_skips_only_its_item(read):
    items, bad = run(after_list(read, Options(on_bad_record="skip:2"), declares))
    assert items == GOOD
    assert [(one.record, one.error_type) for one in bad] == [(n, "WorkerBrokenError") for n in BAD]


@pytest.mark.long
@pytest.mark.parametrize("seed", [None, 1])
@pytest.mark.parametrize("shape", [after_list, *SHAPES])
@pytest.mark.parametrize("function", [declares, breaks_device, closes_connection])
def test_only_the_breaking_items_are_skipped(read, shape, function, seed):
    items, bad = run(shape(read, Options(on_bad_record="skip:2", seed=seed), function))
    assert items == GOOD
    assert sorted(one.record for one in bad) == [[n] if shape is in_batch else n for n in BAD]


@pytest.mark.long
def test_connection_that_closes_once_in_the_first_record_loses_nothing(read, tmp_path):
    marker = tmp_path / "is open"
    marker.touch()

    def query(number):
        database = get_state()["database"]
        if number == PAGES[0][5] and marker.exists():
            marker.unlink()
            database.close()
        return database.execute("select ?", [number]).fetchone()[0]

    assert run(after_list(read, Options(on_bad_record="skip"), query)) == ([*NUMBERS], [])


@pytest.mark.long
def test_items_are_not_skipped_one_by_one_if_their_record_wears_out_workers(read):
    def wears_out(number):
        state = get_state()
        state["calls"] = state.get("calls", 0) + 1
        if state["calls"] > 3:
            raise WorkerBrokenError("the session has expired")
        return number

    with pytest.raises(MapError, match="the session has expired"):
        after_list(read, Options(on_bad_record="skip"), wears_out).collect()


@pytest.mark.long
@pytest.mark.parametrize("kind", [WorkerBrokenError, MemoryError])
def test_failure_that_no_call_can_be_blamed_for_fails_the_run(read, kind):
    class Key(int):
        def __hash__(self):
            if int(self) in BAD:
                raise kind("no more")
            return int(self)

    keys = after_list(read, Options(on_bad_record="skip"), lambda number: (Key(number), 1))
    with pytest.raises(MapReduceError, match=r"add rebalance\(\)"):
        keys.reduce_by_key(sum).collect()


@pytest.mark.long
@pytest.mark.parametrize("size", [7, 30])
@pytest.mark.parametrize("function", [declares, breaks_device, closes_connection])
def test_seeded_batch_that_breaks_its_worker_loses_only_that_item(read, function, size):
    numbers = read(NUMBERS, options=Options(on_bad_record="skip:2", seed=1))
    items, bad = run(numbers.map_batches(lambda batch: [*map(function, batch)], size=size))
    assert (items, sorted(one.record for one in bad)) == (GOOD, [[n] for n in BAD])
