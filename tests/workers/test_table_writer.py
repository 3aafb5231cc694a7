"""A task's Parquet file has all of its results, with a schema that fits every row."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest
from pyarrow import parquet

from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.outputs import file_writers, result_writer
from map_reduce.execution.outputs.formatting import FormattingReduce, create_result_writer


def written(folder: Path, *parts: dict[Any, Any]) -> Any:
    """Write each dict of results as one chunk, and read back the Parquet table."""
    writer = create_result_writer(FormattingReduce(max, "parquet"), folder / "out")
    for part in parts:
        writer.keys.extend(part)
        writer.values.extend(part.values())
        writer.flush()
    made = writer.finish()
    writer.close()
    assert (made.form, made.records) == ("parquet", sum(map(len, parts)))
    assert (made.ref is None) != (folder / "out").exists()
    if made.ref is not None:
        assert made.ref.size_bytes == (folder / "out").stat().st_size
        return parquet.read_table(folder / "out")
    assert [*folder.iterdir()] == []
    return parquet.read_table(io.BytesIO(made.inline))


@pytest.mark.parametrize("inline_bytes_max", [0, 1 << 20])
def test_parts_with_different_columns_are_merged_into_one_schema(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, inline_bytes_max: int
) -> None:
    monkeypatch.setattr(result_writer, "INLINE_BYTES_MAX", inline_bytes_max)
    monkeypatch.setattr(file_writers, "INLINE_BYTES_MAX", inline_bytes_max)
    table = written(tmp_path, {"a": 1, "b": None}, {"c": 2.5}, {"d": {"x": "y"}})
    assert table.to_pydict() == {
        "key": ["a", "b", "c", "d"],
        "value": [1.0, None, 2.5, None],
        "x": [None, None, None, "y"],
    }


def test_no_results_give_empty_table(tmp_path: Path) -> None:
    assert written(tmp_path).num_rows == 0


@pytest.mark.parametrize("parts", [({"a": 1, "b": "x"},), ({"a": 1}, {"b": "x"})])
def test_results_without_common_type_raise_error_with_hint(
    tmp_path: Path, parts: tuple[dict[str, Any], ...]
) -> None:
    with pytest.raises(UserCodeFailure) as stopped:
        written(tmp_path, *parts)
    assert "or save the results in another format" in str(stopped.value.original)
