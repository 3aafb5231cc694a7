"""How a loop reads its input: directly, in a thread, and while the loop body modifies it."""

import contextvars
import random
import sqlite3
import sys
import threading
from collections import deque
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from loop_fakes import Clock, fail_after, make_input

from map_reduce.client.inputs.items.snapshots import ItemSnapshot
from map_reduce.client.loops import changed_inputs, feeder, threaded_input
from map_reduce.client.loops.changed_inputs import read_ahead, watch_for_missed_items
from map_reduce.client.loops.threaded_input import ThreadedInput
from map_reduce.errors import InputChangedError

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")


@pytest.mark.parametrize("can_change", [True, False])
def test_reads_return_exact_slices_and_keep_the_error_of_the_input(can_change):
    rng = random.Random(1)
    for length in (0, 1, 2, 15, 16, 17, 40, 700):
        for error in (None, KeyError("input")):
            source = iter(range(length))
            items = make_input(
                fail_after(source, error) if error else source, can_change=can_change
            )
            assert items.is_empty() is (length == 0)
            assert length == 0 or items.peek() == 0
            end = 0
            while items.can_read():
                size = rng.choice([1, 2, 3, 4, 11, 300])
                assert items.read(size) == [*range(length)[end : end + size]]
                end += size
                assert items.count == items.current_item_count == min(end, length)
                assert source.__length_hint__() == length - items.count
            assert (items.count, items.error) == (length, error)


def test_keyboard_interrupt_is_not_deferred():
    with pytest.raises(KeyboardInterrupt):
        make_input(fail_after([1], KeyboardInterrupt())).read(5)


def test_only_the_first_items_are_sent_individually():
    assert not make_input(range(20)).must_send_individually
    items = make_input(range(20), start_singly=True)
    items.read(15)
    assert items.must_send_individually
    items.read(1)
    assert not items.must_send_individually


def test_read_stops_early_when_items_become_large(monkeypatch):
    monkeypatch.setattr(feeder, "READ_BYTES_MAX", 50_000)
    large = [bytes(20_000) for _ in range(9)]
    items = make_input(large)
    assert len(items.read(9)) == 4
    assert items.has_more
    assert len(make_input([0] * 600 + large * 100, can_change=True).read(1500)) <= 600 + 127


def test_slow_read_is_interrupted_without_losing_items(monkeypatch):
    clock = Clock(monkeypatch, feeder)
    seen = []

    def generate():
        for number in clock.delay_each(range(99), 0.125):
            seen.append((items.reading_s, items.current_item_count))
            items.interrupt_slow_read()
            yield number

    items = make_input(generate(), can_change=True)
    assert items.read(50) == [0, 1, 2]
    assert (items.has_more, items.reading_s) == (True, 0)
    assert items.read(50) == [3, 4, 5]
    assert seen[3:] == [(0.125, 3), (0.25, 4), (0.375, 5)]


def test_reused_results_count_as_unpickled_in_memory():
    assert feeder.ReusedResults(5, 8, [], 100).memory_bytes == 4 * 100 + 256 + 3 * 64


@pytest.mark.parametrize("error", [None, SystemExit("input")])
def test_thread_reads_all_items_in_the_context_of_the_caller(error):
    offset = contextvars.ContextVar("offset")
    context = contextvars.Context()
    context.run(offset.set, 100)
    for length in (0, 1, 9):
        source = (offset.get() + number for number in range(length))
        source = fail_after(source, error) if error else source
        with closing(make_input(source, kind=ThreadedInput)) as items:
            assert context.run(items.is_empty) is (length == 0)
            assert length == 0 or items.peek() == 100
            readable = threading.Semaphore(0)
            items.on_readable = readable.release
            found = []
            while items.has_more:
                if items.can_read():
                    found += items.read(4)
                else:
                    assert readable.acquire(timeout=60)
        assert found == [*range(100, 100 + length)]
        assert (items.count, items.error) == (length, error)
        assert not items.can_read()
        assert not items.is_awaited


def serve_request(items, size):
    """Request ``size`` items twice, and do the reader thread's work in this thread."""
    items.read(size)
    assert not items.can_read()
    assert not items.can_read()
    items._requests.put(0)
    items._serve()


def test_thread_reads_one_batch_per_request(monkeypatch):
    monkeypatch.setattr(threaded_input, "READ_BYTES_MAX", 50_000)
    for source, start_singly, expected in [
        (range(20), False, 6),
        (range(20), True, 1),
        ([bytes(20_000) for _ in range(9)], False, 4),
        ([0, ItemSnapshot([], lambda _: None), 2], False, 2),
    ]:
        items = make_input(source, start_singly=start_singly, kind=ThreadedInput)
        items.on_readable = Mock()
        serve_request(items, 6)
        items.on_readable.assert_called_once()
        assert items.peek() == source[0]
        assert (len(items.read(99)), items.has_more) == (expected, True)


def test_buffered_items_outlast_the_end_of_the_input():
    items = make_input(range(3), kind=ThreadedInput)
    serve_request(items, 6)
    assert (items.read(2), items.has_more) == ([0, 1], True)
    assert (items.read(2), items.has_more) == ([2], False)


def test_closed_thread_reads_no_further_item():
    items = make_input(range(9), kind=ThreadedInput)
    items.on_readable = items.close
    serve_request(items, 6)
    assert items.read(9) == [0]
    items = make_input(range(9), kind=ThreadedInput)
    items.can_read()
    items.close()
    items._serve()
    assert items.read(9) == []


def test_items_removed_from_a_list_are_skipped():
    rng = random.Random(2)
    for _ in range(100):
        items = [*range(12)]
        reader = read_ahead(items)
        for item in range(12):
            if item in items:
                assert next(reader) == item
                for removed in rng.sample(items, min(len(items), rng.randrange(3))):
                    items.remove(removed)
        assert [*reader] == []


def test_other_collections_are_copied():
    mapping = {1: 1, 2: 2}
    for items in ({1, 2}, deque([1, 2]), {**mapping}, mapping.values()):
        reader = read_ahead(items)
        assert next(reader) == 1
        getattr(items, "clear", mapping.clear)()
        assert [*reader] == [2]


def test_new_items_are_read_only_if_they_were_appended():
    items = [1, 2]
    reader = read_ahead(items)
    next(reader)
    items += [3, 4]
    assert [*reader] == [2, 3, 4]
    reader = read_ahead(items)
    next(reader)
    items.insert(1, 9)
    assert [*reader] == [2, 3, 4]
    reader = read_ahead(items)
    next(reader)
    items[1] = 0
    assert [*reader] == [9, 2, 3, 4]


def test_cursor_is_prefetched_so_that_it_can_be_reused(monkeypatch):
    with closing(sqlite3.connect(":memory:")) as connection:
        cursor = connection.execute("values (2), (1), (0)")
        rows = read_ahead(cursor)
        assert next(rows) == (2,)
        cursor.execute("values (2), (1), (0)")
        assert [*rows] == [(1,), (0,)]
        monkeypatch.setattr(changed_inputs, "CURSOR_ROWS", 1)
        cursor.row_factory = lambda _, row: 2 // row[0]
        rows = read_ahead(cursor)
        assert [next(rows), next(rows)] == [1, 2]
        with pytest.raises(ZeroDivisionError):
            next(rows)


def test_resized_input_is_reported_even_inside_tqdm(monkeypatch):
    monkeypatch.setitem(sys.modules, "tqdm", SimpleNamespace(tqdm=SimpleNamespace))
    items = [1, 2, 3]
    watch_for_missed_items("map", [items, iter([1])], reads_ahead=False)(1)
    inputs = [SimpleNamespace(iterable=items), range(9)]
    check = watch_for_missed_items("map", inputs, reads_ahead=True)
    check(3)
    for length, count in [(2, 2), (4, 3)]:
        items[:] = range(length)
        with pytest.raises(InputChangedError, match=f"after {count} items"):
            check(count)
