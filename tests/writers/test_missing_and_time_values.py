"""Missing values stay missing, and NumPy times, UUIDs and UTC offsets fit into tables."""

from datetime import date, datetime, timedelta
from uuid import UUID

import numpy as np
import pyarrow as pa
import pytest
from pandas import NA, NaT, Timedelta
from pyarrow import parquet

from map_reduce import Parquet, ServerInterface
from map_reduce.cli.tables import Layout, format_table
from map_reduce.errors import OutputError
from map_reduce.writers.arrow_arrays import CONVERSION_ERRORS
from map_reduce.writers.arrow_table import build_table, cells_to_array
from map_reduce.writers.csv_results import csv_item_encoder, csv_result_encoder
from map_reduce.writers.items import items_to_table
from map_reduce.writers.portable_zones import to_portable_type
from map_reduce.writers.values import json_encoder

SECOND = np.datetime64(1, "s")
ID = UUID(int=7)
INDIA = datetime.fromisoformat("2026-03-01T09:15+05:30")


def to_column(cells):
    return items_to_table([{"cell": cell} for cell in cells])["cell"].to_pylist()


@pytest.mark.parametrize(
    "missing",
    [
        np.ma.masked,
        np.ma.array(5, mask=True),
        np.datetime64("NaT"),
        np.datetime64("NaT", "D"),
        np.timedelta64("NaT", "ns"),
        NA,
        NaT,
        pa.scalar(None, pa.int64()),
        pa.scalar(None, pa.struct([("a", pa.int64())])),
    ],
)
def test_missing_value_is_written_like_none(missing):
    assert json_encoder()({"a": missing, "b": [missing]}) == '{"a": null, "b": [null]}'
    assert csv_item_encoder(raw=False)({"a": missing, "b": [missing]})[1] == ["", "[null]"]
    assert to_column([missing, 1.5]) == [None, 1.5]
    assert to_column([{"a": [2, missing]}]) == [{"a": [2, None]}]


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        ([np.ma.array([1, 2], mask=[0, 1])], [[1, None]]),
        ([np.ma.array([0, 2], "M8[ns]", mask=[0, 1])], [[datetime(1970, 1, 1), None]]),
        ([np.ma.array([(1, 2)], "i4,i4", mask=[(0, 1)])[0]], [[1, None]]),
        ([(SECOND, np.int64(2))], [{"field_0": SECOND.item(), "field_1": 2}]),
        (
            [np.datetime64("2026-03-02"), np.datetime64("2026-03")],
            [date(2026, 3, d) for d in (2, 1)],
        ),
        ([np.datetime64("2026-03-02T10:15")], [datetime(2026, 3, 2, 10, 15)]),
        ([np.datetime64(1, "10s")], [datetime(1970, 1, 1, 0, 0, 10)]),
        ([SECOND, np.datetime64(1000, "ms")], [SECOND.item()] * 2),
        ([np.array([1, "NaT"], "M8[D]"), np.array([], "M8[D]")], [[date(1970, 1, 2), None], []]),
        ([np.timedelta64(3, "D")], [timedelta(days=3)]),
        pytest.param(
            [{"lines": [{"id": ID}, None]}, None],
            [{"lines": [{"id": ID}, None]}, None],
            marks=pytest.mark.xfail(not hasattr(pa, "uuid"), reason="pyarrow has no UUID type"),
        ),
    ],
)
def test_library_values_are_converted_exactly(cells, expected):
    assert to_column(cells) == expected


@pytest.mark.parametrize(
    "cells",
    [
        [SECOND, np.int64(1)],
        [[SECOND, np.float32(1)]],
        [{"a": SECOND}, {b"a": np.True_}],
        [np.array([1], "M8[s]"), np.array([1])],
        [np.array([SECOND, np.int64(1)], object)],
        [np.timedelta64(1, "M")],
        [np.datetime64("20000-01-01")],
    ],
)
def test_values_without_common_type_are_rejected(cells):
    with pytest.raises(CONVERSION_ERRORS):
        cells_to_array(cells)


def test_list_that_contains_itself_is_rejected():
    cycle = []
    cycle += [cycle, cycle]
    with pytest.raises(OutputError, match="contains itself"):
        build_table(["key"], [cycle])


@pytest.mark.parametrize(
    ("zone", "expected"),
    [("+05:30", "Asia/Kolkata"), ("-03:30", "UTC"), ("+15:00", "UTC"), ("+14:00", "+14:00")],
)
def test_only_offsets_that_polars_rejects_are_replaced(zone, expected):
    kind = pa.list_(pa.timestamp("ms", zone))
    assert to_portable_type(kind) == pa.list_(pa.timestamp("ms", expected))


@pytest.mark.long
def test_half_hour_offset_is_readable_by_polars_and_kept_elsewhere(tmp_path):
    polars = pytest.importorskip("polars")
    row = {"time": INDIA, "times": [INDIA]}
    with ServerInterface("inline", quiet=True) as server:
        rows = server.read([row])
        [path] = rows.save(tmp_path / "out", "parquet")
        assert polars.read_parquet(path).to_dicts() == [row]
        assert rows.to_arrow()["time"].type.tz == "+05:30"
        assert rows.map_batches(lambda frame: frame, format="polars").collect() == [row]
        assert parquet.read_table(path)["time"][0].as_py().isoformat() == INDIA.isoformat()
        assert server.read(Parquet(path)).collect()[0]["time"].utcoffset() == INDIA.utcoffset()
        assert rows.to_pandas()["time"].dt.tz.utcoffset(None) == INDIA.utcoffset()


@pytest.mark.parametrize(
    "duration",
    [timedelta(hours=-7), Timedelta(hours=-7), np.timedelta64(-7, "h"), pa.scalar(timedelta(-1))],
)
@pytest.mark.filterwarnings("ignore:CSV cells such as")
def test_negative_duration_is_not_escaped_as_formula(duration: object) -> None:
    text = str(duration)
    row = {"duration": duration, "text": text}
    assert csv_item_encoder(raw=False)(row)[1] == [text, f"'{text}"]
    assert "'" not in csv_result_encoder(raw=False)("key", duration)
    assert "".join(format_table([row], Layout(value_names=None), "csv")).count("'") == 1
