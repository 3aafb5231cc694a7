"""Values of NumPy and pandas, and collections, as the parameters of ``Sql``."""

from datetime import timedelta
from decimal import Decimal

import numpy as np
import pandas as pd
import pytest
from databases import on, on_every_driver, on_mysql_family, on_postgres, on_sqlite

from map_reduce import Sql

DAYS = ["2024-01-01 00:00:00", "2024-01-02 00:00:00"]


def find_ids(db, condition, value, split_by=None):
    query = f"select id from t where {condition}"
    source = Sql(db.url, query, params={"x": value}, split_by=split_by)
    return sorted(row["id"] for part in source._parts for row in source._read(part))


@on_every_driver
@pytest.mark.parametrize(
    ("definition", "values", "scalars"),
    [
        ("int", [4, 5], [np.int64(5), np.uint8(5), np.array(5)]),
        ("double precision", [1.0, 0.5], [np.float64(0.5), np.float32(0.5)]),
        ("boolean", [False, True], [np.True_]),
        ("text", ["a", "b"], [np.str_("b")]),
        ("timestamp", DAYS, [pd.Timestamp(DAYS[1]), np.datetime64(DAYS[1], "ns")]),
        ("date", ["2024-01-01", "2024-01-02"], [np.datetime64("2024-01-02")]),
        ("time", ["00:00:01", "01:00:00.000000"], [pd.Timedelta(hours=1), np.timedelta64(1, "h")]),
    ],
    ids=["int", "float", "bool", "str", "timestamp", "date", "duration"],
)
def test_scalar_is_compared_by_value(db, definition, values, scalars):
    db.fill("interval" if (definition, db.kind) == ("time", "postgresql") else definition, values)
    for scalar in scalars:
        assert find_ids(db, "v = :x", scalar) == [1], repr(scalar)
        assert find_ids(db, "v in :x", [scalar]) == [1], repr(scalar)


@on_every_driver
def test_missing_value_is_null(db):
    db.fill("int", [1])
    for missing in pd.NA, pd.NaT, np.datetime64("NaT"):
        assert find_ids(db, "coalesce(:x, v) = 1", missing) == [0]


@on_every_driver
def test_collection_after_in_is_expanded(db):
    db.fill("int", [5, 6, 7])
    kinds = set, frozenset, tuple, np.array, pd.Series, pd.Index, pd.array
    for values in range(6, 9), {6: 0, 7: 0}.keys(), *(kind([6, 7]) for kind in kinds):
        assert find_ids(db, "v in :x", values) == [1, 2], repr(values)
    assert find_ids(db, "v in :x", pd.Series([5, None], dtype="Int64"), "id") == [0]
    assert find_ids(db, "v in :x", np.array([])) == find_ids(db, "v in :x", set()) == []
    assert find_ids(db, "(id, v) in :x", np.array([[0, 5], [1, 7]])) == [0]


@on_every_driver
def test_series_of_times_after_in_is_expanded(db):
    db.fill("timestamp", DAYS)
    times = pd.Series(pd.to_datetime(DAYS[1:]))
    assert find_ids(db, "v in :x", times) == find_ids(db, "v in :x", times.to_numpy()) == [1]


@on_sqlite
def test_sqlite_takes_decimals_in_a_list_and_an_array_as_blob(db):
    vector = np.arange(3, dtype="float32")
    db.fill("", [1.5, vector.tobytes(), "24:00:00.000000"])
    assert find_ids(db, "v in :x", [Decimal("1.5"), timedelta(1)]) == [0, 2]
    assert find_ids(db, "v = :x", vector) == [1]


@on_every_driver
def test_numpy_integer_is_a_limit(db):
    db.fill("int", [5, 6, 7])
    assert find_ids(db, "v > 0 order by id limit :x", np.int64(2)) == [0, 1]
    assert find_ids(db, "v > 0 order by id limit 1 offset :x", np.int64(2)) == [2]


@on_mysql_family
def test_numpy_integer_is_compared_with_text_as_text_in_mysql(db):
    db.fill("text", ["0", "00", "a"])
    assert find_ids(db, "v = :x", np.int64(0)) == [0]
    assert find_ids(db, "id >= 0 order by id limit 1, :x", np.int64(1)) == [1]


@on_postgres
def test_nan_stays_nan_in_postgres(db):
    db.fill("float8", [1.0, float("nan"), None])
    assert find_ids(db, "v = :x", np.float64("nan")) == [1]


@on("psycopg")
def test_numpy_number_keeps_its_width_with_psycopg(db):
    db.fill("real", [0.1])
    assert find_ids(db, "v = :x", np.float32(0.1)) == [0]
    assert find_ids(db, ":x * :x > v", np.int64(30_000)) == [0]
