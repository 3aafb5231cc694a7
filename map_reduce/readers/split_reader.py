"""Opens a split as byte streams: one for a plain file, or one for each member of an archive.

A file, such as a log, can grow while a job reads it. It is read only up to its size at submission,
which each split records. If the size is unchanged, the modification time must be unchanged too. If
the file has grown, it must still be the same file, and the bytes at its former end must match.
"""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from map_reduce.errors import InputChangedError, InputError, InputUnreadableError, blames_no_file
from map_reduce.messages.splits import FileText, FileTexts, TextFormat
from map_reduce.readers.kinds import WholeText, detect_format, get_record_kind
from map_reduce.readers.record_kind import TAIL_BYTES
from map_reduce.readers.storage.archives import ARCHIVE_READERS
from map_reduce.readers.storage.compressed_files import (
    decompress,
    detect_archive_format,
    detect_compression,
)
from map_reduce.readers.storage.local import (
    OpenFile,
    is_address,
    open_file,
    read_unchanged,
    unreadable_error,
)
from map_reduce.readers.storage.pipes import open_pipe, peek_pipe
from map_reduce.readers.storage.streams import PipeStream, PushbackStream, Stream
from map_reduce.readers.text.encoding import DETECTION_BYTES
from map_reduce.readers.text.line_endings import LineEnds, line_ends
from map_reduce.readers.text.line_limit import limit_lines
from map_reduce.readers.text.lines import ChunkWithProgress, Lines

if TYPE_CHECKING:
    from map_reduce.readers.storage.range_reader import RemoteFile


NESTING_DEPTH_MAX = 8
"""Maximum nesting depth of compression and archives. Some archives contain themselves."""


CHUNK_BYTES = 1 << 17
"""Default read size. It is small enough for a chunk to stay in the CPU cache until it is mapped."""

LINES_BEFORE_BYTES_MAX = 1 << 30
"""Maximum number of bytes to read in order to count the lines that precede a split."""


class Text(NamedTuple):
    """A stream of text to read as a unit: a file, a byte range of a file, or an archive member."""

    path: str
    format: TextFormat
    start: int
    """Offset of the first byte in the file, after any decompression."""

    first_line: int
    pieces: Iterable[ChunkWithProgress]
    packed: bool

    def lines(self, *, keep_bad: bool = False) -> Lines:
        """Return a :class:`Lines` decoder for this stream's chunks."""
        return Lines(self.path, self.format, self.start, packed=self.packed, keep_bad=keep_bad)


def read_text_streams(
    split: FileText, chunk_bytes: int = 0, needed: tuple[str, ...] | None = None
) -> Generator[Text, None, None]:
    """Yield the text streams of a split in order. Consume each one before requesting the next.

    Args:
        chunk_bytes: the read size, or 0 for the default.
        needed: the table columns that a scanner needs. () means all columns, and None means that
            there is no scanner.

    Raises (also while the chunks are read):
        InputMissingError, InputUnreadableError, InputChangedError, InputEncodingError: each
        message names the file.
    """
    with open_split(split) as file:
        file.check_unchanged(split)
        size = chunk_bytes or CHUNK_BYTES
        if not isinstance(file, OpenFile) and file.is_encoded:
            if split.end - split.start < split.file_size or split.is_compressed_file_part:
                raise InputUnreadableError(
                    f"{split.path!r} has a Content-Encoding, so it cannot be read in parts; pass "
                    "its exact address instead of a pattern"
                )
            yield from read_downloaded_streams(split, size)
            return
        if get_record_kind(split.format).is_table:
            if split.end:
                yield _read_table_stream(file, split, size, needed, may_grow=not chunk_bytes)
            file.check_unchanged(split)
            return
        whole = msgspec.structs.replace(split, start=0, end=split.file_size)
        source = SplitStream(file, whole if split.is_compressed_file_part else split)
        if split.is_compressed_file_part:
            for text in _extract_text_streams(source, split.path, split.format, source, size):
                yield _restrict_to_split(text, split)
        elif split.start:
            # The format was already detected when the file was split.
            lines = Lines(split.path, split.format, split.start)
            raw = _read_chunks(source, source, size)
            raw = limit_lines(lines, raw, split.first_line, source.make_line_counter(lines))
            kind = get_record_kind(split.format)
            chunks = kind.trim_end(Lines(split.path, split.format), raw, source.read_rest)
            yield Text(
                split.path, split.format, split.start, split.first_line, chunks, packed=False
            )
        else:
            for text in _extract_text_streams(source, split.path, split.format, source, size):
                # Apply the split's line offset only to the file itself. Archive members number
                # their own lines.
                if split.first_line and text.path == split.path:
                    text = text._replace(first_line=split.first_line + text.first_line)
                yield text
        file.check_unchanged(split)


def read_small_file(split: FileText, kind: WholeText) -> Any:
    """Return the record of a small, local whole file, which is read with a single call.

    Returns None if the file is large or compressed, or has any problem. :func:`read_text_streams`
    then reads the file, or reports the problem.
    """
    if split.end > CHUNK_BYTES or is_address(split.path):
        return None
    try:
        data = read_unchanged(split)
        if data is None or (kind.is_text and detect_compression(data, split.path)):
            return None
        format, start, _ = detect_format(data, split.format, split.path)
        return kind.decode(Lines(split.path, format, start), data[start:])
    except (InputError, OSError):
        return None


def read_pipe_streams(path: str, format: TextFormat, chunk_bytes: int) -> Iterator[Text]:
    """Yield the text streams of a source that can be read only once, such as standard input.

    Raises (also while the chunks are read):
        InputUnreadableError, InputEncodingError: each message names the file.
    """
    try:
        with open_pipe(path) as file:
            if get_record_kind(format).is_table:
                yield from _read_piped_table(path, file, format, chunk_bytes)
                return
            source = PipeStream(file)
            yield from _extract_text_streams(source, path, format, source, chunk_bytes)
    except OSError as error:
        raise unreadable_error(path, error) from error


def peek_pipe_streams(
    path: str, format: TextFormat, chunk_bytes: int
) -> Generator[Text, None, None]:
    """Yield the text streams at the start of a pipe, without consuming the data.

    :func:`read_pipe_streams` can still read the whole pipe afterwards. Raises InputError or
    OSError.
    """
    source = PipeStream(io.BytesIO(peek_pipe(path)))
    yield from _extract_text_streams(source, path, format, source, chunk_bytes)


def read_downloaded_streams(split: FileText, chunk_bytes: int) -> Generator[Text, None, None]:
    """Yield the text streams of a remote file that can only be downloaded as a whole.

    Raises (also while the chunks are read):
        InputMissingError, InputUnreadableError, InputEncodingError: each message names the file.
    """
    # Imported lazily, because few jobs read remote files.
    from map_reduce.readers.storage.remote import download_file

    with download_file(split) as file:
        size = os.fstat(file.fileno()).st_size
        split = msgspec.structs.replace(split, end=size, file_size=size)
        if get_record_kind(split.format).is_table:
            yield _read_table_stream(file, split, chunk_bytes)
            return
        source = SplitStream(file, split)
        yield from _extract_text_streams(source, split.path, split.format, source, chunk_bytes)


def _read_table_stream(
    file: OpenFile | RemoteFile,
    split: FileText,
    chunk_bytes: int,
    needed: tuple[str, ...] | None = None,
    may_grow: bool = False,
) -> Text:
    kind: Any = get_record_kind(split.format)
    chunks = kind.read_frames(file, split, chunk_bytes, needed, may_grow)
    return Text(split.path, split.format, split.start, split.first_line, chunks, packed=False)


def _read_piped_table(
    path: str, pipe: Stream, format: TextFormat, chunk_bytes: int
) -> Iterator[Text]:
    """Read a table from a pipe via a temporary file, because the table's index is at its end."""
    # Imported lazily, because worker processes do not need these modules.
    import shutil
    import tempfile

    with tempfile.NamedTemporaryFile(prefix="map-reduce-") as stored:
        shutil.copyfileobj(pipe, stored)
        stored.flush()
        size = stored.tell()
        with OpenFile(stored.name) as file:
            yield _read_table_stream(file, FileText(path, 0, size, 0, size, 0, format), chunk_bytes)


def _extract_text_streams(
    stream: Stream,
    path: str,
    format: TextFormat,
    source: SplitStream | PipeStream,
    chunk_bytes: int,
    depth: int = 0,
    is_member: bool = False,
) -> Iterator[Text]:
    """Recursively decompress and extract a stream, and yield the text streams inside it."""
    first = stream.read(max(DETECTION_BYTES, chunk_bytes))
    kind = get_record_kind(format)
    if kind.is_in_archive and not is_member:
        packing = detect_archive_format(first, path)
    else:
        packing = detect_compression(first, path) if kind.is_text else ""
    if not packing:
        format, start, line = detect_format(first[:DETECTION_BYTES], format, path)
        raw_chunks = _read_chunks(stream, source, chunk_bytes, first[start:])
        lines = Lines(path, format, start, packed=depth > 0)
        kind = get_record_kind(format)
        if kind.unit and kind.is_text and not kind.is_scanned:
            counter = stream.make_line_counter(lines) if isinstance(stream, SplitStream) else None
            raw_chunks = limit_lines(lines, raw_chunks, line, counter)
        format, chunks = kind.unwrap_container(lines, raw_chunks)
        read_rest = source.read_rest if isinstance(source, SplitStream) else bytes
        chunks = get_record_kind(format).trim_end(Lines(path, format), chunks, read_rest)
        yield Text(path, format, start, line, chunks, depth > 0 or kind.is_packed)
    elif depth == NESTING_DEPTH_MAX:
        raise InputUnreadableError(
            f"{path!r} is compressed or archived more than {NESTING_DEPTH_MAX} times"
        )
    else:
        if isinstance(stream, SplitStream):
            stream.seek(0)
            packed: Any = stream
        else:
            packed = PushbackStream(first, stream)
        if packing not in ARCHIVE_READERS:
            text = decompress(packed, packing, path)
            yield from _extract_text_streams(
                text, path, format, source, chunk_bytes, depth + 1, is_member
            )
            return
        # Imported lazily, because few jobs read archives.
        from map_reduce.readers.archive_members import choose_members

        pattern = "" if is_member else format.rows.members
        for own_name, member in choose_members(packed, packing, path, format, pattern):
            name = f"{path}/{own_name}"
            texts = _extract_text_streams(
                member, name, format, source, chunk_bytes, depth + 1, is_member=True
            )
            yield from _iter_member_streams(texts, name, format)


def _iter_member_streams(texts: Iterator[Text], path: str, format: TextFormat) -> Iterator[Text]:
    """Yield the text streams of an archive member.

    If the member is corrupt, the error is deferred until its stream is read, so that the archive's
    other members can still be read.
    """
    try:
        yield from texts
    except InputUnreadableError as error:
        if "members=" not in str(error) and not blames_no_file(error):
            error.args = (f"{error}. To skip it, choose files with members= or --members",)
        yield Text(path, format, 0, 0, _raise_on_read(error), packed=True)


def _raise_on_read(error: InputUnreadableError) -> Iterator[ChunkWithProgress]:
    yield from ()
    raise error


def _read_chunks(
    stream: Stream, source: SplitStream | PipeStream, chunk_bytes: int, first: bytes = b""
) -> Iterator[ChunkWithProgress]:
    read = source.tell()
    for at in range(0, len(first), chunk_bytes):
        left = max(0, len(first) - at - chunk_bytes) if stream is source else 0
        yield first[at : at + chunk_bytes], read - left
    del first
    while data := stream.read(chunk_bytes):
        yield data, source.tell()


def _restrict_to_split(text: Text, split: FileText) -> Text:
    """Restrict a decompressed stream to the lines that belong to a split.

    All preceding text has to be decompressed too, and is discarded.
    """
    lines = Lines(text.path, text.format)
    position = text.start
    number = text.first_line
    chunks = lines.whole(text.pieces)
    for data, read in chunks:
        cut = _next_line(data, split.text_start - position, lines.ends)
        position += cut
        number += lines.ends.count(data[:cut])
        if cut < len(data):
            rest = _chunks_until_split_end(
                chain(((data[cut:], read),), chunks), position, split, lines.ends
            )
            return text._replace(start=position, first_line=number, pieces=rest)
    return text._replace(pieces=iter(()))


def _chunks_until_split_end(
    chunks: Iterator[ChunkWithProgress], position: int, split: FileText, ends: LineEnds
) -> Iterator[ChunkWithProgress]:
    size = split.end - split.start
    for data, read in chunks:
        cut = _next_line(data, split.text_end - position, ends) if split.text_end else len(data)
        is_last = cut < len(data)
        if cut:
            yield data[:cut], size if is_last else min(max(0, read - split.start), size)
        if is_last:
            return
        position += cut


def _next_line(data: bytes, at: int, ends: LineEnds) -> int:
    """Return the offset of the first line that starts at or after ``at``, or ``len(data)``."""
    if at <= 0:
        return 0
    line_end = ends.first(data[at - 1 :])
    return at - 1 + line_end if line_end else len(data)


class SplitStream:
    """A file-like view of a split's byte range. Offsets are relative to the start of the range."""

    def __init__(self, file: OpenFile | RemoteFile, split: FileText) -> None:
        self._file = file
        self._split = split
        self._path = split.path
        self._start = split.start
        self._length = split.end - split.start
        self._rest_bytes = split.file_size - split.end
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
            raise unreadable_error(self._path, error) from error
        if not data:
            raise InputChangedError(
                f"{self._path} became shorter while it was read; submit the job again"
            )
        self._position += len(data)
        return data

    def read_rest(self) -> bytes | None:
        """Return the file's bytes after the split, or None if there are more than TAIL_BYTES."""
        if not 0 < self._rest_bytes <= TAIL_BYTES:
            return None if self._rest_bytes else b""
        try:
            rest = self._file.read_at(self._start + self._length, self._rest_bytes)
        except OSError as error:
            raise unreadable_error(self._path, error) from error
        self.seek(self._position)
        return rest

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._length}[whence]
        self._position = max(0, base + offset)
        self._file.seek(self._start + self._position)
        return self._position

    def tell(self) -> int:
        return self._position

    def seekable(self) -> bool:
        return True

    def make_line_counter(self, lines: Lines) -> Callable[[int], int | None] | None:
        """Return a function that counts the lines before an offset by reading the file again.

        Returns None for a remote file whose lines can be counted as they pass.
        """
        if is_address(self._path) and self._split.is_numbered:
            return None
        return lambda offset: lines_before(
            msgspec.structs.replace(self._split, start=offset, format=lines.format)
        )


def lines_before(split: FileText) -> int | None:
    """Return the number of lines that precede a split, or None if counting would take too long.

    Raises OSError, or the same errors as :func:`open_file`.
    """
    if split.start > LINES_BEFORE_BYTES_MAX or is_address(split.path):
        return None
    ends = line_ends(split.format)
    at = 0
    count = 0
    with open_file(split.path) as file:
        while at < split.start:
            data = file.read_at(at, min(CHUNK_BYTES, split.start - at))
            if not data:
                return None
            at += len(data)
            count += ends.count(data)
    return count


def files_in_split(split: FileText | FileTexts) -> Iterable[FileText]:
    """Return the files of a split, in order."""
    if isinstance(split, FileText):
        return (split,)
    if not is_address(split.prefix):
        return split.texts()
    # Imported lazily, because few jobs read remote files.
    from map_reduce.readers.storage.range_reader import prefetch

    return prefetch(split.texts())


def open_split(split: FileText) -> OpenFile | RemoteFile:
    """Open a split's local or remote file. Raises the same errors as :func:`open_file`."""
    if not is_address(split.path):
        return open_file(split.path)
    # Imported lazily, because few jobs read remote files.
    from map_reduce.readers.storage.range_reader import open_remote_file

    # A compressed file must be read from its start, wherever the split begins.
    if split.is_compressed_file_part:
        split = msgspec.structs.replace(split, start=0, end=split.file_size)
    return open_remote_file(split)
