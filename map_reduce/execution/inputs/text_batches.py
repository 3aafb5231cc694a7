"""Reads a split of files, or a block of uploaded text, as batches of records."""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from operator import length_hint
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.errors import InputError, InputUnreadableError
from map_reduce.execution.batches import (
    ALL_RECORDS,
    Batch,
    UnreadableInput,
    describe_line_reference,
    describe_record,
    require_block,
)
from map_reduce.execution.diagnostics.error_frames import release_frames
from map_reduce.execution.inputs.paused_readers import ReadRequest
from map_reduce.messages.splits import (
    STATEFUL,
    BlockText,
    FileText,
    FileTexts,
    Split,
    TextFormat,
)
from map_reduce.readers import split_reader
from map_reduce.readers.columns import read_columns
from map_reduce.readers.columns.cells import CellSelection
from map_reduce.readers.kinds import WholeText, get_record_kind
from map_reduce.readers.split_reader import files_in_split, read_small_file, read_text_streams
from map_reduce.readers.storage.local import extend_grown_file, is_address
from map_reduce.readers.text.lines import ChunkWithProgress, Lines
from map_reduce.system.files import DELETABLE
from map_reduce.util.native import compiled, count_line_ends, lines_of
from map_reduce.util.running_task import running_task

SCAN_FACTOR = 4
"""Multiplier for the chunk size when text is scanned for cells, which creates no Python objects."""

BATCH_FILES_MAX = 64
"""Maximum number of whole files in a batch. On a network disk, the first waits for all others."""

LONG_RECORD_BYTES = 8 << 20
"""Size from which a record is named in the crash trace while it is being read."""


def read_text_batches(
    split: FileTexts | FileText | BlockText,
    block: Path | None,
    keep_bad: bool,
    wanted: CellSelection | None,
    request: ReadRequest,
) -> Iterator[Batch]:
    """Yield the records of files or of a text block. ``read_batches`` describes the arguments."""
    if isinstance(split, FileTexts):
        return _read_files(_gather_small_files(split), 0, keep_bad, wanted, request)
    if isinstance(split, FileText):
        return _read_files((split,), split.first_line, keep_bad, wanted, request)
    return _read_block(split, require_block(block), keep_bad, wanted, request)


class TextChunk(NamedTuple):
    """Consecutive complete lines of plain text, as undecoded bytes."""

    data: bytes
    bytes_in: int
    """Number of bytes of the split that were read up to the end of this chunk."""

    place: str
    """The file's path, plus the byte offset from which lines are counted if that is not zero."""

    first_line: int
    lines: int


def read_text_chunks(split: Split, block: Path | None) -> Iterator[TextChunk | None]:
    """Yield the text of a split in chunks, without splitting it into lines.

    A None means that the remaining input is not plain text. Raises the same errors as
    :func:`read_batches`, except that invalid UTF-8 is not detected.
    """
    if isinstance(split, BlockText):
        with open(require_block(block), "rb", buffering=0, opener=DELETABLE) as file:
            lines = Lines(split.path, split.format, split.start)
            yield from _chunk_text(lines, _read_chunks(file), split.path, split.first_line, 0)
        return
    if not isinstance(split, FileText | FileTexts):
        yield None
        return
    bytes_before = 0
    for part in files_in_split(split):
        for text in read_text_streams(part):
            source = describe_line_reference(part, text.path)
            yield from _chunk_text(text.lines(), text.pieces, source, text.first_line, bytes_before)
        bytes_before += part.end - part.start


def _chunk_text(
    lines: Lines, pieces: Iterable[ChunkWithProgress], place: str, number: int, bytes_before: int
) -> Iterator[TextChunk | None]:
    if not lines.is_plain or lines.format.rows.kind:
        yield None
        return
    for data, bytes_in in lines.whole(pieces):
        count = count_line_ends(data, 0, len(data)) + (not data.endswith(b"\n"))
        yield TextChunk(data, bytes_before + bytes_in, place, number, count)
        number += count


class LazyLines(Sequence[str]):
    """A lazy sequence of the lines in ASCII text. Requires the C extension.

    The first iteration is faster than building a list. A list is built only for indexing or for a
    second iteration.

    Raises:
        ValueError: the text is not ASCII.
    """

    def __init__(self, data: bytes) -> None:
        assert compiled is not None
        self._data = data
        self._unused = [compiled.AsciiLines(data)]
        self._count = length_hint(self._unused[0])

    @cached_property
    def _lines(self) -> list[str]:
        return lines_of(self._data)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[str]:
        return self._unused.pop() if self._unused else iter(self._lines)

    def __getitem__(self, index: Any) -> Any:
        return self._lines[index]


def _try_lazy_lines(data: bytes) -> LazyLines | None:
    try:
        return LazyLines(data)
    except ValueError:
        return None


class _LongRecordTracer:
    """Names a very long record in the crash trace, because reading it can exhaust the memory."""

    def __init__(self, split: FileText | BlockText, path: str, number: int) -> None:
        self._split = split
        self._path = path
        self._format = split.format
        self._number = number
        self._pending_bytes = 0

    def watch(self, pieces: Iterable[ChunkWithProgress]) -> Iterable[ChunkWithProgress]:
        """Return the same chunks, and count those that complete no record."""
        return pieces if get_record_kind(self._format).is_table else map(self._count, pieces)

    def advance(self, numbers: Sequence[int]) -> None:
        """Record that the records with these numbers are complete."""
        self._number = numbers[-1] + 1 if numbers else self._number
        self._pending_bytes = 0

    @contextmanager
    def naming_record(self) -> Iterator[None]:
        """Name the record in a MemoryError, if a very long one is being read."""
        try:
            yield
        except MemoryError as error:
            if self._pending_bytes < LONG_RECORD_BYTES:
                raise
            release_frames(error)
            reason = InputUnreadableError(f"there is not enough memory for {self._describe()}")
            # An InputError could be skipped as a bad record, although another node has the memory.
            raise MemoryError(str(reason)) from reason

    def _count(self, piece: ChunkWithProgress) -> ChunkWithProgress:
        if self._pending_bytes >= LONG_RECORD_BYTES:
            running_task().trace_reading(self._describe)
        self._pending_bytes += len(piece[0])
        return piece

    def _describe(self) -> str:
        numbers = range(self._number, self._number + 1)
        batch = _new_batch(numbers, numbers, [""], 0, self._path, self._format)
        where = describe_record(self._split, batch, 0)
        return f"{where}, which is at least {self._pending_bytes >> 20} MiB long"


def _read_records(
    lines: Lines,
    pieces: Iterable[ChunkWithProgress],
    number: int,
    wanted: CellSelection | None,
    request: ReadRequest,
    passed: int,
) -> Iterator[tuple[Sequence[int], Sequence[Any], int]]:
    """Yield ``(record numbers, records, bytes read so far)`` for each batch of a text stream.

    The split has ``passed`` records before this stream.
    """
    if wanted is not None and (columns := read_columns(lines, pieces, number, wanted)):
        yield from columns
        return
    if compiled is None or not lines.is_plain or lines.format.rows.kind:
        cells = lines.format.rows.cells
        is_stateful = cells and any(column.form == STATEFUL for column in cells.types)
        kind = get_record_kind(lines.format)
        if cells or kind.is_table:
            # These readers do not convert the rows after the needed ones.
            request.can_pause = False
        batches = kind.read(lines, pieces, number)
        while True:
            needed = ALL_RECORDS if is_stateful else request.needed
            lines.needed = slice(max(0, needed.start - passed), max(0, needed.stop - passed))
            if not (batch := next(batches, None)):
                return
            passed += len(batch[1])
            yield batch
    for data, bytes_in in lines.whole(pieces):
        records: Sequence[Any]
        if (on_demand := _try_lazy_lines(data)) is None:
            records = lines.decoded(data)
        else:
            records = on_demand
            lines.skip_bytes(data)
        yield range(number, number + len(records)), records, bytes_in
        number += len(records)


class _SmallFiles(NamedTuple):
    """Consecutive whole files that have been read, with one record each."""

    paths: list[str]
    records: list[Any]
    size_bytes: int


def _gather_small_files(split: FileTexts) -> Iterator[FileText | _SmallFiles]:
    """Yield a split's files in order, but read runs of small whole files into one batch each.

    A batch takes longer to set up than such a file takes to read.
    """
    kind = None if split.common is None else get_record_kind(split.common.format)
    if not isinstance(kind, WholeText) or kind.is_in_archive or is_address(split.prefix):
        yield from files_in_split(split)
        return
    paths: list[str] = []
    records: list[Any] = []
    size_bytes = 0
    for file in split.texts():
        record = read_small_file(file, kind)
        if record is not None:
            paths.append(file.path)
            records.append(record)
            size_bytes += file.end
        is_full = len(paths) == BATCH_FILES_MAX or size_bytes >= split_reader.CHUNK_BYTES
        if paths and (is_full or record is None):
            yield _SmallFiles(paths, records, size_bytes)
            paths, records, size_bytes = [], [], 0
        if record is None:
            yield file
    if paths:
        yield _SmallFiles(paths, records, size_bytes)


def _read_files(
    splits: Iterable[FileText | _SmallFiles],
    position: int,
    keep_bad: bool,
    wanted: CellSelection | None,
    request: ReadRequest,
) -> Iterator[Batch]:
    """Read several files in turn. Record numbers restart in each file, but positions continue."""
    first_position = position
    bytes_before = 0
    for split in splits:
        if isinstance(split, _SmallFiles):
            request.file = None
            positions = range(position, position + len(split.paths))
            position = positions.stop
            bytes_before += split.size_bytes
            yield Batch(positions, split.paths, split.records, bytes_before, split.paths[0], 0, "")
            continue
        request.file = split
        if is_address(split.path):
            # The server can close a paused reader's connection.
            request.can_pause = False
        texts = _open_text_streams(split, wanted)
        path = split.path
        next_line = split.first_line
        has_started = False
        end = bytes_before + split.end - split.start
        while True:
            try:
                text = next(texts, None)
                if text is None:
                    break
                path = text.path
                next_line = text.first_line
                has_started = True
                lines = text.lines(keep_bad=keep_bad)
                tracer = _LongRecordTracer(split, path, next_line)
                pieces = tracer.watch(text.pieces)
                with tracer.naming_record():
                    for numbers, records, bytes_in in _read_records(
                        lines, pieces, text.first_line, wanted, request, position - first_position
                    ):
                        tracer.advance(numbers)
                        positions = range(position, position + len(records))
                        read = bytes_before + bytes_in
                        yield _new_batch(positions, numbers, records, read, path, split.format)
                        next_line = numbers[-1] + 1
                        position = positions.stop
            except InputError as error:
                if not keep_bad or error._is_unskippable or _error_affects_next_split(split):
                    raise
                if not request.is_bad_file(path, error):
                    # This attempt will fail, and another attempt will retry the file.
                    break
                if split.text_start and not has_started:
                    # The error lies in an earlier split of the file, which reports it.
                    break
                positions = range(position, position + 1)
                numbers = range(next_line, next_line + 1)
                unit = get_record_kind(split.format).unit
                # The later splits of a compressed file are lost too.
                size = split.file_size if split.is_compressed_file_part else split.end - split.start
                rest = UnreadableInput(str(error), size, is_one_record=not unit)
                yield Batch(positions, numbers, [rest], end, path, unit=unit or "line")
                position += 1
                if path == split.path:
                    break
            # The text was a member of an archive, which can have more members.
            if path != split.path:
                path = split.path
                next_line = 0
        bytes_before = end


def _open_text_streams(
    split: FileText, wanted: CellSelection | None
) -> Iterator[split_reader.Text]:
    is_whole = isinstance(get_record_kind(split.format), WholeText)
    if is_whole and not (split.ending or is_address(split.path)):
        # Without a checksum, the former length could cut a rewritten file in two.
        split = extend_grown_file(split)
    if wanted is None:
        return read_text_streams(split)
    if get_record_kind(split.format).is_table:
        return read_text_streams(split, needed=wanted.projected_columns if wanted.names else None)
    return read_text_streams(split, split_reader.CHUNK_BYTES * (SCAN_FACTOR if wanted.scans else 1))


def _new_batch(
    positions: range,
    numbers: Sequence[int],
    records: Sequence[Any],
    bytes_in: int,
    path: str,
    format: TextFormat,
) -> Batch:
    unit = get_record_kind(format).unit
    if unit:
        return Batch(positions, numbers, records, bytes_in, path, unit=unit)
    return Batch(positions, [path], records, bytes_in, path, 0, unit)


def _error_affects_next_split(split: FileText) -> bool:
    """Return whether a read error in this split makes the next split's CSV rows unreadable."""
    return split.format.rows.kind == "csv" and split.end < split.file_size


def _read_block(
    split: BlockText,
    block: Path,
    keep_bad: bool,
    wanted: CellSelection | None,
    request: ReadRequest,
) -> Iterator[Batch]:
    position = split.first_line
    lines = Lines(split.path, split.format, split.start, keep_bad=keep_bad)
    with open(block, "rb", buffering=0, opener=DELETABLE) as file:
        tracer = _LongRecordTracer(split, split.path, position)
        pieces = tracer.watch(_read_chunks(file))
        with tracer.naming_record():
            for numbers, records, bytes_in in _read_records(
                lines, pieces, position, wanted, request, 0
            ):
                tracer.advance(numbers)
                positions = range(position, position + len(records))
                yield _new_batch(positions, numbers, records, bytes_in, split.path, split.format)
                position = positions.stop


def _read_chunks(file: io.FileIO) -> Iterator[ChunkWithProgress]:
    while data := file.read(split_reader.CHUNK_BYTES):
        yield data, file.tell()
