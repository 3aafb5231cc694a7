"""Reading a query needs little memory, and leaves no query running on the server."""

import tracemalloc

import pytest
import sqlalchemy as sa
from databases import (
    POOLED_DRIVERS,
    POSTGRES_DRIVERS,
    on,
    on_every_driver,
    on_mysql_family,
    on_sqlite,
)
from waiting import eventually

from map_reduce import Sql
from map_reduce.sql import fetching

RUNNING = {
    "postgresql": (
        "select count(*) from pg_stat_activity "
        "where state = 'active' and query ~ '^(FETCH|DECLARE)' and backend_type like 'client%'"
    ),
    "mysql": "select count(*) from information_schema.processlist where info like 'select 1 as%'",
}
"""Counts the running queries of ``check_cancel_ends_query``."""


@on_every_driver
def test_large_rows_are_fetched_in_small_batches(db):
    db.fill("int", [*range(500)])
    text = "hex(zeroblob(50000))" if db.kind == "sqlite" else "repeat('x', 100000)"
    source = Sql(db.url, f"select id, {text} as v from t")
    (part,) = source._parts
    tracemalloc.start()
    try:
        assert sum(len(row["v"]) for row in source._read(part)) == 50_000_000
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 15_000_000


@on_sqlite
def test_batches_grow_for_small_rows_and_shrink_for_large_ones(db):
    db.fill("int", [1] * 5000 + [fetching.FETCHED_BYTES // 100] * 2000)
    with db.engine.connect() as connection:
        result = connection.execute(sa.text("select zeroblob(v) from t"))
        lengths = [*map(len, fetching.fetch_batches(result))]
    assert sum(lengths) == 7000
    assert max(lengths) == fetching.FETCHED_ROWS
    assert max(lengths[-5:]) <= 100


@pytest.mark.parametrize("size", [0, 10 * fetching.FETCHED_BYTES])
@on_sqlite
def test_rows_of_any_size_are_all_fetched(db, size):
    db.fill("int", [size] * 6)
    source = Sql(db.url, "select id, zeroblob(v) as v from t")
    assert [row["id"] for row in source._read(*source._parts)] == [*range(6)]


def check_cancel_ends_query(server, db, query):
    """Cancel a job while the server runs its query, and wait until the server has stopped."""
    handle = server.read(Sql(db.url, query)).start()
    eventually(lambda: db.run(RUNNING[db.kind]) == [(1,)])
    handle.cancel()
    eventually(lambda: db.run(RUNNING[db.kind]) == [(0,)])


@on(*POSTGRES_DRIVERS, *POOLED_DRIVERS)
@pytest.mark.parametrize("value", ["pg_sleep(600)::text", "count(*)"])
def test_cancel_ends_slow_query_in_postgres(worker_server, db, value):
    rows = ", ".join(f"generate_series(1, 10000) {name}" for name in "abc")
    check_cancel_ends_query(worker_server, db, f"select {value} from {rows}")


@on_mysql_family
def test_cancel_ends_sleep_in_mysql(worker_server, db):
    check_cancel_ends_query(worker_server, db, "select 1 as v, sleep(600)")


@on("psycopg", "mariadb")
def test_cancel_ends_wait_for_lock(worker_server, db):
    db.fill("int", [1])
    with db.engine.begin() as holder:
        holder.exec_driver_sql("lock table t write" if db.kind == "mysql" else "lock table t")
        check_cancel_ends_query(worker_server, db, "select 1 as v from t")
