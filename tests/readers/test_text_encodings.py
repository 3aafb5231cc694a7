"""Text encodings: byte-order marks, UTF-16, and classic Mac OS line endings."""

from __future__ import annotations

import codecs
import tempfile
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from reader_helpers import line_records, records, records_of, shrink

from map_reduce import Csv, JsonArray, JsonLines
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.errors import InputEncodingError
from map_reduce.files import Files
from map_reduce.messages import TextFormat
from map_reduce.readers.text.encoding import detect_encoding
from map_reduce.readers.text.line_endings import line_ends
from map_reduce.readers.text.lines import Undecodable

MARKED = ["utf-8-sig", "utf-16", "utf-32"]
CUT = [
    *MARKED,
    "utf-8",
    "utf-16-le",
    "utf-16-be",
    "utf-32-le",
    "latin-1",
    "cp1252",
    "cp500",
    "cp037",
]
NOT_CUT = ["utf-7", "iso2022_jp", "hz"]


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the size limits so that even small files are split."""
    shrink(monkeypatch, 10, 7)


def numbered(text: str) -> list[tuple[int, str]]:
    """Return the expected numbered lines. Lines end at LF, or at CR if the text contains no LF."""
    end = "\n" if "\n" in text else "\r"
    *lines, last = text.split(end)
    lines = [line.removesuffix("\r") if end == "\n" else line for line in lines]
    return list(enumerate([*lines, last] if last else lines))


LETTERS = st.lists(st.sampled_from(["\n", "\r\n", "\r", "a", "some words", "ü"])).map("".join)


@pytest.mark.long
@pytest.mark.parametrize("encoding", [*CUT, *NOT_CUT])
@given(text=LETTERS, split_bytes=st.integers(1, 40), read_bytes=st.integers(1, 40))
@example("ਊ\nĀ\n਀\n" * 3, 5, 3)
def test_lines_match_source_text_for_any_encoding(
    encoding: str, text: str, split_bytes: int, read_bytes: int
) -> None:
    data = text.encode(encoding, "ignore")
    expected = numbered(data.decode(encoding))
    if encoding in NOT_CUT and "\n" not in text:
        # CR-only line endings are not tested for encodings that cannot be split.
        return
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        shrink(patch, split_bytes, read_bytes)
        path = Path(name, "a")
        path.write_bytes(data)
        assert line_records(path, encoding=encoding) == expected
        if encoding in MARKED:
            # The encoding is detected from the BOM.
            assert line_records(path) == expected
            assert line_records(path, encoding="cp1252") == expected


@pytest.mark.parametrize("encoding", CUT)
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.sampled
def test_large_file_is_split_for_each_encoding_and_line_ending(
    small: None, tmp_path: Path, encoding: str, end: str
) -> None:
    path = tmp_path / "a"
    path.write_bytes(f"some words{end}".encode(encoding.removesuffix("-sig")) * 3)
    if encoding not in MARKED:
        path.write_bytes(f"some words{end}".encode(encoding) * 30)
    else:
        path.write_bytes((f"some words{end}" * 30).encode(encoding))
    assert len(plan_file_splits(describe_input(Files(path, encoding=encoding)), 2).splits) > 5
    assert line_records(path, encoding=encoding) == [(n, "some words") for n in range(30)]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-16-be", "cp1252", "utf-7"])
def test_invalid_bytes_affect_only_their_line(small: None, tmp_path: Path, encoding: str) -> None:
    def encoded(text: str) -> bytes:
        return text.encode({"utf-16": "utf-16-le"}.get(encoding, encoding))

    bad = {"utf-8": b"\xff", "utf-16": b"\x00\xdc", "utf-16-be": b"\xdc\x00", "cp1252": b"\x81"}
    lines = [encoded("one\n"), bad.get(encoding, b"\xff") + encoded("\n"), encoded("three\n")]
    path = tmp_path / "a"
    path.write_bytes(codecs.BOM_UTF16_LE * (encoding == "utf-16") + b"".join(lines * 5))
    splits = plan_file_splits(describe_input(Files(path, encoding=encoding)), 2).splits
    with pytest.raises(InputEncodingError):
        list(records_of((split, None) for split in splits))
    found = list(records_of(((split, None) for split in splits), keep_bad=True))
    assert [number for number, _ in found] == list(range(15))
    assert [value for _, value in found if type(value) is not Undecodable] == ["one", "three"] * 5


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_utf_16_or_32_without_bom_needs_explicit_encoding(tmp_path: Path, encoding: str) -> None:
    """Decoding such a file as UTF-8 would put NUL characters between the letters."""
    path = tmp_path / "a"
    path.write_bytes("name,größe\r\nx,1\r\n".encode(encoding))
    with pytest.raises(InputEncodingError, match=f'Pass encoding="{encoding}"'):
        line_records(path)
    assert line_records(path, encoding=encoding[:6]) == [(0, "name,größe"), (1, "x,1")]
    path.write_bytes("漢字".encode(encoding))
    with pytest.raises(InputEncodingError, match=f'{encoding[:6]}-le" .usual on Windows. or'):
        line_records(path, encoding=encoding[:6])


def test_null_bytes_in_text_are_preserved(tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"a\0b\n\0\0\0\0\0\0\0\0\nlog line\n")
    assert line_records(path) == [(0, "a\0b"), (1, "\0" * 8), (2, "log line")]


@pytest.mark.parametrize(
    ("data", "encoding"),
    [
        (codecs.BOM_UTF8 + b"a\n", "utf-8"),
        (codecs.BOM_UTF16_LE + b"a\0\n\0", "utf-16-le"),
        (codecs.BOM_UTF16_BE + b"\0a\0\n", "utf-16-be"),
        (codecs.BOM_UTF32_LE + b"a\0\0\0", "utf-32-le"),
    ],
)
def test_a_byte_order_mark_sets_the_encoding(data: bytes, encoding: str) -> None:
    for asked in ("utf-8", "latin-1", "utf-16"):
        found, start = detect_encoding(data, TextFormat(asked), "/f")
        assert found == TextFormat(encoding)
        assert data[start:].decode(encoding).strip() == "a"


def test_file_with_only_a_bom_has_no_lines(tmp_path: Path) -> None:
    path = tmp_path / "a"
    for mark in (codecs.BOM_UTF8, codecs.BOM_UTF16_LE):
        path.write_bytes(mark)
        assert line_records(path) == []
        # A second BOM is an ordinary character.
        path.write_bytes(mark * 2)
        assert len(line_records(path)) == 1


def test_lone_carriage_return_is_kept_if_file_has_line_feeds(tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"10%\r50%\r100%\ndone\n")
    assert line_records(path) == [(0, "10%\r50%\r100%"), (1, "done")]


def test_unknown_or_non_text_encoding_is_rejected() -> None:
    for name in ("no-such", "rot13", "utf\0"):
        with pytest.raises(InputEncodingError, match="is not a text encoding"):
            line_ends(TextFormat(name))


@pytest.mark.parametrize(
    ("data", "says"),
    [
        ("café\n".encode("latin-1"), 'encoding="cp1252"'),
        ("Сколько слов\n".encode("cp1251"), "cp1251 (Cyrillic)"),
        ("größer, schöner, ".encode() + b"caf\xe9\n", "around it is UTF-8"),
        (b"\xca\xfe\xba\xbe\x00\x01\x02\x03", "probably damaged"),
    ],
)
def test_encoding_error_hint_depends_on_file_content(
    tmp_path: Path, data: bytes, says: str
) -> None:
    path = tmp_path / "a"
    path.write_bytes(data)
    with pytest.raises(InputEncodingError) as caught:
        line_records(path)
    assert says in str(caught.value)


@pytest.mark.parametrize(
    ("source", "text"), [(Files, "é"), (Csv, "a\né"), (JsonLines, '"é"'), (JsonArray, '["é"]')]
)
def test_encoding_hint_names_the_input_class(tmp_path, source, text):
    (path := tmp_path / "a").write_bytes(text.encode("cp1252"))
    with pytest.raises(InputEncodingError, match=rf"as in {source.__name__}\("):
        records(source(path, encoding="utf-8"), tmp_path)


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("quotes", [True, False])
def test_csv_with_cr_line_endings_can_end_with_lf(tmp_path, end, encoding, quotes):
    (path := tmp_path / "a.csv").write_bytes(f"a,b\r1,x\r2,y{end}".encode(encoding))
    expected = [(1, {"a": "1", "b": "x"}), (2, {"a": "2", "b": "y"})]
    assert records(Csv(path, quotes=quotes), tmp_path) == expected
