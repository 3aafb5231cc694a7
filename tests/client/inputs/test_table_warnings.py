"""The warning about a JSON array that is read as JSON lines."""

from __future__ import annotations

import warnings
from pathlib import Path

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.inference.table_warnings import (
    warn_of_non_data_rows,
)
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.files import Files, JsonLines


def warning_for(path: Path, kind: type[Files]) -> str:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        source = describe_input(kind(path))
        assert isinstance(source, FileInput)
        warn_of_non_data_rows(source)
    return "".join(str(each.message) for each in caught)


def test_json_array_read_as_json_lines_warns(tmp_path: Path) -> None:
    path = tmp_path / "a.json"
    path.write_text('[{"a": 1}, {"a": 2}]\n')
    assert "one JSON array. To map its items, pass JsonArray" in warning_for(path, JsonLines)
    path.write_text('[{"a": 1}]\n[{"a": 2}]\n')
    assert warning_for(path, JsonLines) == ""
