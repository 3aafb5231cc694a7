"""Multi-line and whole-file records, for any split boundaries and line endings."""

from __future__ import annotations

import gzip
import itertools
import re
import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from reader_helpers import records, records_of, shrink

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.errors import ConfigError, InputEncodingError
from map_reduce.files import TextRecords, WholeFiles
from map_reduce.readers.text.lines import Undecodable

LINES = st.lists(st.sampled_from([">", ">a ü", "ü", "", "//", "some words", "x>"]), max_size=12)
ENCODINGS = st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "cp1252"])
BYTES = st.integers(1, 60)


def by_hand(text: str, separator: str) -> list[tuple[int, str]]:
    """Return the expected (line number, record) pairs, for a separator that is a whole line."""
    found, number = [], 0
    for record in re.split(rf"(?m)^{re.escape(separator[1:-1])}$\n?", text):
        if record.strip("\n"):
            found.append((number, record.rstrip("\n")))
        number += record.count("\n") + 1
    return found


@given(LINES, ENCODINGS, st.sampled_from(["\n", "\r\n"]), st.booleans(), BYTES, BYTES)
def test_records_start_at_lines_matching_begin_pattern(
    lines: list[str], encoding: str, end: str, ended: bool, split_bytes: int, read_bytes: int
) -> None:
    text = end.join(lines) + end * ended
    starts = [at for at, line in enumerate(lines) if line.startswith(">")]
    cuts = [0, *(at for at in starts if at), len(lines)]
    expected = [
        (first, "\n".join(lines[first:last]).rstrip("\n"))
        for first, last in itertools.pairwise(cuts)
        if "".join(lines[first:last])
    ]
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        shrink(patch, split_bytes, read_bytes)
        path = Path(name, "a")
        path.write_bytes(text.encode(encoding))
        assert records(TextRecords(path, begin=">", encoding=encoding), path.parent) == expected


@given(LINES, ENCODINGS, st.sampled_from(["\n\n", "\n//\n"]), BYTES, BYTES)
def test_records_are_delimited_by_separator_line(
    lines: list[str], encoding: str, separator: str, split_bytes: int, read_bytes: int
) -> None:
    text = "".join(f"{line}\n" for line in lines)
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        shrink(patch, split_bytes, read_bytes)
        path = Path(name, "a")
        path.write_bytes(text.encode(encoding))
        files = TextRecords(path, separator=separator, encoding=encoding)
        assert records(files, path.parent) == by_hand(text, separator)


@given(LINES, ENCODINGS, st.sampled_from(["\0", ">", "x"]), BYTES, BYTES)
def test_records_are_delimited_by_separator_character(
    lines: list[str], encoding: str, sign: str, split_bytes: int, read_bytes: int
) -> None:
    text = "." + "\r\n".join(lines).replace("//", "\0")
    expected = [
        (number, record.replace("\r\n", "\n"))
        for number, record in enumerate(text.split(sign))
        if record
    ]
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        shrink(patch, split_bytes, read_bytes)
        path = Path(name, "a")
        path.write_bytes(text.encode(encoding))
        files = TextRecords(path, separator=sign, encoding=encoding)
        assert records(files, path.parent) == expected


def test_large_file_is_split_at_record_boundaries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shrink(monkeypatch, 100, 30)
    path = tmp_path / "a.fa"
    path.write_text(">name\nACGT\nTT\n" * 100)
    files = TextRecords(path, begin=">")
    assert len(plan_file_splits(describe_input(files), 2).splits) > 8  # type: ignore[arg-type]
    assert records(files, tmp_path) == [(3 * at, ">name\nACGT\nTT") for at in range(100)]


def test_undecodable_bytes_affect_only_their_record(tmp_path: Path) -> None:
    path = tmp_path / "a.mbox"
    path.write_bytes(b"From a\nx\nFrom \xff\ny\nFrom b\n\xff\nFrom c\n")
    [split] = plan_file_splits(describe_input(TextRecords(path, begin="From ")), 2).splits  # type: ignore[arg-type]
    with pytest.raises(InputEncodingError, match=r"a.mbox is not utf-8: byte 0xff at offset 14"):
        list(records_of([(split, None)]))
    found = list(records_of([(split, None)], keep_bad=True))
    assert [number for number, _ in found] == [0, 2, 4, 6]
    assert [type(record) for _, record in found] == [str, Undecodable, Undecodable, str]


def test_separator_that_can_occur_inside_multibyte_character_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes("a|b".encode("gbk"))
    files = TextRecords(tmp_path / "a", separator="|", encoding="gbk")
    with pytest.raises(InputEncodingError, match=r"save .* in UTF-8"):
        records(files, tmp_path)


@pytest.mark.parametrize(
    ("how", "message"),
    [
        ({}, "needs either"),
        ({"begin": ">", "separator": "\0"}, "needs either"),
        ({"begin": "["}, "must be a valid pattern for lines"),
        ({"begin": ".*"}, "matches every line"),
        ({"begin": b">"}, "must be a valid pattern for lines"),
        ({"separator": "||"}, "one character"),
        ({"separator": "//\n"}, "one character"),
        ({"separator": "\n"}, "one character"),
    ],
)
def test_invalid_arguments_raise_config_error(how: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        TextRecords("a", **how)


def test_a_compiled_pattern_keeps_its_flags() -> None:
    assert TextRecords("a", begin=re.compile("from ", re.IGNORECASE)).begin == "(?i)from "


@pytest.mark.parametrize("text", ["", "\n", "a\r\nb", "ü\n\n", "\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "iso2022_jp_2", "latin-1"])
@pytest.mark.sampled
def test_whole_files_yields_one_record_per_file(tmp_path: Path, text: str, encoding: str) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(text.encode(encoding))
    expected = [(str(path), text.replace("\r\n", "\n"))]
    assert records(WholeFiles(path, encoding=encoding), tmp_path) == expected
    data = [(str(path), text.encode(encoding))]
    assert records(WholeFiles(path, binary=True), tmp_path) == data


def test_whole_files_decompresses_gzip_only_in_text_mode(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shrink(monkeypatch, 100, 30)
    for number in range(50):
        (tmp_path / f"{number:02}").write_text("x\n" * 10 * number)
    (tmp_path / "50").write_bytes(gzip.compress(b"packed"))
    found = records(WholeFiles(tmp_path / "??"), tmp_path)
    assert found[:50] == [(str(tmp_path / f"{n:02}"), "x\n" * 10 * n) for n in range(50)]
    assert found[50] == (str(tmp_path / "50"), "packed")
    data = dict(records(WholeFiles(tmp_path / "??", binary=True), tmp_path))
    assert gzip.decompress(data[str(tmp_path / "50")]) == b"packed"


def test_undecodable_whole_file_is_an_error_or_bad_record(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"x\n\xff")
    [split] = plan_file_splits(describe_input(WholeFiles(tmp_path / "a")), 2).splits  # type: ignore[arg-type]
    with pytest.raises(InputEncodingError, match="0xff at offset 2"):
        list(records_of([(split, None)]))
    [(_, bad)] = records_of([(split, None)], keep_bad=True)
    assert isinstance(bad, Undecodable)
