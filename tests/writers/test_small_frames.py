"""Small pandas frames bypass Arrow in both directions, which must not change any dtype or value."""

from __future__ import annotations

import enum
import random
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from map_reduce.readers.frames import DataFrameRows, list_small_frame
from map_reduce.util.schema import UNKNOWN, Column, Schema
from map_reduce.writers.arrow_table import TableTypes
from map_reduce.writers.items import items_to_table
from map_reduce.writers.pandas_frames import to_pandas
from map_reduce.writers.small_frames import build_small_frame


class Color(str, enum.Enum):
    RED = "red"


VALUES = [
    [0, -3, 7],
    [5, 2**53, 2**53 + 1, -(2**53) - 1, 2**63 - 1, -(2**63), 2**63],
    [0.5, -0.0, float("nan"), float("inf"), 1e300],
    [1, 2.5, 2**53, 2**53 + 1],
    [True, False],
    ["", "a", "é\0", "nan", "2026-01-01"],
    [b"", b"a\0"],
    [date(1, 1, 1), date(2026, 3, 4)],
    [datetime(1, 1, 1), datetime(2026, 3, 4, 5, 6, 7, 8), datetime(9999, 12, 31)],
    [None],
]
RARE_VALUES = [
    "\ud800",
    Color.RED,
    Decimal("1.5"),
    datetime(2026, 1, 1, tzinfo=timezone.utc),
    pd.Timestamp("2026-01-01 00:00:00.000000001"),
    timedelta(3),
    np.float32(0.5),
    [1, None],
    *(values[0] for values in VALUES),
]
TYPE_NAMES = [
    "int",
    "float",
    "Decimal",
    "bool",
    "date",
    "datetime",
    "time",
    "timedelta",
    "str",
    "bytes",
    "list",
]
DTYPES = [
    *[
        "int8",
        "uint64",
        ">i4",
        # Old versions of pyarrow return NumPy's type, instead of an equal float.
        "float16" if type(pa.array(np.ones(1, "float16"))[0].as_py()) is float else "float32",
        "float32",
        "complex128",
        "Int64",
        "Float64",
        "boolean",
        "string",
        "category",
    ],
    *["object", "datetime64[s]", "datetime64[ns]", "timedelta64[us]", "double[pyarrow]"],
    "datetime64[us, Europe/Rome]",
]


def make_rows(rng: random.Random) -> list[dict]:
    names = rng.sample(["a", "b", "A", "key", "", "a.b", "index"], rng.randint(1, 4))
    pools = [rng.choice(VALUES) + [None] * rng.choice([0, 0, 2]) for _ in names]

    def choose(pool):
        return rng.choice(RARE_VALUES if rng.random() < 0.02 else pool)

    rows = [dict(zip(names, map(choose, pools), strict=True)) for _ in range(rng.randint(1, 4))]
    if rng.random() < 0.1:
        rows[-1] = dict(rng.sample([*rows[-1].items()], rng.randint(1, len(names))))
    return rows


def make_schema(rng: random.Random, names) -> Schema:
    chosen = (name for name in names if rng.random() < 0.4)
    return Schema(tuple(Column(name, rng.choice(TYPE_NAMES)) for name in chosen))


def convert_through_arrow(rows, schema=UNKNOWN):
    return to_pandas(items_to_table(rows, None, TableTypes("frame", schema)), keeps_ints=True)


@pytest.mark.parametrize("seed", range(4))
def test_small_frame_equals_the_frame_from_arrow(seed):
    rng = random.Random(seed)
    built = 0
    for _ in range(200):
        rows = make_rows(rng)
        schema = make_schema(rng, rows[0])
        if (frame := build_small_frame(rows, schema)) is None:
            continue
        built += 1
        expected = convert_through_arrow(rows, schema)
        pd.testing.assert_frame_equal(
            frame, expected, check_exact=True, check_index_type=True, check_column_type=True
        )
        assert repr(frame.to_numpy(object).tolist()) == repr(expected.to_numpy(object).tolist())
    assert built > 100


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("seed", range(4))
def test_rows_of_a_small_frame_equal_the_rows_from_arrow(seed):
    rng = random.Random(seed)
    listed = 0
    for _ in range(200):
        try:
            frame = pd.DataFrame(make_rows(rng), dtype=rng.choice([None, object]))
            name = rng.choice([*frame.columns])
            if rng.random() < 0.4:
                frame = frame.astype({name: rng.choice(DTYPES)})
            if rng.random() < 0.1:
                frame = frame.set_index(name).rename_axis(rng.choice([None, name]))
        except (TypeError, ValueError, OverflowError, pa.ArrowException, NotImplementedError):
            continue
        frame = frame.iloc[rng.choice([0, 0, 1]) :]
        if (rows := list_small_frame(frame)) is not None:
            listed += 1
            assert repr(rows) == repr([*DataFrameRows.of(frame)])
    assert listed > 70


def test_changing_a_small_frame_affects_neither_its_rows_nor_the_next_frame():
    rows = [
        {"n": 1, "x": 0.5, "text": "a", "gap": 1},
        {"n": 2, "x": None, "text": "b", "gap": None},
    ]
    expected = convert_through_arrow(rows)
    frame = build_small_frame(rows, UNKNOWN)
    frame.iloc[0] = [9, 9.0, "z", 9]
    frame.columns.name = frame.index.name = "changed"
    np.asarray(frame.columns)[0] = "renamed"
    frame.insert(0, "new", 1)
    pd.testing.assert_frame_equal(build_small_frame(rows, UNKNOWN), expected)
