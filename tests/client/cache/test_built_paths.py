"""A result depends on a file whose path is built from its item, even if Python never opens it."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from waiting import take_time

from map_reduce import Cache, Options, ServerInterface
from map_reduce.errors import ConfigError
from map_reduce.fingerprints.file_states import has_changed, read_state
from map_reduce.messages.call_cache import FileRole

parquet = pytest.importorskip("pyarrow.parquet")
pyarrow = pytest.importorskip("pyarrow")

DAYS = [1, 2, 3]


def log_call():
    take_time(0.003)
    with open("calls.log", "a") as log:
        log.write("x")


def read_with_arrow(day):
    log_call()
    return parquet.read_table(f"data/day-{day:02}.parquet")["n"][0].as_py()


def read_in_child(day):
    log_call()
    command = sys.executable, "-S", "-c", "import sys; print(len(open(sys.argv[1]).read()))"
    return int(subprocess.check_output([*command, os.path.join("data", f"{day}.txt")]))


def read_in_python(row):
    log_call()
    return len(Path("data", f"{row['day']}.txt").read_text())


def write(day, number):
    parquet.write_table(pyarrow.table({"n": [number]}), f"data/day-{day:02}.parquet")
    Path(f"data/{day}.txt").write_text("x" * number)


def take_calls():
    count = os.path.getsize("calls.log")
    os.truncate("calls.log", 0)
    return count


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    os.mkdir("data")
    for day in DAYS:
        write(day, day)
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        yield server


def by_split(server, function):
    return server.read(DAYS, options=Options(cache=True)).map(function).collect()


def by_item(server, function):
    return server.read(DAYS, options=Options(cache=Cache(per_item=True))).map(function).collect()


def as_column(server, function):
    rows = server.read([{"day": day} for day in DAYS], options=Options(cache=True))
    return [row["n"] for row in rows.with_column("n", function, "day").collect()]


@pytest.mark.long
@pytest.mark.parametrize("function", [read_with_arrow, read_in_child])
@pytest.mark.parametrize("run", [by_split, by_item, as_column])
def test_edited_file_is_read_again(server, run, function):
    assert (run(server, function), take_calls()) == ([1, 2, 3], 3)
    assert (run(server, function), take_calls()) == ([1, 2, 3], 0)
    write(2, 20)
    assert run(server, function) == [1, 20, 3]
    assert run is by_split or take_calls() == 1


@pytest.mark.long
def test_paid_step_stops_for_a_built_path_but_not_for_a_coincidence(server):
    def run(function, items):
        return [*server.map(function, items, retry=1, options=Options(cache=True))]

    rows = [{"day": 1, "rating": 2}]
    assert (run(read_with_arrow, DAYS), run(read_in_python, rows)) == ([1, 2, 3], [1])
    write(2, 20)
    assert run(read_in_python, rows) == [1]
    with pytest.raises(ConfigError, match=r"day-02\.parquet"):
        run(read_with_arrow, DAYS)
    assert take_calls() == 4


def test_write_ahead_log_of_a_reader_is_not_a_change(tmp_path):
    with closing(sqlite3.connect(tmp_path / "a.db")) as database:
        database.executescript("pragma journal_mode=wal; create table t (n)")
    with closing(sqlite3.connect(tmp_path / "a.db")) as database:
        database.execute("select * from t").fetchall()
        assert (tmp_path / "a.db-wal").exists()
        state = read_state(str(tmp_path / "a.db-wal"), FileRole.OTHER)
    assert not has_changed(state)
    with closing(sqlite3.connect(tmp_path / "a.db")) as database:
        database.executescript("insert into t values (1)")
        assert has_changed(state)
