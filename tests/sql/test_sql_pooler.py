"""Reads and loads leave no state in PostgreSQL's sessions, and so work through a pooler."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from databases import POOLED_DRIVERS, POSTGRES_DRIVERS, Db, on
from waiting import WAIT_S, eventually

from map_reduce import Options, Sql
from map_reduce.errors import OutputError
from map_reduce.sql import database, load
from map_reduce.sql.staging import open_staging
from map_reduce.sql.table import parse_table

ROWS = [{"id": number} for number in range(40)]

SESSION_STATE = (
    "select name from pg_settings where source = 'session' and name <> 'transaction_isolation' "
    "union all select statement from pg_prepared_statements "
    "union all select name from pg_cursors "
    "union all select relname from pg_class where relnamespace = pg_my_temp_schema() "
    "union all select locktype from pg_locks where locktype = 'advisory'"
)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(load, "BATCH_ROWS", 4)


@pytest.fixture
def start_pool(db, database_servers):
    """A function that returns ``db`` behind a new pooler."""
    with contextlib.ExitStack() as stack:

        def start(size, *settings):
            url = stack.enter_context(database_servers.postgres.pooler(size, *settings))
            return Db(url.replace("://", f"+{db.name}://"), db.name)

        yield start


@contextlib.contextmanager
def serializable_by_default(db):
    db.run("alter role tests set default_transaction_isolation = serializable")
    try:
        yield
    finally:
        db.run("alter role tests reset all")


@on(*POSTGRES_DRIVERS)
def test_reads_and_loads_leave_no_state_in_a_small_pool(server, db, start_pool):
    pool = start_pool(3)
    db.run("create table t (id int primary key)")
    rows = server.read(ROWS, options=Options(on_bad_record="skip"))
    for arguments in {}, {"mode": "overwrite"}, {"key": "id"}:
        assert rows.to_sql(pool.url, "t", **arguments) == len(ROWS)
    source = Sql(pool.url, "select id from t where id >= :low", params={"low": 0}, split_by="id")
    assert server.read(source).select("id").collect() == ROWS
    assert db.contents() == ["t"]
    with contextlib.ExitStack() as stack:
        for _ in range(3):
            session = stack.enter_context(pool.engine.connect())
            assert session.exec_driver_sql(SESSION_STATE).all() == []


@on(*POSTGRES_DRIVERS)
def test_pool_that_is_too_small_is_reported(server, db, start_pool, monkeypatch, caplog):
    monkeypatch.setattr(database, "CONNECTION_NOTICE_S", 0.2)
    pool = start_pool(1, "query_wait_timeout=2")
    with pytest.raises(OutputError, match="cannot start"):
        server.read(ROWS).to_sql(pool.url, "t")
    assert "its pool may be too small" in caplog.text
    assert db.contents() == []


@on(*POSTGRES_DRIVERS)
def test_ending_a_finished_transaction_spares_the_next_client(db, start_pool):
    pool = start_pool(1)
    rules = database.parse_database(pool.url).rules
    with pool.engine.connect() as first:
        session_id = first.exec_driver_sql(rules.session_id_query).scalar_one()
    with pool.engine.connect() as second, db.engine.connect() as watcher:
        second.exec_driver_sql("create table t (id int)")
        rules.end_session(watcher, session_id)
        second.exec_driver_sql("select pg_sleep(0.2)")
        second.commit()
    assert db.contents() == ["t"]


@on(*POSTGRES_DRIVERS)
def test_running_load_does_not_hold_back_vacuum(db):
    holders = (
        "select backend_xid, backend_xmin from pg_stat_activity join pg_locks using (pid) "
        "where locktype = 'advisory'"
    )
    table = parse_table(database.parse_database(db.url), "t")
    with serializable_by_default(db), open_staging(table):
        assert db.run(holders) == [(None, None)]


@on(*POSTGRES_DRIVERS)
def test_overwrite_deletes_rows_of_the_locks_last_holder_at_any_default_isolation(server, db):
    db.run("create table t (id int)")
    target = database.parse_database(db.url)
    with serializable_by_default(db), ThreadPoolExecutor(1) as threads, target.connect() as other:
        assert target.rules.take_lock(other, "public.t")
        other.execute(sa.text("insert into t values (-1)"))
        future = threads.submit(server.read(ROWS[:1]).to_sql, db.url, "t", mode="overwrite")
        eventually(lambda: db.run("select 1 from pg_locks where not granted"))
        other.commit()
        assert future.result(WAIT_S) == 1
    assert db.run("select id from t") == [(0,)]


@on(*POOLED_DRIVERS)
def test_load_through_a_pooler_keeps_a_running_loads_batches(server, db):
    with open_staging(parse_table(database.parse_database(db.url), "t")) as running:
        server.read(ROWS).to_sql(db.url, "t")
        assert db.contents() == [running.table.name, "t"]
