"""Loads into tables with unusual defaults, types, triggers, names or foreign keys."""

import os
import sqlite3
import uuid
from datetime import timedelta

import pytest
import sqlalchemy as sa
from databases import on, on_every_database, on_mysql_family, on_postgres, on_sqlite

from map_reduce import Csv, Options, Sql
from map_reduce.errors import MapReduceWarning, OutputError
from map_reduce.sql.backends.mysql_writer import MySqlWriter
from map_reduce.sql.backends.postgresql_writer import PostgreSqlWriter

ROWS = [{"id": 1, "a": 5}, {"id": 2}, {"id": 3, "a": None}]
STORED = [(1, 5), (2, 7), (3, None)]

with_and_without_key = pytest.mark.parametrize("key", [None, "id"])
on_each_server = on("psycopg", "mariadb", "mysql")


@on_mysql_family
@with_and_without_key
@pytest.mark.parametrize(("default", "expected"), [("q * 2", 20), ("q", 10), ("abs(q)", 10)])
def test_default_can_refer_to_a_later_column(server, db, key, default, expected):
    db.run(f"create table t (id int primary key, q int, total int default ({default}))")
    server.read([{"id": 1, "total": 5, "q": 1}, {"id": 2, "q": 10}]).to_sql(db.url, "t", key=key)
    assert db.run("select total from t order by id") == [(5,), (expected,)]


@on_each_server
def test_rows_that_omit_simple_defaults_share_a_statement(server, db, monkeypatch):
    db.run(
        "create table t (id int, a int default 7, b varchar(9) default 'it''s', "
        "c timestamp(6) null default current_timestamp(6))"
    )
    writer, name = (MySqlWriter, "_write") if db.kind == "mysql" else (PostgreSqlWriter, "_copy")
    run = getattr(writer, name)
    calls = []
    monkeypatch.setattr(writer, name, lambda *arguments: calls.append(1) or run(*arguments))
    rows = [{"id": 0, "a": 1, "b": "x", "c": None}, {"id": 1}] * 200
    server.read(rows).to_sql(db.url, "t")
    assert db.run("select distinct id, a, b from t order by id") == [(0, 1, "x"), (1, 7, "it's")]
    assert len(calls) < len(rows) / 2


@on_postgres
@with_and_without_key
def test_values_are_parsed_with_the_modifier_of_their_type(server, db, key):
    db.run(
        "create domain days as interval day not null default '9'",
        "create domain term as days",
        "create table t (id int primary key, a interval day, b term)",
    )
    server.read([{"id": 1, "a": "3", "b": "4"}, {"id": 2}]).to_sql(db.url, "t", key=key)
    expected = [(timedelta(3), timedelta(4)), (None, timedelta(9))]
    assert db.run("select a, b from t order by id") == expected


@on("psycopg")
def test_keys_are_merged_with_the_collation_of_their_column(server, db):
    if not db.run("select 1 from pg_collation where collprovider = 'i' limit 1"):
        pytest.skip("this server has no ICU")
    db.run(
        "create collation \"No case\" (provider = icu, locale = 'und-u-ks-level2', "
        "deterministic = false)",
        'create table t (id text collate "No case" primary key, a int)',
    )
    server.read([{"id": "a", "a": 1}, {"id": "A", "a": 2}]).to_sql(db.url, "t", key="id")
    assert db.run("select a from t") == [(2,)]


@on("psycopg")
@pytest.mark.parametrize("name", ["line", "merged", "updated"])
def test_table_can_have_the_name_of_a_type_or_of_a_subquery(server, db, name):
    db.run(f"create table {name} (id int primary key, a int default 7)")
    for key in None, "id":
        server.read(ROWS).to_sql(db.url, name, key=key)
        assert db.run(f"select * from {name} order by id") == STORED


@on_every_database
def test_columns_with_special_names_are_merged_by_key(server, db):
    names = ["position", "rowid", "true", "5%s", "{}", "?", "given", "a`b"]
    rows = [{"id%": 1, **dict.fromkeys(names, 1)}, {"id%": 2}, {"id%": 1, "5%s": 2}]
    for _ in range(2):
        server.read(rows).to_sql(db.url, "t", key="id%")
    assert db.run("select * from t order by 1") == [(1, 1, 1, 1, 2, 1, 1, 1, 1), (2, *[None] * 8)]


@on("psycopg")
@pytest.mark.parametrize("is_partitioned", [False, True])
def test_trigger_does_not_see_the_rows_of_later_runs(server, db, is_partitioned):
    create = "create table t (id int, a int default 7)"
    if is_partitioned:
        db.run(f"{create} partition by range (id)", "create table part partition of t default")
    else:
        db.run(create)
    db.run(
        "create table log (size int)",
        "create function count_rows() returns trigger language plpgsql as "
        "'begin insert into log select count(*) from t; return new; end'",
        f"create trigger counter after insert on {'part' if is_partitioned else 't'} "
        "for each row execute function count_rows()",
    )
    server.read(ROWS).to_sql(db.url, "t")
    assert db.run("select * from log") == [(1,), (2,), (3,)]


@on("psycopg")
def test_stable_default_sees_the_rows_of_earlier_runs(server, db):
    db.run(
        "create table t (id int, a int)",
        "create function next_a() returns int stable language sql as 'select max(a) + 2 from t'",
        "alter table t alter a set default next_a()",
    )
    server.read(ROWS).to_sql(db.url, "t")
    assert db.run("select * from t order by id") == STORED


@on_postgres
@pytest.mark.parametrize("column", ["int default other.seven()", "other.digit default '7'"])
def test_append_needs_no_access_to_the_schema_of_a_default_or_a_type(server, db, column):
    user = f"user_{uuid.uuid4().hex}"
    db.run(
        "create schema other",
        "create function other.seven() returns int language sql as 'select 7'",
        "create type other.digit as enum ('5', '7')",
        f"create table t (id int, a {column})",
        f"create user {user} password 'secret'",
        f"grant usage, create on schema public to {user}",
        f"grant insert on t to {user}",
    )
    server.read(ROWS).to_sql(sa.make_url(db.url).set(username=user, password="secret"), "t")
    assert db.run("select id, a::text::int from t order by id") == STORED


@on_every_database
def test_sparse_rows_of_a_wide_table_are_appended_or_rejected_clearly(server, db):
    count = 1000
    columns = ", ".join(f"f{number} smallint default 0" for number in range(count))
    db.run(f"create table t (id int primary key, {columns})")
    rows = server.read([{"id": 0}, {"id": 1, **{f"f{number}": 1 for number in range(count)}}])
    rows.to_sql(db.url, "t")
    with pytest.raises(OutputError, match="1000 of their 1001 columns are missing in some rows"):
        rows.to_sql(db.url, "t", key="id")
    assert db.run("select id, f3 from t order by id") == [(0, 0), (1, 1)]


@on_postgres
def test_ordered_tree_is_loaded_in_one_attempt(server, db):
    db.run("create table path (n serial, id int primary key, parent int references path)")
    server.read([{"id": 1}, {"id": 2, "parent": 1}]).to_sql(db.url, "path")
    assert db.run("select * from path order by id") == [(1, 1, None), (2, 2, 1)]


@on_sqlite
@with_and_without_key
@pytest.mark.parametrize("parent", ["teams", "t"])
def test_repaired_orphan_does_not_hide_a_new_one(server, db, key, parent):
    db.run(
        "create table teams (id integer primary key)",
        f"create table t (id integer primary key, a int references {parent})",
        "create table children (parent int references t)",
        "insert into children values (2)",
    )
    with pytest.raises(OutputError, match="FOREIGN KEY") as caught:
        server.read([{"id": 1, "a": 99}, {"id": 2, "a": None}]).to_sql(db.url, "t", key=key)
    assert isinstance(caught.value, sqlite3.IntegrityError)
    assert db.run("select * from t") == []


@on_sqlite
def test_updated_orphan_does_not_hide_a_new_one(server, db):
    db.run(
        "create table teams (id integer primary key)",
        "create table t (id integer primary key, a int references teams)",
        "insert into t values (1, null), (2, 77)",
    )
    with pytest.raises(OutputError, match="FOREIGN KEY"):
        server.read([{"id": 1, "a": 99}, {"id": 2, "a": None}]).to_sql(db.url, "t", key="id")
    server.read([{"id": 3}, {"id": 3}, {"id": 2, "a": None}]).to_sql(db.url, "t", key="id")
    assert db.run("select * from t") == [(1, None), (2, None), (3, None)]


@on_sqlite
def test_old_orphan_does_not_fail_an_ordered_load(server, db):
    db.run("create table t (id integer primary key, a references t)", "insert into t values (1, 9)")
    assert server.read([{"id": 2, "a": 1}]).to_sql(db.url, "t") == 1


@on_every_database
def test_overwrite_obeys_on_delete_restrict(server, db):
    db.run(
        "create table t (id int primary key)",
        "create table c (p int, foreign key (p) references t (id) on delete restrict)",
        "insert into t values (1)",
        "insert into c values (1)",
    )
    with pytest.raises(OutputError, match=r"(?i)foreign key"):
        server.read([{"id": 1}, {"id": 2}]).to_sql(db.url, "t", mode="overwrite")


@on_sqlite
def test_type_of_a_file_but_not_of_a_query_applies_to_ints(server, db, tmp_path):
    def truncate(row):
        row["v"] = int(row["v"])
        return True

    db.fill("real", [2.5])
    (tmp_path / "a.csv").write_text("v\n2.5\n")
    server.read(Sql(db.url, "select v from t")).filter(truncate).to_sql(db.url, "a")
    server.read(Csv(tmp_path / "a.csv", types={"v": float})).filter(truncate).to_sql(db.url, "b")
    assert repr(db.run("select * from a, b")) == "[(2, 2.0)]"


@on_each_server
def test_key_that_is_too_long_for_a_new_table_is_a_bad_record(server, db):
    rows = [{"code": os.urandom(3000).hex()}, {"code": "a"}]
    with pytest.warns(MapReduceWarning, match="1 bad record"):
        server.read(rows, options=Options(on_bad_record="skip")).to_sql(db.url, "t", key="code")
    assert db.run("select * from t") == [("a",)]


@on_each_server
@pytest.mark.filterwarnings("ignore:Did not recognize type")
def test_error_of_the_server_names_the_column(server, db):
    kind = "inet" if db.kind == "postgresql" else "varchar(9) character set latin1"
    db.run(f"create table t (id int primary key, address {kind})")
    with pytest.raises(OutputError, match=r"column .*address"):
        server.read([{"id": 1, "address": "\u4e2d"}]).to_sql(db.url, "t", key="id")
