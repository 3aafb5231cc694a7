"""Finished results are yielded even while the input iterator is slow or blocked."""

import contextvars
import itertools
import queue
import threading
import warnings

import pytest
from waiting import eventually

from map_reduce import Options
from map_reduce.client.loops import feeder, map_loop
from map_reduce.client.loops.feeder import LoopInput
from map_reduce.client.loops.threaded_input import ThreadedInput
from map_reduce.errors import ConfigError, MapReduceWarning

WAYS = {
    "batches": {},
    "limits": {"concurrency": 4},
    "cached calls": {"concurrency": 4, "options": Options(cache=True)},
}
each_way = pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)


def has_reader():
    return any(thread.name == "map-reduce-input" for thread in threading.enumerate())


def test_slow_input_read_stops_after_current_item(monkeypatch):
    def numbers():
        for number in range(10_000):
            if number == 1000:
                monkeypatch.setattr(feeder, "READ_S_MAX", -1.0)
            items.interrupt_slow_read()
            yield number

    monkeypatch.setattr(feeder, "READ_S_MAX", 600.0)
    items = LoopInput(numbers(), None, start_singly=False, can_change=True)
    assert items.read(5000) == [*range(1001)]
    assert items.read(5000) == [1001]
    assert items.has_more


def test_reader_thread_buffers_at_most_one_batch_of_large_items():
    large = (bytes(1 << 20) for _ in range(500))
    items = ThreadedInput(large, None, start_singly=False, can_change=True)
    assert not items.is_empty()
    assert len(items.read(100_000)) == 1
    eventually(lambda: items.can_read() and not items._is_requested)
    assert len(items.read(100_000)) <= 1 + (feeder.READ_BYTES_MAX >> 20)
    items.close()


@pytest.mark.long
@each_way
def test_loop_body_can_feed_its_own_input_queue(server, way):
    def find_links(page):
        return [link for link in (2 * page, 2 * page + 1) if link < 40]

    todo, seen, open_pages = queue.Queue(), [], 1
    todo.put(1)
    for links in server.map(find_links, iter(todo.get, None), read_in_thread=True, **way):
        seen += links
        open_pages += len(links) - 1
        for link in links if open_pages else [None]:
            todo.put(link)
    assert seen == [*range(2, 40)]


@pytest.mark.long
@each_way
@pytest.mark.parametrize("count", [0, 60])
def test_reader_thread_snapshots_items_and_raises_input_error_in_order(server, way, count):
    def rows():
        row = {}
        for row["n"] in range(count):
            yield row
        raise KeyError("the input")

    got = []
    with pytest.raises(KeyError, match="the input"):
        got += server.map(lambda row: row["n"], rows(), read_in_thread=True, **way)
    assert got == [*range(count)]


@pytest.mark.long
def test_reader_thread_inherits_context_variables_and_exits_with_loop(server):
    unit = contextvars.ContextVar("unit")
    unit.set("m")
    results = server.map(str.upper, (unit.get() for _ in itertools.count()), read_in_thread=True)
    assert next(results) == "M"
    assert has_reader()
    results.close()
    eventually(lambda: not has_reader())


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 100])
@each_way
def test_blocking_input_warns_once_without_read_in_thread(server, way, count, monkeypatch, gate):
    monkeypatch.setattr(map_loop, "INPUT_WAIT_S_MAX", 0.2)
    threads, wait = set(), gate.waiter()

    def hold_the_last(number):
        """Block the last call, because the warning is issued only while a result is pending."""
        if number == count - 1:
            wait()
        return number

    def numbers():
        threads.add(threading.current_thread())
        yield from range(count)
        gate.open()
        eventually(lambda: told)
        yield count

    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("ignore")
        warnings.filterwarnings("always", ".*for its input", MapReduceWarning)
        assert [*server.map(hold_the_last, numbers(), **way)] == [*range(count + 1)]
    [warning] = told
    assert "read_in_thread=True" in str(warning.message)
    assert warning.filename == __file__
    assert threads == {threading.current_thread()}


@pytest.mark.long
def test_abandoning_loop_closes_input_generator(server):
    def numbers():
        try:
            yield from itertools.count()
        finally:
            ended.append(True)

    ended = []
    assert next(server.map(abs, numbers())) == 0
    eventually(lambda: ended)


def test_read_in_thread_is_rejected_for_cached_loop(server):
    with pytest.raises(ConfigError, match="read_in_thread=True does not work with the cache"):
        server.map(abs, [1], options=Options(cache=True), read_in_thread=True)
