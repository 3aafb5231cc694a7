"""If a loop's body modifies its input, the loop either processes all items or warns."""

import sqlite3
from collections import deque
from contextlib import closing

import pytest

from map_reduce.client.loops.changed_inputs import read_ahead
from map_reduce.errors import MapReduceWarning

COUNT = 60


@pytest.mark.long
@pytest.mark.parametrize("kind", [list, set, deque, dict.fromkeys])
def test_processed_items_can_be_removed_from_input_during_loop(server, kind):
    todo = kind(range(COUNT))
    remove = todo.pop if isinstance(todo, dict) else todo.remove
    for number in server.map(abs, todo, concurrency=2, dedupe=True):
        remove(number)
    assert not todo


@pytest.mark.long
def test_items_appended_during_loop_are_processed_with_warning(server):
    todo = [*range(COUNT)]
    results = server.map(abs, todo, concurrency=1, dedupe=True)
    next(results)
    todo.append(COUNT)
    with pytest.warns(MapReduceWarning, match="has grown"):
        assert [*results] == todo[1:]


def test_items_that_are_removed_before_their_turn_are_not_read():
    todo = [*"abcdef"]
    items = read_ahead(todo)
    todo.remove(next(items))
    todo.remove("c")
    todo.pop()
    assert [*items] == [*"bde"]


def test_removing_items_during_loop_warns_that_items_may_be_missed(server):
    todo = [*range(COUNT)]
    with pytest.warns(MapReduceWarning, match="may have missed others"):
        [todo.remove(number) for number in server.map(abs, todo, concurrency=1)]


@pytest.mark.long
def test_loop_warns_if_its_body_reuses_input_cursor(server):
    with closing(sqlite3.connect(":memory:")) as database:
        cursor = database.execute("create table todo (number)")
        cursor.executemany("insert into todo values (?)", zip(range(COUNT)))
        rows = server.map(tuple, cursor.execute("select * from todo"), concurrency=1, dedupe=True)
        with pytest.warns(MapReduceWarning, match=f"ended after {COUNT} items"):
            [cursor.execute("delete from todo where number = ?", row) for row in rows]
        assert not cursor.execute("select * from todo").fetchall()
