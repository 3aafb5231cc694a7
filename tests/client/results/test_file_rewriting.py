"""The script rewrites several Parquet files concurrently."""

from __future__ import annotations

import threading
from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import parquet

from map_reduce.client.results import file_merging
from map_reduce.client.results.alignment import align_parts
from map_reduce.client.results.staged_files import Outlines
from map_reduce.messages import OutputPart
from map_reduce.writers.columns import PIPELINE


class PairedOutlines(Outlines):
    """Lets a rewrite continue only while another one is running."""

    def __init__(self) -> None:
        # align_parts would replace empty outlines with its own.
        super().__init__({Path("unused"): None})
        self._together = threading.Barrier(2, timeout=60)

    def fetch(self, path: Path) -> None:
        self._together.wait()


@pytest.fixture
def paths(tmp_path, monkeypatch) -> list[Path]:
    monkeypatch.setattr(file_merging, "processors", lambda: 2)
    paths = [tmp_path / name for name in "abc"]
    for path, value in zip(paths, [1, 2, 0.5], strict=True):
        parquet.write_table(pa.table({"x": [value]}), path)
    return paths


def read_values(paths: list[Path]) -> str:
    return repr([parquet.read_table(path)["x"][0].as_py() for path in paths])


def test_files_with_narrower_types_are_aligned_concurrently(paths):
    parts = dict.fromkeys(paths, OutputPart(1, b"", None, "parquet"))
    align_parts(parts, "parquet", None, PIPELINE, PairedOutlines())
    assert read_values(paths) == "[1.0, 2.0, 0.5]"


def test_files_of_an_append_are_cast_concurrently(paths):
    file_merging.cast_parquet_files(paths, pa.schema({"x": pa.float64()}), PairedOutlines().fetch)
    assert read_values(paths) == "[1.0, 2.0, 0.5]"
