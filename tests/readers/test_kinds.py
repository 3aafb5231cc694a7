"""Completeness checks that every kind of input file must pass."""

from __future__ import annotations

from pathlib import Path

import pytest
from input_samples import SAMPLES, kinds_of_files

import map_reduce
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.execution.batches import UnreadableInput
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.files import INPUT_FORMATS, Files, TableOfAnyKind
from map_reduce.readers.text.lines import Undecodable

ROOT = Path(__file__).parents[2]


def test_every_input_kind_has_a_test_sample() -> None:
    assert {type(sample.files("a")) for sample in SAMPLES.values()} == kinds_of_files()
    assert {sample.input_format for sample in SAMPLES.values()} == set(INPUT_FORMATS)


@pytest.mark.parametrize(
    "kind", sorted(kinds_of_files() - {TableOfAnyKind}, key=lambda kind: kind.__name__)
)
def test_every_input_kind_is_exported_and_documented(kind: type[Files]) -> None:
    name = kind.__name__
    assert getattr(map_reduce, name) is kind
    assert f"{name}(" in (ROOT / "docs/reference/inputs.md").read_text() or kind is Files
    assert f".. autoclass:: {name}\n" in (ROOT / "docs/api/inputs.md").read_text()


BINARY = {"parquet", "batches", "bytes", "excel"}


@pytest.mark.parametrize("name", sorted(SAMPLES.keys() - BINARY))
def test_undecodable_line_is_a_bad_record(name: str, tmp_path: Path) -> None:
    sample, path = SAMPLES[name], tmp_path / "a"
    path.write_bytes(sample.of(["ann", "bob", "bad"]).replace(b"bob", b"b\xffb"))
    source = describe_input(sample.files(path))
    assert isinstance(source, FileInput)
    [split] = plan_file_splits(source, 1).splits
    found = [value for batch in read_batches(split, None, keep_bad=True) for value in batch.values]
    good = [value for value in found if type(value) not in (Undecodable, UnreadableInput)]
    assert len(good) == (2 if sample.is_splittable else 0)
    assert len(good) < len(found)
