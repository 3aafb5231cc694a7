"""Reads a split of a file as texts, unpacks it, and checks that it has not changed since the cut.

A file can grow while a job reads it, as logs do. It is read up to its length at submission, which
each split contains. If the length is the same, the time of the last change must be too. If the file
has grown, it must be the same file, with the same bytes at its former end.
"""

from __future__ import annotations

import io
import os
import re
import stat
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import chain
from typing import TYPE_CHECKING, Any, BinaryIO, Protocol

import msgspec

from map_reduce.errors import (
    InputChangedError,
    InputError,
    InputMissingError,
    InputUnreadableError,
    MapReduceError,
)
from map_reduce.inputs.rows import LOOK_BYTES, LineEnds, Lines, PieceAt, begin, kind_of, line_ends
from map_reduce.messages.work import FileText, FileTexts, TextFormat
from map_reduce.tuples import NamedTuple
from map_reduce.util.redaction import redact_argument
from map_reduce.writers.text import zstd

if TYPE_CHECKING:
    from map_reduce.inputs.stores import StoreFile

# ----------------------------------------------------------------------
# Detects how a file is packed, from its first bytes and not its name, and unpacks it.
#
# A packed file contains one text, an archive one for each of its files. Nested packing is
# unpacked too: ``logs.tar.gz`` is an archive in a gzip file, whose members may be gzip files.
#
# The modules for unpacking are imported when they are first needed.


HEAD_BYTES = 512
"""How many bytes from a file's beginning show how it is packed."""

NESTED_MAX = 8
"""The deepest nesting of packed files. Some archives contain themselves."""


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

# ------------------------------------------------------------------ files


STANDARD_INPUT = "/dev/stdin"

PIECE_BYTES = 1 << 17
"""How much to read at a time: little enough to stay in a processor's cache until it is mapped."""

SIP_BYTES = 256

ENDING_BYTES = 256


class Text(NamedTuple):
    """Text to read as one unit: a file, a part of it, or an archive's member."""

    path: str
    format: TextFormat
    start: int
    """The position of its first byte in the (unpacked) file."""

    first_line: int
    pieces: Iterable[PieceAt]
    packed: bool

    def lines(self, *, keep_bad: bool = False) -> Lines:
        """The lines of this text, which read its ``pieces``."""
        return Lines(self.path, self.format, self.start, packed=self.packed, keep_bad=keep_bad)


def texts_of(split: FileText, piece_bytes: int = 0) -> Iterator[Text]:
    """Yield the texts of a split in order. Read each text before the next one.

    ``piece_bytes``: how much to read at a time.

    Raises (also while the pieces are read):
        InputMissingError, InputUnreadableError, InputChangedError, InputEncodingError: see their
        names; each message names the file.
    """
    with open_split(split) as file:
        file.check_unchanged(split)
        size = piece_bytes or PIECE_BYTES
        if not isinstance(file, OpenFile) and file.is_encoded:
            if split.end - split.start < split.file_size or split.is_of_packed:
                raise InputUnreadableError(
                    f"{split.path!r} has a Content-Encoding, so it cannot be read in parts; pass "
                    "its address itself instead of a pattern"
                )
            yield from texts_of_whole(split, size)
            return
        if kind_of(split.format).is_table:
            if split.end:
                yield _table(file, split, size)
            file.check_unchanged(split)
            return
        whole = msgspec.structs.replace(split, start=0, end=split.file_size)
        source = _Part(file, whole if split.is_of_packed else split)
        if split.is_of_packed:
            for text in _texts(source, split.path, split.format, source, size):
                yield _part_of(text, split)
        elif split.start:  # its format was detected when it was cut
            pieces = _pieces(source, source, size)
            yield Text(split.path, split.format, split.start, split.first_line, pieces, False)
        else:
            for text in _texts(source, split.path, split.format, source, size):
                if (
                    split.first_line and text.path == split.path
                ):  # members of archives have their own numbers
                    text = text._replace(first_line=split.first_line + text.first_line)
                yield text
        file.check_unchanged(split)


def texts_of_pipe(path: str, format: TextFormat, piece_bytes: int) -> Iterator[Text]:
    """The same for a source that can be read only once, such as standard input.

    Raises (also while the pieces are read):
        InputUnreadableError, InputEncodingError: see their names.
    """
    try:
        with os.fdopen(os.dup(0), "rb") if path == STANDARD_INPUT else open(path, "rb") as file:
            if kind_of(format).is_table:
                yield from _table_of_pipe(path, file, format, piece_bytes)
                return
            source = _Pipe(file)
            yield from _texts(source, path, format, source, piece_bytes)
    except OSError as error:
        raise unreadable(path, error) from error


def texts_of_whole(split: FileText, piece_bytes: int) -> Iterator[Text]:
    """The same for a file at an address that can only be fetched whole.

    Raises (also while the pieces are read):
        InputMissingError, InputUnreadableError, InputEncodingError: see their names.
    """
    from map_reduce.inputs.stores import fetched  # late: few jobs need it

    with fetched(split) as file:
        size = os.fstat(file.fileno()).st_size
        split = msgspec.structs.replace(split, end=size, file_size=size)
        if kind_of(split.format).is_table:
            yield _table(file, split, piece_bytes)
            return
        source = _Part(file, split)
        yield from _texts(source, split.path, split.format, source, piece_bytes)


def _table(file: OpenFile | StoreFile, split: FileText, piece_bytes: int) -> Text:
    kind: Any = kind_of(split.format)
    pieces = kind.pieces(file, split, piece_bytes)
    return Text(split.path, split.format, split.start, split.first_line, pieces, False)


def _table_of_pipe(
    path: str, pipe: BinaryIO, format: TextFormat, piece_bytes: int
) -> Iterator[Text]:
    """Read a table from a pipe. It is stored first, because its index is at its end."""
    import shutil  # late, as the next one: worker processes do not need them
    import tempfile

    with tempfile.NamedTemporaryFile(prefix="map-reduce-") as stored:
        shutil.copyfileobj(pipe, stored)
        stored.flush()
        size = stored.tell()
        with OpenFile(stored.name) as file:
            yield _table(file, FileText(path, 0, size, 0, size, 0, format), piece_bytes)


def _texts(
    stream: Stream,
    path: str,
    format: TextFormat,
    source: _Part | _Pipe,
    piece_bytes: int,
    depth: int = 0,
) -> Iterator[Text]:
    first = stream.read(max(LOOK_BYTES, piece_bytes))
    packing = packing_of(first, path) if kind_of(format).is_text else ""
    if not packing:
        format, start, line = begin(first[:LOOK_BYTES], format, path)
        given = _pieces(stream, source, piece_bytes, first[start:])
        lines = Lines(path, format, start, packed=depth > 0)
        format, pieces = kind_of(format).unwrapped(lines, given)
        yield Text(path, format, start, line, pieces, depth > 0)
    elif depth == NESTED_MAX:
        raise InputUnreadableError(
            f"{path!r} is compressed or archived more than {NESTED_MAX} times"
        )
    else:
        if isinstance(stream, _Part):
            stream.seek(0)
            packed: Any = stream
        else:
            packed = _Again(first, stream)
        for name, inner in unpacked(packed, packing, path):
            texts = _texts(inner, name, format, source, piece_bytes, depth + 1)
            yield from texts if name == path else _of_member(texts, name, format)


def _of_member(texts: Iterator[Text], path: str, format: TextFormat) -> Iterator[Text]:
    """Yield the texts of a file in an archive. If it is damaged, reading its text raises the error,
    so that the archive's other files can still be read."""
    try:
        yield from texts
    except InputUnreadableError as error:
        yield Text(path, format, 0, 0, _failing(error), True)


def _failing(error: InputUnreadableError) -> Iterator[PieceAt]:
    yield from ()
    raise error


def _pieces(
    stream: Stream, source: _Part | _Pipe, piece_bytes: int, first: bytes = b""
) -> Iterator[PieceAt]:
    read = source.tell()
    for at in range(0, len(first), piece_bytes):
        left = max(0, len(first) - at - piece_bytes) if stream is source else 0
        yield first[at : at + piece_bytes], read - left
    del first
    while data := stream.read(piece_bytes):
        yield data, source.tell()


def _part_of(text: Text, split: FileText) -> Text:
    """The lines of a packed file that belong to a split. All text before them is unpacked too."""
    lines = Lines(text.path, text.format)
    position, number = text.start, text.first_line
    pieces = lines.whole(text.pieces)
    for data, read in pieces:
        cut = _next_line(data, split.text_start - position, lines.ends)
        position += cut
        number += lines.ends.count(data[:cut])
        if cut < len(data):
            rest = _before_end(chain(((data[cut:], read),), pieces), position, split, lines.ends)
            return text._replace(start=position, first_line=number, pieces=rest)
    return text._replace(pieces=iter(()))


def _before_end(
    pieces: Iterator[PieceAt], position: int, split: FileText, ends: LineEnds
) -> Iterator[PieceAt]:
    size = split.end - split.start
    for data, read in pieces:
        cut = _next_line(data, split.text_end - position, ends) if split.text_end else len(data)
        is_last = cut < len(data)
        if cut:
            yield data[:cut], size if is_last else min(max(0, read - split.start), size)
        if is_last:
            return
        position += cut


def _next_line(data: bytes, at: int, ends: LineEnds) -> int:
    """The start of the first line at or after ``at`` in some complete lines, or their end."""
    if at <= 0:
        return 0
    found = ends.first(data[at - 1 :])
    return at - 1 + found if found else len(data)


class _Part:
    """The part of a file that belongs to a split. Positions count from its start."""

    def __init__(self, file: OpenFile | StoreFile, split: FileText) -> None:
        self._file = file
        self._path = split.path
        self._start = split.start
        self._length = split.end - split.start
        self._position = 0
        file.seek(self._start)

    def read(self, size: int = -1, /) -> bytes:
        left = self._length - self._position
        wanted = left if size < 0 else min(size, left)
        if wanted <= 0:
            return b""
        try:
            data = self._file.read(wanted)
        except OSError as error:
            raise unreadable(self._path, error) from error
        if not data:
            raise InputChangedError(
                f"{self._path} became shorter while it was read; submit the job again"
            )
        self._position += len(data)
        return data

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._length}[whence]
        self._position = max(0, base + offset)
        self._file.seek(self._start + self._position)
        return self._position

    def tell(self) -> int:
        return self._position

    def seekable(self) -> bool:
        return True


class _Pipe:
    """A source that can be read only once, with the number of bytes read."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._position = 0

    def read(self, size: int = -1, /) -> bytes:
        data = self._file.read(size)
        self._position += len(data)
        return data

    def tell(self) -> int:
        return self._position


class _Again:
    """A stream whose first bytes were already read, from its beginning."""

    def __init__(self, first: bytes, stream: Stream) -> None:
        self._first = first
        self._stream = stream

    def read(self, size: int = -1, /) -> bytes:
        if not self._first:
            return self._stream.read(size)
        if size < 0:
            size = len(self._first)
        data, self._first = self._first[:size], self._first[size:]
        return data


# ---------------------------------------------------------------------- the file itself


class OpenFile(io.FileIO):
    """A file that can be read in order or at any place."""

    def read_at(self, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at a place, fewer at the end. The position does not change.

        Several threads can call this at the same time. Raises OSError.
        """
        return os.pread(self.fileno(), size, offset)

    def check_unchanged(self, split: FileText) -> None:
        """Check that the file still begins with the contents that it had when the split was cut.

        Raises:
            InputChangedError: it does not; the error says why.
        """
        now = os.fstat(self.fileno())
        if now.st_size == split.file_size and now.st_mtime_ns == split.file_mtime_ns:
            return
        if now.st_size == split.file_size:
            what = "its content was changed"
        elif now.st_size < split.file_size or not split.ending:
            what = f"it had {split.file_size} bytes and has {now.st_size}"
        elif ending_of(last_bytes(self, split.file_size), now) != split.ending:
            what = "it was rewritten or replaced by another file"
        else:
            return
        raise changed(split.path, what)


LINES_BEFORE_BYTES_MAX = 1 << 30
"""To count the lines before a part of a file, no more than this is read."""


@lru_cache(maxsize=16)
def lines_before(split: FileText) -> int | None:
    """The number of lines before a part of a file; None if that would take long.

    Raises as :func:`open_file`, and OSError.
    """
    if split.start > LINES_BEFORE_BYTES_MAX or is_address(split.path):
        return None
    ends, at, found = line_ends(split.format), 0, 0
    with open_file(split.path) as file:
        while at < split.start:
            data = file.read_at(at, min(PIECE_BYTES, split.start - at))
            if not data:
                return None
            at += len(data)
            found += ends.count(data)
    return found


def files_of(split: FileText | FileTexts) -> Iterable[FileText]:
    """The files of a split, in order."""
    if isinstance(split, FileText):
        return (split,)
    if not is_address(split.prefix):
        return split.texts()
    from map_reduce.inputs.stores import begun_ahead  # late: few jobs need it

    return begun_ahead(split.texts())


def open_split(split: FileText) -> OpenFile | StoreFile:
    """Open the file of a split. Raises as :func:`open_file`."""
    if not is_address(split.path):
        return open_file(split.path)
    from map_reduce.inputs.stores import open_stored  # late: few jobs need it

    if split.is_of_packed:  # everything before it is read too
        split = msgspec.structs.replace(split, start=0, end=split.file_size)
    return open_stored(split)


def is_address(path: str) -> bool:
    """Whether this is an address with ``scheme://``, and not a path on this machine."""
    return _ADDRESS.match(path) is not None


_ADDRESS = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")
_ONE_SLASH = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+:/(?!/)")


def broken_address(path: str) -> str:
    """Explain a path that was an address before ``Path`` removed one of its slashes; "" if it is
    none."""
    if not _ONE_SLASH.match(path) or os.path.lexists(path.partition("/")[0]):
        return ""
    path = redact_argument(path)
    address = path.replace(":/", "://", 1)
    return f"{path!r} has only one slash after its colon; pass the str {address!r}, not a Path"


def open_file(path: str) -> OpenFile:
    """Open a regular file for reading. Other files are refused, since opening them could block.

    Raises:
        InputMissingError, InputUnreadableError: see their names.
    """
    try:
        if not stat.S_ISREG(os.stat(path).st_mode):
            raise InputUnreadableError(f"{path} is not a regular file")
        return OpenFile(path)
    except FileNotFoundError as error:
        raise InputMissingError(
            f"there is no file {path} on this node, but it existed when the job was submitted"
        ) from error
    except OSError as error:
        raise unreadable(path, error) from error


def unreadable(path: str, error: OSError) -> InputError:
    """The error for an ``OSError`` while reading ``path``."""
    return InputUnreadableError(f"cannot read {path!r}: {error.strerror or error}")


def changed(path: str, what: str) -> InputChangedError:
    """The error for a file that has changed."""
    return InputChangedError(
        f"{path} has changed since the job was submitted: {what}; submit the job again"
    )


def last_bytes(file: OpenFile, size: int) -> bytes:
    """The last bytes of a file that had this size and may have grown. Raises OSError."""
    start = max(0, size - ENDING_BYTES)
    return file.read_at(start, size - start)


def ending_of(last: bytes, status: os.stat_result) -> int:
    """A checksum by which a file is recognised after it has grown."""
    return zlib.crc32(b"%d " % status.st_ino + last)
