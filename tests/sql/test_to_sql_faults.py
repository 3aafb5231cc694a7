"""Loads with killed processes, lost connections and other loads at the same time."""

import contextlib
import os
import signal
import subprocess
import sys
import textwrap
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from databases import on, on_every_database, on_every_driver, on_servers, on_sqlite
from waiting import WAIT_S, Gate, eventually, take_time

from map_reduce import Options, ServerInterface, Sql
from map_reduce.errors import MapReduceError, OutputError
from map_reduce.sql import load
from map_reduce.sql.database import parse_database
from map_reduce.sql.staging import PREFIX
from map_reduce.testing import ChaosCluster

pytestmark = [pytest.mark.long, pytest.mark.posix]

COUNT = 200
IDS = [(number,) for number in range(COUNT)]
IDLE_S = 1


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(load, "BATCH_ROWS", 10)


def list_staging(db):
    return [name for name in db.contents() if PREFIX in name]


def kill_worker_once(marker, at):
    def to_row(number):
        if number == at and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return {"n": number}

    return to_row


@contextlib.contextmanager
def paused_load(db, folder, rows, *, options=None, mode="append"):
    """Start a load, which waits before its last row until the block ends. Yield its future."""
    reached = Gate(folder / "reached")
    gate = Gate(folder / "gate")
    wait = gate.waiter()

    def pause(row):
        if row == rows[-1]:
            reached.open()
            wait()
        return row

    with ServerInterface("inline", quiet=True) as server, ThreadPoolExecutor(1) as threads:
        pipeline = server.read(rows, options=options).map(pause)
        future = threads.submit(pipeline.to_sql, db.url, "t", mode=mode)
        try:
            eventually(lambda: reached.path.exists() or future.done())
            yield future
        finally:
            gate.open()


def numbered(numbers):
    return [{"n": number} for number in numbers]


@on_every_driver
def test_killed_worker_causes_no_duplicates(worker_server, db, tmp_path):
    db.run(f"create table t (id {db.serial}, n int)")
    rows = worker_server.read(range(COUNT)).map(kill_worker_once(tmp_path / "killed", COUNT - 5))
    assert rows.to_sql(db.url, "t") == COUNT
    assert (tmp_path / "killed").exists()
    assert db.run("select n from t order by id") == IDS
    assert db.contents() == ["t"]


@on_every_database
def test_killed_reader_causes_no_duplicates(worker_server, db, tmp_path):
    db.fill("int", [*range(COUNT)])
    to_row = kill_worker_once(tmp_path / "killed", 70)
    rows = worker_server.read(Sql(db.url, "select v from t", split_by="v"))
    assert rows.map(lambda row: to_row(row["v"])).to_sql(db.url, "copy") == COUNT
    assert (tmp_path / "killed").exists()
    assert db.run("select n from copy order by n") == IDS


@on("sqlite", "psycopg")
@pytest.mark.slow
def test_killed_node_causes_no_duplicates(db, tmp_path):
    db.fill("int", [*range(COUNT)])
    reached = Gate(tmp_path / "reached")
    gate = Gate(tmp_path / "gate")
    wait = gate.waiter()

    def pause(row):
        if row["v"] % 25 == 20:
            reached.open()
            wait()
        return row

    with ChaosCluster(3) as cluster, cluster.server() as server, ThreadPoolExecutor(1) as threads:
        rows = server.read(Sql(db.url, "select v from t", split_by="v")).map(pause)
        future = threads.submit(rows.to_sql, db.url, "copy")
        eventually(lambda: reached.path.exists() or future.done())
        cluster.kill(cluster.running[0])
        gate.open()
        assert future.result(WAIT_S) == COUNT
    assert db.run("select v from copy order by v") == IDS


KILLED_SCRIPT = """
    import os, signal, sys
    from map_reduce import ServerInterface
    from map_reduce.sql import commit, load

    commit.Commit._finish = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
    load.BATCH_ROWS = 10
    rows = ServerInterface(slots=1, quiet=True).read([{"n": n} for n in range(25)])
    rows.to_sql(os.environ["URL"], "t", mode="overwrite")
"""


@on_every_database
@pytest.mark.parametrize("exists", [False, True])
def test_script_killed_in_commit_changes_nothing_and_later_load_cleans_up(
    server, db, tmp_path, exists
):
    if exists:
        db.run("create table t (n int)", "insert into t values (-1)")
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(KILLED_SCRIPT)],
        env=os.environ | {"URL": db.url, "TMPDIR": str(tmp_path)},
        timeout=WAIT_S,
    )
    assert done.returncode == -signal.SIGKILL
    assert list_staging(db)
    assert ("t" in db.contents()) == exists
    if exists:
        assert db.run("select n from t") == [(-1,)]

    # The server needs a moment to notice that the script's connections have closed.
    def cleans_up():
        server.read(numbered([1])).to_sql(db.url, "later")
        return not list_staging(db)

    eventually(cleans_up)


@on_every_database
def test_concurrent_loads_into_missing_table_both_succeed(server, db, tmp_path):
    with paused_load(db, tmp_path, numbered(range(100))) as first:
        running = list_staging(db)
        assert server.read(numbered(range(100, COUNT))).to_sql(db.url, "t") == 100
        assert list_staging(db) == running != []
    assert first.result() == 100
    assert db.run("select n from t order by n") == IDS
    assert db.contents() == ["t"]


@on_every_database
def test_simultaneous_overwrites_leave_one_loads_rows(db):
    def overwrite(n):
        with ServerInterface("inline", quiet=True) as server:
            return server.read(numbered([n] * COUNT)).to_sql(db.url, "t", mode="overwrite")

    with ThreadPoolExecutor(4) as threads:
        assert [*threads.map(overwrite, range(4))] == [COUNT] * 4
    assert db.run("select count(*), count(distinct n) from t") == [(COUNT, 1)]


@on_every_database
@pytest.mark.parametrize("exists", [False, True])
def test_table_that_would_round_the_checked_rows_fails_the_commit(db, tmp_path, exists):
    if exists:
        db.run("create table t (n double precision)")
    with paused_load(db, tmp_path, numbered([0.5])) as future:
        db.run("drop table if exists t", "create table t (n int)")
    with pytest.raises(OutputError, match="created, changed or dropped during the load"):
        future.result()
    assert db.run("select * from t") == []


@on("psycopg", "mariadb", "mysql")
def test_lost_staging_table_is_not_skipped_as_bad_rows(db, tmp_path):
    options = Options(on_bad_record="skip")
    with paused_load(db, tmp_path, numbered(range(5)), options=options) as future:
        db.run(f"drop table {list_staging(db)[0]}")
    with pytest.raises(MapReduceError, match="cannot be staged"):
        future.result()
    assert db.contents() == []


@on_sqlite
def test_worker_that_does_not_see_the_sqlite_folder_fails_clearly(worker_server, db):
    folder = os.path.dirname(parse_database(db.url).path)

    def hide_folder(number):
        for name in os.listdir(folder):
            if not name.endswith(".lock"):
                os.rmdir(os.path.join(folder, name))
        return {"n": number}

    rows = worker_server.read([1], options=Options(on_bad_record="skip")).map(hide_folder)
    with pytest.raises(MapReduceError, match="SQLite works only if all workers share"):
        rows.to_sql(db.url, "t")
    assert os.listdir(folder) == []


@contextlib.contextmanager
def short_idle_timeouts(db):
    if db.kind == "postgresql":
        names = "idle_session_timeout", "idle_in_transaction_session_timeout"
        start = [f"alter role tests set {name} = '{IDLE_S}s'" for name in names]
        end = ["alter role tests reset all"]
    else:
        names = "wait_timeout", "net_write_timeout"
        if db.name == "mariadb":
            names += ("idle_transaction_timeout",)
        start = [f"set global {name} = {IDLE_S}" for name in names]
        end = [f"set global {name} = default" for name in names]
    db.run(*start)
    try:
        yield
    finally:
        db.run(*end)


@on("psycopg", "mariadb", "mysql")
@pytest.mark.real_time("the test's own connections have short timeouts too")
def test_idle_timeouts_end_neither_cursor_nor_lock(server, db, tmp_path):
    values = ", ".join(f"({number})" for number in range(9000))
    db.run("create table numbers (seq int)", f"insert into numbers values {values}")
    source = Sql(db.url, "select seq, repeat('x', 1000) as filler from numbers")
    with short_idle_timeouts(db), paused_load(db, tmp_path, numbered(range(5))) as paused:
        slow = server.read(source).map(lambda row: row["seq"] == 1 and take_time(3 * IDLE_S))
        assert len(slow.collect()) == 9000
        server.read(numbered([1])).to_sql(db.url, "later")
    assert paused.result() == 5


@on("psycopg", "psycopg2", "pg8000")
def test_terminated_connections_are_replaced(worker_server, db, tmp_path):
    url = db.url
    marker = tmp_path / "terminated"
    terminate = (
        "select count(pg_terminate_backend(pid, 60000)) as count from pg_stat_activity "
        "where backend_type = 'client backend' and pid <> pg_backend_pid()"
    )

    def terminate_once(row):
        if not marker.exists():
            marker.touch()
            with parse_database(url).connect() as connection:
                connection.exec_driver_sql(terminate)
        return row

    rows = worker_server.read(Sql(db.url, "select generate_series(1, 2500) as n"))
    assert rows.map(terminate_once).filter(lambda row: row["n"] <= 20).to_sql(db.url, "t") == 20
    assert db.run("select count(*), count(distinct n) from t") == [(20, 20)]
    assert db.contents() == ["t"]


@on_servers
def test_rejected_row_fails_the_same_way_in_workers(worker_server, db):
    db.run("create table t (n int)")
    with pytest.raises(OutputError, match=r"cannot store 0\.5"):
        worker_server.read(numbered([0.5])).to_sql(db.url, "t")


@on("psycopg", "mariadb", "mysql")
def test_staged_rows_cannot_be_decoded_from_the_database(db, tmp_path):
    # The two batches have the same rows.
    with paused_load(db, tmp_path, numbered([1] * 25 + [2])) as future:
        query = f"select data from {list_staging(db)[0]}"
        eventually(lambda: len(db.run(query)) == 2)
        first, second = (data for [data] in db.run(query))
    assert future.result() == 26
    assert first != second
    with pytest.raises(zlib.error):
        zlib.decompress(first)
