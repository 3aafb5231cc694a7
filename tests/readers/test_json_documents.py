"""JSON layouts other than JSON Lines and top-level arrays match the ``json`` module."""

import json
import tempfile
from pathlib import Path

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from reader_helpers import records, records_of, shrink

from map_reduce import JsonArray, JsonLines
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.errors import InputUnreadableError

SCALARS = st.sampled_from([None, 12, -1.5e99, "", 'ü"]}\\', "\n, [{", True])
KEYS = st.sampled_from(["a", "b", '"}'])
VALUES = st.recursive(
    SCALARS, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner), max_leaves=5
)
OBJECTS = st.dictionaries(KEYS, VALUES)
INDENTS = st.sampled_from([None, 0, 2])
READ_BYTES = st.integers(1, 40)


def read(text, kind=JsonArray, read_bytes=7, **arguments):
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        shrink(patch, 50, read_bytes)
        path = Path(name, "a.json")
        path.write_text(text, encoding="utf-8")
        return [value for _, value in records(kind(path, **arguments), path.parent)]


@pytest.mark.long
@given(st.lists(VALUES, max_size=4), OBJECTS, OBJECTS, INDENTS, READ_BYTES)
def test_nested_array_is_selected_by_dotted_path(items, before, after, indent, read_bytes):
    text = json.dumps({**before, "data": {"rows": items, **after}, "z": after}, indent=indent)
    assert read(text, read_bytes=read_bytes, array="data.rows") == items


@pytest.mark.long
@given(st.lists(OBJECTS, min_size=1, max_size=4), SCALARS, INDENTS, READ_BYTES)
def test_sole_array_of_objects_is_selected_automatically(items, scalar, indent, read_bytes):
    text = json.dumps({"box": [scalar], "rows": items, "errors": [], "n": scalar}, indent=indent)
    assert read(text, read_bytes=read_bytes) == items


@pytest.mark.long
@given(
    st.lists(OBJECTS, min_size=2, max_size=4),
    INDENTS,
    st.sampled_from(["", " ", "\n", "\r\n"]),
    st.sampled_from([JsonArray, JsonLines]),
    READ_BYTES,
)
def test_concatenated_objects_are_read_as_records(items, indent, between, kind, read_bytes):
    text = between.join(json.dumps(item, indent=indent) for item in [{"a": 1}, *items])
    # If another line is a complete object, a first line of "{" is treated as corrupt JSON Lines.
    assume(kind is JsonArray or indent is None or "{}" not in text.split())
    assert read(text, kind, read_bytes) == [{"a": 1}, *items]


@pytest.mark.long
@given(OBJECTS, st.data(), READ_BYTES)
def test_corrupt_document_fails_exactly_when_json_module_fails(other, data, read_bytes):
    text = json.dumps({"x": other, "rows": [other, 1], "y": other})
    at = data.draw(st.integers(1, len(text) - 1))
    text = text[:at] + data.draw(st.sampled_from(["", *',:"[]{}'])) + text[at + 1 :]
    try:
        expected = json.loads(text)["rows"]
    except (ValueError, KeyError):
        with pytest.raises(InputUnreadableError):
            read(text, read_bytes=read_bytes, array="rows")
    else:
        assert read(text, read_bytes=read_bytes, array="rows") == expected


def test_single_objects_and_paginated_responses_are_read():
    assert read('{\n "a": {"b": 1}\n}') == [{"a": {"b": 1}}]
    assert read('{\n "a": [{}]\n}', JsonLines) == [{"a": [{}]}]
    assert read('{"n": 2, "ids": [7, 8]}') == [7, 8]
    assert read('{"n": 0, "results": []}') == []
    assert read('{"r": [1]}\n{"r": [2]}\n', array="r") == [1, 2]


@pytest.mark.parametrize(
    ("text", "array", "message"),
    [
        ('{"a": [{}], "b": {"c": [{}]}}', None, "several arrays, such as 'a' and 'b.c'.*--array"),
        ('{"a": [1], "b": [2]}', None, "several arrays"),
        ('{"results": [1]}', "result", "no array 'result'.*its arrays are: 'results'"),
        ("[1]", "results", "omit array="),
        ('{"a": [{}], "n": ', None, "incomplete"),
    ],
)
def test_ambiguous_documents_raise_explanatory_error(text, array, message):
    with pytest.raises(InputUnreadableError, match=message):
        read(text, array=array)


def test_indented_objects_are_split_only_at_object_boundaries(tmp_path, monkeypatch):
    shrink(monkeypatch, 2000, 700)
    items = [{"a": {"b": number}} for number in range(1000)]
    (tmp_path / "a").write_text("\n".join(json.dumps(item, indent=1) for item in items))
    splits = plan_file_splits(describe_input(JsonLines(tmp_path / "a")), 3).splits
    assert len(splits) == 3
    assert [*records_of((split, None) for split in splits)] == [*enumerate(items)]
