"""JSON documents and lines give the same records and errors for every chunk size."""

import json
import sys
from functools import partial
from itertools import product
from unittest.mock import Mock

import pytest
from direct_reading import NO_WARNINGS, chunked, format_of, parse, parse_values, raises

from map_reduce.errors import InputEncodingError
from map_reduce.messages.splits import TextFormat
from map_reduce.readers.json import array, documents
from map_reduce.readers.text.lines import Lines

pytestmark = NO_WARNINGS

ITEMS = [
    {"a": [1, {"b": "},"}]},
    -12.5e-30,
    "é😀,]" + "x" * 300,
    [[], [1]],
    None,
    123456,
    True,
    'q"\\',
    {},
]
SIZES = [1, 2, 7, 90, 9999]


@pytest.mark.parametrize("size", SIZES)
def test_items_do_not_depend_on_chunk_size(monkeypatch, size):
    monkeypatch.setattr(documents, "BATCH_CHARACTERS", 20)
    for indent in (None, "\r"):
        dump = partial(json.dumps, indent=indent, ensure_ascii=False)
        wrapped = {
            "note": "x" * 400,
            "n": 1234.5e30,
            "tags": [1],
            "a": {"b": {"rows": ITEMS}},
            "z": 1,
        }
        for text, format in [
            (dump(ITEMS), format_of("array", "utf-16-le")),
            (dump(wrapped), format_of("array")),
            (dump(wrapped), format_of("array", part="a.b.rows")),
            (" ".join(map(dump, ITEMS)), format_of("values")),
        ]:
            assert parse(text, format, size) == [*enumerate(ITEMS)]


def test_array_is_chosen_by_name_or_contents():
    for (text, part, expected, key), size in product(
        [
            (" ", "", [], ""),
            ("[ ]", "", [], ""),
            ("[Infinity,1]", "", [float("inf"), 1], ""),
            ('{"a":1,\n"b":{"c":2}}', "", [{"a": 1, "b": {"c": 2}}], ""),
            ('{"a":[],"b":[1,"x"]}', "", [1, "x"], "b"),
            ('{"a":[],"b":[]}', "", [], "a"),
            ('{"a":[1],"b":[ [2]]}', "", [[2]], "b"),
            ('{"a":[1]} [2]', "", [{"a": [1]}, [2]], ""),
            ("{}\x1e{}", "", [{}, {}], ""),
            ('{"b":[{}],"a":[1]}{"a":[2]}{"a":[3]}', "a", [1, 2, 3], ""),
        ],
        SIZES,
    ):
        items = documents.JsonItems(Lines("f", TextFormat()), chunked(text.encode(), size), part)
        chunks = [*items]
        assert [json.loads(line) for data, _ in chunks for line in data.splitlines()] == expected
        assert all(0 < read <= len(text) for _, read in chunks)
        assert items.findings == ([f"the array {key!r} (array=)"] if key else [])


def test_invalid_document_fails_after_its_valid_items():
    for (text, part, count, *message), size in product(
        [
            ("[1,2,3,]", "", 3, "item 3", "comma after its last"),
            ("[1,2 3]", "", 2, "item 2", "no comma"),
            ("[1,2", "", 2, "item 2", "incomplete"),
            ("[{},{},{},x]", "", 3, "item 3", "not valid JSON", "'x]'"),
            ("[1,,2]", "", 1, "item 1"),
            ('[1,"a', "", 1, "Unterminated"),
            ("[1] x", "", 1, "after its JSON array: 'x'"),
            ("{} x", "", 1, "after its JSON object"),
            ("1", "", 0, "not a JSON array"),
            ("[1]", "a", 0, "itself an array"),
            ('{"a":[1],"b":[2]}', "", 0, "'a' and 'b'"),
            ('{"a":[{}],"b":[{}]}', "", 1, "'a' and 'b'"),
            ('{"a":[1],"b":[]}{"c":[]}', "a", 1, "its arrays are: 'c'"),
            ('{}{}{"a":x}', "", 2, "at 'x}'"),
            ("{1:2}", "a", 0, "Expecting '\"'"),
            ('{"b":1 "c"', "a", 0, "Expecting ','"),
            ('{"b":', "", 0, "incomplete"),
        ],
        SIZES,
    ):
        chunks = []
        with raises(*message):
            chunks.extend(
                documents.JsonItems(Lines("f", TextFormat()), chunked(text.encode(), size), part)
            )
        assert sum(data.count(b"\n") for data, _ in chunks) == count, text
    with pytest.raises(InputEncodingError):
        parse(b"[1]\xc3", format_of("array"))


def test_items_are_returned_before_the_array_ends():
    parser = array.ArrayParser("f")
    for more, lines in [
        ("[1,2", "1\n"),
        (',"a', "2\n"),
        ("bc", ""),
        ('",', '"abc"\n'),
        ("3,", "3\n"),
    ]:
        assert "".join(parser.items(more, False)) == lines
        assert parser.rest is None
    assert parser.items("4] x", False) == ["4\n"]
    assert parser.rest == " x"


def test_size_limit_applies_to_items_and_not_to_documents(monkeypatch):
    monkeypatch.setattr(array, "ITEM_CHARACTERS_MAX", 50)
    monkeypatch.setattr(documents, "ITEM_CHARACTERS_MAX", 50)
    monkeypatch.setattr(documents, "LOOK_AHEAD_CHARACTERS", 20)
    rows = [["abc"]] * 40
    assert parse_values(json.dumps({"a": rows}), format_of("array"), 7) == rows
    assert parse_values(json.dumps({"a": rows, "b": [1]}), format_of("array", part="b"), 7) == [1]
    for kind in ("array", "values"):
        with raises("does not end within 50"):
            parse(json.dumps(["x" * 300]), format_of(kind), 7)


def test_json_lines_keep_their_numbers_around_irregular_lines():
    data = b'1\n\n\0\x1e2\n \x1a\nInfinity\n"\\ud800"\n\xff\nx\nnull\n3'
    for size in SIZES:
        records = dict(parse(data, format_of("json"), size, keep_bad=True))
        assert [records.pop(6).data, records.pop(7).data] == [b"\xff", "x"]
        assert records == {0: 1, 2: 2, 4: float("inf"), 5: "\ud800", 8: None, 9: 3}
    assert parse_values('"Ã©"', format_of("json", "latin-1")) == ["Ã©"]


def test_invalid_json_line_gives_the_matching_hint():
    for text, hint in [
        ("{}, ", "Remove the comma"),
        ("1\n[] []", "its own line"),
        ('1\n{"a":', "cut off"),
        ("[\n1]", "over several lines"),
    ]:
        with raises(hint):
            parse(text, format_of("json"))


def test_concatenated_objects_are_distinguished_from_corrupt_lines():
    for text in ("{} {}", '\ufeff{\n"a":1}', '{\n "a":', '{\n"a":"' + "x" * 99):
        assert documents.is_concatenated_json(text), text
    for text in ("[\n1]", "{}\n{}", '{"a":', "{}{}\n{}\n{}", '{\n"a":x' + " " * 99):
        assert not documents.is_concatenated_json(text), text
    assert parse_values('{\n"a":[{}]}', format_of("json")) == [{"a": [{}]}]


def test_top_level_values_are_returned_in_bounded_batches(monkeypatch):
    monkeypatch.setattr(documents, "BATCH_CHARACTERS", 6)
    items = documents.JsonItems(Lines("f", TextFormat()), chunked(b"{}" * 5), "")
    assert [data.count(b"\n") for data, _ in items] == [2, 2, 1]


def test_recursion_error_is_reported_as_unreadable_input(monkeypatch):
    with raises("nested too deeply"):
        parse('{"a":' * (sys.getrecursionlimit() + 1), format_of("array", part="b"))
    too_deep = Mock(side_effect=RecursionError("too deep"))
    monkeypatch.setattr(documents, "_decode", too_deep)
    monkeypatch.setattr(json.JSONDecoder, "raw_decode", too_deep)
    assert not documents.is_concatenated_json("{}{}")
    for text in ("[1]", "{}"):
        with raises("too deep"):
            parse(text, format_of("array"))


def test_invalid_item_fails_before_the_rest_is_read():
    parser = array.ArrayParser("f")
    assert parser.items("[x" + " " * 99, False) == []
    assert "item 0" in str(parser.failure)
