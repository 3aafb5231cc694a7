"""The rows, ranges and errors of ``Sql``, on every database."""

import math
import pickle
import sqlite3
import sys
from contextlib import closing
from dataclasses import replace
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from itertools import islice

import pytest
from databases import (
    on,
    on_every_database,
    on_every_driver,
    on_mysql_family,
    on_postgres,
    on_servers,
    on_sqlite,
)

from map_reduce import Options, Sql
from map_reduce.errors import ConfigError, InputError, InputMissingError, MapReduceWarning
from map_reduce.sql import fetching

COUNT = 40


def list_ranges(source):
    return [*source._parts]


def read_ranges(source, ranges=None):
    """Return the ids of each range's rows."""
    return [[row["id"] for row in source._read(part)] for part in ranges or list_ranges(source)]


def check_split(db, values):
    """Check that splitting ``t`` by ``v`` gives each row once, in ranges of limited size."""
    ranges = read_ranges(Sql(db.url, "select * from t", split_by="v"))
    assert sorted(number for ids in ranges for number in ids) == [*range(len(values))]
    assert max(map(len, ranges)) <= len(values) // 3


@on_every_driver
@pytest.mark.parametrize("split_by", [None, "id"])
def test_rows_are_dicts_in_column_order(server, db, split_by):
    db.fill("text", ["a", None, "é"])
    rows = server.read(Sql(db.url, "select v, id from t", split_by=split_by)).collect()
    assert repr(rows) == repr([{"v": "a", "id": 0}, {"v": None, "id": 1}, {"v": "é", "id": 2}])


@on_every_driver
@pytest.mark.parametrize(
    ("definition", "values"),
    [
        ("int", [*range(-COUNT, COUNT, 2)]),
        ("int", [n % 10 * 1000 for n in range(COUNT)]),
        ("bigint", [*range(COUNT), 2**63 - 1, -(2**63)]),
        ("bigint", [2**62 + n for n in range(COUNT)]),
        ("double precision", [10.0**n for n in range(-20, 20)]),
        ("float(10)", [n / 10 for n in range(COUNT)]),
        ("date", [str(date(2024, 1, 1) + timedelta(n)) for n in range(COUNT)]),
        ("timestamp(6)", [f"2024-01-01 00:00:00.{n:06}" for n in range(COUNT)]),
    ],
    ids=["int", "repeated", "outliers", "huge", "double", "single", "date", "timestamp"],
)
def test_ranges_are_balanced_and_include_nulls(db, definition, values):
    db.fill(definition, [None, *values, None])
    check_split(db, [None, *values, None])


@on_servers
def test_decimals_beyond_float_precision_are_split(db):
    values = [Decimal(f"{10**30}.{n:020}") for n in range(COUNT)]
    db.fill("decimal(60, 20)", values)
    check_split(db, values)


@on_postgres
@pytest.mark.parametrize("definition", ["float8", "numeric"])
def test_nan_and_infinity_are_not_lost(db, definition):
    values = [*range(COUNT), *[math.nan] * 7, *[-math.inf] * 6, math.inf]
    db.fill(definition, values)
    check_split(db, values)


@on_postgres
def test_repeated_hour_of_autumn_is_read_once(db):
    start = datetime(2024, 10, 27, tzinfo=timezone.utc)
    values = [start + timedelta(minutes=3 * n) for n in range(COUNT)]
    db.fill("timestamptz", values)
    db.run("alter role tests set timezone = 'Europe/Rome'")
    try:
        check_split(db, values)
    finally:
        db.run("alter role tests reset timezone")


@on_sqlite
@pytest.mark.parametrize("definition", ["", "int", "text collate nocase"])
def test_mixed_types_of_sqlite_are_read_once(db, definition):
    values = [
        value for n in range(9) for value in (n, n + 0.5, f"{n}", f"a{n}", f"B{n}", b"%d" % n)
    ]
    db.fill(definition, values)
    check_split(db, values)


@on_sqlite
@pytest.mark.parametrize("tables", [("ints", "texts"), ("texts", "ints")], ids="-".join)
def test_union_of_numbers_and_strings_in_sqlite_is_read_once(db, tables):
    db.fill("int", [*range(COUNT)])
    db.run(
        "create table ints as select * from t",
        f"create table texts as select id + {COUNT} as id, cast(v as text) as v from t",
    )
    query = " union all ".join(f"select * from {table}" for table in tables)
    ranges = read_ranges(Sql(db.url, query, split_by="v"))
    assert sorted(number for ids in ranges for number in ids) == [*range(2 * COUNT)]


@on_mysql_family
@pytest.mark.parametrize("definition", ["date not null", "datetime not null"])
def test_zero_dates_of_mysql_are_read_once(db, definition):
    values = ["0000-00-00", *(f"2026-01-{day:02}" for day in range(1, 20))]
    db.fill(definition, values[1:])
    # By default, MySQL rejects zero dates.
    db.run("set sql_mode = ''", "update t set id = id + 1", "insert into t values (0, 0)")
    check_split(db, values)


@on_every_database
def test_rows_outside_the_planned_bounds_are_read(db):
    db.fill("int", [*range(COUNT)])
    source = Sql(db.url, "select * from t", split_by="v")
    ranges = list_ranges(source)
    db.run("insert into t values (100, -5), (101, 500), (102, null)")
    assert sum(map(len, read_ranges(source, ranges))) == COUNT + 3


@on_every_database
@pytest.mark.parametrize("values", [[None, None], [7], [7] * COUNT], ids=["null", "one", "equal"])
def test_column_without_a_range_is_read_once(server, db, values):
    db.fill("int", values)
    assert server.read(Sql(db.url, "select * from t", split_by="v")).count() == len(values)
    assert server.read(Sql(db.url, "select * from t where id < 0", split_by="v")).collect() == []


@on_every_driver
@pytest.mark.parametrize("split_by", [None, "id"])
def test_comments_literals_and_parameters_survive_as_subquery(server, db, split_by):
    db.fill("text", ["50%", "5", "50%"])
    query = """
        with picked as (select * from t where v like '%0%' and id >= :low) -- it's :not one
        select id, '{"a":1}; -- :low %s %%' as note /* ; */ from picked where v = :v ; -- end
    """
    source = Sql(db.url, query, params={"low": 1, "v": "50%"}, split_by=split_by)
    assert server.read(source).collect() == [{"id": 2, "note": '{"a":1}; -- :low %s %%'}]


@on_every_driver
@pytest.mark.parametrize("split_by", [None, "id"])
def test_percent_signs_survive_without_parameters(server, db, split_by):
    db.fill("int", [3, 4])
    source = Sql(db.url, "select id, v % 2 as odd, '%' as sign from t", split_by=split_by)
    assert [(row["odd"], row["sign"]) for row in server.read(source)] == [(1, "%"), (0, "%")]


@on_postgres
@pytest.mark.parametrize("split_by", [None, "Id"])
def test_postgres_syntax_is_kept(server, db, split_by):
    query = r"""
        select n::int as "Id", :day::date as day, $x$a :day;$x$ as a, E'\':day' as b, n % 2 as c,
        (array[7, 8])[1:n] as d from generate_series(1, 2) n where n = any(:ids)
    """
    source = Sql(db.url, query, params={"day": "2024-02-29", "ids": [1]}, split_by=split_by)
    assert server.read(source).collect() == [
        {"Id": 1, "day": date(2024, 2, 29), "a": "a :day;", "b": "':day", "c": 1, "d": [7]}
    ]


@on_every_driver
@pytest.mark.parametrize("split_by", [None, "id"])
@pytest.mark.parametrize("ids", [[0, 2], (1,), []])
def test_list_parameter_after_in_is_expanded(server, db, split_by, ids):
    db.fill("int", [5, 6, 7])
    source = Sql(
        db.url, "select id from t where id in :ids", params={"ids": ids}, split_by=split_by
    )
    assert sorted(row["id"] for row in server.read(source).collect()) == [*ids]


@on_every_driver
def test_date_and_decimal_parameters_are_compared_by_value(server, db):
    db.fill("timestamp", ["2024-01-01 00:00:00", "2024-01-02 00:00:00", "2024-01-03 00:00:00"])
    params = {"start": datetime(2024, 1, 2), "most": Decimal("1.5")}
    source = Sql(db.url, "select id from t where v >= :start and id * 1.0 < :most", params=params)
    assert server.read(source).collect() == [{"id": 1}]


@on_postgres
def test_binary_values_can_be_pickled(db):
    source = Sql(db.url, r"select '\x00ff'::bytea as a, array['\x01'::bytea, null] as b")
    (row,) = source._read(*list_ranges(source))
    assert pickle.loads(pickle.dumps(row)) == {"a": b"\0\xff", "b": [b"\1", None]}


@on_every_driver
@pytest.mark.parametrize("split_by", [None, "v"])
def test_duplicate_column_names_are_an_error(server, db, split_by):
    db.fill("int", [1, 2])
    with pytest.raises(InputError, match=r"several columns named 'id'|Duplicate column name 'id'"):
        server.read(Sql(db.url, "select id, v, v + 1 as id from t", split_by=split_by)).collect()


@on_every_database
def test_unknown_split_column_is_an_error(server, db):
    db.fill("int", [1, 2])
    with pytest.raises(InputError, match="split_by='typo' must name exactly one column"):
        server.read(Sql(db.url, "select * from t", split_by="typo")).collect()


def test_database_passed_as_file_suggests_sql(server, tmp_path):
    path = tmp_path / "a.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("create table t (v int)")
    for given in (path, f"sqlite:///{path}"):
        with pytest.raises(InputError, match=r"pass Sql\(url, query\)"):
            server.read(given).collect()


@on("psycopg", "mariadb", "mysql")
def test_text_column_cannot_be_split(server, db):
    db.fill("text", ["a", "b"])
    with pytest.raises(InputError, match="numbers or dates, but 'v' has values of type str"):
        server.read(Sql(db.url, "select * from t", split_by="v")).collect()


@on_every_database
def test_failed_query_is_not_skipped_as_bad_record(server, db):
    db.fill("int", [1])
    rows = server.read(Sql(db.url, "select * from missing"), options=Options(on_bad_record="skip"))
    with pytest.raises(InputError, match=r"the query on .* failed: .*missing"):
        rows.collect()


@on_every_database
def test_query_cannot_change_the_database(server, db):
    db.fill("int", [1])
    with pytest.raises(InputError, match=r"(?i)read.?only|syntax error"):
        server.read(Sql(db.url, "delete from t")).collect()
    assert db.run("select count(*) from t") == [(1,)]


@on_every_driver
def test_endless_result_is_streamed_and_can_be_abandoned(db):
    db.fill("int", [7] * COUNT)
    tables = ", ".join(f"t as t{number}" for number in range(10))
    # Without the hint, MySQL builds a hash table of the join before it returns a row.
    source = Sql(db.url, f"select /*+ NO_BNL() */ t0.v from {tables}")
    rows = source._read(*list_ranges(source))
    count = 3 * fetching.FETCHED_ROWS
    assert [row["v"] for row in islice(rows, count)] == [7] * count
    rows.close()


@on_every_database
def test_each_run_sees_the_current_rows_even_with_a_cache(server, db):
    db.fill("int", [1, 2])
    source = Sql(db.url, "select v from t", split_by="v")
    rows = server.read(source, options=Options(cache=True)).map(lambda row: row["v"])
    for expected in [1, 2], [0, 2]:
        with pytest.warns(MapReduceWarning, match="every run repeats"):
            assert rows.collect() == expected
        db.run("update t set v = 0 where v = 1")


@on_every_driver
def test_table_can_be_overwritten_with_its_own_rows(server, db):
    db.fill("int", [*range(COUNT)])
    rows = server.read(Sql(db.url, "select * from t", split_by="id"))
    doubled = rows.map(lambda row: row | {"v": 2 * row["v"]})
    assert doubled.to_sql(db.url, "t", mode="overwrite") == COUNT
    assert db.run("select v from t order by id") == [(2 * n,) for n in range(COUNT)]


@on_sqlite
def test_relative_path_is_resolved_immediately(server, db, tmp_path, monkeypatch):
    db.fill("int", [1])
    with monkeypatch.context() as patch:
        patch.chdir(tmp_path)
        source = Sql("sqlite:///sqlite/test.db", "select v from t")
    assert server.read(source).collect() == [{"v": 1}]


def test_missing_sqlite_file_is_not_created(server, tmp_path):
    with pytest.raises(InputMissingError, match="does not exist"):
        server.read(Sql(f"sqlite:///{tmp_path / 'typo.db'}", "select 1")).collect()
    assert not (tmp_path / "typo.db").exists()


@on_sqlite
def test_other_machines_file_of_the_same_name_is_not_read(db):
    db.fill("int", [1])
    source = Sql(db.url, "select * from t")
    (part,) = list_ranges(source)
    shared = replace(part.file, machine_id="another machine")
    assert read_ranges(source, [replace(part, file=shared)]) == [[0]]
    with pytest.raises(InputError, match="SQLite works only if all workers share"):
        read_ranges(source, [replace(part, file=replace(shared, version=(1, 1)))])


@pytest.mark.parametrize(
    ("url", "query", "params", "message"),
    [
        ("sqlite:///a.db", "select 1; select 2", None, "single statement"),
        ("sqlite:///a.db", "-- nothing", None, "single statement"),
        ("sqlite:///a.db", "select ?", [1], "params must be a dict"),
        ("sqlite:///a.db", "select ':a'", {"a": 1}, "does not contain :a"),
        ("sqlite:///a.db", "select 1 where 1 = :n", None, "params has no 'n'"),
        ("select 1", "sqlite:///a.db", None, "the first argument, is not a database URL"),
        ("postgre://127.0.0.1/a", "select 1", None, "no dialect.*postgresql"),
        ("mssql+pyodbc://127.0.0.1/a", "select 1", None, "pip install pyodbc"),
    ],
)
def test_invalid_argument_is_rejected_immediately(url, query, params, message):
    with pytest.raises(ConfigError, match=message):
        Sql(url, query, params=params)


def test_missing_sqlalchemy_gives_pip_command(monkeypatch):
    monkeypatch.setitem(sys.modules, "sqlalchemy", None)
    with pytest.raises(ConfigError, match="pip install 'sqlalchemy"):
        Sql("sqlite:///a.db", "select 1")
