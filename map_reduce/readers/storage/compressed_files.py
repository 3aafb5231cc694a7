"""Detects and opens compressed files and archives.

A file's *packing* is its compression or archive format, such as "gzip" or "tar". It is detected
from the file's first bytes rather than its name. A compressed file contains one stream
(``decompressors.py``), and an archive contains one per member (``archives.py``). The split reader
also handles nesting: ``logs.tar.gz`` is an archive inside a gzip file, and its members can be gzip
files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from map_reduce.errors import InputUnreadableError, MapReduceError, MapReduceWarning
from map_reduce.readers.storage.archives import ARCHIVE_READERS
from map_reduce.readers.storage.decompressors import DECOMPRESSORS
from map_reduce.readers.storage.streams import DeferredErrorStream, PushbackStream, Stream

HEAD_BYTES = 512
"""Number of leading bytes needed to detect a file's compression or archive format."""


_MAGIC = (
    (b"\x1f\x8b\x08", "gzip"),
    (b"BZh", "bz2"),
    (b"\xfd7zXZ\0", "xz"),
    (b"]\0\0", "xz"),  # the legacy .lzma format
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\x04\x22\x4d\x18", "lz4"),
    (b"PK\x03\x04", "zip"),
    (b"PK\x05\x06", "zip"),  # an empty archive
)
_BZ2_BLOCKS = (b"1AY&SY", b"\x17\x72\x45\x38\x50\x90")


_IMAGE_HINT = (
    "for its bytes, pass WholeFiles(…, binary=True), with unpack=True if it is in an archive; to "
    "open it in map, pass the names as strings: [str(path) for path in …]"
)


_BINARY_FORMATS = (
    (b"PAR1", "a Parquet file", "for its rows, pass Parquet(…) or --input-format parquet"),
    (b"ARROW1", "an Arrow file", "for its rows, pass Parquet(…) or --input-format parquet"),
    (b"Obj\x01", "an Avro file", "read it with fastavro, and pass its records"),
    (b"SQLite format 3\0", "an SQLite database", "for its rows, pass Sql(url, query)"),
    (b"\x89HDF\r\n", "an HDF5 file", "read it with h5py or pandas, and pass its rows"),
    (
        b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1",
        "an old Excel or Word file",
        "save it as .xlsx, CSV or text",
    ),
    (b"\x89PNG\r\n", "an image", _IMAGE_HINT),
    (b"\xff\xd8\xff", "an image", _IMAGE_HINT),
    (b"GIF89a", "an image", _IMAGE_HINT),
    (b"%PDF-", "a PDF file", "turn it into text with pdftotext"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive", "unpack it with 7z x, and pass its files"),
    (b"Rar!\x1a\x07", "a RAR archive", "unpack it with unrar x, and pass its files"),
    (b"\x1f\x9d", "compressed with compress", "unpack it with uncompress or gzip -d"),
)


_FIRST_BYTES = {magic[0] for magic, *_ in (*_MAGIC, *_BINARY_FORMATS)}


def detect_compression(head: bytes, path: str) -> str:
    """Return the compression or archive format that a file's first bytes show, or "" for text.

    Raises:
        InputUnreadableError: the file has a known binary format. The error names it, and gives a
            hint.
    """
    if head and head[0] in _FIRST_BYTES:
        for magic, description, hint in _BINARY_FORMATS:
            if head.startswith(magic):
                raise InputUnreadableError(f"{path!r} is {description}, which has no lines; {hint}")
    return _match_magic(head)


def detect_archive_format(head: bytes, path: str) -> str:
    """Like :func:`detect_compression`, for a file that must be a (possibly compressed) archive."""
    # An empty tar archive consists only of null bytes.
    if head.startswith(bytes(HEAD_BYTES)):
        return "tar"
    if packing := _match_magic(head):
        return packing
    raise InputUnreadableError(
        f"{path!r} is not a tar or zip archive; to get the bytes of the file itself, omit "
        "unpack=True"
    )


def _match_magic(head: bytes) -> str:
    if head and head[0] in _FIRST_BYTES:
        for magic, packing in _MAGIC:
            if head.startswith(magic) and (packing != "bz2" or head[4:10] in _BZ2_BLOCKS):
                return packing
    return "tar" if head[257:262] == b"ustar" else ""


def decompress(source: Any, packing: str, path: str) -> Stream:
    """Return a stream of the decompressed data. ``source`` must be at the start of the file.

    Raises:
        InputUnreadableError: the file is corrupt, or the required library is not installed. Reading
            from the stream can raise this error too.
    """
    return _DecompressedStream(
        DECOMPRESSORS[packing](source, path), _ErrorTranslator(path, packing)
    )


def has_members(source: Stream, path: str) -> bool:
    """Return whether a file is a (possibly compressed) archive. Return False if it is corrupt."""
    try:
        head = source.read(HEAD_BYTES)
        packing = detect_compression(head, path)
        if packing in DECOMPRESSORS:
            text = decompress(PushbackStream(head, source), packing, path)
            packing = detect_compression(text.read(HEAD_BYTES), path)
    except InputUnreadableError:
        return False
    return packing in ARCHIVE_READERS


def open_members(source: Any, packing: str, path: str) -> Iterator[tuple[str, Stream | None]]:
    """Yield the name and stream of each archive member. The stream is None for a link.

    The caller must finish reading each stream before it requests the next member. Raises the same
    errors as :func:`decompress`.

    Args:
        source: the archive, positioned at its start. For a zip archive, it must support ``seek``.
    """
    members = ARCHIVE_READERS[packing](source, path)
    reporter = _ErrorTranslator(path, packing)
    while (member := reporter(lambda: next(members, None))) is not None:
        name, stream = member
        yield name, None if stream is None else _DecompressedStream(stream, reporter)


class _ErrorTranslator:
    """Calls decompression code, and translates its exceptions into errors that name the file."""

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
        except Exception as error:
            # Each decompression library raises its own exception types.
            if isinstance(error, OSError) and error.errno:
                # This is an I/O error rather than corruption.
                raise
            if str(error).startswith("Error -4 "):
                # This is zlib's code for a failed allocation.
                raise MemoryError(str(error)) from None
            if self._packing == "zstd" and "not enough memory" in str(error):
                reason = InputUnreadableError(
                    f"there is not enough memory to decompress {self._path!r}. A Zstandard file "
                    "with a long window needs up to 2 GiB; allow more memory, or compress it "
                    "again without --long"
                )
                # Raise MemoryError, because an InputError could be skipped as a bad record. The
                # failed task still reports the cause.
                raise MemoryError(str(reason)) from reason
            raise InputUnreadableError(
                f"{self._path!r} is a damaged {self._packing} file: {error}"
            ) from error


class _DecompressedStream:
    """A decompressed stream that still returns all data that precedes any corruption."""

    def __init__(self, stream: Any, reporter: _ErrorTranslator) -> None:
        self._stream = DeferredErrorStream(stream) if hasattr(stream, "read1") else stream
        self._reporter = reporter

    def read(self, size: int = -1, /) -> bytes:
        data: bytes = self._reporter(lambda: self._stream.read(size))
        return data
