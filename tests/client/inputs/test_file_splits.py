"""Splits and blocks contain each line of a file exactly once, with its correct line number."""

import bz2
import gzip
import lzma
import os
import re
import tempfile
import threading
from pathlib import Path

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import line_boundaries, text_splits
from map_reduce.client.inputs.files.text_splits import plan_file_splits, read_file_blocks
from map_reduce.errors import InputChangedError, InputEncodingError, InputUnreadableError
from map_reduce.files import Files
from map_reduce.messages import FileTexts
from map_reduce.readers import line_counts
from map_reduce.readers.split_reader import lines_before
from map_reduce.readers.text import line_endings

CONTENTS = st.lists(
    st.sampled_from([b"\n", b"\r\n", b"a", b"some words", b"\xff\xff", b"\x85" * 7])
).map(b"".join)
UNPACK = {".gz": gzip.decompress, ".bz2": bz2.decompress, ".xz": lzma.decompress}
PACK = {".txt": bytes, ".gz": gzip.compress, ".bz2": bz2.compress, ".xz": lzma.compress}


def numbered_lines(data: bytes, first_line: int) -> list[tuple[int, bytes]]:
    """Split ``data`` into (line number, line) pairs. This is the reference implementation."""
    *lines, last = data.split(b"\n")
    lines = [line.removesuffix(b"\r") for line in lines]
    return list(enumerate([*lines, last] if last else lines, first_line))


def lines_of_plan(plan):
    for split in plan.splits:
        data = Path(split.path).read_bytes()
        # A compressed split has the lines that start in its range of the decompressed text.
        if split.text_start or split.text_end:
            data = gzip.decompress(data)
            begins = 0
            for number, line in enumerate(re.findall(rb"[^\n]*\n|[^\n]+", data)):
                if split.text_start <= begins < (split.text_end or len(data)):
                    yield number, line.rstrip(b"\n").removesuffix(b"\r")
                begins += len(line)
        else:
            data = UNPACK.get(Path(split.path).suffix, bytes)(data[split.start : split.end])
            yield from numbered_lines(data, split.first_line)


def counted(split):
    """Return the split with its first line number filled in, if planning skipped the count."""
    if isinstance(split, FileTexts) or split.is_numbered:
        return split
    return msgspec.structs.replace(split, first_line=lines_before(split), is_numbered=True)


@pytest.fixture
def small(monkeypatch):
    """Lower the size limits so that even small files are split."""
    shrink(monkeypatch, 10, 7)


def shrink(patch, piece_bytes, read_bytes):
    for name in ("SPLIT_BYTES_MIN", "SPLIT_BYTES_MAX", "BLOCK_BYTES_MIN", "BLOCK_BYTES_MAX"):
        patch.setattr(text_splits, name, piece_bytes)
    patch.setattr(line_counts, "READ_BYTES", read_bytes)
    patch.setattr(line_counts, "BYTES_PER_THREAD_MIN", piece_bytes)


@pytest.mark.long
@given(
    contents=st.lists(CONTENTS, min_size=1, max_size=3),
    piece_bytes=st.integers(1, 40),
    read_bytes=st.integers(1, 40),
    ending=st.sampled_from(sorted(PACK)),
)
@example([b"\n\n\n"], 1, 1, ".txt")
@example([b"", b"x" * 100 + b"\ny"], 5, 3, ".txt")
def test_splits_and_blocks_contain_every_line_exactly_once(
    contents, piece_bytes, read_bytes, ending
):
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        shrink(patch, piece_bytes, read_bytes)
        paths = [Path(folder, f"{n}{ending}") for n in range(len(contents))]
        for path, content in zip(paths, contents, strict=True):
            path.write_bytes(PACK[ending](content))
        files = describe_input(paths)
        expected = [line for content in contents for line in numbered_lines(content, 0)]
        plan = plan_file_splits(files, 2)
        assert list(lines_of_plan(plan)) == expected
        assert tuple(map(counted, plan_file_splits(files, 2, numbered=False).splits)) == plan.splits
        blocks = list(read_file_blocks(files, 2))
        assert [
            ln for block in blocks for ln in numbered_lines(block.data, block.first_line)
        ] == expected
        for path, content in zip(paths, contents, strict=True):
            of_file = [block for block in blocks if block.path == str(path)]
            assert b"".join(block.data for block in of_file) == content
            sizes = [len(block.data) for block in of_file]
            assert [block.start for block in of_file] == [sum(sizes[:n]) for n in range(len(sizes))]
            assert all(block.data.endswith(b"\n") for block in of_file[:-1])
            assert all(block.format.compression == "" for block in of_file)


@pytest.mark.long
@given(lines=st.lists(st.integers(0, 30), min_size=1, max_size=60), pieces=st.integers(1, 12))
def test_file_splits_are_contiguous_and_evenly_sized(lines, pieces):
    content = b"".join(b"x" * length + b"\n" for length in lines)
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        part = max(1, len(content) // pieces)
        shrink(patch, part, 16)
        path = Path(folder, "f")
        path.write_bytes(content)
        splits = plan_file_splits(describe_input(path), 1).splits
    assert [split.start for split in splits[1:]] == [split.end for split in splits[:-1]]
    assert splits[0].start == 0
    assert splits[-1].end == len(content)
    longest = max(lines) + 1
    assert all(split.start < split.end <= split.start + 2 * part + longest for split in splits)


def write(folder, name, data):
    path = folder / name
    path.write_bytes(data)
    return path


def test_plan_records_file_metadata_and_total_bytes(tmp_path):
    paths = [write(tmp_path, "a", b"one\n"), write(tmp_path, "b", b""), tmp_path / "a"]
    plan = plan_file_splits(describe_input(paths), 2)
    status = os.stat(paths[0])
    assert [stamp.path for stamp in plan.stamps] == [str(tmp_path / "a"), str(tmp_path / "b")]
    stamp = plan.stamps[0]
    assert (stamp.device, stamp.inode) == (status.st_dev, status.st_ino)
    assert (stamp.size, stamp.mtime_ns) == (4, status.st_mtime_ns)
    assert [split.path for split in plan.splits] == [str(paths[0])] * 2
    assert plan.splits[0].file_size == 4
    assert plan.splits[0].file_mtime_ns == status.st_mtime_ns
    assert plan.total_bytes == 8


def test_split_count_grows_with_file_size_and_slots(tmp_path):
    path = write(tmp_path, "a", b"word\n" * 1_000_000)
    files = describe_input(path)
    assert len(plan_file_splits(files, 1).splits) == 4
    # No split is smaller than 1 MiB.
    assert len(plan_file_splits(files, 64).splits) == 5
    assert (
        len(plan_file_splits(describe_input(write(tmp_path, "b", b"word\n" * 1000)), 64).splits)
        == 1
    )


@pytest.mark.parametrize("numbered", [True, False])
@pytest.mark.parametrize(
    ("slots", "shares"), [(2, [4, 4, 4, 4, 4, 4, 2, 2, 1, 1]), (3, [4] * 9 + [2, 2, 2, 1, 1, 1])]
)
def test_splits_get_shorter_near_end_of_file(tmp_path, monkeypatch, slots, shares, numbered):
    monkeypatch.setattr(text_splits, "SPLIT_BYTES_MIN", 10)
    files = describe_input(write(tmp_path, "a", b"word\n" * 100 * sum(shares)))
    splits = plan_file_splits(files, slots, numbered=numbered).splits
    assert [split.end - split.start for split in splits] == [500 * share for share in shares]


def test_only_the_last_file_has_shorter_splits(tmp_path, monkeypatch):
    monkeypatch.setattr(text_splits, "SPLIT_BYTES_MIN", 10)
    files = describe_input([write(tmp_path, name, b"word\n" * 280) for name in "ab"])
    sizes = [split.end - split.start for split in plan_file_splits(files, 2).splits]
    assert sizes == [350] * 4 + [400, 400, 200, 200, 100, 100]


@pytest.mark.parametrize("ending", [".gz", ".bz2", ".xz"])
def test_a_small_compressed_file_is_one_split(tmp_path, ending):
    path = write(tmp_path, "a" + ending, PACK[ending](b"line\n" * 100))
    (split,) = plan_file_splits(describe_input(path), 2).splits
    assert (split.start, split.end, split.first_line) == (0, path.stat().st_size, 0)


@pytest.mark.parametrize(("ending", "splits"), [(".gz", 2), (".bz2", 1), (".xz", 1)])
def test_large_gzip_file_gets_multiple_splits(small, tmp_path, ending, splits):
    path = write(tmp_path, "a" + ending, PACK[ending](b"line\n" * 100))
    assert len(plan_file_splits(describe_input(path), 2).splits) == splits


@pytest.mark.parametrize("ending", [".gz", ".bz2", ".xz"])
@pytest.mark.parametrize("damage", ["cut", "noise"])
def test_damaged_compressed_file_error_names_the_file(tmp_path, ending, damage):
    packed = PACK[ending](os.urandom(3000))
    data = {"cut": packed[:-100], "noise": packed[:200] + bytes(200) + packed[400:]}
    path = write(tmp_path, "a" + ending, data[damage])
    with pytest.raises(InputUnreadableError, match=rf"a\{ending}' is a damaged \w+ file"):
        list(read_file_blocks(describe_input(path), 2))


LETTERS = st.text(alphabet=st.sampled_from("aб\n\r\u0a0a\u0d0aé€"), max_size=60)


@settings(max_examples=30)
@given(content=LETTERS.filter(lambda text: "\r" not in text or "\n" in text))
def test_utf7_file_is_one_split_and_is_transcoded_to_utf8(content):
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        shrink(patch, 5, 3)
        path = write(Path(folder), "a", content.encode("utf-7"))
        files = describe_input(Files(path, encoding="utf-7"))
        assert len(plan_file_splits(files, 2).splits) == bool(path.stat().st_size)
        blocks = list(read_file_blocks(files, 2))
        expected = numbered_lines(content.encode(), 0)
        assert [
            ln for block in blocks for ln in numbered_lines(block.data, block.first_line)
        ] == expected
        assert {block.format.encoding for block in blocks} <= {"utf-8"}


@pytest.mark.parametrize(
    "encoding", ["latin-1", "cp1252", "shift_jis", "gb18030", "euc-jp", "big5"]
)
def test_ascii_compatible_encodings_are_split_without_transcoding(small, tmp_path, encoding):
    path = write(tmp_path, "a", "some words\n".encode(encoding) * 10)
    files = describe_input(Files(path, encoding=encoding))
    assert len(plan_file_splits(files, 2).splits) > 5
    assert {block.format.encoding for block in read_file_blocks(files, 2)} == {encoding}


@pytest.mark.parametrize("errors", ["replace", "surrogatepass", "ignore"])
def test_transcoding_preserves_output_of_codec_error_handler(tmp_path, errors):
    data = "a\nb".encode("utf-16-le") + b"\x00\xd8" + "\nc".encode("utf-16-le")
    path = write(tmp_path, "a", data)
    blocks = list(
        read_file_blocks(describe_input(Files(path, encoding="utf-16-le", errors=errors)), 2)
    )
    text = "".join(block.data.decode(block.format.encoding, errors) for block in blocks)
    assert text == data.decode("utf-16-le", errors)


@pytest.mark.parametrize("before", [0, 3, 10, 1001])
def test_transcoding_error_names_file_and_byte_offset(small, tmp_path, before):
    path = write(tmp_path, "a", b"a" * before + b"\n\xff\n")
    with pytest.raises(InputEncodingError, match=rf"/a is not utf-7: .* at offset {before + 1}:"):
        list(read_file_blocks(describe_input(Files(path, encoding="utf-7")), 2))


def test_permission_error_raises_input_unreadable_error(tmp_path, monkeypatch):
    path = write(tmp_path, "a", b"x\n")
    files = describe_input(path)

    def denied(path, *arguments, **options):
        raise PermissionError(13, "Permission denied", path)

    monkeypatch.setattr("map_reduce.readers.storage.local.OpenFile", denied)
    for read in (lambda: plan_file_splits(files, 2), lambda: list(read_file_blocks(files, 2))):
        with pytest.raises(InputUnreadableError, match=r"cannot read '.*/a': Permission denied"):
            read()


def test_file_truncated_during_splitting_raises_input_changed_error(small, tmp_path, monkeypatch):
    path = write(tmp_path, "a", b"x" * 100)
    real = line_boundaries.find_line_boundaries

    def shrunk(*arguments):
        os.truncate(path, 20)
        return real(*arguments)

    monkeypatch.setattr(line_boundaries, "find_line_boundaries", shrunk)
    with pytest.raises(InputChangedError, match="became shorter"):
        plan_file_splits(describe_input(path), 2)


@pytest.fixture
def four_processors(monkeypatch):
    monkeypatch.setattr(line_counts, "processors", lambda: 4)


def test_lines_are_counted_by_several_threads(small, four_processors, tmp_path, monkeypatch):
    """The barrier times out unless all four threads count concurrently."""
    path = write(tmp_path, "a", b"line\n" * 1000)
    together = threading.Barrier(4, timeout=60)
    here = threading.local()
    real = line_endings.count_line_ends

    def counted(*arguments):
        if not hasattr(here, "met"):
            here.met = together.wait()
        return real(*arguments)

    monkeypatch.setattr(line_endings, "count_line_ends", counted)
    splits = plan_file_splits(describe_input(path), 2).splits
    assert len(splits) > 100
    assert all(split.first_line * 5 == split.start for split in splits)


@pytest.mark.parametrize("error", [OSError(5, "Input/output error"), MemoryError()])
def test_an_error_in_any_counting_thread_is_raised(
    small, four_processors, tmp_path, monkeypatch, error
):
    path = write(tmp_path, "a", b"line\n" * 1000)
    real = line_endings.count_line_ends
    failing = threading.Event()

    def counted(*arguments):
        if threading.current_thread().name == "count-lines_1":
            failing.set()
            raise error
        # Wait, so that some work remains for the failing thread.
        assert failing.wait(60)
        return real(*arguments)

    monkeypatch.setattr(line_endings, "count_line_ends", counted)
    with pytest.raises(InputUnreadableError if error.args else MemoryError):
        plan_file_splits(describe_input(path), 2)


def test_lines_are_counted_in_one_thread_if_no_other_can_start(
    small, four_processors, tmp_path, monkeypatch
):
    path = write(tmp_path, "a", b"line\n" * 1000)
    expected = plan_file_splits(describe_input(path), 2)

    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert plan_file_splits(describe_input(path), 2) == expected


def test_file_truncated_during_line_count_raises_input_changed_error(
    small, four_processors, tmp_path, monkeypatch
):
    path = write(tmp_path, "a", b"line\n" * 1000)
    real = line_endings.count_line_ends

    def counted(*arguments):
        os.truncate(path, 20)
        return real(*arguments)

    monkeypatch.setattr(line_endings, "count_line_ends", counted)
    with pytest.raises(InputChangedError, match="became shorter"):
        plan_file_splits(describe_input(path), 2)
