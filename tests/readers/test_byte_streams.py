"""Local files, checksums, decompression and archives as byte streams."""

import bz2
import gzip
import io
import lzma
import operator
import os
import random
import sys
import zipfile
import zlib
from functools import partial
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from direct_reading import NO_WARNINGS, make_tar, make_zip, raises, write_split
from msgspec.structs import replace

from map_reduce.errors import InputChangedError, InputMissingError, InputUnreadableError
from map_reduce.messages.cache import ContentStamp
from map_reduce.messages.splits import FileTexts, SplitGroup
from map_reduce.readers.storage import checksums, content_encoding, local, streams
from map_reduce.readers.storage.compressed_files import (
    DECOMPRESSORS,
    decompress,
    detect_archive_format,
    detect_compression,
    has_members,
    open_members,
)
from map_reduce.readers.storage.content_encoding import (
    decode_content,
    needs_decoding,
    parse_encodings,
)
from map_reduce.readers.storage.decompressors import has_long_window
from map_reduce.system.files import file_identity
from map_reduce.writers.compressors import import_zstd

pytestmark = NO_WARNINGS

DATA = random.Random(0).randbytes(600)
COMPRESSORS = {
    "gzip": gzip.compress,
    "bz2": bz2.compress,
    "xz": partial(lzma.compress, preset=0),
    "zstd": import_zstd().compress,
}


def test_file_may_only_grow(tmp_path):
    path = tmp_path / "f"
    split = write_split(path, DATA)
    split = replace(split, ending=local.tail_checksum(DATA[-local.TAIL_BYTES :], path.stat()))

    def check(data, seconds=0, **fields):
        changed = write_split(tmp_path / fields.pop("name", "f"), data)
        os.utime(changed.path, ns=(0, split.file_mtime_ns + seconds * 10**9))
        with local.open_file(changed.path) as file:
            file.check_unchanged(replace(split, **fields))

    check(DATA)
    check(DATA + b"x", 5)
    for data, options, reason in [
        (DATA, {"seconds": 5}, "content was changed"),
        (DATA, {"seconds": -5}, "content was changed"),
        (DATA[1:], {}, "had 600 bytes and now has 599"),
        (DATA + b"x", {"ending": 0}, "now has 601"),
        (b"x" + DATA, {}, "rewritten"),
        (DATA + b"x", {"name": "g"}, "replaced"),
    ]:
        with raises(reason, kind=InputChangedError):
            check(data, **options)


def test_fingerprint_covers_metadata_and_last_bytes(monkeypatch):
    monkeypatch.setattr(local, "changed_at_ns", operator.attrgetter("st_ctime_ns"))
    status = SimpleNamespace(st_ino=1, st_size=2, st_mtime_ns=3, st_ctime_ns=4)
    assert local.file_fingerprint(b"end", status) == zlib.crc32(b"1 2 3 4 end")


def test_node_needs_every_file_of_a_split(tmp_path):
    other = write_split(tmp_path / "f", b"abc")
    with local.open_file(other.path) as file:
        own = replace(other, fingerprint=local.file_fingerprint(b"abc", os.fstat(file.fileno())))
    for second, expected in [
        (own, True),
        (other, False),
        (replace(own, path=own.path + "x"), False),
        (replace(own, path="s3://b/f"), True),
    ]:
        assert local.has_split_files(SplitGroup((own, FileTexts.of([own, second])))) == expected
    with pytest.raises(InputMissingError):
        local.open_file(own.path + "x")
    with raises("not a regular file"):
        local.open_file(str(tmp_path))


def test_urls_are_distinguished_from_paths():
    assert [*map(local.is_address, ["S3://b", "a+b://c", "/a/b://c", "s3:/b"])] == [
        True,
        True,
        False,
        False,
    ]
    assert "'s3://b/c:/d'" in local.explain_broken_url("s3:/b/c:/d")
    assert "hunter2" not in local.explain_broken_url("https:/me:hunter2@host.invalid/a")
    assert not any(map(local.explain_broken_url, ["C:/a", "s3://b", "a/b"]))


def test_range_hash_tolerates_short_reads(monkeypatch):
    monkeypatch.setattr(checksums, "READ_BYTES", 8)
    file = SimpleNamespace(name="f", read_at=lambda at, size: DATA[at : at + min(size, 3)])
    chunks = []
    assert checksums.hash_range(file, 5, 24, chunks.append) == checksums.hash_bytes(DATA[5:24])
    assert chunks == [DATA[5:13], DATA[13:21], DATA[21:24]]
    with pytest.raises(InputChangedError):
        checksums.hash_range(file, 590, 601)


def test_stamp_is_trusted_only_with_same_inode_and_change_time(tmp_path, monkeypatch):
    path = write_split(tmp_path / "f", DATA).path
    inode = file_identity(os.stat(path))[1]
    stamp = ContentStamp(path, 2, 9, checksums.hash_bytes(DATA[2:9]), changed_ns=0, inode=inode)
    assert checksums.is_unchanged(stamp)
    for fields in ({"end": 999}, {"path": path + "x"}, {"path": "\0"}):
        assert not checksums.is_unchanged(replace(stamp, **fields))
    for now, recorded, offset, expected in [
        (5, 5, 0, True),
        (5, 6, 0, False),
        (6, 5, 0, False),
        (5, 5, 1, False),
        (0, 0, 0, False),
    ]:
        monkeypatch.setattr(checksums, "changed_at_ns", Mock(return_value=now))
        assert (
            checksums.is_unchanged(
                replace(stamp, digest=b"", changed_ns=recorded, inode=inode + offset)
            )
            == expected
        )


@pytest.mark.parametrize("packing", COMPRESSORS)
def test_truncated_file_returns_its_intact_data_once(packing):
    compress = COMPRESSORS[packing]
    data = DATA * 40 if packing != "gzip" else DATA * 2000
    packed = compress(data)
    assert detect_compression(packed, "f") == detect_archive_format(packed, "f") == packing
    for wrap in (io.BytesIO, lambda data: streams.PipeStream(io.BytesIO(data))):
        assert decompress(wrap(compress(DATA) * 2), packing, "f").read() == DATA * 2
        stream = decompress(wrap(packed + packed[:11]), packing, "f")
        chunks = []
        with raises(f"'f' is a damaged {packing} file"):
            chunks.extend(iter(partial(stream.read, 7001), b""))
        assert checksums.hash_bytes(b"".join(chunks)) == checksums.hash_bytes(data)
        assert {*map(len, chunks[:-1])} == {7001}
    assert [
        has_members(io.BytesIO(one), "f")
        for one in (compress(make_tar({"a": b""})), make_zip({}), packed, packed[:11])
    ] == [True, True, False, False]


def test_magic_bytes_must_match_completely():
    for head, packing in {
        b"": "",
        b"BZh9 is text": "",
        b"PKG": "",
        bz2.compress(b""): "bz2",
        b"]\0\0": "xz",
        b"\x04\x22\x4d\x18": "lz4",
        b"ustar": "",
        bytes(512): "",
    }.items():
        assert detect_compression(head, "f") == packing
    for head in (
        b"PAR1",
        b"ARROW1",
        b"Obj\1",
        b"%PDF-",
        b"\x89PNG\r\n",
        b"\xff\xd8\xff",
        b"SQLite format 3\0",
    ):
        with raises("has no lines"):
            detect_compression(head, "f")
    assert detect_archive_format(bytes(512), "f") == "tar"
    with raises("not a tar or zip"):
        detect_archive_format(bytes(511), "f")


def test_only_corruption_is_reported_as_damage(monkeypatch):
    for error, kind, message in [
        (OSError(5, "disk"), OSError, "disk"),
        (OSError("x"), InputUnreadableError, "damaged"),
        (InputChangedError("x"), InputChangedError, "x"),
        (MemoryError("x"), MemoryError, "x"),
        (ValueError("not enough memory"), MemoryError, "--long"),
        (NotImplementedError(), InputUnreadableError, "does not support"),
    ]:
        monkeypatch.setitem(DECOMPRESSORS, "zstd", lambda source, path: source)
        with raises(message, kind=kind) as caught:
            decompress(SimpleNamespace(read=Mock(side_effect=error)), "zstd", "f").read(1)
        assert caught.type is kind
    monkeypatch.setitem(sys.modules, "lz4", None)
    with raises("lz4 -d"):
        decompress(None, "lz4", "f")


def test_zstd_window_is_long_above_128_mib():
    assert [has_long_window(bytes([0] * 5 + [window])) for window in (136, 137)] == [False, True]
    assert not has_long_window(b"")
    for (flag, length), extra, (code, width) in product(
        enumerate([0, 1, 2, 4]), [0, 1], [(0xA0, 4), (0xE0, 8)]
    ):
        head = (
            bytes([0, 0, 0, 0, code | flag])
            + b"\xff" * length
            + (2**27 + extra).to_bytes(width, "little")
            + b"\xff"
        )
        assert has_long_window(head) == bool(extra)
    frame = b"\x28\xb5\x2f\xfd\0\x89\x09\0\0a"
    assert decompress(io.BytesIO(frame), "zstd", "f").read() == b"a"


def members(data, packing="zip"):
    return {
        name: stream and stream.read(1) + stream.read()
        for name, stream in open_members(io.BytesIO(data), packing, "f")
    }


def test_zip_members_and_unsupported_archives():
    link = zipfile.ZipInfo("link")
    link.external_attr = 0o120777 << 16
    assert members(make_zip({"d/": b"", link: b"a", "a": b"12"})) == {"link": None, "a": b"12"}
    for name, message in [
        ("xl/workbook.xml", "Excel workbook"),
        ("[Content_Types].xml", "Office"),
        ("META-INF/manifest.xml", "Office"),
    ]:
        with raises(message):
            members(make_zip({name: b""}))
    for offset, value, message in [(8, 1, "password"), (10, 9, "deflate64")]:
        data = bytearray(make_zip({"a": b"1"}))
        data[data.index(b"PK\1\2") + offset] = value
        with raises("'f/a'", message):
            members(data)
    with raises("in a pipe"):
        list(open_members(streams.PipeStream(io.BytesIO()), "zip", "f"))


def test_truncated_tar_is_not_mistaken_for_complete():
    data = make_tar({"a": b"1", "b": b"2"})
    with raises("no end-of-archive marker"):
        members(data[:1024], "tar")
    for damaged in (data[:1100], data[:1024] + b"x" * 512, b""):
        with raises("damaged tar"):
            members(damaged, "tar")


def test_stream_adapters_preserve_bytes_and_errors():
    deferred = streams.DeferredErrorStream(
        Mock(read1=Mock(side_effect=[b"a", b"b", EOFError, b"c"]))
    )
    assert deferred.read(5) == b"ab"
    with pytest.raises(EOFError):
        deferred.read(5)
    small = streams.SmallReadStream(io.BytesIO(DATA))
    assert [len(small.read(size)) for size in (0, 3, 999, -1)] == [0, 3, 256, 256]
    pipe = streams.PipeStream(streams.PushbackStream(b"abc", io.BytesIO(b"de")))
    assert [(pipe.read(size), pipe.tell()) for size in (0, 1, -1, 9)] == [
        (b"", 0),
        (b"a", 1),
        (b"bc", 3),
        (b"de", 5),
    ]


def test_content_encodings_are_decoded_in_reverse_order(monkeypatch):
    monkeypatch.setattr(content_encoding, "CHUNK_BYTES", 50)
    data = DATA * 30
    deflated = zlib.compress(data)

    def decode(body, header):
        return b"".join(decode_content(io.BytesIO(body), parse_encodings(header), "f"))

    for body, header in [
        (data, None),
        (data, "gzip"),
        (deflated, "deflate"),
        (deflated[2:-4], "deflate"),
        (gzip.compress(deflated), "deflate, identity, X-GZIP"),
        (COMPRESSORS["zstd"](data), "zstd"),
    ]:
        assert decode(body, header) == data
    assert decode(b"", "deflate") == b""
    for body, header, message in [
        (deflated[:-9], "deflate", "incomplete"),
        (b"\xff\xff", "deflate", "invalid"),
        (data, "br", "cannot be decoded"),
    ]:
        with raises(message):
            decode(body, header)


def test_decoding_is_needed_unless_reader_or_name_accounts_for_it():
    for header, name, for_text, for_bytes in [
        ("", "a", False, False),
        ("gzip", "a", False, True),
        ("gzip", "a.tgz?x", False, False),
        ("gzip,zstd", "a.gz", False, True),
        ("zstd", "a.gz", False, True),
        ("gzip,deflate", "a", True, True),
        ("br", "a.br", True, False),
    ]:
        assert [
            needs_decoding(parse_encodings(header), name, is_text=flag) for flag in (True, False)
        ] == [for_text, for_bytes]
