"""Our readers match other readers on public CSV, JSON, Parquet and Feather test files."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
from reader_helpers import records, records_of

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.errors import InputUnreadableError
from map_reduce.execution.batches import UnreadableInput
from map_reduce.files import Csv, Files, JsonArray, JsonLines, Parquet
from map_reduce.readers.text.lines import Undecodable

PUBLIC = Path(__file__).parent / "public"


def cases(name: str) -> list[Any]:
    with open(PUBLIC / name, encoding="utf-8") as lines:
        return [*map(json.loads, lines)]


def test_csv_spectrum_cases_give_expected_rows(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    for name, text, rows in cases("csv_spectrum.jsonl"):
        path.write_bytes(text.encode())
        assert [row for _, row in records(Csv(path), tmp_path)] == rows, name


@pytest.mark.long
def test_json_test_suite_cases_match_json_module(tmp_path: Path) -> None:
    path = tmp_path / "a.json"
    for name, text in cases("json_test_suite.jsonl"):
        path.write_bytes(text.encode())
        # json.loads rejects a string that starts with a BOM.
        text = text.removeprefix("\ufeff").strip(" \t\r\n")
        if not text:
            # An empty file is valid in every format, and has no records.
            continue
        try:
            value = json.loads(text)
        except ValueError:
            value = ValueError
        if type(value) is list:
            assert same(records(JsonArray(path), tmp_path), [*enumerate(value)]), name
        elif type(value) is dict:
            arrays = [inner for inner in value.values() if type(inner) is list]
            items = arrays[0] if arrays else [value]
            assert same(records(JsonArray(path), tmp_path), [*enumerate(items)]), name
        else:
            with pytest.raises(InputUnreadableError, match=r"a\.json"):
                pytest.fail(f"{name}: {records(JsonArray(path), tmp_path)}")
            assert type(skipping(JsonArray(path))[-1]) in (Undecodable, UnreadableInput), name
        # A single line with an array of objects is rejected as a whole JSON document.
        if "\n" in text or "\r" in text or re.match(r"\[\s*\{", text):
            continue
        if value is not ValueError:
            assert same([value for _, value in records(JsonLines(path), tmp_path)], [value]), name
        else:
            with pytest.raises(InputUnreadableError, match=r"a\.json"):
                pytest.fail(f"{name}: {records(JsonLines(path), tmp_path)}")
            assert [*map(type, skipping(JsonLines(path)))] == [Undecodable], name


def same(found: Any, expected: Any) -> bool:
    """Compare by ``repr``, so that 1 differs from 1.0, and NaN equals NaN."""
    return repr(found) == repr(expected)


def skipping(files: Files) -> list[Any]:
    """Return all records, including the bad records that represent unreadable data."""
    splits = plan_file_splits(describe_input(files), 2).splits  # type: ignore[arg-type]
    return [value for _, value in records_of(((split, None) for split in splits), keep_bad=True)]


def test_pyarrow_test_files_give_same_rows_as_pyarrow(tmp_path: Path) -> None:
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import feather, parquet

    readers = {".parquet": parquet.read_table, ".feather": feather.read_table}
    files = Path(pyarrow.__file__).parent.glob("tests/data/*/*")
    known = [path for path in files if path.suffix in readers]
    assert len(known) > 4
    for path in known:
        rows = readers[path.suffix](path).to_pylist()
        assert same(records(Parquet(path), tmp_path), [*enumerate(rows)]), path
