"""Conversion of Arrow columns and data frames to Python values."""

import json
import operator
import pickle
import sys
import uuid
from datetime import datetime, time, timedelta
from decimal import Decimal
from functools import partial
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from direct_reading import NO_WARNINGS, raises

from map_reduce.errors import ConfigError, InputTypeError
from map_reduce.readers import frames, placeholders
from map_reduce.readers.frames import DataFrameRows
from map_reduce.readers.tables import arrow_values, plain_columns
from map_reduce.readers.tables.arrow_values import (
    column_values,
    has_string_dictionary,
    lazy_rows,
    simplify_column,
)
from map_reduce.readers.tables.unread_columns import drop_validated_columns
from map_reduce.util.native import compiled

pytestmark = NO_WARNINGS

NS = pa.timestamp("ns")
INVALID_TEXT = pa.array([b"a", b"\xff", b"c"]).view(pa.string())
INVALID_DATES = pa.array([0, 3_000_000, 0], pa.date32())
PLAIN_TYPES = [
    pa.int8(),
    pa.int64(),
    pa.float32(),
    pa.float64(),
    pa.date32(),
    pa.decimal128(9, 2),
    pa.decimal256(40, 1),
    pa.duration("ms"),
    *(pa.timestamp(unit, zone) for unit in ("s", "ms", "us") for zone in (None, "+02:00")),
]


def convert(column, metadata=None, **options):
    problems = {}
    values = column_values(
        "c", pa.field("c", column.type, metadata=metadata), column, problems, **options
    )
    assert not problems
    return values


def extension(name, **parameters):
    return {"ARROW:extension:name": name, "ARROW:extension:metadata": json.dumps(parameters)}


def unpickled(value):
    return pickle.loads(pickle.dumps(value))


@pytest.mark.parametrize("module", [compiled, None], ids=["default", "python"])
def test_fast_conversion_equals_pyarrow(monkeypatch, module):
    monkeypatch.setattr(plain_columns, "compiled", module)
    monkeypatch.setattr(arrow_values, "PARSED_VALUES_MIN", 1)
    columns = [pa.array([1, None, -2, 100], kind) for kind in PLAIN_TYPES]
    columns += [
        pa.array(["a", None, "", "é" * 20], kind)
        for kind in (pa.string(), pa.large_string(), pa.string_view())
    ]
    columns += [
        pa.array([1, None, 0, 255], kind)
        for kind in (pa.uint8(), pa.time32("s"), pa.time32("ms"), pa.time64("us"))
    ]
    for column in columns:
        for part in (column[1:], column[2:], column[1:2], pa.chunked_array([column])):
            assert repr(convert(part)) == repr(part.to_pylist()), column.type


def test_simplified_types_keep_zones_and_precision():
    for value, before, after in [
        (1000, pa.timestamp("ns", "+02:00"), pa.timestamp("us", "+02:00")),
        (1000, pa.duration("ns"), pa.duration("us")),
        (1, NS, NS),
        (1, pa.timestamp("s"), pa.timestamp("s")),
        (1, pa.duration("s"), pa.duration("s")),
    ]:
        assert simplify_column(pa.array([value], before)).type == after
        nested = pa.array([[{"a": value}]], pa.list_(pa.struct({"a": before})))
        assert simplify_column(nested).type == pa.list_(pa.struct({"a": after}))
    assert simplify_column(pa.array([0], NS).dictionary_encode()).type == pa.timestamp("us")


def test_only_small_complete_string_dictionaries_keep_codes(monkeypatch):
    monkeypatch.setattr(arrow_values, "SMALL_DICTIONARY_SIZE", 2)
    texts = pa.array(["a", "b", "c", None])
    for codes, values, expected in [
        ([0], texts[:2], True),
        ([0], texts[:3], False),
        ([0] * 3, texts[:3], True),
        ([0], texts[1:2], False),
        ([0] * 4, texts, False),
        ([0], [1], False),
    ]:
        batch = pa.record_batch({"c": pa.DictionaryArray.from_arrays(codes, values)})
        assert has_string_dictionary(batch["c"]) == expected
        assert (arrow_values.simplify(batch, keeps_codes=True) == batch) == expected
        assert arrow_values.simplify(batch) != batch


def test_nanoseconds_are_exact_at_any_depth():
    epoch = datetime(1970, 1, 1)
    times = pa.array([0, None, -1], NS)
    values = [epoch, None, pd.Timestamp(-1)]
    union = pa.UnionArray.from_sparse(
        pa.array([5, 2], pa.int8()), [times[:2], pa.array([1, 2])], type_codes=[5, 2]
    )
    for column, expected in [
        (times, values),
        (times.dictionary_encode(), values),
        (union, [epoch, 2]),
        (pa.RunEndEncodedArray.from_arrays([2], times[:1]), [epoch] * 2),
        (pa.array([[0, None, -1], None], pa.list_(NS)), [values, None]),
        (
            pa.array([{"n": 1, "t": 0}, None], pa.struct({"n": pa.int8(), "t": NS})),
            [{"n": 1, "t": epoch}, None],
        ),
        (pa.array([[("k", 0)], None], pa.map_(pa.string(), NS)), [[("k", epoch)], None]),
        (pa.array([2000, 1], pa.duration("ns")), [timedelta(microseconds=2), pd.Timedelta(1)]),
    ]:
        assert (
            repr(convert(column))
            == repr(unpickled(convert(column, to_pickle=True)))
            == repr(expected)
        )
    zoned = convert(pa.array([0, 1], pa.timestamp("ns", "+02:00")))
    assert [one.isoformat() for one in zoned] == [
        "1970-01-01T02:00:00+02:00",
        "1970-01-01T02:00:00.000000001+02:00",
    ]


def test_unregistered_extension_types_are_converted():
    def interval(kind):
        return pa.array([(0, 1000), None], pa.struct({"left": kind, "right": kind}))

    for column, metadata, expected in [
        (pa.array([1, None]), extension("pandas.period", freq="M"), pd.Period("1970-02")),
        (
            pa.array([1, None]).dictionary_encode(),
            extension("pandas.period", freq="D"),
            pd.Period("1970-01-02"),
        ),
        (pa.array([bytes(15) + b"\1", None]), extension("arrow.uuid"), uuid.UUID(int=1)),
        (pa.array([2, None]), extension("arrow.bool8"), True),
        (pa.array([0, None], NS), extension("other"), datetime(1970, 1, 1)),
        *(
            (
                interval(kind),
                extension("pandas.interval", closed="left"),
                pd.Interval(make(0), make(1000), "left"),
            )
            for kind, make in [
                (pa.int64(), int),
                (NS, pd.Timestamp),
                (pa.duration("ns"), pd.Timedelta),
            ]
        ),
    ]:
        assert repr(convert(column, metadata)) == repr([expected, None])
        batch = arrow_values.simplify(
            pa.record_batch([column], pa.schema([pa.field("c", column.type, metadata=metadata)]))
        )
        assert drop_validated_columns(batch, ["c"]).num_columns == 1
        assert [*(lazy_rows(batch) or ())] == ([{"c": expected}, {"c": None}] if compiled else [])


def test_unrepresentable_time_fails_only_when_used():
    day = 86_400 * 10**9
    assert convert(pa.array([0, day - 1000], pa.time64("ns"))) == [time.min, time.max]
    for value in (1, -1000, day):
        [cell] = unpickled(convert(pa.array([value], pa.time64("ns"))))
        assert isinstance(cell, time)
        assert not hasattr(cell, "__array__")
        for use in (
            str,
            bool,
            hash,
            float,
            format,
            operator.attrgetter("hour"),
            *(partial(one, 1) for one in (operator.eq, operator.ne, operator.lt, operator.sub)),
        ):
            with raises("column 'c'", f" {value} nanoseconds", kind=ValueError):
                use(cell)


def test_placeholder_without_pandas_has_coarse_attributes(monkeypatch):
    monkeypatch.setattr(placeholders, "_import_pandas", lambda: None)
    [moment] = convert(pa.array([-1], NS))
    [span] = convert(pa.array([2001], pa.duration("ns")))
    [period] = convert(pa.array([1]), extension("pandas.period", freq="M"))
    assert (moment.year, moment.microsecond, span.microseconds) == (1969, 999_999, 2)
    for cell, name in [(moment, "isoformat"), (period, "year")]:
        with raises("column 'c'", kind=ModuleNotFoundError):
            getattr(cell, name)


def test_unread_column_is_dropped_only_if_all_values_are_valid():
    times = [
        pa.array(
            [86_400 * scale * 20_000, sign * 3 * 10**11 * scale, None], pa.timestamp(unit, zone)
        )
        for unit, scale in [("s", 1), ("ms", 10**3), ("us", 10**6)]
        for sign, zone in [(1, "+02:00"), (-1, None)]
    ]
    last_hour = pa.array([0, 253_402_300_000, 0], pa.timestamp("s", "+02:00"))
    for flat in (INVALID_TEXT, INVALID_DATES, last_hour, *times):
        for column in (
            flat,
            pa.ListArray.from_arrays([0, 1, 2, 3], flat),
            pa.StructArray.from_arrays([pa.array([1, 2, 3]), flat], ["a", "b"]),
        ):
            batch = pa.record_batch({"n": [1, 2, 3], "c": column})
            problems = {}
            assert column_values("c", batch.field(1), column, problems)[1] is None
            assert [*problems] == [1]
            assert lazy_rows(batch) is None
            assert drop_validated_columns(batch, ["n", "c"]).schema.names == ["c"]
            for valid in (batch[:1], batch[2:]):
                assert drop_validated_columns(valid, ["c"]).schema.names == ["n"]
    for column in (
        INVALID_TEXT.dictionary_encode(),
        pa.StructArray.from_arrays([pa.array([0], NS)] * 2, ["a", "a"]),
        pa.array([2**62], pa.duration("s")),
    ):
        batch = pa.record_batch({"c": column})
        assert drop_validated_columns(batch, ["c"]).num_columns == 1
        assert lazy_rows(batch) is None


@pytest.mark.parametrize(
    "make", [pa.Table.from_pylist, partial(pd.DataFrame, dtype=object)], ids=["arrow", "pandas"]
)
def test_frame_rows_behave_like_a_list(monkeypatch, make):
    monkeypatch.setattr(frames, "BATCH_ROWS", 2)
    expected = [{"n": number, "s": str(number)} for number in range(9)]
    rows = DataFrameRows.of(make(expected))
    for part in (
        slice(None),
        slice(1, 4),
        slice(-3, None),
        slice(4, 2),
        slice(1, None, 2),
        slice(None, None, -1),
    ):
        assert [*rows[2:][part]] == unpickled(rows[2:][part]) == expected[2:][part]
    assert rows[2:5][-1] == expected[4]
    assert [*rows[2:4].concatenate_rows(rows[4:7])] == expected[2:7]
    assert rows[2:].sample(3) == [*enumerate(expected)][2::3]
    with pytest.raises(IndexError):
        rows[9]
    monkeypatch.setattr(frames, "compiled", None)
    assert [*rows] == expected


def test_bad_frame_row_is_reported_with_its_position_in_the_frame():
    rows = DataFrameRows.of(
        pa.table({"d": INVALID_DATES, "s": INVALID_TEXT, "t": pa.array([1, 1, 1], NS)})
    )
    with raises("row 1 of the data frame", "column 'd'"):
        list(rows[1:])
    assert "row 1 of" in str(unpickled(rows).error())
    assert [number for number, _ in rows.sample()] == [0, 2]
    assert b"pandas._libs" not in pickle.dumps([rows, rows[:1]])
    assert unpickled(DataFrameRows.of(pd.DataFrame(index=range(2)))) == [{}, {}]


def test_pandas_index_gets_a_free_column_name():
    def levels(*names):
        return pd.MultiIndex.from_tuples([(7, 8)], names=names)

    for names, index, added in [
        ("a", [7], {}),
        ("a", ["x"], {"index": "x"}),
        ("a", pd.Index([7], name="i"), {"i": 7}),
        ("a", pd.Index([1], name="a"), {}),
        ("a", pd.Index([7], name="a"), {"index": 7}),
        ("index __index_level_0__ __index_level_0___", ["x"], {"__index_level_0____": "x"}),
        ("a", levels(None, "a"), {"level_0": 7, "level_1": 8}),
        ("a", levels(None, "level_0"), {"__index_level_0__": 7, "level_0": 8}),
    ]:
        row = dict.fromkeys(names.split(), 1)
        assert [*DataFrameRows.of(pd.DataFrame([row], index=index))] == [row | added]


def test_pandas_objects_become_native_values_if_lossless():
    exact = [1, 1.5, Decimal(1), pd.Timestamp(1), pd.Timedelta(1), {1}]
    pairs = [
        *zip(exact, exact, strict=True),
        *product([Decimal("NaN"), np.nan, pd.NaT, pd.NA], [None]),
        ((np.int8(1), [{"a": np.nan}]), (1, [{"a": None}])),
        (np.array([1.0, np.nan]), [1.0, None]),
        (np.array([[1]]), [[1]]),
        (np.array(np.nan), None),
        (np.datetime64(0, "ns"), datetime(1970, 1, 1)),
        (pd.Timestamp(0), datetime(1970, 1, 1)),
        (np.timedelta64(1000, "ns"), timedelta(microseconds=1)),
        (pd.Timedelta(0), timedelta()),
    ]
    frame = pd.DataFrame({"c": pd.Series([cell for cell, _ in pairs], dtype=object)})
    rows = DataFrameRows.of(frame)
    frame.iloc[0, 0] = "changed later"
    assert [(type(row["c"]), repr(row["c"])) for row in rows] == [
        (type(value), repr(value)) for _, value in pairs
    ]

    class Subclass(pd.DataFrame):
        pass

    frame = Subclass(
        {
            "s": pd.Series(["\ud800", "a"], dtype=object),
            1: [np.nan, 1],
            "c": pd.Categorical([1, "a"]),
            "p": pd.period_range("2026-01", periods=2, freq="M"),
        }
    )
    assert DataFrameRows.of(frame)[0] == {"s": "\ud800", 1: None, "c": 1, "p": pd.Period("2026-01")}


def test_frame_that_would_lose_data_is_rejected():
    for frame, *message in [
        (pd.DataFrame([[1, 2, 3]], columns=[*"abb"]), "named 'b'"),
        (pa.table([[1], [2]], ["a", "a"]), "named 'a'"),
        (pd.DataFrame({"z": [1j]}), "column 'z'", 'to_dict("records")'),
        (pa.table({"i": pa.array([(1, 2, 3)], pa.month_day_nano_interval())}), "column 'i'"),
        (SimpleNamespace(columns="ab", dtypes=["Int", "Object"]), "column 'b'"),
        (SimpleNamespace(columns="a"), "cannot be converted", "a list of its rows"),
    ]:
        with raises(*message, kind=InputTypeError):
            DataFrameRows.of(frame)


class ArrowStream:
    def __init__(self, table):
        self.table = table

    def __arrow_c_stream__(self, requested_schema=None):
        return self.table.__arrow_c_stream__(requested_schema)


def test_only_streams_without_own_items_are_read_as_rows(monkeypatch):
    monkeypatch.setattr(frames, "BATCH_ROWS", 2)
    table = pa.table({"n": pa.chunked_array([[1, 2, 3], [4]])})
    assert [*frames.open_if_stream(ArrowStream(table))] == table.to_pylist()
    assert [*frames.open_if_stream(table.to_reader())] == table.to_batches()
    indexed = type("Indexed", (ArrowStream,), {"__getitem__": None})(table)
    lazy = type("Lazy", (ArrowStream,), {"columns": (), "compute": None})(table)
    for data in (table, table["n"], [1], indexed, lazy):
        assert frames.open_if_stream(data) is data
    assert [
        *map(frames.lazy_frame_method, [lazy, table, type("Bag", (), {"compute": None})()])
    ] == ["compute", "", ""]
    assert [*map(frames.is_frame, [table, indexed, SimpleNamespace(columns=())])] == [
        True,
        False,
        False,
    ]
    for empty in (ArrowStream(table[:0]), pa.RecordBatchReader.from_batches(table.schema, [])):
        assert [*frames.open_if_stream(empty)] == []
    with raises("column 'd'"):
        list(frames.open_if_stream(ArrowStream(pa.table({"d": INVALID_DATES}))))


def test_rows_beside_a_bad_row_are_still_converted_exactly():
    column = pa.StructArray.from_arrays([INVALID_DATES, pa.array([0, 0, 0], NS)], ["d", "t"])
    assert type(column_values("c", pa.field("c", column.type), column, {})[0]["t"]) is datetime


def test_object_cells_can_be_string_arrays_and_distant_times():
    cells = [np.array(["a"]), pd.Timestamp(datetime.min), pd.Timestamp(datetime.max)]
    rows = DataFrameRows.of(pd.DataFrame({"c": pd.Series(cells, dtype=object)}))
    assert repr([row["c"] for row in rows]) == repr([["a"], datetime.min, datetime.max])


def test_missing_dependencies_are_named(monkeypatch):
    monkeypatch.setattr(arrow_values, "plain_values", Mock(side_effect=KeyError("zone")))
    with raises("column 'c'", "tzdata", kind=ConfigError):
        convert(pa.array([0], pa.timestamp("s", "+02:00")))
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with raises("pyarrow", "a list of its rows", kind=InputTypeError):
        DataFrameRows.of(object())
