"""A query has columns and types, even without rows or values."""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import pyarrow as pa
import pytest
from databases import (
    on,
    on_every_database,
    on_every_driver,
    on_mysql_family,
    on_postgres,
    on_sqlite,
)
from pyarrow import parquet

from map_reduce import Sql, reducers
from map_reduce.client.pipeline.planning.known_columns import find_schema
from map_reduce.sql import reading
from map_reduce.sql.inference import Summary
from map_reduce.sql.known_types import summarize_schema
from map_reduce.sql.reading import Query

TYPES = {
    "sqlite": [
        ("bigint", "1", int),
        ("varchar(5)", "'a'", str),
        ("double", "1", float),
        ("date", "'2024-01-02'", None),
        ("numeric(8, 2)", "1.5", None),
        ("", "1", None),
    ],
    "postgresql": [
        *((name, "1", int) for name in ("smallint", "int", "bigint", "oid")),
        *((name, "1", float) for name in ("real", "float8")),
        *((name, "'a'", str) for name in ("text", "varchar(5)", "char(2)", "name", '"char"')),
        ("numeric(8, 2)", "1.5", Decimal),
        ("bool", "true", bool),
        ("bytea", "'a'", bytes),
        ("date", "'2024-01-02'", date),
        ("time", "'10:00'", time),
        ("timestamp", "'2024-01-02'", datetime),
        ("timestamptz", "'2024-01-02'", datetime),
        ("interval", "'1 hour'", timedelta),
        ("uuid", f"'{UUID(int=1)}'", UUID),
        *((f"{name}[]", "'{}'", list) for name in ("int", "text", "numeric", "uuid", "jsonb")),
        ("jsonb", "'1'", None),
        ("inet", "'127.0.0.1'", None),
    ],
    "mysql": [
        *((name, "1", int) for name in ("bool", "smallint", "mediumint", "bigint unsigned")),
        *((name, "1", float) for name in ("float", "double")),
        *((name, "'a'", str) for name in ("text", "varchar(5) binary", "enum('a')", "set('a')")),
        *((name, "'a'", bytes) for name in ("blob", "binary(2)", "varbinary(2)")),
        ("year", "2024", int),
        ("decimal(8, 2)", "1.5", Decimal),
        ("json", "'[]'", str),
        ("date", "'2024-01-02'", date),
        ("datetime", "'2024-01-02'", datetime),
        ("timestamp null", "'2024-01-02'", datetime),
        ("time", "'10:00'", timedelta),
    ],
}
"""For each database: a column's definition, a value, and the type that ``schema`` returns."""


def fill_every_type(db):
    """Create a table with a row of values and a row of NULLs, and return its schema."""
    cases = TYPES[db.kind]
    definitions = ", ".join(f"c{index} {case[0]}" for index, case in enumerate(cases))
    db.run(
        f"create table t (id int, {definitions})",
        f"insert into t values (0, {', '.join(value for _, value, _ in cases)})",
        "insert into t (id) values (1)",
    )
    return {"id": int} | {f"c{index}": case[2] for index, case in enumerate(cases)}


def read_saved_schema(paths):
    (schema,) = {parquet.read_schema(path).remove_metadata() for path in paths}
    return {field.name: field.type for field in schema}


@on_every_driver
def test_schema_has_the_types_of_the_drivers_values(server, db):
    expected = fill_every_type(db)
    rows = server.read(Sql(db.url, "select * from t where id = 0"))
    assert [*rows.schema().items()] == [*expected.items()]
    (row,) = rows.collect()
    assert {name: kind and type(row[name]) for name, kind in expected.items()} == expected


@on_every_driver
@pytest.mark.parametrize("chosen", [1, 2], ids=["null", "empty"])
def test_result_without_values_has_the_types_of_one_with_values(server, db, tmp_path, chosen):
    names = [name for name, kind in fill_every_type(db).items() if kind not in (None, list)]
    query = f"select {', '.join(names)} from t where id = :id"
    full, bare = (server.read(Sql(db.url, query, params={"id": id})) for id in (0, chosen))
    saved = read_saved_schema(bare.save(tmp_path / "bare", "parquet"))
    expected = read_saved_schema(full.save(tmp_path / "full", "parquet"))
    # The zone of a session's times is known only from their values.
    assert str(saved) == str(expected).replace("Etc/UTC", "UTC").replace("+00:00", "UTC")
    table = bare.to_arrow()
    assert table.to_pylist() == bare.collect()
    if not len(table):
        assert [kind.id for kind in table.schema.types] == [kind.id for kind in expected.values()]


@on_every_database
def test_null_column_of_a_data_frame_keeps_its_none_values(server, db):
    db.fill("real", [None, None])
    rows = server.read(Sql(db.url, "select * from t"))
    assert rows.to_pandas()["v"].tolist() == [None, None]
    assert rows.to_arrow()["v"].type == pa.null()


@on_every_driver
def test_names_are_those_of_the_rows(server, db):
    db.fill("int", [1])
    query = "select ID, v % 2, v + :n, '%?' as \"a:b\" from t where id in :ids order by v limit 5;"
    if db.kind == "postgresql":
        query = query.replace(":n", ":n as plus")
    rows = server.read(Sql(db.url, query, params={"n": 1, "ids": [0]}))
    assert [*rows.schema()] == [*rows.collect()[0]]


@on_every_database
def test_empty_result_has_a_header_and_columns(server, db, tmp_path):
    db.fill("text", ["a"])
    rows = server.read(Sql(db.url, "select * from t where id < 0", split_by="id"))
    (path,) = rows.save(tmp_path / "out", "csv")
    assert path.read_text().splitlines() == ["id,v"]
    assert [*rows.to_pandas().columns] == ["id", "v"]
    assert rows.to_arrow(["a", "b"]).schema == pa.schema({"a": pa.int64(), "b": pa.string()})
    assert rows.to_arrow(["a"]).column_names == ["a"]


@on_sqlite
@pytest.mark.parametrize("options", [{}, {"single_file": True}, {"partition_by": "id"}], ids=str)
def test_null_column_is_typed_in_every_file(server, db, tmp_path, options):
    db.fill("real", [None] * 20)
    rows = server.read(Sql(db.url, "select * from t", split_by="id"))
    for name, result in ("direct", rows), ("handle", rows.start()):
        paths = result.save(tmp_path / f"{name}.parquet", "parquet", **options)
        assert read_saved_schema(paths)["v"] == pa.float64()
        assert sum(parquet.read_metadata(path).num_rows for path in paths) == 20


@on_sqlite
def test_types_follow_the_steps(server, db):
    db.fill("real", [None])
    rows = server.read(Sql(db.url, "select * from t where id < 0"))
    assert rows.aggregate("id", most=("v", reducers.max)).schema() == {"id": int, "most": float}
    assert rows.select("v").to_arrow(["w"]).schema == pa.schema({"w": pa.float64()})
    assert rows.map(dict).schema() is None


@on_sqlite
def test_values_outrank_the_declared_type(server, db, tmp_path):
    db.fill("real", [None] * 19 + [2.0])

    def truncate(row):
        row["v"] = row["v"] and int(row["v"])
        return True

    rows = server.read(Sql(db.url, "select * from t", split_by="id")).filter(truncate)
    assert rows.to_arrow()["v"].type == pa.int64()
    assert read_saved_schema(rows.save(tmp_path / "out", "parquet"))["v"] == pa.int64()


@on_sqlite
@pytest.mark.parametrize("format", ["csv", "parquet"])
@pytest.mark.parametrize("options", [{}, {"partition_by": "id"}], ids=str)
def test_nights_without_rows_or_values_can_be_appended(server, db, tmp_path, format, options):
    db.fill("int", [None, "text", None])
    for night in (-1, 0, -1, 1, 2, -1):
        rows = server.read(Sql(db.url, "select * from t where id = :id", params={"id": night}))
        rows.save(tmp_path / "out", format, mode="append", **options)
    if format == "parquet":
        files = (tmp_path / "out").rglob("*.parquet")
        values = [
            row["v"] for path in files for row in parquet.ParquetFile(path).read().to_pylist()
        ]
        assert sorted(values, key=str) == [None, None, "text"]


@on_sqlite
def test_union_in_sqlite_has_no_types(server, db):
    db.fill("int", [1])
    query = "select v from t union all select 'a'"
    assert server.read(Sql(db.url, query)).schema() == {"v": None}


@on_every_driver
def test_query_that_cannot_be_described_has_no_schema(server, db):
    db.fill("int", [1])
    for query in "select id, v as id from t", "select * from missing", "delete from t":
        assert server.read(Sql(db.url, query)).schema() is None
    assert db.run("select count(*) from t") == [(1,)]


@on("sqlite", "mariadb", "mysql")
def test_statement_other_than_select_is_still_read(server, db):
    query = "pragma user_version" if db.kind == "sqlite" else "show tables where true"
    db.fill("int", [1])
    rows = server.read(Sql(db.url, query))
    (row,) = rows.collect()
    assert [*(rows.schema() or row)] == [*row]
    assert rows.to_arrow().to_pylist() == [row]


def test_schema_does_not_create_a_sqlite_file(server, tmp_path):
    assert server.read(Sql(f"sqlite:///{tmp_path / 'typo.db'}", "select 1")).schema() is None
    assert not (tmp_path / "typo.db").exists()


@on_every_driver
@pytest.mark.parametrize(
    "query",
    [
        "select {} as v",
        "select * from (select max({}) as v from t) a",
        "select 1 as v union select {}",
    ],
)
def test_schema_does_not_run_the_query(server, db, query):
    db.fill("int", [1])
    failure = "abs(-9223372036854775808)"
    if db.kind == "postgresql":
        failure = "fail()"
        db.run("create function fail() returns int language plpgsql as 'begin raise ''ran''; end'")
    elif db.kind == "mysql":
        failure = "fail()"
        db.run(
            "create function fail() returns int no sql begin signal sqlstate '45000'; return 1; end"
        )
    assert [*server.read(Sql(db.url, query.format(failure))).schema()] == ["v"]


@on_mysql_family
def test_procedure_is_not_called_for_its_columns(server, db):
    db.run("create procedure p() select 1 as v, null as w")
    rows = server.read(Sql(db.url, "call p()"))
    assert rows.schema() is None
    assert rows.to_arrow().to_pylist() == [{"v": 1, "w": None}]


@on("psycopg", "mariadb", "mysql")
def test_schema_stops_waiting_for_a_lock(server, db, monkeypatch):
    db.fill("int", [1])
    monkeypatch.setattr(reading, "DESCRIPTION_WAIT_S", 1)
    with db.engine.begin() as holder:
        holder.exec_driver_sql("lock table t write" if db.kind == "mysql" else "lock table t")
        # MySQL and MariaDB can prepare a query despite this lock.
        assert server.read(Sql(db.url, "select v from t")).schema() in (None, {"v": int})


@on_sqlite
def test_results_with_values_need_no_description(server, db, tmp_path, monkeypatch):
    db.fill("int", [1, None])
    monkeypatch.setattr(Query, "describe", lambda _: pytest.fail("the query was described"))
    rows = server.read(Sql(db.url, "select * from t"))
    joined = rows.join(rows, "id", merge=True).sample(1.0).sort("id").select("id", "v")
    for pipeline in rows, joined:
        pipeline.explain()
        assert pipeline.count() == len(pipeline.collect()) == len(pipeline.to_pandas()) == 2
        for format in "csv", "parquet":
            pipeline.save(tmp_path / format, format, mode="overwrite")


@on_postgres
def test_summaries_have_zones_and_scales(server, db):
    db.run("create table t (a timestamptz, b numeric(8, 2), c numeric, d uuid, e json, f inet)")
    step = server.read(Sql(db.url, "select * from t"))._step
    assert summarize_schema(find_schema(step, with_queries=True)) == {
        "a": Summary(frozenset(["datetime with a time zone"])),
        "b": Summary(frozenset(["Decimal"]), scale=2),
        "c": Summary(frozenset(["Decimal"]), scale=30),
        "d": Summary(frozenset(["UUID"])),
        "e": Summary(frozenset(["JSON"])),
        "f": Summary(),
    }
