"""A script that waits for a database's lock says so, and can be interrupted."""

import contextlib
import os
import signal
import sqlite3
import subprocess
import sys

import pytest
from databases import on_every_database, on_every_driver, on_servers, on_sqlite
from waiting import WAIT_S, eventually

from map_reduce import Sql
from map_reduce.errors import InputError, OutputError
from map_reduce.sql.backends.sqlite import CACHE_BYTES
from map_reduce.sql.backends.sqlite_writer import SqliteWriter

pytestmark = [pytest.mark.long, pytest.mark.posix]

SCRIPT = """
import os, signal
from map_reduce import ServerInterface

signal.signal(signal.SIGINT, signal.default_int_handler)
server = ServerInterface(slots=1, quiet=True)
server.read([{"id": 1, "n": 2}]).to_sql(os.environ["URL"], "t", key="id")
"""

READING_SCRIPT = """
import os, signal
from map_reduce import ServerInterface, Sql

signal.signal(signal.SIGINT, signal.default_int_handler)
server = ServerInterface(slots=1, quiet=True)
rows = server.read(Sql(os.environ["URL"], "select * from t", split_by={split_by!r}))
assert rows.collect() == [dict(id=1, n=0)]
"""

LOCK_TABLE = {
    "postgresql": "lock table t",
    "mysql": "lock table t write",
    "sqlite": "begin exclusive",
}

WAITING_SESSIONS = {
    "postgresql": "select 1 from pg_locks where not granted",
    "mysql": "select 1 from information_schema.processlist where info rlike '^UPDATE|^SELECT min'",
    "sqlite": "select 1 where false",
}


@contextlib.contextmanager
def blocked_script(db, folder, program=SCRIPT, lock="update t set n = 1"):
    """Start a script that waits for a lock. Yield its process, and the lock's holder."""
    db.run("create table t (id int primary key, n int)", "insert into t values (1, 0)")
    log = folder / "log"
    environment = os.environ | {"URL": db.url, "TMPDIR": str(folder)}
    with db.engine.connect() as holder, log.open("wb") as output:
        for statement in lock.split(";"):
            holder.exec_driver_sql(statement).close()
        script = subprocess.Popen([sys.executable, "-c", program], env=environment, stderr=output)
        try:
            eventually(lambda: "is waiting for a lock" in log.read_text(), what="the notice")
            yield script, holder
        finally:
            script.kill()
            script.wait()
    assert log.read_text().count("is waiting for a lock") == 1


@on_every_driver
def test_ctrl_c_ends_the_script_and_its_statement(db, tmp_path):
    with blocked_script(db, tmp_path) as (script, holder):
        script.send_signal(signal.SIGINT)
        assert script.wait(WAIT_S) == -signal.SIGINT
        assert db.run(WAITING_SESSIONS[db.kind]) == []
        holder.commit()
    assert db.run("select n from t") == [(1,)]
    assert db.contents() == ["t"]


@on_every_database
def test_load_continues_when_the_lock_is_released(db, tmp_path):
    with blocked_script(db, tmp_path) as (script, holder):
        holder.commit()
        assert script.wait(WAIT_S) == 0
    assert db.run("select n from t") == [(2,)]


@on_every_driver
def test_ctrl_c_ends_the_search_for_ranges(db, tmp_path):
    program = READING_SCRIPT.format(split_by="id")
    with blocked_script(db, tmp_path, program, LOCK_TABLE[db.kind]) as (script, _):
        script.send_signal(signal.SIGINT)
        assert script.wait(WAIT_S) == -signal.SIGINT
        assert db.run(WAITING_SESSIONS[db.kind]) == []


@on_sqlite
@pytest.mark.parametrize("split_by", ["id", None])
def test_read_continues_when_the_file_is_unlocked(db, tmp_path, split_by):
    program = READING_SCRIPT.format(split_by=split_by)
    with blocked_script(db, tmp_path, program, LOCK_TABLE[db.kind]) as (script, holder):
        holder.commit()
        assert script.wait(WAIT_S) == 0


@on_servers
def test_search_for_ranges_cannot_write(db):
    db.run("create table t (id int)")
    function = "language sql as 'insert into t values (1) returning 1'"
    if db.kind == "mysql":
        function = "deterministic begin insert into t values (1); return 1; end"
    db.run(f"create function add_row() returns int {function}")
    with pytest.raises(InputError, match=r"(?i)read.only"):
        [*Sql(db.url, "select add_row() as v", split_by="v")._parts]


@on_sqlite
def test_timeout_in_the_url_limits_the_wait(server, db):
    db.run("create table t (id int)")
    with db.engine.connect() as holder:
        holder.exec_driver_sql("insert into t values (1)")
        with pytest.raises(OutputError, match="unchanged: database is locked"):
            server.read([{"id": 2}]).to_sql(f"{db.url}?timeout=0.1", "t")


@contextlib.contextmanager
def open_read(db):
    """Keep a read of a SQLite file open."""
    with contextlib.closing(sqlite3.connect(db.engine.url.database)) as reader:
        reader.execute("begin")
        reader.execute("select * from t").fetchall()
        yield


@on_sqlite
def test_commit_waits_for_a_reader_until_it_finishes_or_ctrl_c(db, tmp_path):
    for is_interrupted in True, False:
        db.run("drop table if exists t")
        with blocked_script(db, tmp_path, lock="begin; select * from t") as (script, holder):
            if is_interrupted:
                script.send_signal(signal.SIGINT)
            else:
                holder.commit()
            assert script.wait(WAIT_S) == (-signal.SIGINT if is_interrupted else 0)
        assert db.run("select n from t") == [(0 if is_interrupted else 2,)]


@on_sqlite
@pytest.mark.parametrize("size", [1, 2 * CACHE_BYTES])
def test_wait_for_a_reader_is_limited(server, db, size):
    # The trigger fills the cache even in a small load. A wait for each page would take an hour.
    db.run(
        "create table t (v text)",
        "create table log (v blob)",
        "create trigger pad after insert on t begin insert into log values (zeroblob(2e7)); end",
    )
    with open_read(db), pytest.raises(OutputError, match="unchanged: database is locked"):
        server.read([{"v": "x" * size}]).to_sql(f"{db.url}?timeout=1", "t")
    assert db.run("select * from t") == []


@on_sqlite
@pytest.mark.parametrize(("size", "expected"), [(1, []), (2 * CACHE_BYTES, "database is locked")])
def test_only_a_large_load_locks_readers_out_from_its_start(
    server, db, monkeypatch, size, expected
):
    db.run("create table t (v text)")
    append = SqliteWriter.append
    results = []

    def read_and_append(*arguments):
        with contextlib.closing(sqlite3.connect(db.engine.url.database, timeout=0)) as reader:
            try:
                results.append(reader.execute("select * from t").fetchall())
            except sqlite3.OperationalError as error:
                results.append(str(error))
        append(*arguments)

    monkeypatch.setattr(SqliteWriter, "append", read_and_append)
    server.read([{"v": "x" * size}]).to_sql(db.url, "t")
    assert results == [expected]
