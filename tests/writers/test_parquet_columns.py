"""Column-wise conversions for Parquet: time zones, NumPy arrays and short parts."""

from __future__ import annotations

from contextlib import closing
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from pathlib import PurePath
from unittest.mock import Mock
from uuid import UUID

import numpy as np
import pandas as pd
import pytest
from pyarrow import parquet

from map_reduce.errors import OutputError
from map_reduce.execution.outputs.file_writers import open_file_writer
from map_reduce.writers import arrow_table, items, short_parts
from map_reduce.writers.cell_checks import is_known_to_fit_arrow
from map_reduce.writers.columns import PIPELINE
from map_reduce.writers.nested_arrays import convert_nested_arrays
from map_reduce.writers.parquet import align_schemas
from map_reduce.writers.type_metadata import restore_batch

WINTER = datetime(2026, 3, 28, tzinfo=timezone(timedelta(hours=1)))
SUMMER = datetime(2026, 3, 30, tzinfo=timezone(timedelta(hours=2)))


def save(path, cells):
    """Write a file with one column, and one part per cell."""
    with closing(open_file_writer("parquet", PIPELINE, path, digests=False)) as writer:
        for cell in cells:
            writer.keys.append(None)
            writer.values.append(items.item_to_table_row({"a": cell}))
            writer.flush()
        if data := writer.finish().inline:
            path.write_bytes(data)
    return path


@pytest.mark.parametrize(
    "wrap", [lambda at: at, lambda at: [at], lambda at: [{"at": at, "price": Decimal("1.50")}]]
)
def test_different_offsets_in_parts_and_files_are_saved_as_utc(wrap, tmp_path):
    files = {"winter": [WINTER], "both": [WINTER, SUMMER], "summer": [SUMMER]}
    align_schemas([save(tmp_path / name, map(wrap, times)) for name, times in files.items()])
    for name, times in files.items():
        [batch] = parquet.ParquetFile(tmp_path / name).read().to_batches()
        column = restore_batch(batch)["a"]
        assert column.to_pylist() == [*map(wrap, times)]
        assert "tz=UTC" in str(column.type)
        assert "1.500" not in str(column.to_pylist())


@pytest.mark.parametrize(
    "cells", [[[None] * 3, None], [[{"a": None, "b": b}] * 3 for b in (1, 0.5)]]
)
def test_lists_of_nulls_survive_a_schema_change(cells, tmp_path, monkeypatch):
    monkeypatch.setattr(short_parts, "PART_ROWS_MAX", 0)
    with parquet.ParquetFile(save(tmp_path / "file", cells)) as file:
        assert file.read()["a"].to_pylist() == cells


def test_naive_and_aware_times_have_no_common_type(tmp_path):
    with pytest.raises(OutputError, match="column 'a'"):
        save(tmp_path / "file", [WINTER, SUMMER, datetime(2026, 1, 1)])


@pytest.mark.parametrize("code", "?BqQfd")
@pytest.mark.parametrize("gaps", [0, 2])
def test_arrays_converted_by_shape_equal_those_converted_by_row(code, gaps, monkeypatch):
    image = np.arange(24).reshape(2, 3, 4).astype(code)
    cells = [image, *[None] * gaps, image.T, image[:, ::2]]
    monkeypatch.setattr(arrow_table, "convert_nested_arrays", lambda _: None)
    expected = arrow_table.cells_to_array(cells)
    actual = convert_nested_arrays(cells)
    assert (actual, actual.nbytes) == (expected, expected.nbytes)


@pytest.mark.parametrize("other", [np.ones((1, 1), "i1"), np.ones((1, 1, 1)), np.ones((0, 1))])
def test_dissimilar_arrays_are_not_converted_by_shape(other):
    assert convert_nested_arrays([np.ones((1, 1)), other]) is None


@pytest.mark.parametrize(
    "cells",
    [
        [None, 1, 2.5, None],
        [[], None, [{"b": "x", "a": WINTER}], [{"b": None, "a": None}]],
        [{"c": 1}, {"b": 1}, {"a": 1}],
        [Decimal("1.5"), Decimal("1.25"), 1],
        [str(number) * 400_000 for number in range(8)],
    ],
)
def test_converting_short_parts_together_keeps_the_bytes(cells, tmp_path, monkeypatch):
    together = save(tmp_path / "together", cells).read_bytes()
    monkeypatch.setattr(short_parts, "PART_ROWS_MAX", 0)
    assert together == save(tmp_path / "separate", cells).read_bytes()


def test_short_parts_share_a_table(tmp_path, monkeypatch):
    build = Mock(wraps=items.build_table_from_columns)
    monkeypatch.setattr(items, "build_table_from_columns", build)
    save(tmp_path / "file", range(50))
    assert build.call_count == 2


@pytest.mark.parametrize(
    "cell",
    [
        *(UUID(int=1), [UUID(int=1)], PurePath("a"), 2**100, 10**80, pd.NaT, np.str_("a")),
        *(np.datetime64(1, unit) for unit in ("ns", "s", "h")),
        *(pd.Timestamp(1, tz=zone) for zone in (None, "UTC", timezone(timedelta(seconds=1)))),
        *(timedelta(-1), timedelta.min, {"vector": np.ones(2), "timeout": timedelta.max}),
        *({"image": np.ones((2, 2), code)} for code in ("u1", "complex64")),
    ],
    ids=repr,
)
def test_cell_check_agrees_with_the_conversion(cell):
    if is_known_to_fit_arrow(cell):
        assert len(items.items_to_table([{"a": cell}])) == 1
    else:
        with pytest.raises(OutputError):
            items.items_to_table([{"a": cell}])
