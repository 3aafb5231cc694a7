"""Saved files have zones that Polars accepts, but are read back with their original offsets."""

from __future__ import annotations

from datetime import datetime

import pytest

from map_reduce import Parquet, ServerInterface
from map_reduce.errors import MapReduceWarning

pa = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")

from map_reduce.writers.parquet import read_schema, read_tables, write_parquet  # noqa: E402
from map_reduce.writers.portable_zones import OFFSETS_KEY, with_recorded_offsets  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore:.*which Polars rejects")

TIME = datetime.fromisoformat("2026-03-01T09:15-03:30")
TIME_TYPE = pa.timestamp("us", "-03:30")


@pytest.fixture
def inline():
    with ServerInterface("inline", quiet=True) as server:
        yield server


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (TIME_TYPE, TIME),
        (TIME_TYPE, None),
        (pa.large_list(TIME_TYPE), [TIME]),
        (pa.map_(TIME_TYPE, TIME_TYPE), [(TIME, TIME)]),
        (pa.struct([pa.field("time", TIME_TYPE, nullable=False)]), {"time": TIME}),
        (pa.struct([("time", TIME_TYPE), ("empty", pa.struct([]))]), {"time": TIME, "empty": {}}),
    ],
    ids=str,
)
def test_offset_is_stored_as_utc_and_restored(tmp_path, kind, value):
    path = tmp_path / "times.parquet"
    table = pa.table({"cell": pa.array([value, None], kind)})
    write_parquet(path, lambda: [table])
    assert "-03:30" not in str(parquet.read_schema(path).types)
    assert read_schema(path) == table.schema
    assert [*read_tables(path)] == [table]


def test_map_and_empty_result_keep_the_offset(inline, tmp_path):
    path = tmp_path / "times.parquet"
    cells = pa.array([[("start", TIME)]], pa.map_(pa.string(), TIME_TYPE))
    write_parquet(path, lambda: [pa.table({"time": [TIME], "cells": cells})])
    rows = inline.read(Parquet(path))
    [row] = rows.collect()
    assert dict(row["cells"])["start"].isoformat() == TIME.isoformat()
    assert rows.filter(lambda row: False).to_arrow()["time"].type == TIME_TYPE


def test_appended_times_get_the_offset_of_the_existing_files(inline, tmp_path):
    for time in (TIME, datetime.fromisoformat("2026-03-01T23:15+10:30")):
        inline.read([{"time": time}]).save(tmp_path / "out", "parquet", mode="append")
    rows = inline.read(Parquet(tmp_path / "out")).collect()
    assert [row["time"].isoformat() for row in rows] == [TIME.isoformat()] * 2


@pytest.mark.parametrize(
    ("zone", "recorded"),
    [("Europe/Rome", b'{"": "-03:30"}'), ("UTC", b"{"), ("UTC", b"[]"), ("UTC", b'{"": 1}')],
)
def test_stale_or_corrupt_offsets_are_ignored(zone, recorded):
    field = pa.field("time", pa.timestamp("us", zone), metadata={OFFSETS_KEY: recorded})
    assert with_recorded_offsets(field).type == field.type


@pytest.mark.long
def test_polars_frame_in_utc_causes_a_warning(inline):
    pytest.importorskip("polars")
    rows = inline.read([{"time": TIME}]).map_batches(lambda frame: frame, format="polars")
    with pytest.warns(MapReduceWarning, match="Polars frames of map_batches"):
        assert rows.collect() == [{"time": TIME}]


@pytest.mark.long
def test_offset_is_passed_to_polars_if_its_validation_is_disabled(inline, monkeypatch):
    polars = pytest.importorskip("polars")
    monkeypatch.setenv("POLARS_IGNORE_TIMEZONE_PARSE_ERROR", "1")
    # Older releases of Polars do not have this setting.
    monkeypatch.setattr(polars, "from_arrow", lambda table: table)
    rows = inline.read([{"time": TIME}]).map_batches(lambda frame: frame, format="polars")
    assert rows.collect()[0]["time"].isoformat() == TIME.isoformat()
