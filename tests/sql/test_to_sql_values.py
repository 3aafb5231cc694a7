"""``to_sql`` stores each value unchanged, or rejects it."""

import enum
import json
import math
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import numpy as np
import pandas as pd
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

from map_reduce import Options
from map_reduce.errors import MapReduceWarning, OutputError
from map_reduce.sql import load
from map_reduce.sql.values import UnfitValue, to_plain

MOMENT = datetime(2024, 2, 29, 1, 2, 3, 456789)
AWARE = MOMENT.replace(tzinfo=timezone(timedelta(hours=2)))
EXACT = Decimal("123456789012345678901234567890.0123456789")
ID = UUID(int=2**100)
STRINGS = ["", "a\tb\nc\r\n", "\\", "\\N", "\\.", "NULL", "'\"; --", "%s %(a)s :a ?", "é😀 ", "007"]


class Color(str, enum.Enum):
    RED = "red"


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(load, "BATCH_ROWS", 2)


@pytest.fixture
def round_trip(server, db):
    def store(values, definition=None):
        db.run("drop table if exists t")
        if definition:
            db.run(f"create table t (id int, v {definition})")
        server.read([{"id": n, "v": v} for n, v in enumerate(values)]).to_sql(db.url, "t")
        stored = [value for (value,) in db.run("select v from t order by id")]
        return [bytes(value) if type(value) is memoryview else value for value in stored]

    return store


@on_every_driver
@pytest.mark.parametrize(
    "values",
    [
        STRINGS,
        [0, -(2**63), 2**63 - 1, None],
        [0.1, 1e-300, -1.7976931348623157e308],
        [True, False],
        [b"", bytes(range(256))],
        [None, None, 1, 2, 2.5],
        [None, None, "late"],
    ],
    ids=["str", "int", "float", "bool", "bytes", "late float", "late str"],
)
def test_basic_values_are_unchanged_in_new_table(round_trip, values):
    assert round_trip(values) == values


@on_servers
@pytest.mark.parametrize(
    "values",
    [
        [1, 2, Decimal("1E+3"), EXACT],
        [1, 2, 2**80],
        [MOMENT, datetime(1000, 1, 1)],
        [MOMENT.date()],
        [timedelta(days=2, microseconds=1), timedelta(seconds=1.5)],
    ],
    ids=["Decimal", "huge int", "datetime", "date", "timedelta"],
)
def test_server_types_are_unchanged_in_new_table(round_trip, values):
    assert round_trip(values) == values


@on_servers
def test_batch_that_exceeds_the_packet_limit_is_stored(round_trip):
    values = [np.random.default_rng(seed).bytes(1_500_000) for seed in range(2)]
    assert round_trip(values) == values


@on_sqlite
@pytest.mark.parametrize("value", [ID, MOMENT, AWARE, date(2024, 1, 2), time(1, 2)])
def test_sqlite_stores_other_types_as_strings(round_trip, value):
    assert round_trip([value]) == [str(value)]


@on_every_driver
def test_dicts_and_lists_are_stored_as_json(round_trip, db):
    values = [{"a": [1, None, 'x\n"\\']}, [1, {"b": 2.5}], {}]
    stored = round_trip(values)
    assert (stored if db.kind == "postgresql" else [*map(json.loads, stored)]) == values


@on_postgres
def test_postgres_interval_keeps_its_days(round_trip, db):
    # The texts are compared, because pg8000 applies a negative time's sign only to its hours.
    round_trip([timedelta(days=1), timedelta(days=-1, seconds=3, microseconds=5)])
    assert db.run("select v::text from t order by id") == [("1 day",), ("-23:59:56.999995",)]


@on_postgres
def test_postgres_types_are_unchanged(round_trip, db):
    for values in [AWARE], [ID], [time(1, 2, 3, 4)], [math.inf, -math.inf], [timedelta(hours=-1)]:
        assert round_trip(values) == values
    assert round_trip([[*STRINGS, None, "{,}"], []], "text[]") == [[*STRINGS, None, "{,}"], []]
    assert round_trip([np.eye(2, dtype=int)], "int[][]") == [[[1, 0], [0, 1]]]
    assert round_trip(['{"a": 1}', 5, True], "jsonb") == [{"a": 1}, 5, True]
    db.run("create type color as enum ('red')", "create domain cents as numeric(5, 2)")
    assert round_trip([Color.RED, "red"], "color") == ["red", "red"]
    with pytest.raises(OutputError, match="2 decimal places"):
        round_trip([0.125], "cents")


@on_every_database
def test_missing_values_become_null(round_trip):
    missing = [None, math.nan, pd.NA, pd.NaT, np.float32("nan"), Decimal("NaN"), np.ma.masked]
    assert round_trip([*missing, "a"]) == [None] * len(missing) + ["a"]


@on_every_database
def test_equal_values_of_other_types_are_accepted(round_trip):
    assert round_trip(["12", 12.0, Decimal("12.00"), np.int8(12)], "int") == [12] * 4
    assert round_trip(["0.5", 0.5, Decimal("0.500")], "decimal(3, 2)") == [0.5] * 3
    assert round_trip([1, Decimal("0.10"), ID], "text") == ["1", "0.10", str(ID)]
    assert [*map(str, round_trip(["2024-02-29", date(2024, 2, 29)], "date"))] == ["2024-02-29"] * 2


@on_every_database
@pytest.mark.parametrize(
    "values",
    [[1, 2, "3"], [2**53 + 1, 1, 0.5], [True, True, 2], [MOMENT, MOMENT, MOMENT.date()]],
    ids=["str", "float", "bool", "date"],
)
def test_types_that_cannot_be_merged_create_no_table(round_trip, db, values):
    with pytest.raises(OutputError, match="'v' has values of the types"):
        round_trip(values)
    assert db.contents() == []


@on_every_database
@pytest.mark.parametrize(
    ("definition", "value", "message"),
    [
        ("int", 1.5, "not a whole number"),
        ("int", "1.5", "not a whole number"),
        ("int", "many", "not a valid int"),
        ("bigint", 2**63, "not between"),
        ("double precision", 2**53 + 1, "more digits than a float"),
        ("decimal(40, 2)", EXACT, "more digits than SQLite|2 decimal places"),
        ("text", b"a", "of type bytes"),
        ("text", {1}, "of type set"),
        ("json", "{", "not a valid JSON|json_valid|CONSTRAINT"),
    ],
)
def test_value_that_would_change_is_rejected(round_trip, definition, value, message):
    with pytest.raises(OutputError, match=message):
        round_trip([None, value], definition)


@on("psycopg", "mariadb", "mysql")
@pytest.mark.parametrize(
    ("definition", "value", "message"),
    [
        ("varchar(2)", "ab ", "longer than 2"),
        ("smallint", 2**15, "not between -32768 and 32767"),
        ("decimal(3, 2)", 10, "more than 1 digits"),
        ("date", MOMENT, "has a time"),
        ("timestamp(3)", MOMENT, "3 decimal places"),
        ("timestamp(6)", AWARE, "has a time zone"),
        ("timestamp(6)", "2024-01-01T00:00:00Z", "has a time zone"),
    ],
)
def test_value_that_a_server_would_truncate_is_rejected(round_trip, definition, value, message):
    with pytest.raises(OutputError, match=f"column 'v' of the table 't' cannot store .*{message}"):
        round_trip([None, value], definition)


@on_every_database
def test_nul_in_text_is_stored_or_rejected(round_trip, db):
    if db.kind == "postgresql":
        with pytest.raises(OutputError, match="contains NUL"):
            round_trip(["a\0b"])
    else:
        assert round_trip(["a\0b"]) == ["a\0b"]


@on_mysql_family
def test_mysql_types_are_checked(db, round_trip):
    assert round_trip([2**64 - 1], "bigint unsigned") == [2**64 - 1]
    assert round_trip([Color.RED], "enum('red', 'blue')") == ["red"]
    assert round_trip([timedelta(hours=-30.5)], "time") == [timedelta(hours=-30.5)]
    assert round_trip([ID]) == [str(ID)]
    if db.name == "mariadb":
        assert round_trip([ID], "uuid") == [str(ID)]
    for value, message in (AWARE, "has a time zone"), (math.inf, "infinite"):
        with pytest.raises(OutputError, match=message):
            round_trip([value])


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (np.int64(3), 3),
        (np.float32(0.1), 0.1),
        (np.float64(0.1), 0.1),
        (np.bool_(True), True),
        (np.str_("a"), "a"),
        (np.datetime64(MOMENT, "ns"), MOMENT),
        (np.datetime64("2024-02-29"), MOMENT.date()),
        (np.datetime64("NaT", "ns"), None),
        (np.timedelta64(2000, "ns"), timedelta(microseconds=2)),
        (pd.Timestamp(AWARE), AWARE),
        (pd.Timedelta(seconds=-1), timedelta(seconds=-1)),
        (memoryview(b"a"), b"a"),
        (Color.RED, "red"),
        ((1, 2), [1, 2]),
    ],
    ids=lambda value: type(value).__name__,
)
def test_library_value_becomes_plain_value(value, expected):
    assert repr(to_plain(value)) == repr(expected)


@pytest.mark.parametrize("value", [pd.Timestamp(1), pd.Timedelta(1), np.datetime64(1, "ns")])
def test_nanoseconds_are_rejected(value):
    with pytest.raises(UnfitValue, match="nanoseconds"):
        to_plain(value)


@on_sqlite
def test_sqlite_column_of_only_none_keeps_the_types_of_later_values(server, round_trip, db):
    assert round_trip([None]) == [None]
    server.read([{"id": 1, "v": 7}, {"id": 2, "v": "007"}]).to_sql(db.url, "t")
    assert db.run("select v from t order by id") == [(None,), (7,), ("007",)]


@on_servers
def test_column_of_only_none_creates_no_table(round_trip, db):
    with pytest.raises(OutputError, match="type of 'v' is unknown: all values are None"):
        round_trip([None])
    assert db.contents() == []


@on_sqlite
def test_sqlite_stores_decimals_as_numbers(round_trip, db):
    values = [Decimal("9.50"), Decimal("100.00"), Decimal("0.1"), 2**63 - 1, 2**80]
    assert round_trip(values) == [9.5, 100, 0.1, 2**63 - 1, 2**80]
    assert db.run("select id from t where v < 50") == [(0,), (2,)]


@on_sqlite
@pytest.mark.parametrize("value", [EXACT, 2**80 + 1, 10**30, 10**400, Decimal("1e-400")], ids=type)
def test_number_that_sqlite_would_round_creates_no_table(round_trip, db, value):
    with pytest.raises(OutputError, match=r"column 'v' .* more digits than SQLite.* str\(\)"):
        round_trip([1, value])
    assert db.contents() == []


@on_mysql_family
def test_long_decimals_fit_a_new_column_or_create_no_table(round_trip, db):
    for values in [10**65 - 1], [Decimal("1." + "0" * 50), Decimal("1e34")]:
        assert round_trip(values) == values
    for values in [10**65], [Decimal("1e-39")], [Decimal("1e40"), 1, Decimal("1e-30")]:
        with pytest.raises(OutputError, match=r"column 'v' needs .* Round the values"):
            round_trip(values)
        assert db.contents() == []


@on_mysql_family
@pytest.mark.parametrize(
    ("definition", "good", "bad", "message"),
    [
        ("timestamp(6) not null", MOMENT, None, "is NOT NULL"),
        ("double(8, 2)", 19.25, 19.999, "2 decimal places"),
        ("year", 2026, 26, "without a century"),
        ("binary(2)", b"ab", b"a", "exactly 2"),
    ],
)
def test_value_that_mysql_would_replace_is_rejected(round_trip, definition, good, bad, message):
    assert round_trip([good], definition) == [good]
    with pytest.raises(OutputError, match=message):
        round_trip([good, bad], definition)


@on_postgres
@pytest.mark.parametrize(
    ("definition", "good", "bad"),
    [
        ("money", "$1.25", 0.125),
        ("interval day", timedelta(2), timedelta(1.5)),
        ("interval hour to minute", timedelta(minutes=2), timedelta(seconds=61)),
    ],
)
def test_value_that_postgres_would_round_is_rejected(round_trip, definition, good, bad):
    assert round_trip([good], definition) == [good]
    with pytest.raises(OutputError, match="Round it"):
        round_trip([good, bad], definition)


def check_that_only_the_bad_value_is_skipped(server, db, definition, good, bad):
    if definition:
        db.run(f"create table t (id int, v {definition})")
    rows = [{"id": number, "v": bad if number == 3 else good} for number in range(5)]
    pipeline = server.read(rows, options=Options(on_bad_record="skip"))
    with pytest.warns(MapReduceWarning, match="1 bad record"):
        assert pipeline.to_sql(db.url, "t") == 4
    assert db.run("select id from t order by id") == [(0,), (1,), (2,), (4,)]
    assert db.contents() == ["t"]


@on_postgres
@pytest.mark.parametrize(
    ("definition", "good", "bad"),
    [
        ("jsonb", {"a": "b"}, {"a": "\0"}),
        (None, {"a": "b"}, {"a": "\0"}),
        ("inet", "10.0.0.1", "10.0.0.256"),
        ("real", 0.5, 1e300),
        ("tsquery", "a & b", "a & & b"),
    ],
)
def test_value_that_only_postgres_rejects_is_skipped(server, db, definition, good, bad):
    check_that_only_the_bad_value_is_skipped(server, db, definition, good, bad)


@on_mysql_family
@pytest.mark.parametrize(
    ("definition", "good", "bad"),
    [
        ("tinytext", "a", "😀" * 100),
        ("varchar(9) character set latin1", "é", "😀"),
        ("timestamp(6) null", MOMENT, datetime(1900, 1, 1)),
        ("json", "{}", "{"),
        ("set('a', 'b')", "a,b", "c"),
        (None, timedelta(1), timedelta(100)),
    ],
)
def test_value_that_only_mysql_rejects_is_skipped(server, db, definition, good, bad):
    check_that_only_the_bad_value_is_skipped(server, db, definition, good, bad)


@on_postgres
def test_omitted_value_is_not_tried_as_null(server, db):
    db.run("create domain code as int not null", "create table t (id int, v code default 7)")
    rows = server.read([{"id": 0, "v": 1}, {"id": 1}], options=Options(on_bad_record="skip"))
    assert rows.to_sql(db.url, "t") == 2
    assert db.run("select * from t order by id") == [(0, 1), (1, 7)]
