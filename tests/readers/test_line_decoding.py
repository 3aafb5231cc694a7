"""Line endings, encodings and multi-line records, on bytes in memory."""

import random
from itertools import accumulate, product

import pytest
from direct_reading import NO_WARNINGS, chunked, format_of, numbered, parse, parse_values, raises

from map_reduce.errors import ClusterError, InputEncodingError
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.text import code_pages, line_endings
from map_reduce.readers.text.encoding import detect_encoding, encoding_hint
from map_reduce.readers.text.line_endings import has_unambiguous_line_end, line_ends
from map_reduce.readers.text.lines import Lines, Undecodable, decode_leniently

pytestmark = NO_WARNINGS

# In UTF-16 and UTF-32, these characters contain a line feed's bytes at unaligned offsets.
MISALIGNED = "\u0a00\u0100\u0a00\u0a0a"
WORDS = {
    "utf-8": "é😀",
    "cp1252": "é€",
    "cp037": "é",
    "shift_jis": "表",
    "iso2022_kr": "한국",
    "utf-7": "é",
    "hz": "中",
} | dict.fromkeys(["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"], MISALIGNED)


@pytest.mark.parametrize("encoding", WORDS)
def test_lines_do_not_depend_on_chunk_size(encoding):
    texts = ["", "a", WORDS[encoding], "", "b" + WORDS[encoding]]
    format = TextFormat(encoding)
    assert line_ends(format).is_stateful == (encoding in ("iso2022_kr", "utf-7", "hz"))
    for end, last, size in product(["\n", "\r\n"], ["", "\n"], [1, 3, 7, 100]):
        data = (end.join(texts) + last).encode(encoding)
        batches = [*get_record_kind(format).read(Lines("f", format), chunked(data, size), 5)]
        assert numbered(batches) == [*enumerate(texts, 5)]
        assert batches[-1][2] == len(data)


def test_line_search_ignores_unaligned_matches(monkeypatch):
    monkeypatch.setattr(line_endings, "BACKWARDS_BYTES_MIN", 4)
    monkeypatch.setattr(line_endings, "BACKWARDS_BYTES_MAX", 4)
    for encoding, end in product(["utf-8", "utf-16-le", "utf-16-be", "utf-32-be"], "\n\r"):
        ends = line_ends(TextFormat(encoding, line_end=end))
        lines = [text.encode(encoding) for text in (end, MISALIGNED + end, end, MISALIGNED)]
        data = b"".join(lines)
        offsets = [*accumulate(map(len, lines[:-1]), initial=0)]
        assert [*ends.lines(data)] == lines
        assert [*ends.lines(lines[1])] == [lines[1]]
        assert ends.count(data) == 3
        assert [*map(ends.first, lines)] == [*map(len, lines[:-1]), 0]
        for before in range(len(data) + 1):
            assert ends.last(data, before) == max(at for at in offsets if at <= before)
        data += ends.mark
        for start in offsets:
            blocks = [
                *line_endings.lines_backwards(
                    lambda a, b, data=data: data[a:b], start, len(data), ends
                )
            ][::-1]
            assert b"".join(blocks) == data[start:]
            assert {*accumulate(map(len, blocks[:-1]), initial=start)} <= {*offsets}


def test_byte_order_mark_overrides_encoding_for_every_record_kind():
    for encoding, end in product(
        ["utf-8", *sorted(line_endings.WIDE_ENCODINGS)], ["\n", "\r", "\r\n"]
    ):
        data = f"\ufeff1{end}2{end}".encode(encoding)
        assert parse(data, format_of("", "cp1252")) == [(0, "1"), (1, "2")]
        assert parse(data, format_of("json")) == [(0, 1), (1, 2)]
        assert parse(data, format_of("whole"), 3) == [(0, "1\n2\n")]
        assert parse(data, format_of("bytes"), 3) == [(0, data)]
        assert parse(data, format_of("grouped")) == [(0, "1\n2")]
        assert parse(data, format_of("separated", separator="2"))[0] == (0, "1" + end[-1])
        assert parse(data, format_of("csv", guesses_encoding=True, confirmed=None)) == [
            (1, {"1": "2"})
        ]


def test_wide_encoding_without_mark_is_recognized():
    for encoding in sorted(line_endings.WIDE_ENCODINGS):
        for data in ("ab".encode(encoding), "abc d表".encode(encoding)):
            for given in (encoding, encoding[:6]):
                assert detect_encoding(data, TextFormat(given), "f") == (TextFormat(encoding), 0)
            with raises(f'encoding="{encoding}"', kind=InputEncodingError):
                detect_encoding(data, TextFormat(), "f")
    for data in (b"a\0", bytes(8), b"a\0b\0cd"):
        assert detect_encoding(data, TextFormat(), "f") == (TextFormat(), 0)
    assert detect_encoding(b"", TextFormat("utf-16"), "f")[0].encoding == "utf-16-le"
    assert detect_encoding(b"a\rb", TextFormat("utf-8-sig"), "f")[0] == TextFormat(line_end="\r")
    assert detect_encoding(b"a\rb", TextFormat("utf-7"), "f")[0].line_end == "\n"
    assert (
        detect_encoding("č".encode("utf-16-le"), TextFormat("utf-16-le"), "f")[0].line_end == "\n"
    )
    for data in (b"abcd", b"a\0b\0c\0"):
        with raises("byte order is unknown", kind=InputEncodingError):
            detect_encoding(data, TextFormat("utf-32"), "f")


def test_unknown_encoding_or_record_kind_is_rejected():
    for name in ("nothing", "a\0"):
        with raises("not a text encoding", kind=InputEncodingError):
            line_ends(TextFormat(name))
    with raises("'future'", kind=ClusterError):
        get_record_kind(format_of("future"))


def test_decoding_error_reports_offset_in_file():
    data = b"\xef\xbb\xbf" + b"11\n" * 3 + b"\n" + b"11\n" * 3 + b"2\xe9\n"
    for kind, size in product(["", "csv", "json", "whole", "grouped"], [3, 7, 100]):
        with raises("byte 0xe9 at offset 23: ", kind=InputEncodingError):
            parse(data, format_of(kind), size)
    with raises("offset 23 of its decompressed text", kind=InputEncodingError):
        parse(data, TextFormat(), packed=True)
    with raises("offset 8:", kind=InputEncodingError):
        parse(b"[1,2,3,4\xff]", format_of("array"), 3)


def test_undecodable_line_affects_only_its_record():
    data = b"a\n\nb\xff\r\nc\n"
    bad = Undecodable(b"b\xff", "not utf-8: byte 0xff at offset 1 of the line: invalid start byte")
    assert parse_values(data, TextFormat(), keep_bad=True) == ["a", "", bad, "c"]
    assert parse_values(data, format_of("whole"), keep_bad=True) == [bad]
    assert parse_values(data, format_of("grouped", begin="[ab]"), keep_bad=True) == ["a", bad]
    assert parse_values(data, TextFormat(errors="ignore")) == ["a", "", "b", "c"]
    assert parse_values(data, TextFormat(errors="ignore", rows=Rows("whole"))) == ["a\n\nb\nc\n"]
    assert decode_leniently(b"a\xff", TextFormat(errors="ignore")) == "a"
    assert decode_leniently(b"a\xff", TextFormat()) == "a\ufffd"
    first, stateful, last = parse_values(
        b"ab\n\x1b$B\xff\xff\ncd\n", TextFormat("iso2022_jp"), keep_bad=True
    )
    assert (first, type(stateful), last) == ("ab", Undecodable, "cd")
    wide = parse_values(b"a\0\n\0\1\xdc\n\0b", TextFormat("utf-16-le"), 3, keep_bad=True)
    assert [line.data for line in wide[1:]] == [b"\1\xdc", b"b"]


def test_encoding_hint_depends_on_surrounding_bytes():
    for path, data, kind, hint in [
        ("f.orc", b"\0\xff", "", "ORC file"),
        ("f.snappy", b"\xff\1", "", "Hadoop"),
        ("f", b"\xff\1", "", "control characters"),
        ("f", "é é ".encode() + b"\xff", "", "around it is UTF-8"),
        ("f", "é ".encode() + b"\xff", "", "cp1252"),
        ("f", b"caf\xe9\t\n", "csv", "Csv('f', encoding=\"cp1252\")"),
        ("f", "мир".encode("cp1251"), "json", "cp1251 (Cyrillic)"),
        ("f", "für".encode("cp850"), "whole", 'pass encoding="cp1252"'),
        ("f", b"\0" + b"a" * 2000 + b"\xe9 ", "", "Files("),
    ]:
        with pytest.raises(UnicodeDecodeError) as caught:
            data.decode()
        assert hint in encoding_hint(path, caught.value, kind)


def test_utf8_line_is_rejected_only_if_cp1252_was_guessed():
    data = b"a,b\n\xe9,1\n\xc3\xa9,2\n"
    assert len(parse(data, format_of("csv", "cp1252"))) == 2
    with raises("offset 8", "mixes two encodings", "was a guess", kind=InputEncodingError):
        parse(data, format_of("csv", "cp1252", guesses_encoding=True))
    assert code_pages.find_encoding_conflict(data, format_of(guesses_encoding=True)) is None


def test_custom_separator_skips_empty_records_and_must_be_unambiguous():
    for size in (1, 3, 99):
        assert parse("|a\r\nb||c|", format_of("separated", separator="|"), size) == [
            (1, "a\nb"),
            (3, "c"),
        ]
    for encoding, end, is_safe in [
        ("cp1252", "|", True),
        ("gbk", "/", True),
        ("gb18030", "0", False),
        ("utf-7", "!", False),
    ]:
        assert has_unambiguous_line_end(TextFormat(encoding, line_end=end)) == is_safe
    with raises("part of a character", kind=InputEncodingError):
        parse("a|b", format_of("separated", "shift_jis", separator="|"))


@pytest.mark.parametrize("options", [{"begin": r"\*$"}, {"separator": "*"}])
def test_multiline_records_do_not_depend_on_chunks_or_splits(options):
    rng = random.Random(0)
    for _ in range(40):
        format = format_of("grouped", rng.choice(["utf-8", "utf-16-le"]), **options)
        kind = get_record_kind(format)
        texts = rng.choices(["*", "*", "*a", "b*", ""], k=8)
        end = rng.choice(["\n", "\r\n"])
        lines = [(text + end).encode(format.encoding) for text in texts]
        data = b"".join(lines)
        gap = "separator" in options
        marks = [at for at, text in enumerate(texts) if text == "*"]
        starts = [at + gap for at in marks]
        groups = [
            (a, "\n".join(texts[a:b]).rstrip("\n"))
            for a, b in zip([0, *starts], [*marks, 8], strict=True)
        ]
        size = rng.choice([1, 5, 12, 99])
        assert parse(data, format, size) == [group for group in groups if group[1]]
        offsets = [*accumulate(map(len, lines), initial=0)]
        blocks, progress = zip(*kind.whole(Lines("f", format), chunked(data, size)), strict=True)
        boundaries = [*accumulate(map(len, blocks))]
        allowed = {offsets[at] for at in (*starts, 8)} - {0}
        assert b"".join(blocks) == data
        assert {*boundaries} <= allowed
        if size == 1:
            assert boundaries == [*progress] == sorted(allowed)
        first = min(starts, default=8)
        assert kind.skip(iter(lines), format, False) == (offsets[first], first)


def test_record_kinds_declare_how_files_can_be_split():
    names = [
        "",
        "csv",
        "json",
        "items",
        "array",
        "values",
        "grouped",
        "separated",
        "whole",
        "bytes",
        "members",
        "table",
        "batches",
        "workbook",
        "sheet",
    ]
    kinds = {name: get_record_kind(format_of(name)) for name in names}
    for attribute, value, expected in [
        ("is_splittable", False, "array values whole bytes members workbook"),
        ("is_scanned", True, "array values"),
        ("is_packed", True, "workbook"),
        ("unpacks", False, "bytes table batches workbook"),
        ("follows_lines", False, "csv grouped whole bytes members table batches"),
        ("unit", "row", "table batches workbook sheet"),
        ("unit", "item", "items array values"),
        ("unit", "record", "separated"),
        ("unit", "", "whole bytes members"),
    ]:
        assert [
            name for name in names if getattr(kinds[name], attribute) == value
        ] == expected.split()
    assert kinds[""].count(Lines("f", TextFormat(line_end="\r")), b"a\rb\r") == 2
    assert [*kinds["whole"].whole(None, chunked(b"abc", 2))] == [(b"abc", 3)]
    assert parse(b"", format_of("whole")) == [(0, "")]
