"""Unpacks compressed files and archives, which it recognises by their first bytes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Protocol

from map_reduce.errors import (
    InputUnreadableError,
    MapReduceError,
)
from map_reduce.writers.text import zstd

# ----------------------------------------------------------------------
# Detects how a file is packed, from its first bytes and not its name, and unpacks it.
#
# A packed file contains one text, an archive one for each of its files. Nested packing is
# unpacked too: ``logs.tar.gz`` is an archive in a gzip file, whose members may be gzip files.
#
# The modules for unpacking are imported when they are first needed.


HEAD_BYTES = 512
"""How many bytes from a file's beginning show how it is packed."""


class Stream(Protocol):
    """A source of bytes. It returns fewer than ``size`` only at the end."""

    def read(self, size: int = -1, /) -> bytes: ...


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
_OF_IMAGES = (
    "for its bytes, pass WholeFiles(…, binary=True); to open it in map, pass names as text: "
    "[str(path) for path in …]"
)
_NO_TEXT = (
    (b"PAR1", "a Parquet file", "for its rows, pass Parquet(…) or --input-format parquet"),
    (b"ARROW1", "an Arrow file", "for its rows, pass Parquet(…) or --input-format parquet"),
    (b"Obj\x01", "an Avro file", "read it with fastavro, and pass its records"),
    (b"SQLite format 3\0", "an SQLite database", "pass the rows of a query"),
    (b"\x89HDF\r\n", "an HDF5 file", "read it with h5py or pandas, and pass its rows"),
    (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1", "an old Excel or Word file", "save it as CSV or text"),
    (b"\x89PNG\r\n", "an image", _OF_IMAGES),
    (b"\xff\xd8\xff", "an image", _OF_IMAGES),
    (b"GIF89a", "an image", _OF_IMAGES),
    (b"%PDF-", "a PDF file", "turn it into text with pdftotext"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive", "unpack it with 7z x, and pass its files"),
    (b"Rar!\x1a\x07", "a RAR archive", "unpack it with unrar x, and pass its files"),
    (b"\x1f\x9d", "compressed with compress", "unpack it with uncompress or gzip -d"),
)

_ENCRYPTED = 1
"""The flag of an encrypted member in a zip archive."""

_OFFICE = {"[Content_Types].xml", "META-INF/manifest.xml"}
_FIRST_BYTES = {magic[0] for magic, *_ in (*_MAGIC, *_NO_TEXT)}


def packing_of(head: bytes, path: str) -> str:
    """How a file with these first bytes is packed, or "" for text.

    Raises:
        InputUnreadableError: the file has no lines; the error says what it is, and what to do.
    """
    if head and head[0] in _FIRST_BYTES:
        for magic, packing in _MAGIC:
            if head.startswith(magic):
                if packing == "bz2" and head[4:10] not in _BZ2_BLOCKS:
                    continue
                return packing
        for magic, what, advice in _NO_TEXT:
            if head.startswith(magic):
                raise InputUnreadableError(f"{path!r} is {what}, which has no lines; {advice}")
    return "tar" if head[257:262] == b"ustar" else ""


def unpacked(source: Any, packing: str, path: str) -> Iterator[tuple[str, Stream]]:
    """Yield the texts in a packed file, each with the path of the file or of the archive's member.
    Read each text before the next one.

    Args:
        source: the file, from its beginning. For a zip archive it must support ``seek``.

    Raises:
        InputUnreadableError: the file is damaged, or a library for it is not installed. Reading a
            text can raise it too.
    """
    open_ = _ARCHIVES.get(packing)
    members = (
        iter([("", _OPENERS[packing](source, path))]) if open_ is None else open_(source, path)
    )
    guarded = _Guarded(path, packing)
    while (member := guarded(lambda: next(members, None))) is not None:
        name, stream = member
        yield f"{path}/{name}" if name else path, _Unpacked(stream, guarded)


class _Guarded:
    """Calls unpacking code, and names the file in errors about damage."""

    def __init__(self, path: str, packing: str) -> None:
        self._path = path
        self._packing = packing

    def __call__(self, call: Callable[[], Any]) -> Any:
        try:
            return call()
        except (MapReduceError, MemoryError):
            raise
        except NotImplementedError as error:
            raise InputUnreadableError(
                f"{self._path!r} is compressed in a way that Python does not support: {error}; "
                "unpack it, and pass its files"
            ) from error
        except Exception as error:  # each library has its own kinds
            if isinstance(error, OSError) and error.errno:
                raise  # an error of the disk, not of the archive
            raise InputUnreadableError(
                f"{self._path!r} is a damaged {self._packing} file: {error}"
            ) from error


class _Unpacked:
    """An unpacked text. If there is damage, everything before it can be read."""

    def __init__(self, stream: Any, guarded: _Guarded) -> None:
        self._stream = _UpToDamage(stream) if hasattr(stream, "read1") else stream
        self._guarded = guarded

    def read(self, size: int = -1, /) -> bytes:
        data: bytes = self._guarded(lambda: self._stream.read(size))
        return data


class _UpToDamage:
    """Python's streams drop what they have read if an error follows. This one returns it, and
    raises the error at the next call."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._damage: Exception | None = None

    def read(self, size: int = -1, /) -> bytes:
        if self._damage is not None:
            raise self._damage
        if size < 0:
            everything: bytes = self._stream.read()
            return everything
        pieces = []
        try:
            while size and (piece := self._stream.read1(size)):
                pieces.append(piece)
                size -= len(piece)
        except Exception as error:
            if not pieces:
                raise
            self._damage = error
        return b"".join(pieces)


# ---------------------------------------------------------------------- one text


def _gzip(source: Any, path: str) -> Any:
    import gzip

    if hasattr(source, "seek"):
        try:
            from isal import igzip
        except ImportError:  # not available for all machines
            pass
        else:
            quick: Any = igzip.IGzipFile
            return _QuickGzip(source, quick(mode="rb", fileobj=_Buffered(source)))
    return gzip.GzipFile(fileobj=source)


class _QuickGzip:
    """Unpacks three times as fast as Python's own module. If there is damage, Python's module
    continues from the same place, in small steps: it returns all but a few lines before the damage,
    and describes it."""

    def __init__(self, source: Any, quick: Any) -> None:
        self._source = source
        self._quick = quick
        self._slow: Any = None
        self._given_bytes = 0

    def read(self, size: int = -1, /) -> bytes:
        if self._slow is None:
            try:
                data: bytes = self._quick.read(size)
            except Exception:  # noqa: BLE001  the other module raises it too
                import gzip

                self._source.seek(0)
                source: Any = _Sips(self._source)
                slow = gzip.GzipFile(fileobj=source)
                slow.seek(self._given_bytes)
                self._slow = _UpToDamage(slow)
            else:
                self._given_bytes += len(data)
                return data
        slowly: bytes = self._slow.read(size)
        return slowly


class _Sips:
    """A stream that returns little at a time: what is unpacked in one step with damaged bytes is
    lost."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    def read(self, size: int = -1, /) -> bytes:
        return self._stream.read(min(size, SIP_BYTES) if size >= 0 else SIP_BYTES)


class _Buffered:
    """A stream with ``readinto``, which some readers need."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    def read(self, size: int = -1, /) -> bytes:
        return self._stream.read(size)

    def readinto(self, buffer: Any, /) -> int:
        data = self._stream.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)


def _bz2(source: Any, path: str) -> Any:
    import bz2

    return bz2.BZ2File(source)


def _xz(source: Any, path: str) -> Any:
    import lzma

    return lzma.LZMAFile(source)


def _zstd(source: Any, path: str) -> Any:
    try:
        return zstd().ZstdFile(source)
    except ImportError as error:
        raise _not_installed(path, "zstd") from error


def _lz4(source: Any, path: str) -> Any:
    try:
        from lz4 import frame
    except ImportError as error:
        raise _not_installed(path, "lz4") from error
    return frame.LZ4FrameFile(source)


def _not_installed(path: str, packing: str) -> InputUnreadableError:
    return InputUnreadableError(
        f"{path!r} is compressed with {packing}; to read it, run pip install "
        f"'map-reduce[{packing}]' on every node, or unpack it with {packing} -d"
    )


_OPENERS: dict[str, Callable[[Any, str], Any]] = {
    "gzip": _gzip,
    "bz2": _bz2,
    "xz": _xz,
    "zstd": _zstd,
    "lz4": _lz4,
}


# ---------------------------------------------------------------------- archives


def _zip(source: Any, path: str) -> Iterator[tuple[str, Any]]:
    import zipfile

    if not hasattr(source, "seek"):
        raise InputUnreadableError(
            f"{path!r} is a zip archive inside another archive or in a pipe, where it cannot be "
            "read; unpack it first"
        )
    archive = zipfile.ZipFile(source)
    if _OFFICE & set(archive.namelist()):
        raise InputUnreadableError(
            f"{path!r} is an Office document, which has no lines; save it as CSV or as text"
        )
    for member in archive.infolist():
        if member.is_dir() or not _is_wanted(member.filename):
            continue
        yield member.filename, _ZipMember(archive, member, path)


class _ZipMember:
    """A file in a zip archive, opened by the first read. So if that fails, others can be read."""

    def __init__(self, archive: Any, member: Any, path: str) -> None:
        self._archive = archive
        self._member = member
        self._name = f"{path}/{member.filename}"
        self._file: Any = None

    def read(self, size: int = -1, /) -> bytes:
        self._file = self._file or self._open()
        data: bytes = self._file.read(size)
        return data

    def _open(self) -> Any:
        if self._member.flag_bits & _ENCRYPTED:
            raise InputUnreadableError(
                f"{self._name!r} needs a password; unpack the archive with 7z x, and pass its files"
            )
        try:
            return self._archive.open(self._member)
        except NotImplementedError as error:
            import zipfile

            names: Any = zipfile  # its type hints do not have them
            method = self._member.compress_type
            raise InputUnreadableError(
                f"{self._name!r} is compressed with {names.compressor_names.get(method, method)}, "
                "which Python cannot unpack; unpack the archive with 7z x, and pass its files"
            ) from error


def _tar(source: Any, path: str) -> Iterator[tuple[str, Any]]:
    import tarfile

    errors: Any = tarfile  # its type hints do not have all of them

    class _TarMember(tarfile.TarInfo):
        """Python's own takes a damaged header after the first file for the archive's end."""

        @classmethod
        def fromtarfile(cls, archive: tarfile.TarFile) -> Any:
            try:
                return super().fromtarfile(archive)
            except (errors.InvalidHeaderError, errors.TruncatedHeaderError) as error:
                raise tarfile.ReadError(str(error)) from error
            except errors.EmptyHeaderError:
                if archive.offset:  # some programs write no end, so it cannot be an error
                    import logging  # late, as above

                    logging.getLogger(__name__).warning(
                        "%s has no mark at its end: if it was cut off, files are missing", path
                    )
                raise

    with tarfile.open(fileobj=source, mode="r|", tarinfo=_TarMember) as archive:
        for member in archive:
            if member.isreg() and _is_wanted(member.name):
                yield member.name, archive.extractfile(member)


def _is_wanted(name: str) -> bool:
    """Skip files that macOS adds to archives, with icons and the like."""
    return not name.startswith("__MACOSX/") and not name.rpartition("/")[2].startswith("._")


_ARCHIVES: dict[str, Callable[[Any, str], Iterator[tuple[str, Any]]]] = {"zip": _zip, "tar": _tar}
SIP_BYTES = 256
