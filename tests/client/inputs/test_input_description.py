"""Input types are detected, and invalid inputs are rejected with a hint."""

import collections
import os
import re
from pathlib import Path

import pytest

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.kinds import FileInput, ItemInput
from map_reduce.errors import (
    InputEncodingError,
    InputMissingError,
    InputTypeError,
    InputUnreadableError,
)
from map_reduce.files import Files
from map_reduce.messages import TextFormat


@pytest.fixture
def folder(tmp_path, monkeypatch):
    for name in ("b.txt", "a.txt", "c.log", "sub/d.txt", "sub/deep/e.txt"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name + "\n")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def names(data):
    source = describe_input(data)
    assert isinstance(source, FileInput)
    assert all(os.path.isabs(path) for path in source.paths)
    return [os.path.relpath(path) for path in source.paths]


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        ("a.txt", ["a.txt"]),
        (Path("a.txt"), ["a.txt"]),
        ("*.txt", ["a.txt", "b.txt"]),
        ("?.log", ["c.log"]),
        ("[ac].*", ["a.txt", "c.log"]),
        (Path("sub/*"), ["sub/d.txt"]),
        ("**/*.txt", ["a.txt", "b.txt", "sub/d.txt", "sub/deep/e.txt"]),
        ([Path("c.log"), Path("a.txt")], ["c.log", "a.txt"]),
        ((Path("b.txt"), Path("b.txt")), ["b.txt", "b.txt"]),
        (Files("b.txt", "*.log", "a.txt"), ["b.txt", "c.log", "a.txt"]),
        (Files(Path("sub/d.txt")), ["sub/d.txt"]),
    ],
)
def test_file_inputs_resolve_to_expected_file_names(folder, data, expected):
    assert names(data) == expected


def test_file_name_with_glob_characters_is_matched_literally(folder):
    (folder / "[ab].txt").write_text("x")
    assert names("[ab].txt") == ["[ab].txt"]


def test_symlink_is_read_under_its_own_name(folder):
    (folder / "link").symlink_to("a.txt")
    assert names("link") == ["link"]


def test_files_input_keeps_encoding_and_errors_arguments(folder):
    source = describe_input(Files("a.txt", encoding="latin-1", errors="replace"))
    assert source.format == TextFormat("latin-1", "replace")


@pytest.mark.parametrize(
    ("data", "error", "text"),
    [
        ("missing.txt", InputMissingError, "no file 'missing.txt' in "),
        ("some text", InputMissingError, "pass a list: [text]"),
        ("hello world " * 999, InputMissingError, "pass a list: [text]"),
        ("two\nlines", InputMissingError, "pass a list: [text]"),
        ("with \0 null", InputMissingError, "no file"),
        ("with \0 null*", InputMissingError, "matches no file"),
        ("a.txt/below", InputMissingError, "no file"),
        ("", InputMissingError, "no file ''"),
        ("/no/such/file", InputMissingError, "no file '/no/such/file'"),
        (Path("missing"), InputMissingError, "no file 'missing'"),
        ([Path("a.txt"), Path("missing")], InputMissingError, "no file 'missing'"),
        ("*.csv", InputMissingError, "the pattern '*.csv' matches no file in "),
        ("su*", InputMissingError, "the pattern 'su*' matches only directories"),
        (Files("a.txt", "*.csv"), InputMissingError, "'*.csv' matches no file"),
        ("sub", InputUnreadableError, "is a directory; for the files in it pass "),
        ("broken", InputMissingError, "is a link to 'nowhere', which does not exist"),
        ("brok*", InputMissingError, "is a link to 'nowhere'"),
        (os.devnull, InputUnreadableError, "is not a regular file"),
        (Files(), InputTypeError, "names no file"),
        (b"a.txt", InputTypeError, "the input is bytes"),
        (bytearray(b"a"), InputTypeError, "data.decode().splitlines()"),
        (memoryview(b"a"), InputTypeError, "the input is memoryview"),
        (42, InputTypeError, "the input is of type int; pass a list"),
        (None, InputTypeError, "of type NoneType"),
        (len, InputTypeError, "of type builtin_function_or_method"),
        ([Path("a.txt"), "b.txt"], InputTypeError, "item 1 is of type str; to read files"),
        ([1, 2, Path("a.txt")], InputTypeError, "item 0 is of type int"),
        ([Files("a.txt")], InputTypeError, "pass all files in one call"),
        (Files("a.txt", encoding="utf-9"), InputEncodingError, "'utf-9' is not a text encoding"),
        (Files("a.txt", encoding="base64"), InputEncodingError, "not a text encoding"),
        (Files("a.txt", encoding="utf\0"), InputEncodingError, "not a text encoding"),
        (Files("a.txt", errors="lenient"), InputEncodingError, "errors='lenient'"),
    ],
)
def test_invalid_inputs_are_rejected(folder, data, error, text):
    (folder / "broken").symlink_to("nowhere")
    with pytest.raises(error, match=re.escape(text)) as raised:
        describe_input(data)
    assert type(raised.value) is error
    assert len(str(raised.value)) < 600


def test_missing_file_error_for_plain_path_has_no_list_hint(folder):
    for data in (Files("missing.txt"), Path("missing.txt")):
        with pytest.raises(InputMissingError, match=r"no file 'missing.txt' in '[^;]*'$"):
            describe_input(data)


def test_failing_stat_raises_input_unreadable_error(folder, monkeypatch):
    def denied(path):
        raise PermissionError(13, "Permission denied", path)

    monkeypatch.setattr("map_reduce.client.inputs.discovery.listing.os.stat", denied)
    with pytest.raises(InputUnreadableError, match=r"cannot read '.*a\.txt': Permission denied"):
        describe_input("a.txt")


def test_mapping_input_yields_key_value_pairs():
    for mapping in ({"a": 1, "b": 2}, collections.ChainMap({"a": 1, "b": 2})):
        source = describe_input(mapping)
        assert isinstance(source, ItemInput)
        assert source.keyed
        assert source.length == 2
        assert sorted(source.records) == [("a", 1), ("b", 2)]


class OldSequence:
    """An object that is iterable only through ``__getitem__``."""

    def __getitem__(self, index):
        return "abc"[index]


@pytest.mark.parametrize(
    ("data", "length", "items"),
    [
        (["x", "y"], 2, ["x", "y"]),
        ((), 0, []),
        (range(3), 3, [0, 1, 2]),
        (frozenset({7}), 1, [7]),
        ({"a": 1}.keys(), 1, ["a"]),
        ({"a": 1}.items(), 1, [("a", 1)]),
        (iter([1, 2]), None, [1, 2]),
        ((n for n in "ab"), None, ["a", "b"]),
        (OldSequence(), None, ["a", "b", "c"]),
        ([[Path("a")]], 1, [[Path("a")]]),
    ],
)
def test_iterable_input_yields_unkeyed_items(data, length, items):
    source = describe_input(data)
    assert isinstance(source, ItemInput)
    assert not source.keyed
    assert source.length == length
    assert list(source.records) == items


def test_describe_input_does_not_consume_iterator():
    iterator = iter([1, 2, 3])
    describe_input(iterator)
    assert next(iterator) == 1


def test_open_file_input_yields_its_lines(folder):
    with open("a.txt") as file:
        assert list(describe_input(file).records) == ["a.txt\n"]


def test_non_utf8_file_name_is_rejected_and_shown_in_error(tmp_path):
    path = os.fsencode(tmp_path) + b"/bad\xff.txt"
    with open(path, "w"):
        pass
    with pytest.raises(InputUnreadableError, match=r"bad\\xff\.txt.*UTF-8"):
        describe_input(os.fsdecode(path))
