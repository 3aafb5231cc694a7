"""Conversions between Python values, Arrow arrays and pandas, none of which may alter a value."""

import enum
from collections import namedtuple
from datetime import datetime, time, timedelta, timezone
from decimal import Decimal
from math import nan

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from map_reduce.writers.arrow_arrays import (
    CONVERSION_ERRORS,
    array_of_type,
    exact_array,
    exact_cast,
    prefer_decimals,
)
from map_reduce.writers.arrow_cells import to_arrow_cell
from map_reduce.writers.arrow_table import cells_to_array
from map_reduce.writers.empty_dicts import PLACEHOLDER
from map_reduce.writers.pandas_frames import to_pandas

NOON = datetime(2020, 1, 2, 12)
UTC_NOON = NOON.replace(tzinfo=timezone.utc)
EASTERN_NOON = NOON.replace(tzinfo=timezone(timedelta(hours=2)))
Point = namedtuple("Point", "x y")
Shape = enum.Enum("Shape", {"PAIR": (1, "a")})


class Tagged(pa.ExtensionType):
    def __init__(self):
        super().__init__(pa.int64(), "tests.tagged")

    def __arrow_ext_serialize__(self):
        return b""

    @classmethod
    def __arrow_ext_deserialize__(cls, storage_type, serialized):
        return cls()


@pytest.fixture(params=["bare", "list", "dict"])
def nest(request):
    """A function that puts each of the given values into a container, after a None."""
    wrap = {
        "bare": lambda one: one,
        "list": lambda one: [one],
        "dict": lambda one: {"n": 1, "a": one},
    }
    return lambda values: [None, *map(wrap[request.param], values)]


def test_values_that_pyarrow_would_alter_are_rejected(nest):
    for values in [
        [NOON.date(), NOON],
        [NOON.date(), 5],
        [NOON, 5],
        [timedelta(1), 5],
        [time(1), 5],
        [b"a", "b"],
        [1.5, True],
        [NOON, UTC_NOON],
        [UTC_NOON, NOON],
        [time(1), time(1, tzinfo=timezone.utc)],
        [{b"key": 1}],
        [{"a": 1}, {"b": NOON.date()}, {"b": NOON}],
        [np.float32(1), np.int64(2**53 + 1)],
        [np.array([NOON.date(), NOON], object)],
        [2**64],
        [np.array([1j])],
    ]:
        with pytest.raises(CONVERSION_ERRORS):
            exact_array(nest(values))


def test_values_with_a_common_type_stay_equal(nest):
    for values in [
        [1, 2.5],
        [1, Decimal("2.5")],
        [np.float32(0.5), 0.1],
        [pd.Timestamp(UTC_NOON), EASTERN_NOON],
        [NOON, pd.Timestamp(1)],
        [pd.Timestamp(1, tz="UTC")],
        [timedelta(1), pd.Timedelta(1)],
    ]:
        assert exact_array(nest(values)).to_pylist() == nest(values)


def test_types_are_adapted_only_as_far_as_needed():
    assert exact_array([0.1, None, Decimal(1)]).to_pylist() == [0.1, None, 1]
    assert exact_array([0.1]).type == pa.float64()
    assert exact_array([pd.Timestamp(NOON)]).type == pa.timestamp("us")
    assert exact_array(({pd.Timedelta(1)},)).type == pa.list_(pa.duration("ns"))


def test_explicit_type_is_accepted_if_it_preserves_the_value():
    pair = pa.struct([("a", pa.int8()), ("b", pa.int8())])
    for value, kind in [
        (nan, pa.float32()),
        (pa.scalar(1), pa.int64()),
        (EASTERN_NOON, pa.timestamp("s", "-05:00")),
        ((1, 2), pair),
        ({"a": 1, PLACEHOLDER: None}, pair),
        ([("a", nan)], pa.map_(pa.string(), pa.float32())),
    ]:
        assert array_of_type([value, None], kind).type == kind
    for value, kind in [
        (0.1, pa.float32()),
        ([0.5, 0.1], pa.list_(pa.float32())),
        (True, pa.float64()),
        (np.float64(0.1), pa.float32()),
        (Decimal(1), pa.int64()),
        (b"a", pa.string()),
        ({"a": 1, "c": None}, pair),
        (UTC_NOON.replace(microsecond=1), pa.timestamp("s", "UTC")),
    ]:
        with pytest.raises(ValueError, match="would become"):
            array_of_type([None, value], kind)


def test_cast_keeps_values_or_fails():
    for column, kind in [
        (pa.array([None, None], pa.float64()), pa.list_(pa.int8())),
        (pa.array([0.1, None]), pa.decimal256(76, 56)),
        (pa.array([12, None]), pa.decimal128(3, 1)),
        (pa.array([0.5, None]), pa.float32()),
    ]:
        cast = exact_cast(column, kind)
        assert (cast.type, cast.to_pylist()) == (kind, column.to_pylist())
    for value, kind in [
        (0.1, pa.decimal128(9, 3)),
        (0.1, pa.float32()),
        (300, pa.int8()),
        (2**53 + 1, pa.float64()),
        (Decimal("0.5"), pa.float64()),
        (NOON, pa.date32()),
        (NOON.replace(microsecond=1), pa.timestamp("s")),
        ("1", pa.decimal128(3, 0)),
        ("a", pa.binary()),
        (1.0, pa.bool_()),
    ]:
        with pytest.raises(CONVERSION_ERRORS):
            exact_cast(pa.array([value, None]), kind)


def test_only_floats_that_share_a_column_with_decimals_become_decimals():
    floats = pa.schema({"a": pa.float32(), "b": pa.float64(), "c": pa.int64()})
    decimals = pa.schema(dict.fromkeys("ac", pa.decimal128(3, 1)))
    changed = floats.set(0, pa.field("a", pa.decimal256(76, 56)))
    assert prefer_decimals([floats, decimals]) == [changed, decimals]


def test_unsupported_cells_are_replaced_by_equivalent_ones():
    records = np.array([(1, 2)], [("x", "O"), ("y", "O")])
    for value, expected in [
        ([2**63 - 1, -(2**63), True], [2**63 - 1, -(2**63), True]),
        ((2**63, -(2**63) - 1), [Decimal(2**63), Decimal(-(2**63) - 1)]),
        (Point({pd.NA}, frozenset([pd.NaT])), {"x": [None], "y": [None]}),
        (Shape.PAIR, [1, "a"]),
        (np.array(pd.NA), None),
        (np.array([pd.NA]), [None]),
        (np.ones((1, 2)), [np.ones(2)]),
        (np.ones((1, 2)).view(np.matrix), [np.ones(2)]),
        (records, [{"x": 1, "y": 2}]),
        (records.view(np.recarray), [{"x": 1, "y": 2}]),
        (np.void(b"a"), np.void(b"a")),
        (np.ma.array([1, 2], mask=[0, 1]), [1, None]),
        ([pd.Series([pd.NA]), pl.Series([1])], [[None], [1]]),
        (pd.DataFrame({"a": [pd.NA]}), [{"a": None}]),
    ]:
        assert repr(to_arrow_cell(value, False)) == repr(expected)


def test_tuples_become_structs_only_if_their_elements_differ_in_type():
    struct = {"field_0": 1, "field_1": "a"}
    series = pd.Series([(1, "a")])
    for cell, expected in [
        ((1, pd.NA), [1, None]),
        (Point([Shape.PAIR], 2), {"x": [struct], "y": 2}),
        (series, [struct]),
        (series.to_numpy(), [struct]),
        (series.to_frame("a"), [{"a": struct}]),
    ]:
        assert cells_to_array([cell, None]).to_pylist() == [expected, None]


def test_nullable_ints_become_floats_only_if_that_is_exact_and_allowed():
    table = pa.table(
        {
            "full": [2**60, 1, 1],
            "small": [2**53, -(2**53), None],
            "empty": pa.nulls(3, pa.int8()),
            "low": pa.chunked_array([[1], [-(2**53) - 1, None]]),
            "high": pa.array([1, 2**64 - 1, None], pa.uint64()),
        }
    )
    for keeps_ints, small in [(False, "float64"), (True, "Int64")]:
        frame = to_pandas(table, keeps_ints=keeps_ints)
        assert [*map(str, frame.dtypes)] == ["int64", small, small, "Int64", "UInt64"]
        assert (frame["low"][1], frame["high"][1]) == (-(2**53) - 1, 2**64 - 1)


def test_nested_values_that_pandas_would_alter_stay_python_objects():
    large = 2**53 + 1
    table = pa.table(
        {
            "list": pa.array([[large, None], None], pa.large_list(pa.int64())),
            "struct": [{"a": "x", "b": large}, None],
            "items": pa.array([[(1, large), (2, None)], None], pa.map_(pa.int8(), pa.int64())),
            "keys": pa.array([[(1, 1)], None], pa.map_(pa.duration("ns"), pa.int8())),
            "zone": [[UTC_NOON], None],
            "time": pa.array([{"a": 1}, None], pa.struct([("a", pa.timestamp("ns"))])),
            "extension": pa.ExtensionArray.from_storage(Tagged(), pa.array([1, None])),
        }
    )
    assert repr(to_pandas(table).to_dict("list")) == repr(table.to_pydict())
    frame = to_pandas(pa.table({"flat": [UTC_NOON], "naive": [[NOON]]}))
    assert (frame["flat"].dtype.kind, type(frame["naive"][0])) == ("M", np.ndarray)
