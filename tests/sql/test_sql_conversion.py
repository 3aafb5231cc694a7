"""How values are checked and encoded for each database, without a server."""

import math
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest

from map_reduce.sql.columns import ANY_TYPE, ColumnType
from map_reduce.sql.conversion import convert
from map_reduce.sql.database import MYSQL, POSTGRESQL, SQLITE
from map_reduce.sql.encoding import encode_cells, join_cells
from map_reduce.sql.values import UnfitValue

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


def test_columns_accept_only_values_that_they_store_unchanged():
    for name, (column, unchanged, converted, rejected) in COLUMNS.items():
        for value, expected in [*zip(unchanged, unchanged, strict=True), *converted]:
            assert repr(convert(value, column, POSTGRESQL)) == repr(expected), name
        for value in rejected:
            with pytest.raises(UnfitValue):
                pytest.fail(f"{name} has accepted {convert(value, column, POSTGRESQL)!r}")


def test_values_are_rejected_only_for_the_database_that_cannot_store_them():
    for_mysql = [math.inf, Decimal("-inf"), AWARE, AWARE.timetz()]
    for backend, rejected in {POSTGRESQL: ["\0"], MYSQL: for_mysql, SQLITE: []}.items():
        for value in ["\0", 1.5, MIDNIGHT, *for_mysql]:
            if value in rejected:
                with pytest.raises(UnfitValue):
                    convert(value, ANY_TYPE, backend)
            else:
                assert convert(value, ANY_TYPE, backend) == value


def test_cells_for_postgresql_are_in_the_text_format_of_copy():
    for value, expected in [
        (None, r"\N"),
        (1e-7, "1e-07"),
        (Decimal("1e-7"), "0.0000001"),
        ("\\N\t\n\r", r"\\N\t\n\r"),
        (b"\0\xff", r"\\x00ff"),
        (timedelta(-1, 2, 30), "-1 days +2.000030 seconds"),
        (((1, None), ("NULL", 'a"\t')), r'{{"1",NULL},{"NULL","a\\"\t"}}'),
        ((b"\1", "\\"), r'{"\\\\x01","\\\\"}'),
        ((timedelta(1),), '{"1 days +0.000000 seconds"}'),
    ]:
        assert encode_cells([value], POSTGRESQL) == [expected]
    assert join_cells([["a", "é"], ["", "b"]], POSTGRESQL) == "a\té\n\tb\n".encode()


def test_cells_for_other_databases_have_types_that_every_driver_binds():
    plain = [None, True, 0.5, "\t", b"\0", 2**63 - 1, -(2**63)]
    assert encode_cells(plain, MYSQL) == plain
    others = [2**63, DAY, timedelta(1, 62, 3), -timedelta(seconds=1.5), timedelta()]
    assert encode_cells(others, MYSQL) == [
        "9223372036854775808",
        "2026-01-02",
        "24:01:02.000003",
        "-00:00:01.500000",
        "00:00:00.000000",
    ]
