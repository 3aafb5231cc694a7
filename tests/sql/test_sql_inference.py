"""The column types of new tables, and the descriptions of existing columns, without a server."""

import random
from datetime import datetime, time, timedelta, timezone
from decimal import Decimal
from functools import reduce
from uuid import UUID

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql, postgresql

from map_reduce.errors import OutputError
from map_reduce.sql.backends import get_backend
from map_reduce.sql.columns import ColumnType
from map_reduce.sql.inference import Summary, summarize

POSTGRESQL, MYSQL, SQLITE = map(get_backend, ("postgresql", "mysql", "sqlite"))

NAIVE = datetime(2026, 1, 2)
AWARE = NAIVE.replace(tzinfo=timezone.utc)


def test_column_gets_a_kind_only_if_it_holds_all_values_unchanged():
    for values, kind in [
        ([None], ""),
        ([-(2**63), 2**63 - 1, None], "int"),
        ([1, 2**63], "Decimal"),
        ([1, -(2**63) - 1], "Decimal"),
        ([1, Decimal("NaN")], "Decimal"),
        ([0.5, 2**53, -(2**53)], "float"),
        ([0.5, 1, 2**53 + 1], None),
        ([0.5, 1, -(2**53) - 1], None),
        ([0.5, Decimal(1)], None),
        ([0.5, 1, "a"], None),
        ([True, 1], None),
        ([{}, []], "JSON"),
        ([NAIVE], "datetime"),
        ([AWARE], "datetime with a time zone"),
        ([AWARE.timetz()], "time with a time zone"),
        ([NAIVE, AWARE], None),
    ]:
        assert summarize(values).common_kind == kind, values


def test_merged_summaries_do_not_depend_on_the_batches():
    values = [None, -7, -2, 3, 9, 0.5, Decimal("1.250"), Decimal("1.5"), Decimal("1e5"), "a"]
    expected = Summary(
        frozenset(["int", "float", "Decimal", "str"]), low=-7, high=9, scale=3, digits=6
    )
    rng = random.Random(0)
    for size in range(1, 11):
        rng.shuffle(values)
        batches = (values[start : start + size] for start in range(0, 10, size))
        assert reduce(Summary.merge, map(summarize, batches)) == expected


def test_new_column_has_the_backends_lossless_type():
    dialects = {POSTGRESQL: postgresql.dialect(), MYSQL: mysql.dialect()}
    for value, *expected in [
        (None, "TEXT", "LONGTEXT"),
        (1, "BIGINT", "BIGINT"),
        (0.5, "DOUBLE PRECISION", "DOUBLE"),
        (b"", "BYTEA", "LONGBLOB"),
        (Decimal("1.25"), "NUMERIC", "NUMERIC(65, 2)"),
        (UUID(int=1), "UUID", "CHAR(36)"),
        (NAIVE, "TIMESTAMP WITHOUT TIME ZONE", "DATETIME(6)"),
        (AWARE, "TIMESTAMP WITH TIME ZONE", "DATETIME"),
        (time(), "TIME WITHOUT TIME ZONE", "TIME(6)"),
        (AWARE.timetz(), "TIME WITH TIME ZONE", "TIME"),
        (timedelta(), "INTERVAL", "TIME(6)"),
        ([], "JSONB", "JSON"),
    ]:
        summary = summarize([value])
        types = [rules.choose_type("v", summary).compile(one) for rules, one in dialects.items()]
        assert types == expected
    with pytest.raises(OutputError, match="'v' has values of the types int and str"):
        SQLITE.choose_type("v", summarize(["a", 1]))


def test_declared_types_are_described_with_their_limits():
    def ints(start, stop):
        return ColumnType("int", ints=range(start, stop))

    for declared, backend, expected in [
        (mysql.TINYINT(), MYSQL, ints(-128, 128)),
        (mysql.TINYINT(unsigned=True), MYSQL, ints(0, 256)),
        (mysql.MEDIUMINT(), MYSQL, ints(-(2**23), 2**23)),
        (sa.SmallInteger(), POSTGRESQL, ints(-(2**15), 2**15)),
        (sa.Integer(), POSTGRESQL, ints(-(2**31), 2**31)),
        (sa.BigInteger(), POSTGRESQL, ints(-(2**63), 2**63)),
        (sa.SmallInteger(), SQLITE, ints(-(2**63), 2**63)),
        (sa.Double(), SQLITE, ColumnType("float")),
        (sa.Numeric(5, 2), SQLITE, ColumnType("affinity")),
        (sa.Numeric(5, 2), MYSQL, ColumnType("Decimal", 5, 2)),
        (sa.Numeric(5), POSTGRESQL, ColumnType("Decimal", 5, 0)),
        (sa.Numeric(), POSTGRESQL, ColumnType("Decimal")),
        (sa.String(3), POSTGRESQL, ColumnType("str", 3)),
        (sa.String(3), SQLITE, ColumnType("str")),
        (mysql.SET("a", "b"), MYSQL, ColumnType("str")),
        (sa.Enum("a", "b"), MYSQL, ColumnType("str", labels=("a", "b"))),
        (postgresql.DOMAIN("d", sa.Boolean()), POSTGRESQL, ColumnType("bool")),
        (sa.ARRAY(sa.Uuid()), POSTGRESQL, ColumnType("array", element=ColumnType("UUID"))),
        (sa.Date(), SQLITE, ColumnType("other")),
        (sa.Date(), MYSQL, ColumnType("date")),
        (mysql.TIMESTAMP(timezone=True), MYSQL, ColumnType("datetime", scale=0)),
        (mysql.TIME(fsp=3), MYSQL, ColumnType("time", scale=3)),
        (sa.DateTime(timezone=True), POSTGRESQL, ColumnType("datetime", scale=6, has_zone=True)),
        (postgresql.TIME(precision=0), POSTGRESQL, ColumnType("time", scale=0)),
        (postgresql.INTERVAL(precision=2), POSTGRESQL, ColumnType("timedelta", scale=2)),
        (mysql.LONGBLOB(), MYSQL, ColumnType("bytes")),
        (postgresql.INET(), POSTGRESQL, ColumnType("other")),
    ]:
        assert backend.describe_type(declared) == expected, (declared, backend)


def test_column_has_default_or_accepts_null_if_the_database_generates_its_values():
    for backend, fields, expected in [
        (POSTGRESQL, {}, (False, True)),
        (POSTGRESQL, {"nullable": True}, (False, False)),
        (POSTGRESQL, {"default": ""}, (True, True)),
        (POSTGRESQL, {"identity": {}}, (True, True)),
        (POSTGRESQL, {"computed": {}}, (True, True)),
        (POSTGRESQL, {"type": sa.types.NullType()}, (True, True)),
        (POSTGRESQL, {"type": postgresql.DOMAIN("d", sa.Text())}, (True, True)),
        (POSTGRESQL, {"primary_key": 1, "autoincrement": True}, (False, True)),
        (MYSQL, {"autoincrement": True}, (False, False)),
        (MYSQL, {}, (False, True)),
        (SQLITE, {}, (False, True)),
        (SQLITE, {"primary_key": 1}, (False, False)),
        (SQLITE, {"primary_key": 1, "type": sa.Text()}, (False, True)),
    ]:
        column = backend.describe_column({"type": sa.Integer(), "nullable": False, **fields})
        assert (column.has_default, column.rejects_null) == expected, (backend, fields)


def test_concurrently_created_column_must_hold_the_values_as_well_as_a_new_one():
    for value, existing, expected in [
        (None, ColumnType("date"), True),
        ("a", ColumnType("other"), True),
        ("a", ColumnType("int"), False),
        (2**53, ColumnType("float"), True),
        (2**53 + 1, ColumnType("float"), False),
        (1, ColumnType("Decimal", 65, 2), True),
        (1, ColumnType("str"), True),
        (0.5, ColumnType("str"), False),
        ({}, ColumnType("str"), True),
        (True, ColumnType("int"), True),
        (Decimal("1.25"), ColumnType("Decimal", 65, 2), True),
        (Decimal("1.25"), ColumnType("Decimal", 65, 1), False),
        (NAIVE, ColumnType("datetime", scale=6), True),
        (NAIVE, ColumnType("datetime", scale=3), False),
        (AWARE, ColumnType("datetime", scale=6), False),
    ]:
        summary = summarize([value])
        created = POSTGRESQL.describe_type(POSTGRESQL.choose_type("v", summary))
        assert existing.can_hold(summary, created) == expected, (value, existing)
