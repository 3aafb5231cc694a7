"""How values are checked and encoded for each database, without a server."""

import math
import random
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest

from map_reduce.sql.backends import get_backend
from map_reduce.sql.columns import ANY_TYPE, ColumnType
from map_reduce.sql.conversion import convert, convert_column
from map_reduce.sql.values import UnfitValue

POSTGRESQL, MYSQL, SQLITE = map(get_backend, ("postgresql", "mysql", "sqlite"))

BYTE = ColumnType("int", ints=range(-128, 128))
DAY = date(2026, 1, 2)
MIDNIGHT = datetime(2026, 1, 2)
AWARE = MIDNIGHT.replace(tzinfo=timezone.utc)
ID = UUID(int=1)

# For each column: the values that it stores unchanged, those that it converts, and those that it
# rejects.
COLUMNS = {
    "bool": (ColumnType("bool"), [True], [(0, False), ("TRUE", True), ("0", False)], [2, 1.0, "y"]),
    "int": (BYTE, [-128, 127], [(2.0, 2), ("3", 3), (True, 1)], [128, -129, 1.5, "x", math.inf]),
    "float": (
        ColumnType("float"),
        [0.1, math.inf],
        [(2**60, 2.0**60), (Decimal("0.1"), 0.1), ("0.10000000000000000001", 0.1)],
        [2**53 + 1, Decimal("0.10000000000000000001"), b"1"],
    ),
    "decimal": (
        ColumnType("Decimal", 4, 2),
        [Decimal("99.99"), Decimal("-1.2500"), Decimal("0e9")],
        [(0.1, Decimal("0.1"))],
        [100, -100, Decimal("1.2510"), Decimal("1.2501"), Decimal("0.001"), math.inf],
    ),
    "rounded float": (ColumnType("float", scale=2), [0.25, 1e20], [(3, 3.0)], [19.999, "0.001"]),
    "money": (ColumnType("money", scale=2), [1, 0.25, "$1,000.50"], [], [0.125, "0.125", DAY]),
    "year": (ColumnType("year"), [0, 2026], [("2026", 2026)], [26, 2026.5]),
    "fixed bytes": (ColumnType("bytes", size=2), [b"ab"], [], [b"a", b"abc"]),
    "days": (ColumnType("timedelta", unit=timedelta(1)), [timedelta(-2)], [], [timedelta(1.5)]),
    "naive datetime": (ColumnType("datetime", scale=6), [MIDNIGHT], [], [AWARE]),
    "other": (ANY_TYPE, [1, "a", DAY], [([], "[]")], []),
    "unlimited decimal": (ColumnType("Decimal"), [Decimal("1e-40")], [], ["x"]),
    "str": (
        ColumnType("str", 3),
        ["abc"],
        [(Decimal("1e2"), "100"), ([1], "[1]")],
        ["abcd", 1000, b"", "\0"],
    ),
    "text": (ColumnType("str"), [], [(DAY, "2026-01-02")], [True]),
    "enum": (ColumnType("str", labels=("a",)), ["a"], [], ["b"]),
    "bytes": (ColumnType("bytes"), [b"\0"], [], ["a"]),
    "date": (
        ColumnType("date"),
        [DAY],
        [(MIDNIGHT, DAY), ("2026-01-02", DAY)],
        [AWARE, MIDNIGHT.replace(microsecond=1), 1],
    ),
    "datetime": (
        ColumnType("datetime", scale=3),
        [MIDNIGHT.replace(microsecond=1000)],
        [(DAY, MIDNIGHT)],
        [AWARE, MIDNIGHT.replace(microsecond=100), time()],
    ),
    "aware datetime": (
        ColumnType("datetime", scale=6, has_zone=True),
        [AWARE.replace(microsecond=1)],
        [("2026-01-02T00:00:00Z", AWARE)],
        ["soon"],
    ),
    "time": (
        ColumnType("time", scale=0),
        [time(1), timedelta(1)],
        [("01:02", time(1, 2))],
        [time(microsecond=100_000), timedelta(microseconds=1), AWARE.timetz(), MIDNIGHT],
    ),
    "interval": (ColumnType("timedelta", scale=0), ["1 day"], [], [1, timedelta(seconds=0.5)]),
    "uuid": (ColumnType("UUID"), [ID], [(str(ID), ID)], ["x", 1]),
    "json": (ColumnType("JSON"), ['{"a":  1}'], [(1, "1")], ["a"]),
    "array": (
        ColumnType("array", element=BYTE),
        ["{1}"],
        [([["1", None], [math.nan, 2]], ((1, None), (None, 2)))],
        [[128], 1],
    ),
    "json array": (ColumnType("array", element=ColumnType("JSON")), [], [([[1]], ("[1]",))], []),
    "text array": (ColumnType("array", element=ColumnType("str")), [], [], [[["\0"]]]),
    "affinity": (
        ColumnType("affinity"),
        [2**63 - 1, -(2**63), "a"],
        [(Decimal("2.0"), 2), (Decimal("0.5"), 0.5), (2**63, 2.0**63), ({}, "{}")],
        [2**63 + 1],
    ),
}


def store(value, column, backend):
    converted = convert(value, column)
    backend.check_values([converted])
    return converted


def test_columns_accept_only_values_that_they_store_unchanged():
    for name, (column, unchanged, converted, rejected) in COLUMNS.items():
        for value, expected in [*zip(unchanged, unchanged, strict=True), *converted]:
            assert repr(store(value, column, POSTGRESQL)) == repr(expected), name
        for value in rejected:
            with pytest.raises(UnfitValue):
                pytest.fail(f"{name} has accepted {store(value, column, POSTGRESQL)!r}")


def test_conversion_of_a_column_equals_a_loop_over_its_values():
    def find_outcome(function, *arguments):
        try:
            return repr(function(*arguments))
        except UnfitValue as error:
            return str(error)

    def convert_each(values, column):
        return [None if value is None else convert(value, column) for value in values]

    rng = random.Random(0)
    for column, unchanged, converted, rejected in COLUMNS.values():
        candidates = [None, *unchanged, *(value for value, _ in converted), *rejected]
        for _ in range(200):
            values = rng.choices(candidates, k=rng.randrange(4))
            expected = find_outcome(convert_each, values, column)
            assert find_outcome(convert_column, values, column) == expected


def test_values_are_rejected_only_for_the_database_that_cannot_store_them():
    for_mysql = [math.inf, Decimal("-inf"), AWARE, AWARE.timetz()]
    for backend, rejected in {POSTGRESQL: ["\0"], MYSQL: for_mysql, SQLITE: []}.items():
        for value in ["\0", 1.5, MIDNIGHT, *for_mysql]:
            if value in rejected:
                with pytest.raises(UnfitValue):
                    store(value, ANY_TYPE, backend)
            else:
                assert store(value, ANY_TYPE, backend) == value


def test_cells_for_postgresql_are_in_the_text_format_of_copy():
    for value, expected in [
        (None, r"\N"),
        (1e-7, "1e-07"),
        (Decimal("1e-7"), "0.0000001"),
        ("\\N\t\n\r", r"\\N\t\n\r"),
        (b"\0\xff", r"\\x00ff"),
        (timedelta(-1, 2, 30), "-0 days -86397.999970 seconds"),
        (((1, None), ("NULL", 'a"\t')), r'{{"1",NULL},{"NULL","a\\"\t"}}'),
        ((b"\1", "\\"), r'{"\\\\x01","\\\\"}'),
        ((timedelta(1),), '{"+1 days +0.000000 seconds"}'),
    ]:
        assert POSTGRESQL.encode_cells([value]) == [expected]
    assert POSTGRESQL.encode_rows([["a", ""], ["é", "b"]]) == ["a\té", "\tb"]


def test_cells_for_other_databases_have_types_that_every_driver_binds():
    plain = [None, True, 0.5, "\t", b"\0", 2**63 - 1, -(2**63)]
    assert MYSQL.encode_cells(plain) == plain
    others = [2**63, DAY, timedelta(1, 62, 3), -timedelta(seconds=1.5), timedelta()]
    assert MYSQL.encode_cells(others) == [
        "9223372036854775808",
        "2026-01-02",
        "24:01:02.000003",
        "-00:00:01.500000",
        "00:00:00.000000",
    ]
