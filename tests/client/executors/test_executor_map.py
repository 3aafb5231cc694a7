"""``executor.map`` batches its calls without changing the behaviour of individual calls."""

import gc
import os
import threading
from collections import namedtuple
from concurrent import futures
from functools import partial

import pytest
from waiting import eventually

from map_reduce.client.loops import node_links
from map_reduce.errors import InputTypeError, WorkerDiedError

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def pool(server):
    with server.executor() as executor:
        yield executor


def append(kept, item):
    kept.append(item)
    return [*kept]


def test_map_round_trips_arguments_and_results_of_mixed_types(pool):
    assert [*pool.map(pow, range(10_000), [2] * 9000)] == [n * n for n in range(9000)]
    items = [1, "a", (), ("b", ""), [None], {"c": 2.5}, KeyError, b"d", None]
    assert [*pool.map(lambda item: item, items)] == items
    assert [*pool.map(lambda item: item, iter(items))] == items
    assert [*pool.map(abs, [])] == []


def test_script_class_definition_is_not_sent_back_with_results(pool):
    kind = namedtuple("Box", "number")

    def wrap(number):
        # Make the class definition unpicklable.
        kind.lock = threading.Lock()
        return kind(number)

    assert [*map(type, pool.map(wrap, range(3)))] == [kind] * 3


def test_results_are_readable_after_script_stops_referencing_their_class(server):
    with server.executor() as executor:
        results = executor.map(namedtuple("Box", "number"), range(3))
    del executor
    eventually(lambda: not gc.collect())
    assert [box.number for box in results] == [0, 1, 2]


def test_each_call_has_its_own_copy_of_the_function_and_the_arguments(pool):
    kept, expected = [], [[n] for n in range(300)]
    for function in (
        partial(append, kept),
        lambda item: append(kept, item),
        lambda item, default=kept: append(default, item),
    ):
        assert [*pool.map(function, range(300))] == expected
    assert [*pool.map(append, [kept] * 300, range(300))] == expected


@pytest.mark.parametrize(
    ("bad", "error"),
    [("x", ValueError), (threading.Lock(), InputTypeError), ("exit", WorkerDiedError)],
    ids=["raises", "does not pickle", "crashes"],
)
def test_error_is_raised_at_failing_item_and_later_calls_still_run(pool, tmp_path, bad, error):
    def work(item):
        if item == "exit":
            os._exit(1)
        (tmp_path / str(item)).touch()
        return int(item)

    results, got = pool.map(work, [*range(50), bad, *range(50, 100)]), []
    eventually((tmp_path / "99").exists)
    with pytest.raises(error):
        got += results
    assert got == [*range(50)]


def test_timeout_cancels_queued_calls(server, gate, tmp_path):
    wait = gate.waiter()
    with server.executor() as pool:
        results = pool.map(lambda n: wait() and (tmp_path / str(n)).touch(), range(99), timeout=0)
        with pytest.raises(futures.TimeoutError):
            next(results)
        gate.open()
    assert not (tmp_path / "98").exists()


def test_shutdown_with_cancel_futures_cancels_queued_calls(server, gate):
    wait = gate.waiter()
    with server.executor() as pool:
        results = pool.map(lambda _: wait(), range(99))
        pool.shutdown(wait=False, cancel_futures=True)
        gate.open()
    with pytest.raises(futures.CancelledError):
        list(results)


@pytest.mark.parametrize("way", ["map", "submit"])
def test_large_functools_partial_is_sent_once(pool, monkeypatch, way):
    sizes, put = [], node_links.PutData
    monkeypatch.setattr(
        node_links, "PutData", lambda name, data: sizes.append(len(data)) or put(name, data)
    )
    table = [*os.urandom(200_000)]
    look_up = partial(lambda values, index: values[index], table)
    if way == "map":
        results = [*pool.map(look_up, range(20))]
    else:
        results = [pool.submit(look_up, index).result() for index in range(20)]
    assert results == table[:20]
    # Each element of the table takes two bytes in the pickle.
    assert sum(sizes) // (2 * len(table)) == 1
