"""Unpacks a file that is compressed or an archive, which is called a *packed* file here.

The packing is detected from the file's first bytes, not from its name. A compressed file contains
one text (``decompressors.py``), an archive one for each of its members (``archives.py``). The
reader of a split unpacks nested packings too: ``logs.tar.gz`` is an archive in a gzip file, whose
members can be gzip files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from map_reduce.errors import InputUnreadableError, MapReduceError, MapReduceWarning
from map_reduce.readers.storage.archives import ARCHIVE_READERS
from map_reduce.readers.storage.decompressors import DECOMPRESSORS
from map_reduce.readers.storage.streams import DeferredErrorStream, PushbackStream, Stream

HEAD_BYTES = 512
"""How many bytes from a file's beginning show how it is packed."""


_MAGIC = (
    (b"\x1f\x8b\x08", "gzip"),
    (b"BZh", "bz2"),
    (b"\xfd7zXZ\0", "xz"),
    (b"]\0\0", "xz"),  # the older .lzma
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\x04\x22\x4d\x18", "lz4"),
    (b"PK\x03\x04", "zip"),
    (b"PK\x05\x06", "zip"),  # an empty archive
)
_BZ2_BLOCKS = (b"1AY&SY", b"\x17\x72\x45\x38\x50\x90")


_IMAGE_ADVICE = (
    "for its bytes, pass WholeFiles(…, binary=True), with unpack=True if it is in an archive; to "
    "open it in map, pass the names as strings: [str(path) for path in …]"
)


_BINARY_FORMATS = (
    (b"PAR1", "a Parquet file", "for its rows, pass Parquet(…) or --input-format parquet"),
    (b"ARROW1", "an Arrow file", "for its rows, pass Parquet(…) or --input-format parquet"),
    (b"Obj\x01", "an Avro file", "read it with fastavro, and pass its records"),
    (b"SQLite format 3\0", "an SQLite database", "pass the rows of a query"),
    (b"\x89HDF\r\n", "an HDF5 file", "read it with h5py or pandas, and pass its rows"),
    (
        b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1",
        "an old Excel or Word file",
        "save it as .xlsx, CSV or text",
    ),
    (b"\x89PNG\r\n", "an image", _IMAGE_ADVICE),
    (b"\xff\xd8\xff", "an image", _IMAGE_ADVICE),
    (b"GIF89a", "an image", _IMAGE_ADVICE),
    (b"%PDF-", "a PDF file", "turn it into text with pdftotext"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive", "unpack it with 7z x, and pass its files"),
    (b"Rar!\x1a\x07", "a RAR archive", "unpack it with unrar x, and pass its files"),
    (b"\x1f\x9d", "compressed with compress", "unpack it with uncompress or gzip -d"),
)


_FIRST_BYTES = {magic[0] for magic, *_ in (*_MAGIC, *_BINARY_FORMATS)}


def detect_packing(head: bytes, path: str) -> str:
    """How a file with these first bytes is packed, or "" for text.

    Raises:
        InputUnreadableError: the file has no lines; the error says what it is, and what to do.
    """
    if head and head[0] in _FIRST_BYTES:
        for magic, description, advice in _BINARY_FORMATS:
            if head.startswith(magic):
                raise InputUnreadableError(
                    f"{path!r} is {description}, which has no lines; {advice}"
                )
    return _find_packing(head)


def detect_archive_packing(head: bytes, path: str) -> str:
    """Like :func:`detect_packing`, for a file that must be an archive, perhaps a compressed one."""
    if head.startswith(bytes(HEAD_BYTES)):  # a tar archive without members
        return "tar"
    if packing := _find_packing(head):
        return packing
    raise InputUnreadableError(
        f"{path!r} is not a tar or zip archive; to get the bytes of the file itself, omit "
        "unpack=True"
    )


def _find_packing(head: bytes) -> str:
    if head and head[0] in _FIRST_BYTES:
        for magic, packing in _MAGIC:
            if head.startswith(magic) and (packing != "bz2" or head[4:10] in _BZ2_BLOCKS):
                return packing
    return "tar" if head[257:262] == b"ustar" else ""


def decompress(source: Any, packing: str, path: str) -> Stream:
    """Return the text in a compressed file, which ``source`` reads from its beginning.

    Raises:
        InputUnreadableError: the file is damaged, or a library for it is not installed. Reading the
            text can raise it too.
    """
    return _UnpackedStream(DECOMPRESSORS[packing](source, path), _DamageReporter(path, packing))


def has_members(source: Stream, path: str) -> bool:
    """Return whether a file is an archive, perhaps a compressed one. False if it is damaged."""
    try:
        head = source.read(HEAD_BYTES)
        packing = detect_packing(head, path)
        if packing in DECOMPRESSORS:
            text = decompress(PushbackStream(head, source), packing, path)
            packing = detect_packing(text.read(HEAD_BYTES), path)
    except InputUnreadableError:
        return False
    return packing in ARCHIVE_READERS


def open_members(source: Any, packing: str, path: str) -> Iterator[tuple[str, Stream | None]]:
    """Yield the name and the bytes of each member of an archive; None for those of a link. Read
    each before the next one. Raises as :func:`decompress`.

    Args:
        source: the archive, from its beginning. For a zip archive it must support ``seek``.
    """
    members = ARCHIVE_READERS[packing](source, path)
    reporter = _DamageReporter(path, packing)
    while (member := reporter(lambda: next(members, None))) is not None:
        name, stream = member
        yield name, None if stream is None else _UnpackedStream(stream, reporter)


class _DamageReporter:
    """Calls unpacking code, and names the file in errors about damage."""

    def __init__(self, path: str, packing: str) -> None:
        self._path = path
        self._packing = packing

    def __call__(self, call: Callable[[], Any]) -> Any:
        try:
            return call()
        except (MapReduceError, MapReduceWarning, MemoryError):
            raise
        except NotImplementedError as error:
            raise InputUnreadableError(
                f"{self._path!r} is compressed in a way that Python does not support: {error}; "
                "unpack it, and pass its files"
            ) from error
        except Exception as error:  # each library has its own kinds
            if isinstance(error, OSError) and error.errno:
                raise  # an error of the disk, not of the archive
            if self._packing == "zstd" and "not enough memory" in str(error):
                reason = InputUnreadableError(
                    f"there is not enough memory to decompress {self._path!r}. A Zstandard file "
                    "with a long window needs up to 2 GiB; allow more memory, or compress it "
                    "again without --long"
                )
                # An InputError could be skipped as a bad record. A failed task shows the cause.
                raise MemoryError(str(reason)) from reason
            raise InputUnreadableError(
                f"{self._path!r} is a damaged {self._packing} file: {error}"
            ) from error


class _UnpackedStream:
    """An unpacked text. If there is damage, everything before it can be read."""

    def __init__(self, stream: Any, reporter: _DamageReporter) -> None:
        self._stream = DeferredErrorStream(stream) if hasattr(stream, "read1") else stream
        self._reporter = reporter

    def read(self, size: int = -1, /) -> bytes:
        data: bytes = self._reporter(lambda: self._stream.read(size))
        return data
