"""If a loop's body modifies its input, the loop either processes all items or fails."""

import sqlite3
from collections import deque
from contextlib import closing

import pytest

from map_reduce import Options
from map_reduce.client.loops.changed_inputs import read_ahead
from map_reduce.errors import InputChangedError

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
def test_items_appended_during_loop_are_processed(server):
    todo = [*range(COUNT)]
    results = server.map(abs, todo, concurrency=1, dedupe=True)
    next(results)
    todo.append(COUNT)
    assert [*results] == todo[1:]


def test_items_that_are_removed_before_their_turn_are_not_read():
    todo = [*"abcdef"]
    items = read_ahead(todo)
    todo.remove(next(items))
    todo.remove("c")
    todo.pop()
    assert [*items] == [*"bde"]


def test_removing_earlier_items_during_loop_is_an_error(server):
    todo = [*range(COUNT)]
    with pytest.raises(InputChangedError, match="missed others"):
        [todo.remove(number) for number in server.map(abs, todo, concurrency=1)]


def test_clearing_the_input_stops_the_loop_without_an_error(server):
    todo = [*range(COUNT)]
    results = server.map(abs, todo, concurrency=1)
    next(results)
    todo.clear()
    rest = [*results]
    assert rest == [*range(1, len(rest) + 1)]


@pytest.mark.long
@pytest.mark.parametrize("options", [None, Options(cache=True)])
def test_item_appended_after_the_last_read_is_an_error(server, options):
    todo = [1]
    with pytest.raises(InputChangedError, match="ended after 1 item"):
        [todo.append(number) for number in server.map(abs, todo, options=options)]


@pytest.mark.long
def test_reusing_the_input_cursor_is_an_error_only_if_it_has_unread_rows(server):
    with closing(sqlite3.connect(":memory:")) as database:
        cursor = database.execute("create table todo (number)")
        cursor.executemany("insert into todo values (?)", zip(range(COUNT)))
        rows = server.map(tuple, cursor.execute("select * from todo"), concurrency=1)
        with pytest.raises(InputChangedError, match="has run another statement"):
            [cursor.execute("select 1") for _ in rows]
        rows = server.map(tuple, cursor.execute("select * from todo"), concurrency=1, dedupe=True)
        for row in rows:
            cursor.execute("delete from todo where number = ?", row)
        assert not cursor.execute("select * from todo").fetchall()
