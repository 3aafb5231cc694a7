"""Compression is detected from a file's contents, and archives are read member by member."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import struct
import sys
import tarfile
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest
from reader_helpers import line_records

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.files.text_splits import plan_file_splits, read_file_blocks
from map_reduce.errors import InputUnreadableError
from map_reduce.execution.batches import UnreadableInput, describe_record
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.messages import TextFormat
from map_reduce.readers import split_reader
from map_reduce.readers.storage.compressed_files import detect_compression
from map_reduce.readers.storage.decompressors import has_long_window
from map_reduce.system.machine import read_process_memory
from map_reduce.system.memory_limits import MemoryBound

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd


def compress_with_lz4(data: bytes) -> bytes:
    return pytest.importorskip("lz4.frame").compress(data, content_checksum=True)


PACKERS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": gzip.compress,
    "bz2": bz2.compress,
    "xz": lzma.compress,
    "lzma": lambda data: lzma.compress(data, lzma.FORMAT_ALONE),
    "lz4": compress_with_lz4,
    "zstd": lambda data: zstd.compress(data, options={zstd.CompressionParameter.checksum_flag: 1}),
}


def zipped(members: dict[str, bytes]) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in members.items():
            archive.writestr(name, data)
    return file.getvalue()


def tarred(members: dict[str, bytes]) -> bytes:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        for name, data in members.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
    return file.getvalue()


@pytest.mark.parametrize("packing", PACKERS)
@pytest.mark.parametrize("name", ["access.log", "a.gz", "a"])
@pytest.mark.sampled
def test_compression_is_detected_whatever_the_file_name(
    tmp_path: Path, packing: str, name: str
) -> None:
    path = tmp_path / name
    path.write_bytes(PACKERS[packing]("one\r\ntwo\n".encode("utf-16")))
    assert line_records(path) == [(0, "one"), (1, "two")]
    path.write_bytes(b"plain\n")
    assert line_records(path) == [(0, "plain")]
    path.write_bytes(PACKERS[packing](b""))
    assert line_records(path) == []


@pytest.mark.parametrize("text", [b"BZh", b"BZhang, 1\n", b"PK\n", b"]\n", b"\x1f\n", b"Rar\n"])
def test_text_starting_with_magic_bytes_is_not_detected_as_compressed(text: bytes) -> None:
    assert detect_compression(text, "/f") == ""


@pytest.mark.parametrize("packing", PACKERS)
@pytest.mark.parametrize("damage", ["cut", "noise"])
def test_corrupt_file_is_named_in_the_error(tmp_path: Path, packing: str, damage: str) -> None:
    packed = PACKERS[packing](os.urandom(3000).hex().encode())
    path = tmp_path / "a.log"
    path.write_bytes(packed[:-100] if damage == "cut" else packed[:200] + bytes(200) + packed[400:])
    file_input = describe_input(path)
    with pytest.raises(InputUnreadableError, match=r"/a\.log' is a damaged \w+ file"):
        list(read_file_blocks(file_input, 2))
    [split] = plan_file_splits(file_input, 2).splits
    with pytest.raises(InputUnreadableError, match=r"/a\.log' is a damaged \w+ file"):
        list(read_batches(split, None, keep_bad=False))


# The other formats use blocks that are too large to recover any lines from this small file.
@pytest.mark.parametrize("packing", ["gzip", "xz", "lz4"])
def test_lines_before_truncation_are_read(tmp_path: Path, packing: str) -> None:
    lines = [os.urandom(40).hex() for _ in range(900)]
    packed = PACKERS[packing]("\n".join(lines).encode())
    path = tmp_path / "a.log"
    path.write_bytes(packed[: len(packed) // 2])
    [split] = plan_file_splits(describe_input(path), 2).splits
    *read, unread = [v for batch in read_batches(split, None, keep_bad=True) for v in batch.values]
    assert type(unread) is UnreadableInput
    assert read == lines[: len(read)]
    assert len(read) > 400


@pytest.mark.parametrize("pack", [zipped, tarred, lambda files: gzip.compress(tarred(files))])
def test_archive_members_are_read_in_order_without_macos_metadata(
    tmp_path: Path, pack: Callable[[dict[str, bytes]], bytes]
) -> None:
    path = tmp_path / "logs"
    members = {
        "jan/a.log": b"one\ntwo\n",
        "__MACOSX/jan/._a.log": b"\0\5\x16\x07\0",
        "jan/._b.log": b"\0\5\x16\x07\0",
        "empty": b"",
        "feb.log.gz": gzip.compress("\ufeffthree\n".encode()),
    }
    path.write_bytes(pack(members))
    assert line_records(path) == [(0, "one"), (1, "two"), (0, "three")]
    [split] = plan_file_splits(describe_input(path), 2).splits
    found = [(batch, describe_record(split, batch, 0)) for batch in read_batches(split, None)]
    assert [name for _, name in found] == [
        f"line 1 of {path}/jan/a.log",
        f"line 1 of {path}/feb.log.gz",
    ]
    assert [position for batch, _ in found for position in batch.positions] == [0, 1, 2]


@pytest.mark.parametrize(
    ("flag", "method", "says"),
    [(1, 8, "needs a password"), (1, 99, "needs a password"), (0, 9, "compressed with deflate64")],
)
def test_unsupported_zip_member_counts_as_one_unreadable_file(
    tmp_path: Path, flag: int, method: int, says: str
) -> None:
    data = bytearray(zipped({"a": b"one\n", "b": b"two\n", "c": b"three\n"}))
    # Patch the second member's local header and its central directory entry.
    for mark, at in ((b"PK\3\4", 6), (b"PK\1\2", 8)):
        header = data.index(mark, data.index(mark) + 1)
        data[header + at : header + at + 4] = struct.pack("<HH", flag, method)
    path = tmp_path / "logs.zip"
    path.write_bytes(data)
    with pytest.raises(InputUnreadableError, match=rf"/logs\.zip/b' .*{says}.*7z x"):
        line_records(path)
    [found] = values_of(path)
    assert [value for _, value in found if type(value) is str] == ["one", "three"]
    [unread] = [value for _, value in found if type(value) is UnreadableInput]
    assert says in unread.reason


@pytest.mark.parametrize("damage", ["cut", "noise"])
def test_corrupt_tar_header_is_not_treated_as_end_of_archive(tmp_path: Path, damage: str) -> None:
    path = tmp_path / "logs.tar"
    data = tarred({"a": b"one\n", "b": b"two\n"})
    at = data.index(b"b\0") + 100
    path.write_bytes(data[:at] if damage == "cut" else data[:at] + b"?" + data[at + 1 :])
    with pytest.raises(InputUnreadableError, match="is a damaged tar file"):
        line_records(path)


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (zipped({"[Content_Types].xml": b"", "word/document.xml": b""}), "an Office document"),
        (b"PAR1" + bytes(9), "a Parquet file, which has no lines; for its rows, pass Parquet"),
        (b"%PDF-1.7\n", "a PDF file"),
        (b"\x89PNG\r\n\x1a\n", "an image, which has no lines; for its bytes, pass WholeFiles"),
        (b"GIF89a", "to open it in map, pass the names as strings: [str(path)"),
        (gzip.compress(zipped({"a": b"b"})), "a zip archive inside another archive"),
        (zipped({"a": os.urandom(999)})[:200], "is a damaged zip file"),
    ],
    ids=["office", "parquet", "pdf", "image", "animation", "zip in gzip", "cut zip"],
)
def test_binary_file_is_rejected_with_name_of_its_format(
    tmp_path: Path, data: bytes, says: str
) -> None:
    path = tmp_path / "a"
    path.write_bytes(data)
    with pytest.raises(InputUnreadableError) as caught:
        line_records(path)
    assert says in str(caught.value)
    assert "latin-1" not in str(caught.value)


def test_too_deeply_nested_compression_is_rejected(tmp_path: Path) -> None:
    data = b"text\n"
    for _ in range(9):
        data = gzip.compress(data)
    path = tmp_path / "a"
    path.write_bytes(data)
    with pytest.raises(InputUnreadableError, match="compressed or archived more than 8 times"):
        line_records(path)
    path.write_bytes(gzip.decompress(data))
    assert line_records(path) == [(0, "text")]


def test_unreadable_remainder_becomes_one_bad_record(tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(gzip.compress(b"one\ntwo\n")[:-8])
    [split] = plan_file_splits(describe_input(path), 2).splits
    found = list(read_batches(split, None, keep_bad=True))
    values = [value for batch in found for value in batch.values]
    assert values[:-1] in ([], ["one", "two"])
    assert type(values[-1]) is UnreadableInput
    assert "damaged gzip file" in values[-1].reason
    assert str(path) in describe_record(split, found[-1], len(found[-1].values) - 1)


LINES = [f"{number} " + "x" * (number * 7919 % 90) for number in range(20_000)]
TEXT = "\n".join(LINES).encode()


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the size limits so that even small files are split."""
    monkeypatch.setattr(text_splits, "SPLIT_BYTES_MIN", 2000)
    monkeypatch.setattr(split_reader, "CHUNK_BYTES", 5000)


def values_of(path: Path, processes: int = 4) -> list[list[tuple[int, object]]]:
    """The keys and values of each split."""
    return [
        [
            pair
            for batch in read_batches(split, None, keep_bad=True)
            for pair in zip(batch.keys, batch.values, strict=True)
        ]
        for split in plan_file_splits(describe_input(path), processes).splits
    ]


@pytest.mark.parametrize(
    "packed",
    [
        gzip.compress(TEXT + b"\n"),
        gzip.compress(TEXT.replace(b"\n", b"\r\n")),
        gzip.compress(b"\xef\xbb\xbf" + TEXT),
        gzip.compress(TEXT[:9999]) + gzip.compress(TEXT[9999:]),
        gzip.compress(gzip.compress(TEXT, 1), 1),
        zstd.compress(TEXT[:9999]) + zstd.compress(TEXT[9999:]),
        compress_with_lz4,
    ],
    ids=["one", "carriage returns", "marked", "two members", "twice", "zstd", "lz4"],
)
def test_large_compressed_file_is_divided_into_several_splits(
    small_parts: None, tmp_path: Path, packed: bytes | Callable[[bytes], bytes]
) -> None:
    path = tmp_path / "a"
    path.write_bytes(packed(TEXT) if callable(packed) else packed)
    parts = values_of(path)
    assert len(parts) == 4
    assert [pair for part in parts for pair in part] == list(enumerate(LINES))
    assert min(map(len, parts)) > len(LINES) // 12


def compress_with_window(data: bytes, window_log: int) -> bytes:
    """Compress as a stream, since a known size would shrink the window."""
    packer = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: window_log})
    return packer.compress(data) + packer.flush()


@pytest.mark.parametrize(
    ("text", "window_log", "count"),
    [(TEXT, 27, 4), (TEXT, 28, 1), (TEXT, 31, 1), (tarred({"a": TEXT}), 31, 1)],
    ids=["usual", "long", "longest", "tar"],
)
def test_zstd_file_with_long_window_is_read_by_one_worker(
    small_parts: None, tmp_path: Path, text: bytes, window_log: int, count: int
) -> None:
    path = tmp_path / "a"
    path.write_bytes(compress_with_window(text, window_log))
    parts = values_of(path)
    assert len(parts) == count
    assert [pair for part in parts for pair in part] == list(enumerate(LINES))


@pytest.mark.parametrize(("size", "is_long"), [(1 << 27, False), ((1 << 27) + 1, True)])
def test_single_segment_zstd_window_equals_content_size(size: int, is_long: bool) -> None:
    assert has_long_window(b"\x28\xb5\x2f\xfd\xa4" + size.to_bytes(4, "little")) == is_long


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits reserved memory")
def test_zstd_window_exceeding_memory_raises_memory_error(tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(compress_with_window(TEXT, 31))
    used_bytes = read_process_memory(os.getpid())
    with pytest.raises(MemoryError, match="long window"), MemoryBound(256, used_bytes):
        line_records(path)


@pytest.mark.parametrize("text", [TEXT.decode().encode("utf-16"), tarred({"a": TEXT})])
def test_compressed_utf_16_and_tar_files_are_not_split(
    small_parts: None, tmp_path: Path, text: bytes
) -> None:
    path = tmp_path / "a"
    path.write_bytes(gzip.compress(text))
    assert values_of(path) == [list(enumerate(LINES))]


@pytest.mark.long
@pytest.mark.parametrize("processes", [1, 4])
@pytest.mark.parametrize("damage", ["cut", "noise", "checksum"])
def test_corruption_is_reported_at_same_position_as_with_stdlib_gzip(
    small_parts: None,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    damage: str,
    processes: int,
) -> None:
    """The error is reported once for any number of readers, and the preceding lines are kept."""
    packed = gzip.compress(TEXT)
    middle = len(packed) // 2
    path = tmp_path / "a"
    path.write_bytes(
        {
            "cut": packed[:middle],
            "noise": packed[:middle] + bytes(200) + packed[middle + 200 :],
            "checksum": packed[:-8] + bytes(4) + packed[-4:],
        }[damage]
    )
    found = [pair for part in values_of(path, processes) for pair in part]
    monkeypatch.setitem(sys.modules, "isal", None)
    [slowly] = values_of(path, 1)
    assert found == slowly
    quarter = len(LINES) // 4
    assert found[:quarter] == list(enumerate(LINES))[:quarter]
    assert type(found[-1][1]) is UnreadableInput


def test_split_format_does_not_record_detected_compression(tmp_path: Path) -> None:
    path = tmp_path / "a.gz"
    path.write_bytes(gzip.compress(b"one\n"))
    [split] = plan_file_splits(describe_input(path), 2).splits
    assert split.format == TextFormat()  # type: ignore[union-attr]
