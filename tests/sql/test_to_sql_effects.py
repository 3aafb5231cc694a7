"""In SQLite, MySQL and MariaDB, a load writes exactly the rows that it must, in only its table."""

import contextlib
import os
import random
from concurrent.futures import ThreadPoolExecutor
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest
import sqlalchemy as sa
from databases import MYSQL_FAMILY, on, on_mariadb, on_mysql_family, on_sqlite
from waiting import WAIT_S, eventually

from map_reduce import Options
from map_reduce.errors import MapReduceWarning, OutputError
from map_reduce.sql import load
from map_reduce.sql.backends.mysql_writer import MySqlWriter

on_all_three = on("sqlite", *MYSQL_FAMILY)
with_each_action = pytest.mark.parametrize("action", ["cascade", "set null"])

NOON = datetime(2026, 1, 2, 12)
UTC_NOON = NOON.replace(tzinfo=timezone.utc)
ID = UUID(int=0xABCDEF << 100)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(load, "BATCH_ROWS", 4)


def select_all(db, table="t"):
    return db.run(f"select * from {table} order by 1")


def mirror(server, db, rows):
    server.read(rows).to_sql(db.url, "t", key="id", mode="overwrite")


def log_updates(db):
    body = "insert into log values (new.id)"
    db.run(
        "create table log (id int)",
        "create trigger logger after update on t for each row "
        + (f"begin {body}; end" if db.kind == "sqlite" else body),
    )


@contextlib.contextmanager
def global_setting(db, name, value):
    [(old,)] = db.run(f"select @@global.{name}")
    db.run(f"set global {name} = {value!r}")
    try:
        yield
    finally:
        db.run(f"set global {name} = {old!r}")


@on_all_three
@with_each_action
def test_overwrite_fails_only_if_it_would_change_another_table(server, db, action):
    child, parent = ("other.c", "tests.t (a, b)") if db.kind == "mysql" else ("c", "T")
    db.run(
        *(["create database other"] if db.kind == "mysql" else []),
        "create table t (b int, a int, primary key (a, b))",
        f"create table {child} (x int, y int, foreign key (x, y) references {parent} "
        f"on delete {action})",
        "insert into t values (1, 2)",
        f"insert into {child} values (2, null)",
    )
    server.read([{"a": 3, "b": 4}]).to_sql(db.url, "t", mode="overwrite")
    db.run(f"update {child} set x = 3, y = 4")
    with pytest.raises(OutputError, match=r'rows of .*c. refer to .* key= with mode="overwrite"'):
        server.read([{"a": 3, "b": 4}, {"a": 5, "b": 6}]).to_sql(db.url, "t", mode="overwrite")
    assert select_all(db) == [(4, 3)]
    assert select_all(db, child) == [(3, 4)]


@on_all_three
@with_each_action
def test_update_fails_only_if_it_would_change_another_table(server, db, action):
    db.run(
        "create table t (id int primary key, code int unique, n int)",
        f"create table c (code int, foreign key (code) references t (CODE) on update {action})",
        "insert into t values (1, 10, 0), (2, 20, 0)",
        "insert into c values (10)",
    )
    rows = [{"id": 1, "code": 10, "n": 1}, {"id": 2, "code": 21}]
    server.read(rows).to_sql(db.url, "t", key="id")
    with pytest.raises(OutputError, match=r"would change 'code' .* foreign key"):
        server.read([{"id": 1, "code": 11}]).to_sql(db.url, "t", key="id")
    assert select_all(db) == [(1, 10, 1), (2, 21, 0)]
    assert select_all(db, "c") == [(10,)]


@on_all_three
@pytest.mark.parametrize("action", ["cascade", "set null", "restrict", "no action"])
def test_long_chain_of_rows_is_replaced_and_shortened(server, db, action):
    db.run(
        "create table t (id int primary key, previous int unique, note int, "
        f"foreign key (previous) references t (id) on delete {action})",
        "create table c (id int, foreign key (id) references t (id) on delete cascade)",
    )

    def chain(*ids):
        return [{"id": b, "previous": a} for a, b in zip([None, *ids], ids, strict=False)]

    for _ in range(2):
        server.read(chain(*range(30))[::-1]).to_sql(db.url, "t", mode="overwrite")
    db.run("update t set note = id", "insert into c values (5), (29)")
    mirror(server, db, chain(0, 29, 41, 40, 28)[::-1])
    expected = [(0, None, 0), (28, 40, 28), (29, 0, 29), (40, 41, None), (41, 29, None)]
    assert select_all(db) == expected
    assert select_all(db, "c") == [(29,)]


@on_all_three
def test_row_moves_from_an_absent_to_a_new_parent_that_cannot_be_null(server, db):
    db.run(
        "create table t (id int primary key, parent int not null, "
        "foreign key (parent) references t (id) on delete cascade)",
        "create table c (id int, foreign key (id) references t (id) on delete cascade)",
        "insert into t values (1, 1), (2, 1), (3, 2)",
        "insert into c values (2), (3)",
    )
    mirror(server, db, [{"id": 1, "parent": 1}, {"id": 3, "parent": 4}, {"id": 4, "parent": 1}])
    assert select_all(db) == [(1, 1), (3, 4), (4, 1)]
    assert select_all(db, "c") == [(3,)]


@on_all_three
@pytest.mark.parametrize(
    ("action", "row"),
    [("cascade", {}), ("restrict", {}), ("set null", {"parent": 1})],
    ids=["cascade", "restrict", "set null"],
)
def test_given_row_that_needs_an_absent_parent_fails_the_load(server, db, action, row):
    db.run(
        "create table t (id int primary key, parent int, "
        f"foreign key (parent) references t (id) on delete {action})",
        "insert into t values (1, null), (2, 1)",
    )
    with pytest.raises(OutputError, match=r"(?i)foreign key"):
        mirror(server, db, [{"id": 2, **row}])
    assert select_all(db) == [(1, None), (2, 1)]


@on_all_three
def test_absent_and_null_keys_free_their_unique_values(server, db):
    db.run(
        "create table given (id int unique, mail int unique)",
        "insert into given values (null, 1), (2, 2), (3, 3)",
    )
    rows = server.read([{"id": 3, "mail": 1}, {"id": 4, "mail": 2}])
    rows.to_sql(db.url, "given", key="id", mode="overwrite")
    assert select_all(db, "given") == [(3, 1), (4, 2)]


def check_updates(server, db, kind, values):
    """Check that each value is stored as by an append, and replaces only the different values."""
    db.run(
        *(f"create table {name} (id int primary key, v {kind}, d int default 7)" for name in "tu")
    )
    log_updates(db)
    pairs = [(old, new) for old in range(len(values)) for new in range(len(values))]
    cast = "quote(v)" if db.kind == "sqlite" else "hex(v)"
    if kind in ("float", "double"):
        cast = "v + 0e0"
    for side in 0, 1:
        rows = [{"id": number, "v": values[pair[side]]} for number, pair in enumerate(pairs)]
        # With an omitted default, the new rows pass through the script again.
        rows[0]["d"] = 1
        server.read(rows).to_sql(db.url, "t", key="id")
        server.read(rows).to_sql(db.url, "u", mode="overwrite")
        by_key, appended = (db.run(f"select {cast}, d from {name} order by id") for name in "tu")
        assert by_key == appended
    assert select_all(db, "log") == [(n,) for n, (old, new) in enumerate(pairs) if old != new]
    db.run("drop table t", "drop table u", "drop table log")


@on_sqlite
def test_sqlite_updates_exactly_the_different_values(server, db):
    check_updates(server, db, "text collate nocase", ["a", "A", "", None])
    check_updates(server, db, "text collate rtrim", ["a", "a "])
    check_updates(server, db, "", [1, 1.0, "1", b"1", None])
    check_updates(server, db, "real", [1, 0.1 + 0.2, 0.3])


MYSQL_VALUES = {
    "varchar(9) collate utf8mb4_general_ci": ["a", "A", "a ", "á", "", None],
    "text character set latin1": ["é", "E"],
    "blob": [b"\xff", b"\xff\0", b""],
    "float": [1.0000001, 1.0000002, 16777216.0],
    "double": [0.3, 0.1 + 0.2, 1e-300],
    "decimal(30, 20)": [Decimal("1e-20"), 0],
    "bigint unsigned": [2**64 - 1, 2**64 - 2],
    "json": ['{"a": 1}', '{"a": 1.5}', '"a"', '"A"', '"a "', '"é"', "null", None],
    "timestamp(6) null": [NOON, NOON.replace(microsecond=1)],
    "time(6)": [timedelta(microseconds=-1), timedelta(hours=30)],
    "enum('2', '1')": ["1", "2"],
    "set('a', 'b')": ["", "a,b"],
    "bit(9)": [0, 257],
    "year": [0, 2000],
    "geometry": [bytes(4) + b"\1\1\0\0\0" + bytes(15) + end for end in (b"\0", b"@")],
}


@on_mysql_family
@pytest.mark.filterwarnings("ignore:Did not recognize type")
@pytest.mark.parametrize("kind", MYSQL_VALUES)
def test_server_updates_exactly_the_different_values(server, db, kind):
    check_updates(server, db, kind, MYSQL_VALUES[kind])


@on_mariadb
@pytest.mark.filterwarnings("ignore:Did not recognize type")
def test_mariadb_updates_exactly_the_different_values_of_its_own_types(server, db):
    check_updates(server, db, "uuid", [ID, UUID(int=1)])
    check_updates(server, db, "inet6", ["::1", "::2"])


@on_all_three
def test_new_rows_with_optional_fields_get_the_ids_and_defaults_of_an_append(server, db):
    fields = ", ".join(f"{name} int default 7" for name in "abcd")
    db.run(*(f"create table {name} (n {db.serial}, id int unique, {fields})" for name in "tu"))
    rng = random.Random(0)
    rows = [
        {"id": -n, **{name: rng.choice([1, None]) for name in rng.sample("abcd", n % 5)}}
        for n in range(30)
    ]
    server.read(rows).to_sql(db.url, "t", key="id")
    server.read(rows).to_sql(db.url, "u")
    assert [row[1:] for row in select_all(db)] == [row[1:] for row in select_all(db, "u")]


@on_sqlite
@pytest.mark.parametrize("rule", ["ignore", "replace"])
@pytest.mark.parametrize("key", [None, "id"])
def test_conflict_clause_loses_no_row(server, db, rule, key):
    db.run(
        f"create table t (id int primary key, mail int unique on conflict {rule})",
        "insert into t values (1, 1)",
    )
    with pytest.raises(OutputError, match="UNIQUE"):
        server.read([{"id": 2, "mail": 1}]).to_sql(db.url, "t", key=key)
    assert select_all(db) == [(1, 1)]


@on_sqlite
def test_word_conflict_in_a_definition_does_not_override_triggers(server, db):
    db.run(
        "create table t (id int, state text check (state in ('ok', 'conflict')))",
        "create table states (name text primary key)",
        "create trigger list after insert on t begin insert or ignore into states "
        "values (new.state); end",
    )
    server.read([{"id": 1, "state": "ok"}, {"id": 2, "state": "ok"}]).to_sql(db.url, "t")
    assert select_all(db) == [(1, "ok"), (2, "ok")]


@on_sqlite
def test_trigger_can_skip_the_rows_of_an_append(server, db):
    db.run(
        "create table t (id int)",
        "create trigger odd before insert on t when new.id % 2 begin select raise(ignore); end",
    )
    assert server.read([{"id": 1}, {"id": 2}]).to_sql(db.url, "t") == 2
    assert select_all(db) == [(2,)]


@on_sqlite
@pytest.mark.parametrize("event", ["insert", "update", "delete"])
def test_trigger_that_skips_a_row_fails_the_load(server, db, event):
    db.run(
        "create table t (id int primary key, n int)",
        "insert into t values (1, 0), (2, 0)",
        f"create trigger skipper before {event} on t begin select raise(ignore); end",
    )
    with pytest.raises(OutputError, match="trigger"):
        mirror(server, db, [{"id": 2, "n": 1}, {"id": 3, "n": 1}])
    assert select_all(db) == [(1, 0), (2, 0)]


@on_sqlite
@pytest.mark.parametrize(
    ("stored", "given"),
    [
        ("'2026-01-02 12:00:00.000000'", NOON),
        ("'2026-01-02T12:00'", NOON),
        ("'2026-01-02 00:00:00'", date(2026, 1, 2)),
        ("'2026-01-02 12:00:00'", UTC_NOON),
        ("'2026-01-02T12:00:00.000Z'", UTC_NOON),
        ("'2026-01-03 00:00:00+12:00'", UTC_NOON),
        ("1767355200", NOON),
        ("'12:00:00.000000'", time(12)),
        (f"'{ID.hex}'", ID),
        (f"'{str(ID).upper()}'", ID),
        (f"X'{ID.hex.upper()}'", ID),
    ],
)
def test_key_that_another_program_has_spelled_differently_fails_the_load(server, db, stored, given):
    db.run("create table t (n, k, unique (n, k))", f"insert into t values (1, {stored})")
    with pytest.raises(OutputError, match="different forms") as caught:
        server.read([{"n": 1, "k": given}]).to_sql(db.url, "t", key=["n", "k"])
    assert f"'{given}' to the table" in str(caught.value)
    assert stored in str(caught.value)
    assert len(select_all(db)) == 1


@on_sqlite
def test_different_keys_can_have_different_forms(server, db):
    east = timezone(timedelta(hours=1))
    for keys in (
        [NOON, NOON.replace(microsecond=1), date(2026, 1, 2), time(12), "total", "2026-99-99"],
        [UTC_NOON, NOON.replace(tzinfo=east)],
        ["1.1", "1.10", ID, UUID(int=1).hex],
    ):
        db.run("drop table if exists t", "create table t (k text primary key)")
        for count in 1, len(keys), len(keys):
            server.read([{"k": key} for key in keys[:count]]).to_sql(db.url, "t", key="k")
        assert len(select_all(db)) == len(keys)


@on_mysql_family
@pytest.mark.parametrize("change", ["delete from t", "insert into t values (2, 0)"])
def test_load_applies_to_what_another_client_commits_meanwhile(server, db, change):
    db.run("create table t (id int primary key, n int)", "insert into t values (1, 1)")
    rows = server.read([{"id": 1, "n": 1}, {"id": 2, "n": 2}])
    waiting = "select 1 from information_schema.processlist where info like 'UPDATE _map_reduce%'"
    with ThreadPoolExecutor(1) as pool, db.engine.connect() as other:
        other.execute(sa.text(change))
        loading = pool.submit(rows.to_sql, db.url, "t", key="id")
        eventually(lambda: loading.done() or db.run(waiting))
        other.commit()
        loading.result(WAIT_S)
    assert select_all(db) == [(1, 1), (2, 2)]


@on_mysql_family
def test_other_clients_cannot_change_the_compared_keys(server, db, monkeypatch):
    db.run("create table t (id int primary key, n int)", "insert into t values (1, 1)")
    insert = MySqlWriter._insert_new

    def insert_after_other_clients(*arguments):
        for change in "delete from t", "insert into t values (2, 0)":
            with pytest.raises(sa.exc.OperationalError, match="Lock wait timeout"):
                db.run("set innodb_lock_wait_timeout = 1", change)
        return insert(*arguments)

    monkeypatch.setattr(MySqlWriter, "_insert_new", insert_after_other_clients)
    name = "tx_isolation" if db.name == "mariadb" else "transaction_isolation"
    with global_setting(db, name, "READ-COMMITTED"):
        server.read([{"id": 1, "n": 1}, {"id": 2, "n": 2}]).to_sql(db.url, "t", key="id")
    assert select_all(db) == [(1, 1), (2, 2)]


@on_mysql_family
def test_safe_updates_do_not_stop_a_load(server, db):
    db.run("create table t (id int primary key, n int)", "insert into t values (1, 0)")
    with global_setting(db, "sql_safe_updates", 1):
        server.read([{"id": 2, "n": 0}]).to_sql(db.url, "t", mode="overwrite")
        server.read([{"id": 2, "n": 1}]).to_sql(db.url, "t", key="id")
    assert select_all(db) == [(2, 1)]


@on("mysql")
def test_bad_value_is_skipped_if_every_table_needs_a_primary_key(server, db):
    db.run("create table t (id varchar(9) character set latin1 primary key)")
    rows = server.read([{"id": "\u4e2d"}, {"id": "a"}], options=Options(on_bad_record="skip"))
    with (
        global_setting(db, "sql_require_primary_key", 1),
        pytest.warns(MapReduceWarning, match="1 bad record"),
    ):
        rows.to_sql(db.url, "t")
    assert select_all(db) == [("a",)]


@on_mariadb
def test_error_for_a_huge_row_names_the_limit_of_the_server(server, db):
    db.run("create table t (v longblob)")
    with pytest.raises(OutputError, match="max_allowed_packet is 16,777,216"):
        server.read([{"v": os.urandom(17_000_000)}]).to_sql(db.url, "t")
