"""The rows, names, modes and errors of ``to_sql``, on every database."""

import sys
from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple

import pyarrow as pa
import pytest
import sqlalchemy as sa
from databases import (
    on,
    on_every_database,
    on_every_driver,
    on_mariadb,
    on_mysql_family,
    on_postgres,
    on_sqlite,
)
from pyarrow import parquet

from map_reduce import Csv, Options, Parquet, Sql
from map_reduce.errors import ConfigError, MapError, MapReduceWarning, OutputError
from map_reduce.sql import load, staging

SKIP = Options(on_bad_record="skip")


@dataclass
class Sale:
    id: int
    city: str


class SaleTuple(NamedTuple):
    city: str
    id: int


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(load, "BATCH_ROWS", 4)


def numbered(count):
    return [{"id": number} for number in range(count)]


@on_every_driver
def test_missing_table_is_created_and_then_appended_to(server, db):
    rows = [{"id": 1, "city": "Rome"}, Sale(2, "Oslo"), SaleTuple("Lima", 3), {"id": 4}]
    assert server.read(rows).to_sql(db.url, "t") == 4
    assert server.read([{"city": "Bern", "id": 5}]).to_sql(db.url, "t") == 1
    expected = [(1, "Rome"), (2, "Oslo"), (3, "Lima"), (4, None), (5, "Bern")]
    assert db.run("select * from t order by id") == expected
    assert db.contents() == ["t"]


@on_every_database
def test_column_that_appears_in_late_batch_is_created(server, db):
    server.read([*numbered(9), {"note": "late"}]).to_sql(db.url, "t")
    assert db.run("select count(id), max(note) from t") == [(9, "late")]


@on_every_database
def test_pairs_have_the_columns_of_saved_files(server, db):
    server.read([("Rome", 2), ("Oslo", None)]).to_sql(db.url, "t")
    assert db.run('select "key", "value" from t order by 1') == [("Oslo", None), ("Rome", 2)]


@on_sqlite
def test_batch_without_left_side_of_join_does_not_fill_the_left_column(server, db):
    pairs = [({"id": 1}, {"id": 2})] * 4 + [(None, {"id": 3})] * 4
    with pytest.raises(OutputError, match=r"join\(merge=True\)"):
        server.read(pairs).to_sql(db.url, "t")
    assert db.contents() == []


@on_every_driver
def test_omitted_columns_get_defaults_and_keys_follow_the_row_order(server, db):
    db.run(f"create table t (id {db.serial}, n int, city varchar(9) default 'none')")
    cities = [{}, {"city": "Rome"}, {"city": None}] * 5
    server.read([{"n": n, **city} for n, city in enumerate(cities)]).to_sql(db.url, "t")
    expected = [*enumerate(["none", "Rome", None] * 5)]
    assert db.run("select n, city from t order by id") == expected


@on_every_database
def test_explicit_key_of_zero_is_kept(server, db):
    db.run(f"create table t (id {db.serial})")
    server.read(numbered(1)).to_sql(db.url, "t")
    assert db.run("select id from t") == [(0,)]


@on_sqlite
def test_generator_loses_no_rows_to_the_search_for_known_types(server, db):
    assert server.read(row for row in numbered(9)).to_sql(db.url, "t") == 9


@on_every_driver
def test_unusual_names_are_quoted(server, db):
    names = ["select", "Mixed Case", 'a"b', "a`b", "50%", "%s", ":x", "a?", "a.b", "é", "n" * 63]
    table = 'Order %s"`; --'
    for _ in range(2):
        server.read([dict.fromkeys(names, 1)]).to_sql(db.url, table, mode="overwrite")
    assert db.contents() == [table]
    with db.engine.connect() as connection:
        rows = connection.execute(sa.select(sa.text("*")).select_from(sa.table(table)))
        assert [*map(dict, rows.mappings())] == [dict.fromkeys(names, 1)]


@on("psycopg", "mariadb", "mysql")
def test_table_in_another_schema_is_loaded(server, db):
    db.run("create schema other")
    for _ in range(2):
        server.read(numbered(2)).to_sql(db.url, "other.t")
    assert db.run("select count(*) from other.t") == [(4,)]
    assert sa.inspect(db.engine).get_table_names("other") == ["t"]
    assert db.contents() == []


@on("psycopg", "mariadb", "mysql")
@pytest.mark.parametrize(("table", "column"), [("t" * 65, "id"), ("t", "c" * 65)])
def test_name_that_is_too_long_is_not_truncated(server, db, table, column):
    with pytest.raises(OutputError, match=r"truncate|too long|Incorrect table name|exceeds"):
        server.read([{column: 1}]).to_sql(db.url, table)
    assert db.contents() == []


@on_every_database
def test_key_that_the_table_lacks_is_an_error(server, db):
    db.run("create table t (id int, city text)")
    with pytest.raises(OutputError, match=r"no column 'cty' \(did you mean 'city'\?\)"):
        server.read([*numbered(9), {"cty": None}]).to_sql(db.url, "t")
    assert db.run("select * from t") == []


@on_sqlite
@pytest.mark.parametrize("item", [None, {}])
def test_item_without_columns_is_an_error(server, db, item):
    with pytest.raises(OutputError, match="at least one column"):
        server.read([{"id": 1}, item]).to_sql(db.url, "t")


@on_every_driver
def test_overwrite_replaces_rows_and_keeps_indexes(server, db):
    db.run(
        "create table t (id int)", "create unique index ids on t (id)", "insert into t values (1)"
    )
    assert server.read(numbered(2)).to_sql(db.url, "t", mode="overwrite") == 2
    assert db.run("select * from t order by id") == [(0,), (1,)]
    assert [index["name"] for index in sa.inspect(db.engine).get_indexes("t")] == ["ids"]


@on_every_driver
@pytest.mark.parametrize("mode", ["append", "overwrite"])
@pytest.mark.parametrize(
    ("bad", "message"),
    [
        ({"id": 0}, "UNIQUE constraint|duplicate key|Duplicate entry"),
        ({"id": None}, "NOT NULL constraint|not-null constraint|cannot be null"),
        ({"id": -1}, "not_negative"),
        ({"id": 50, "parent": 7}, "(?i)foreign key"),
    ],
    ids=["unique", "null", "check", "foreign"],
)
@pytest.mark.sampled
def test_violated_constraint_gives_database_error_and_changes_nothing(
    server, db, mode, bad, message
):
    db.run(
        "create table parents (id int primary key)",
        "create table t (id int not null unique, parent int, constraint not_negative "
        "check (id >= 0), foreign key (parent) references parents (id))",
        "insert into t (id) values (100)",
    )
    with pytest.raises(OutputError, match=message) as caught:
        server.read([*numbered(9), bad]).to_sql(db.url, "t", mode=mode)
    assert isinstance(caught.value, db.engine.dialect.dbapi.Error)
    assert db.run("select id from t") == [(100,)]
    assert db.contents() == ["parents", "t"]


@on_postgres
def test_violated_deferred_constraint_changes_nothing(server, db):
    db.run("create table t (id int unique deferrable initially deferred)")
    with pytest.raises(OutputError, match=r"(?s)unchanged.*duplicate key"):
        server.read(numbered(2) * 2).to_sql(db.url, "t")
    assert db.run("select * from t") == []


@on_every_database
def test_failed_pipeline_leaves_neither_table_nor_staging(server, db):
    rows = server.read(range(20)).map(lambda n: {"v": 1 / (n - 19)})
    with pytest.raises(MapError, match="division by zero"):
        rows.to_sql(db.url, "t")
    assert db.contents() == []


@on_every_database
def test_lost_batch_fails_commit_and_leaves_no_new_table(server, db, monkeypatch):
    for kind in (staging.StagingTable, staging.StagingFolder):
        monkeypatch.setattr(kind, "put", lambda *_: None)
    with pytest.raises(OutputError, match="staged rows have been lost"):
        server.read(numbered(2)).to_sql(db.url, "t")
    assert db.contents() == []


@on_every_database
def test_rows_with_wrong_type_or_null_are_skipped_alone(server, db):
    db.run(f"create table t (id {db.serial}, n int not null, note text)")
    bad = [{"n": "many"}, {"n": None}, {"note": "no n"}, {"n": 1.5}, {"n": 1, "m": 2}]
    rows = [row for n, one in enumerate(bad) for row in ({"n": n}, one)]
    with pytest.warns(MapReduceWarning, match="5"):
        assert server.read(rows, options=SKIP).to_sql(db.url, "t") == 5
    assert db.run("select n from t order by id") == [(n,) for n in range(5)]


@on_every_database
def test_empty_pipeline_appends_nothing_and_overwrites_everything(server, db):
    db.run("create table t (id int)", "insert into t values (1)")
    assert server.read([]).to_sql(db.url, "t") == 0
    assert db.run("select * from t") == [(1,)]
    assert server.read([]).to_sql(db.url, "t", mode="overwrite") == 0
    assert db.run("select * from t") == []


@on_every_database
def test_empty_pipeline_creates_table_only_from_known_columns(server, db, tmp_path):
    with pytest.warns(MapReduceWarning, match="was not created"):
        assert server.read([]).to_sql(db.url, "t") == 0
    assert db.contents() == []
    (tmp_path / "a.csv").write_text("id,price\n1,2.5\n")
    rows = server.read(Csv(tmp_path / "a.csv", types={"id": int, "price": float}))
    assert rows.filter(lambda row: False).to_sql(db.url, "t") == 0
    columns = sa.inspect(db.engine).get_columns("t")
    assert [type(column["type"]).__name__[:6] for column in columns] == ["BIGINT", "DOUBLE"]


@on_sqlite
def test_values_outrank_the_known_type(server, db):
    db.run("create table a (v int)", "create table b (v real)", "insert into a values (1)")
    ints, floats = (server.read(Sql(db.url, f"select v from {name}")) for name in "ab")
    for number, rows in enumerate([ints.concat(floats), floats.concat(ints)]):
        rows.to_sql(db.url, f"t{number}")
        assert db.run(f"select type from pragma_table_info('t{number}')") == [("BIGINT",)]


@on_mysql_family
def test_empty_column_of_unknown_scale_accepts_later_decimals(server, db, database_servers):
    source = database_servers.reset("psycopg")
    source.fill("numeric", [None])
    server.read(Sql(source.url, "select * from t")).to_sql(db.url, "t")
    server.read([{"id": 1, "v": Decimal("1.125")}]).to_sql(db.url, "t")
    assert db.run("select v from t order by id") == [(None,), (Decimal("1.125"),)]


@on("psycopg")
def test_empty_parquet_column_keeps_its_time_zone(server, db, tmp_path):
    parquet.write_table(pa.table({"v": pa.nulls(1, pa.timestamp("us", "UTC"))}), tmp_path / "a")
    server.read(Parquet(tmp_path / "a")).to_sql(db.url, "t")
    assert sa.inspect(db.engine).get_columns("t")[0]["type"].timezone


@on_mysql_family
def test_table_without_transactions_is_rejected(server, db):
    db.run("create table t (id int) engine = MyISAM")
    with pytest.raises(OutputError, match=r"engine MyISAM.*ENGINE=InnoDB"):
        server.read(numbered(1)).to_sql(db.url, "t")


@on_mariadb
def test_mariadb_scheme_is_accepted(server, db):
    assert server.read([{"v": "😀"}]).to_sql(db.url.replace("mysql+", "mariadb+"), "t") == 1
    assert db.run("select * from t") == [("😀",)]


@pytest.mark.parametrize(
    ("url", "table", "mode", "message"),
    [
        ("sqlite://", "t", "append", "in memory"),
        ("sqlite:///:memory:", "t", "append", "in memory"),
        ("sqlite:///file:a.db?uri=true", "t", "append", "plain path"),
        ("a.db", "t", "append", "not a database URL"),
        ("sqlite+aiosqlite:///a.db", "t", "append", "asynchronous"),
        ("sqlite:///a.db", "a.b.c", "append", "schema.name"),
        ("sqlite:///a.db", "t", "replace", "'append' or 'overwrite'"),
        ("mssql+pyodbc://127.0.0.1/a", "t", "append", r"supports .*write\(\)"),
        ("mysql://127.0.0.1/a", "t", "append", "pip install mysqlclient"),
    ],
)
def test_invalid_argument_is_rejected_before_connecting(server, url, table, mode, message):
    with pytest.raises(ConfigError, match=message):
        server.read(numbered(1)).to_sql(url, table, mode=mode)


def test_missing_sqlalchemy_gives_pip_command(server, monkeypatch):
    monkeypatch.setitem(sys.modules, "sqlalchemy", None)
    with pytest.raises(ConfigError, match="pip install 'sqlalchemy"):
        server.read(numbered(1)).to_sql("sqlite:///a.db", "t")


@on_every_driver
@pytest.mark.parametrize("mode", ["append", "overwrite"])
def test_autocommit_in_the_url_does_not_defeat_the_transaction(server, db, mode):
    db.run("create table t (id int primary key)", "insert into t values (-1)")
    parameters = {"isolation_level": ""} if db.kind == "sqlite" else {"autocommit": "true"}
    if db.kind == "mysql":
        parameters["init_command"] = "set autocommit = 1"
    url = sa.make_url(db.url).update_query_dict(parameters)
    with pytest.raises(OutputError, match="is unchanged"):
        server.read([*numbered(9), {"id": 0}]).to_sql(url, "t", mode=mode)
    assert server.read(Sql(url, "select * from t")).collect() == [{"id": -1}]


@on_every_driver
def test_connection_in_autocommit_mode_does_not_defeat_the_transaction(server, db):
    def enable_autocommit(connection):
        connection.dialect.set_isolation_level(connection.connection.dbapi_connection, "AUTOCOMMIT")

    db.run("create table t (id int primary key)", "insert into t values (-1)")
    sa.event.listen(sa.Engine, "engine_connect", enable_autocommit)
    try:
        with pytest.raises(OutputError, match="is unchanged"):
            server.read([*numbered(9), {"id": 0}]).to_sql(db.url, "t", mode="overwrite")
    finally:
        sa.event.remove(sa.Engine, "engine_connect", enable_autocommit)
    assert db.run("select * from t") == [(-1,)]


@on("psycopg")
@pytest.mark.parametrize("scheme", ["postgres", "postgres+pg8000"])
def test_postgres_scheme_is_accepted(server, db, scheme):
    url = db.url.replace("postgresql+psycopg", scheme)
    server.read(numbered(2)).to_sql(url, "t")
    assert server.read(Sql(url, "select * from t order by id")).collect() == numbered(2)


@on("psycopg")
def test_url_without_a_driver_uses_an_installed_one(server, db, monkeypatch):
    monkeypatch.setitem(sys.modules, "psycopg2", None)
    # With this parameter, no other test's engine is reused.
    url = sa.make_url(db.url.replace("+psycopg", "")).update_query_dict({"application_name": "a"})
    assert server.read(numbered(2)).to_sql(url, "t") == 2


def create_tree(db):
    db.run(
        "create table teams (id int primary key)",
        "create table t (id int primary key, parent int, team int, note varchar(9) default 'none', "
        "foreign key (parent) references t (id), foreign key (team) references teams (id))",
    )
    return [
        {"id": n, "parent": (n + 7) % 20, **({"note": "a"} if n % 3 else {})} for n in range(20)
    ]


@on_every_driver
def test_rows_that_refer_to_each_other_load_in_any_order(server, db):
    rows = create_tree(db)
    expected = [(row["id"], row["parent"], None, row.get("note", "none")) for row in rows]
    for mode in "append", "overwrite":
        assert server.read(rows).to_sql(db.url, "t", mode=mode) == 20
        assert db.run("select * from t order by id") == expected


@on_every_database
@pytest.mark.parametrize("orphan", [{"parent": 99}, {"team": 99}], ids=str)
@pytest.mark.parametrize("key", [None, "id"])
def test_orphan_among_rows_that_refer_to_each_other_fails_the_load(server, db, orphan, key):
    rows = [*create_tree(db), {"id": 20, **orphan}]
    with pytest.raises(OutputError, match=r"(?i)foreign key") as caught:
        server.read(rows).to_sql(db.url, "t", key=key)
    assert isinstance(caught.value, db.engine.dialect.dbapi.IntegrityError)
    assert db.run("select * from t") == []


@on_postgres
def test_rows_that_omit_columns_get_every_kind_of_default(server, db):
    db.run(
        "create domain code as varchar(3) not null default 'dom'",
        "create table t (n int, a int generated always as identity, b serial, c code, "
        "d text default current_date, e char(3) default 'ab', f int[] default '{1}')",
    )
    given = {"n": 1, "a": 0, "b": 0, "c": "x", "d": None, "e": "xyz", "f": [2]}
    server.read([{"n": 0}, given, {"n": 2}]).to_sql(db.url, "t")
    [(today,)] = db.run("select max(d) from t where d like '2___-__-__'")
    assert db.run("select * from t order by n") == [
        (0, 1, 1, "dom", today, "ab ", [1]),
        tuple(given.values()),
        (2, 2, 2, "dom", today, "ab ", [1]),
    ]


@on_postgres
def test_table_with_rules_gets_its_defaults_and_ignores_the_rules(server, db):
    db.run(
        "create table t (id int, a int default 9)",
        "create rule discard as on insert to t do instead nothing",
    )
    server.read([{"id": 0}, {"id": 1, "a": None}, {"id": 2}]).to_sql(db.url, "t")
    assert db.run("select * from t") == [(0, 9), (1, None), (2, 9)]
