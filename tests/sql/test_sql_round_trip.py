"""What ``Sql`` reads loads back unchanged, as the server itself compares it."""

import math
import pickle
import random
import struct
from datetime import date, timedelta

import numpy as np
import pytest
from databases import on, on_every_database, on_mysql_family, on_postgres, on_sqlite

from map_reduce import Sql
from map_reduce.errors import InputError, MapReduceWarning, OutputError
from map_reduce.fingerprints.items import ItemDigester

FLOATS = "0.1|-0|NaN|Infinity|-Infinity"
LATE = "infinity|-infinity|0044-03-15 BC|12000-01-01|9999-12-31|0001-01-01"

POSTGRES = {
    "bool": "t|f",
    "int2": "-32768",
    "int4": "2147483647",
    "int8": "-9223372036854775808",
    "oid": "4294967295",
    "float4": f"{FLOATS}|1234567.9|3.4028235e38|1e-45",
    "float8": f"{FLOATS}|0.30000000000000004|5e-324",
    "numeric": f"{FLOATS}|1.500|1e-40|123456789012345678901234567890.123456789",
    "numeric(5, 2)": "999.99|NaN",
    "money": "-1234.56",
    "text": 'NULL||[a]|é😀\t\\"{,}',
    "varchar(3)": "a ",
    "char(3)": "a",
    '"char"': "a",
    "name": "a",
    "bytea": r"\x|\x00ff5c",
    "date": LATE,
    "timestamp": f"{LATE}|2024-02-29 01:02:03.4|9999-12-31 23:59:59.999999",
    "timestamptz": f"{LATE}|2024-10-27 02:30:00.000001+02",
    "time": "00:00|24:00|23:59:59.999999",
    "timetz": "24:00+02|01:02:03.4-05:30",
    "interval": "1 mon|-1 year 2 days|3 days|-01:30|-0.000001 s|-2 days -0.5 s|2000000000 days"
    "|99999999 days 0.000001 s|0",
    "uuid": "00000010-0000-0000-0000-000000000001",
    "jsonb": '"123"|"a"|""|"null"|1|true|0.1|[]|{"a": null, "b": [0.1, "é"]}|1e400|1e-400'
    '|{"a": 0.12345678901234567890123}|12345678901234567890123.5',
    "json": '"123"|{"a": [0.12345678901234567890123, null]}',
    "jsonpath": "$.a[*]",
    "xml": "<a>b</a>",
    "inet": "10.0.0.1|10.0.0.1/8|10.0.0.0/8|::1|::ffff:1.2.3.4/100",
    "cidr": "10.0.0.0/8",
    "macaddr": "08:00:2b:01:02:03",
    "macaddr8": "08:00:2b:01:02:03:04:05",
    "bit(3)": "010",
    "varbit": "|0010",
    "tsvector": "a:1 b:2",
    "tsquery": "a & !b",
    "pg_lsn": "16/B374D848",
    "point": "(0.1,-2e-30)",
    "line": "{1,2,3}",
    "lseg": "[(0,0),(1,1)]",
    "box": "(1,1),(0,0)",
    "path": "[(0,0),(1,1)]|((0,0),(1,1))",
    "polygon": "((0,0),(1,1),(1,0))",
    "circle": "<(0,0),1>",
    "int4range": "empty|[1,5)|(,)",
    "int8range": "[0,)",
    "numrange": "(0.10,1e30]",
    "daterange": "[2024-01-01,infinity)|[2024-01-01,2024-02-01)",
    "tsrange": "[-infinity,2024-01-01]|(2024-01-01 01:02:03.4,)",
    "tstzrange": "[2024-01-01,infinity)|[2024-01-01 00:00+02,2025-01-01]",
    "int4multirange": "{}|{[1,2),[5,)}",
    "tstzmultirange": "{[2024-01-01,2025-01-01)}|{[2024-01-01,infinity)}",
    "hstore": r'|a=>NULL, "b \""=>"\\"',
    "mood": "sad",
    "pair": '(1,"a b")|(,)',
    "cents": "1.25|NaN",
    "int[]": "{}|{{1,NULL},{3,4}}|[0:1]={1,2}",
    "float8[]": "{{NaN,1},{NULL,2}}|[0:0]={NaN}",
    "jsonb[]": '[0:0]={1}|{"[1]","[2]"}',
}
"""Each type, with its values between bars. Each value is also tested in an array."""

MYSQL = {
    "tinyint": "-128|127",
    "smallint unsigned": "65535",
    "mediumint": "-8388608",
    "int(5) zerofill": "7",
    "bigint": "-9223372036854775808",
    "bigint unsigned": "18446744073709551615",
    "bool": "2",
    "decimal(65, 30)": "-12345678901234567890123456789012345.123456789012345678901234567890",
    "float": "1.5|0.1|1234567|151.20929|1.0000001|3.402823466e38|1e-45",
    "float(12, 2)": "1234567.12|0.1",
    "double": "0.30000000000000004e0|1.7976931348623157e308|5e-324",
    "double(8, 2)": "19.99",
    "bit(1)": "0|1",
    "bit(64)": "18446744073709551615|49",
    "date": "'0000-00-00'|'2024-00-00'|'0001-01-01'|'9999-12-31'",
    "datetime": "'0000-00-00'|'2024-02-29'",
    "datetime(6)": "'2024-02-00 01:02:03.5'|'9999-12-31 23:59:59.999999'",
    "timestamp(3) null": "'0000-00-00'|'2024-02-29 01:02:03.004'",
    "time(6)": "'-838:59:59'|'838:59:59'|'-00:00:00.000001'|'24:00:00'|0",
    "year": "0|1901|2155",
    "char(3)": "'a'|''",
    "varchar(9) charset utf8mb4": "'é😀 '",
    "text charset latin1": "'é'",
    "binary(3)": "x'00ff'",
    "varbinary(3)": "x''|x'5c27'",
    "longblob": "x'00ff'",
    "enum('2', '1', '')": "'1'|''",
    "set('a', 'b', '1')": "''|'a,b'|'1'",
    "json": """'null'|'"123"'|'0.1'|'{"a": [18446744073709551615, null]}'""",
    "geometry": "st_geomfromtext('linestring(0 0, 0.1 1)')",
    "point": "st_geomfromtext('point(1 2)', 4326)",
}

ONLY_IN = {
    "mariadb": {"uuid": "uuid()", "inet6": "'::1'", "inet4": "'10.0.0.1'"},
    "mysql": {"vector(2)": "string_to_vector('[0.1, 2]')"},
}

SQLITE = {
    "integer": "-9223372036854775808",
    "real": "0.30000000000000004|9e999|5e-324",
    "numeric": "1|0.1|'a'|x'00'|-9e999|1e30",
    "text": "'007'|''",
    "blob": "x''|x'00ff'",
    "": "1|1.0|'1'|x'31'",
    "boolean": "0|1",
    "date": "'2024-02-29'|2460000.5",
    "datetime": "'2024-02-29T01:02:03Z'|1700000000",
    "json": """'null'|'"123"'|'{"a":0.12345678901234567890123}'|1|0.1""",
}


def read(db, query):
    source = Sql(db.url, query)
    return [*source._read(*source._parts)]


def fill(db, columns, *settings):
    """Create the equal tables ``t`` and ``saved``, and the empty ``copy``, from SQL literals."""
    fields = ", ".join(f"c{number} {kind}" for number, (kind, _) in enumerate(columns))
    lists = [values for _, values in columns]
    rows = ", ".join(
        f"({row}, {', '.join(one[row] if row < len(one) else 'null' for one in lists)})"
        for row in range(1 + max(map(len, lists)))
    )
    db.run(
        *settings,
        *(f"create table {name} (id int primary key, {fields})" for name in ("t", "saved", "copy")),
        f"insert into t values {rows}",
        "insert into saved select * from t",
    )


def check_round_trip(server, db, columns, differs):
    """Copy the rows of ``t``, and write them back. ``differs`` compares two values in SQL."""
    rows = server.read(Sql(db.url, "select * from t"))
    rows.to_sql(db.url, "copy")
    rows.to_sql(db.url, "t", key="id")
    tests = ", ".join(differs.format(f"a.c{n}", f"b.c{n}") for n in range(len(columns)))
    for table in "copy", "t":
        found = db.run(f"select a.id, {tests} from saved a left join {table} b on a.id = b.id")
        changed = [
            (kind, values[row : row + 1])
            for row, *flags in found
            for (kind, values), is_changed in zip(columns, flags, strict=True)
            if is_changed
        ]
        assert changed == []


@on_postgres
def test_every_type_of_postgres_loads_back_unchanged(server, db):
    db.run(
        "create extension hstore",
        "create type mood as enum ('sad')",
        "create type pair as (a int, b text)",
        "create domain cents as numeric(5, 2)",
    )
    columns = []
    for kind, values in POSTGRES.items():
        literals = [f"cast('{value}' as {kind})" for value in values.split("|")]
        columns.append((kind, literals))
        if not kind.endswith("[]"):
            columns.append((f"{kind}[]", [f"array[{one}, null]" for one in literals]))
    fill(db, columns)
    check_round_trip(server, db, columns, "cast({} as text) is distinct from cast({} as text)")


@on_mysql_family
def test_every_type_of_mysql_loads_back_unchanged(server, db):
    columns = [(kind, values.split("|")) for kind, values in (MYSQL | ONLY_IN[db.name]).items()]
    fill(db, columns, "set sql_mode = ''")
    # MySQL's default mode rejects zero dates.
    db.url += "&sql_mode=STRICT_ALL_TABLES"
    # Only a query with a FLOAT has binary rows.
    others = ", ".join(f"c{n}" for n, (kind, _) in enumerate(columns) if "float" not in kind)
    binary = read(db, f"select {others}, cast(1 as float) as one from t order by id")
    assert repr(binary) == repr(read(db, f"select {others}, 1e0 as one from t order by id"))
    check_round_trip(server, db, columns, "not ({0} <=> {1} and binary {0} <=> binary {1})")


@on_sqlite
def test_every_type_of_sqlite_loads_back_unchanged(server, db):
    columns = [(kind, values.split("|")) for kind, values in SQLITE.items()]
    fill(db, columns)
    check_round_trip(server, db, columns, "{0} is not {1} or typeof({0}) <> typeof({1})")


@on_mysql_family
@pytest.mark.parametrize("split_by", [None, "v"])
def test_random_floats_keep_all_bits(server, db, split_by):
    numbers = struct.unpack("500f", random.Random(0).randbytes(2000))
    numbers = sorted(filter(math.isfinite, numbers))
    db.fill("float", numbers)
    rows = server.read(Sql(db.url, "select v from t order by v desc", split_by=split_by)).collect()
    found = [float(np.float32(row["v"])) for row in rows]
    assert (sorted(found) if split_by else found[::-1]) == numbers


@on_mysql_family
def test_float_is_short_or_an_error_if_the_query_cannot_be_prepared(db):
    db.fill("float", [0.1, 1.5, 1234567])
    assert read(db, "select v from t") == [{"v": 0.1}, {"v": 1.5}, {"v": 1234567}]
    db.run("set global max_prepared_stmt_count = 0")
    try:
        assert read(db, "select id from t where id = 1") == [{"id": 1}]
        with pytest.raises(InputError, match=r"'v' is a FLOAT.* cast\(v as double\)"):
            read(db, "select v from t")
    finally:
        db.run("set global max_prepared_stmt_count = default")


@on_postgres
def test_only_values_that_python_cannot_hold_have_other_types(db):
    for expression, expected in [
        ("interval '3 days'", timedelta(3)),
        ("interval '1 month'", "1 mon"),
        ("date '9999-12-31'", date.max),
        ("date 'infinity'", "infinity"),
        ("jsonb '[0.1, 1.50, 0.0, 2, null]'", [0.1, 1.5, 0.0, 2, None]),
        ("jsonb '0.10000000000000000001'", 0.1),
        ("""jsonb '"a"'""", "a"),
        ("cast(null as jsonb)", None),
    ]:
        [row] = pickle.loads(pickle.dumps(read(db, f"select {expression} as v")))
        assert repr(row["v"]) == repr(expected)


@on("psycopg")
def test_floats_are_exact_even_if_the_session_would_round_them(db):
    db.url += "?options=-c%20extra_float_digits%3D0"
    assert read(db, "select 0.1::float8 + 0.2::float8 as v") == [{"v": 0.1 + 0.2}]


@on_sqlite
def test_empty_query_with_a_column_of_unknown_type_creates_no_table(server, db, tmp_path):
    rows = server.read(Sql(f"sqlite:///{tmp_path / 'e.db'}", "select 1 + null as v where 0"))
    (tmp_path / "e.db").touch()
    with pytest.warns(MapReduceWarning, match="was not created"):
        assert rows.to_sql(db.url, "t") == 0
    assert db.contents() == []


@on_postgres
@pytest.mark.parametrize("value", ["jsonb 'null'", "array[json 'null']", "array[[jsonb '1']]"])
def test_ambiguous_json_is_an_error_whose_cast_works(server, db, value):
    db.run(f"create table t as select {value} as v", "create table copy (like t)")
    with pytest.raises(InputError, match=r"column 'v' is a .*select v::text"):
        read(db, "select v from t")
    server.read(Sql(db.url, "select v::text from t")).to_sql(db.url, "copy")
    assert db.run("select v::text from copy") == db.run("select v::text from t")


@on("psycopg")
def test_marked_values_pass_through_steps_and_into_other_tables(server, db, tmp_path):
    db.run("""create table t as select 'NaN'::float8 f, 'NaN'::numeric d, jsonb '"12"' j""")
    rows = server.read(Sql(db.url, "select * from t"))
    rows.sort(key=lambda row: row["j"]).to_sql(db.url, "new")
    assert db.run("select f::text, d::text, j from new") == [("NaN", "NaN", "12")]
    assert rows.map(lambda row: row["j"]).concat(server.read(["12"])).distinct().collect() == ["12"]
    assert rows.select("f", "j").to_arrow().to_pylist()[0]["j"] == "12"
    rows.save(str(tmp_path / "rows.jsonl"))
    rows.select("f", "j").save(str(tmp_path / "rows.parquet"))
    url = f"sqlite:///{tmp_path / 'other.db'}"
    rows.to_sql(url, "t")
    assert server.read(Sql(url, "select * from t")).collect() == [{"f": None, "d": None, "j": "12"}]


@on("psycopg")
def test_type_that_sqlalchemy_does_not_know_takes_lists_without_a_warning(server, db, recwarn):
    db.run("create table t (v path)")
    server.read([{"v": [0, 0.5]}, {"v": np.array([1, 2], "f4")}]).to_sql(db.url, "t")
    assert db.run("select v::text from t") == [("[(0,0.5)]",), ("[(1,2)]",)]
    assert not recwarn.list


@on_every_database
def test_generated_column_is_computed_when_rows_are_written_back(server, db):
    db.run(
        "create table t (id int primary key, v int, twice int generated always as (2 * v) stored)",
        "insert into t (id, v) values (1, 1)",
    )
    rows = server.read(Sql(db.url, "select * from t"))
    rows.assign(v=lambda row: 5).to_sql(db.url, "t", key="id")
    rows.assign(id=lambda row: 2).to_sql(db.url, "t")
    assert db.run("select * from t order by id") == [(1, 5, 10), (2, 5, 10)]
    with pytest.raises(OutputError, match="is unchanged"):
        rows.select("twice").to_sql(db.url, "t")


MARKED = """select jsonb '"de"' as land, cast('NaN' as float8) as x, jsonb_build_object(
    'third', n / 3.0) as data from generate_series(1, 3) as n"""


@on("psycopg")
def test_marked_values_work_like_plain_ones(server, db, tmp_path):
    rows = server.read(Sql(db.url, MARKED))
    assert [*rows.to_pandas()["data"]] == [{"third": n / 3} for n in (1, 2, 3)]
    [path] = rows.save(tmp_path / "out.parquet", partition_by="land")
    assert path.parent.name == "land=de"


@on("psycopg")
def test_marked_values_have_the_cache_keys_of_plain_ones(db):
    marked = read(db, MARKED)[0]
    plain = {"land": "de", "x": float("nan"), "data": {"third": 1 / 3}}
    assert type(marked["data"]["third"]) is not float
    digest = ItemDigester(with_code=True).digest
    assert digest([marked]) == digest([plain])
