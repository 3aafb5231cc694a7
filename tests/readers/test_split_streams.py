"""Splits as streams: byte ranges, compression, archives, pipes and line counts."""

import bz2
import gzip
import os
from itertools import accumulate, pairwise, product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from direct_reading import (
    NO_WARNINGS,
    chunked,
    format_of,
    make_tar,
    make_zip,
    raises,
    read_split,
    read_stream,
    write_split,
)
from msgspec.structs import replace

from map_reduce.errors import InputChangedError
from map_reduce.messages.splits import LineCount, TextFormat
from map_reduce.readers import line_counts, split_reader
from map_reduce.readers.split_reader import SplitStream, read_text_streams
from map_reduce.readers.storage import pipes
from map_reduce.readers.storage.local import OpenFile

pytestmark = NO_WARNINGS

TEXTS = ["x" * (number % 4) for number in range(12)]
DATA = "".join(f"{text}\n" for text in TEXTS).encode()
OFFSETS = [*accumulate((len(text) + 1 for text in TEXTS), initial=0)]


def test_split_stream_is_confined_to_its_range(tmp_path):
    split = write_split(tmp_path / "f", b"0123456789", start=2, end=8)
    with OpenFile(split.path) as file:
        stream = SplitStream(file, split)
        assert [stream.read(size) for size in (0, 2, 1, 9, 1)] == [b"", b"23", b"4", b"567", b""]
        for offset, whence, position in [(1, 0, 1), (-2, 2, 4), (-9, 1, 0), (9, 0, 9), (-4, 1, 5)]:
            assert stream.seek(offset, whence) == stream.tell() == position
            assert stream.read() == b"234567"[position:]
        with raises("became shorter", kind=InputChangedError):
            SplitStream(file, replace(split, start=10, end=11)).read()
    with raises("cannot read", "broken"):
        SplitStream(Mock(read=Mock(side_effect=OSError(5, "broken"))), split).read()


def test_plain_split_has_its_own_lines_offset_and_progress(tmp_path, monkeypatch):
    monkeypatch.setattr(split_reader, "DETECTION_BYTES", 8)
    monkeypatch.setattr(split_reader, "CHUNK_BYTES", 4)
    whole = write_split(tmp_path / "f", DATA)
    for first, last in [(0, 12), (0, 5), (3, 9), (7, 12)]:
        split = replace(whole, start=OFFSETS[first], end=OFFSETS[last], first_line=100)
        assert read_split(split) == [*enumerate(TEXTS[first:last], 100)]
        assert split_reader.lines_before(split) == first
        found = [(text.start, text.packed, [*text.pieces]) for text in read_text_streams(split)]
        assert found == [(split.start, False, chunked(DATA[split.start : split.end], 4))]
    assert split_reader.lines_before(replace(whole, start=99)) is None
    assert split_reader.lines_before(replace(whole, path="unknown://f")) is None


@pytest.mark.parametrize("size", [1, 5, 100])
def test_compressed_part_has_the_lines_that_start_in_it(tmp_path, size):
    whole = write_split(tmp_path / "f", gzip.compress(b"\xef\xbb\xbf" + DATA), start=10, end=20)
    for start, length in product(range(1, 36), [1, 14, 99]):
        split = replace(whole, text_start=start, text_end=0 if length == 99 else start + length)
        expected = [
            (at, text) for at, text in enumerate(TEXTS) if start <= 3 + OFFSETS[at] < start + length
        ]
        assert read_split(split, size) == expected
    texts = read_text_streams(replace(whole, text_start=7, text_end=20), size)
    assert [(text.start, text.packed, [*text.pieces][-1][1]) for text in texts] == [(9, True, 10)]


def test_line_numbers_include_the_header(tmp_path):
    split = write_split(tmp_path / "f", b"a\n1\n2\n", format_of("csv"), first_line=10)
    assert read_split(split) == [(11, {"a": "1"}), (12, {"a": "2"})]
    split = write_split(tmp_path / "f", gzip.compress(b"a\n1\n2\n"), format_of("csv"), text_start=3)
    assert read_split(split) == [(2, {"a": "2"})]


def test_change_is_detected_before_and_after_reading(tmp_path):
    split = write_split(tmp_path / "f", DATA)
    texts = read_text_streams(split)
    read_stream(next(texts))
    os.utime(split.path, (1, 1))
    for remaining in (texts, read_text_streams(split)):
        with pytest.raises(InputChangedError):
            next(remaining)


def test_member_pattern_applies_only_to_outer_archive(tmp_path):
    inner = gzip.compress(make_tar({"a": bz2.compress(b"1\n"), "b": b"2\n"}))
    data = gzip.compress(make_tar({"in.tgz": inner, "other": b"3\n"}))
    split = write_split(tmp_path / "f", data, format_of(members="*.tgz"), first_line=9)
    found = [
        (text.path.removeprefix(split.path), text.packed, read_stream(text))
        for text in read_text_streams(split)
    ]
    assert found == [("/in.tgz/a", True, [(0, "1")]), ("/in.tgz/b", True, [(0, "2")])]
    assert read_split(replace(split, format=format_of("members"))) == [(0, inner), (0, b"3\n")]
    assert read_split(replace(split, format=format_of("bytes"))) == [(0, data)]


def test_nesting_depth_is_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(split_reader, "NESTING_DEPTH_MAX", 2)
    data = make_tar({"a": gzip.compress(b"1")})
    assert read_split(write_split(tmp_path / "f", data)) == [(0, "1")]
    with raises("more than 2 times"):
        read_split(write_split(tmp_path / "f", gzip.compress(data)))


def test_corrupt_member_does_not_hide_later_members(tmp_path):
    data = make_zip({"a": b"first", "b": b"second"}).replace(b"first", b"wrong")
    texts = read_text_streams(write_split(tmp_path / "f", data))
    corrupt = next(texts)
    assert corrupt.path.endswith("f/a")
    with raises("damaged zip", "members="):
        read_stream(corrupt)
    assert [*map(read_stream, texts)] == [[(0, "second")]]


def test_peeked_pipe_is_replayed_once(tmp_path, monkeypatch):
    path = write_split(tmp_path / "f", DATA).path
    other = write_split(tmp_path / "g", b"other").path
    for size in (6, len(DATA), 99):
        monkeypatch.setattr(pipes, "PEEK_BYTES", size)
        assert pipes.peek_pipe(path) is pipes.peek_pipe(path)
        assert pipes.peek_pipe(other) == b"other"
        with pipes.open_pipe(path) as pipe, pipes.open_pipe(other) as second:
            assert [pipe.read(4), pipe.read(4), pipe.read()] == [DATA[:4], DATA[4:8], DATA[8:]]
            assert second.read() == b"other"
        [peeked] = map(read_stream, split_reader.peek_pipe_streams(path, TextFormat(), 4))
        assert peeked == [*enumerate(DATA[:size].decode().splitlines())]
        with pipes.open_pipe(path) as pipe:
            assert pipe.read() == DATA
        assert [
            [*text.pieces] for text in split_reader.read_pipe_streams(path, TextFormat(), 4)
        ] == [chunked(DATA, 4)]
    with raises("cannot read"):
        list(split_reader.read_pipe_streams(path + "x", TextFormat(), 4))


@pytest.mark.parametrize("threads", [1, 2])
def test_ranges_report_line_count_and_quote_state(tmp_path, monkeypatch, threads):
    monkeypatch.setattr(line_counts, "READ_BYTES", 5)
    monkeypatch.setattr(line_counts, "BYTES_PER_THREAD_MIN", 1)
    monkeypatch.setattr(line_counts, "processors", lambda: threads)
    expected = {
        'a",b\nc\nd\n': LineCount(3, (False, False)),
        'a,"b\nccccc\n': LineCount(2, (True, False)),
        "a\n": LineCount(1),
        'a","b\n': LineCount(1, (True, True)),
    }
    for encoding in ("utf-8", "utf-16-le"):
        blocks = [text.encode(encoding) for text in expected]
        whole = write_split(tmp_path / "f", b"".join(blocks), format_of("csv", encoding))
        parts = [
            replace(whole, start=a, end=b)
            for a, b in pairwise(accumulate(map(len, blocks), initial=0))
        ]
        progress = Mock()
        assert line_counts.count_lines(parts, progress) == [*expected.values()]
        assert progress.called
        assert line_counts.count_lines(
            [replace(whole, format=format_of("csv", encoding, quoted=False))]
        ) == [LineCount(7)]
    monkeypatch.setattr(
        "concurrent.futures.ThreadPoolExecutor.submit", Mock(side_effect=RuntimeError("no threads"))
    )
    assert line_counts.count_lines(parts) == [*expected.values()]


def test_range_is_read_in_growing_aligned_chunks():
    file = SimpleNamespace(read_at=lambda at, size: DATA[at : at + size])
    assert [*line_counts.read_range(file, "f", 2, 20, 2, 3)] == [
        (2, DATA[2:4]),
        (4, DATA[4:16]),
        (16, DATA[16:20]),
    ]
    with pytest.raises(InputChangedError):
        list(line_counts.read_range(file, "f", 0, len(DATA) + 1, 1))


def test_lines_after_split_start_are_not_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(split_reader, "CHUNK_BYTES", 4)
    monkeypatch.setattr(split_reader, "LINES_BEFORE_BYTES_MAX", 5)
    split = write_split(tmp_path / "f", b"\n" * 20, start=5)
    assert split_reader.lines_before(split) == 5
    assert split_reader.lines_before(replace(split, start=6)) is None
