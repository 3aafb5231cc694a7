"""JSON array items match the ``json`` module, regardless of how the file is read."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from reader_helpers import records, records_of, shrink

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.errors import InputEncodingError, InputUnreadableError
from map_reduce.execution.batches import UnreadableInput
from map_reduce.files import JsonArray

VALUES = st.recursive(
    st.sampled_from([None, 12, -1.5, "", 'ü"]\\', "\n, [", True]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.just("a"), inner),
    max_leaves=5,
)


@pytest.mark.long
@example(items=[0, -1.5], indent=None, encoding="utf-8", read_bytes=6)
@example(items=[0, 1e99], indent=None, encoding="utf-8", read_bytes=6)
@given(
    items=st.lists(VALUES, max_size=6),
    indent=st.sampled_from([None, 0, 2]),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "cp1252"]),
    read_bytes=st.integers(1, 40),
)
def test_array_items_are_read_back_for_any_read_size(
    items: list[Any], indent: int | None, encoding: str, read_bytes: int
) -> None:
    text = json.dumps(items, indent=indent, ensure_ascii=False)
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        shrink(patch, 50, read_bytes)
        path = Path(name, "a.json")
        path.write_bytes(text.encode(encoding))
        assert records(JsonArray(path, encoding=encoding), path.parent) == [*enumerate(items)]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("a,b\n", r"is not a JSON array: it begins with .* pass JsonLines"),
        ("[1]\n[2]\n", "has more text after its JSON array"),
        ("[1, 2", "item 2 of .* the file is incomplete"),
        ("[1, 2,", "item 2 of .* the file is incomplete"),
        ("[1, nul", r"item 1 of .* is not valid JSON"),
        ("[1, 2,]", "item 2 of .* is missing: the array has a comma after its last item"),
        ("[,]", "item 0 of .* is not valid JSON"),
        ("[1 2]", "item 1 of .* has no comma before it"),
        ("[1, {a: 2}" + "," * 100, "item 1 of .* is not valid JSON"),
    ],
)
def test_invalid_input_is_explained(tmp_path: Path, content: str, message: str) -> None:
    (tmp_path / "a").write_text(content)
    with pytest.raises(InputUnreadableError, match=message):
        records(JsonArray(tmp_path / "a"), tmp_path)


def test_large_array_is_divided_into_several_splits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shrink(monkeypatch, 2000, 700)
    path = tmp_path / "a"
    items = [{"a": {"b": [number, "},{"]}, "c": "\n"} for number in range(1000)]
    path.write_text(json.dumps(items, indent=1))
    source: Any = describe_input(JsonArray(path))
    splits = plan_file_splits(source, 4).splits
    parts = [list(records_of([(split, None)])) for split in splits]
    assert [pair for part in parts for pair in part] == [*enumerate(items)]
    assert len(parts) == 4
    assert min(map(len, parts)) > 100
    path.write_text(json.dumps(items).replace('"a": {"b": [800,', '"a" {"b": [800,'))
    source = describe_input(JsonArray(path))
    found = list(
        records_of([(split, None) for split in plan_file_splits(source, 4).splits], keep_bad=True)
    )
    # The last record is a bad record that represents the rest of the file.
    assert found[:-1] == [*enumerate(items[:800])]
    assert "item 800 of" in found[-1][1].reason


def test_remainder_of_corrupt_array_becomes_one_bad_record(tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"[1, 2, x" + b" " * 100 + b"\xff]")
    with pytest.raises(InputEncodingError, match="0xff at offset 108"):
        records(JsonArray(path), tmp_path)
    path.write_text("[1, 2, x" + " " * 100 + "]")
    source: Any = describe_input(JsonArray(path))
    splits = plan_file_splits(source, 2).splits
    *good, (number, bad) = records_of([(split, None) for split in splits], keep_bad=True)
    assert good == [(0, 1), (1, 2)]
    assert number == 2
    assert isinstance(bad, UnreadableInput)
    assert "item 2 of" in bad.reason
