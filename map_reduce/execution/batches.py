"""Reads a split as batches of records."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import groupby
from operator import itemgetter, length_hint
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.counters import Origin
from map_reduce.errors import InputError, InputUnreadableError
from map_reduce.execution.error_text import format_value
from map_reduce.execution.placed import without_place
from map_reduce.execution.shuffle.serialization import load
from map_reduce.messages.splits import (
    BlockItems,
    BlockText,
    FileText,
    FileTexts,
    InlineItems,
    PartItems,
    Split,
    TextFormat,
    UnreadFiles,
    is_keyed,
)
from map_reduce.readers import split_reader
from map_reduce.readers.columns import read_columns
from map_reduce.readers.columns.cells import WantedCells
from map_reduce.readers.frames import RowsWithBadRecords
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.split_reader import files_in_split, lines_before, read_text_streams
from map_reduce.readers.text.lines import Lines, PieceAt
from map_reduce.util.native import compiled, count_line_ends, lines_of
from map_reduce.util.user_warnings import warn

SCAN_FACTOR = 4
"""Text is scanned for cells in pieces that are this many times larger: it becomes no objects."""


class Batch(NamedTuple):
    """Records: ``keys[i]`` and ``values[i]`` are what map is called with."""

    positions: Sequence[int]
    """Numbers by which records are found again in the split: their keys, if those are numbers."""

    keys: Sequence[Any]  # a range, if they are line numbers or indexes
    values: Sequence[Any]
    bytes_in: int
    """How many bytes of the split were read up to the end of this batch."""

    path: str = ""
    """The file of the records, if they are from one."""

    number: int | None = None
    """The number of a single record in the file or input. For others, keys or positions show it."""

    unit: str = "line"
    """What the numbers in a file count; "" if the record is the whole file."""


KEY_UNIT = "key"
"""The unit of stored :class:`MapArguments` that are from a mapping, or from a job's results."""


class MapArguments(NamedTuple):
    """A record of an ordinary job, stored for a stage that calls map. People see only its value.

    The key is None if map ignores it, and it follows from the record's origin.
    """

    key: Any
    value: Any

    def __repr__(self) -> str:
        return format_value(self.value)


class UnreadableInput(NamedTuple):
    """Replaces a file that cannot be read, or the rest of it."""

    reason: str


BadFileTest = Callable[[str, InputError], bool]
"""Whether a file that cannot be read counts as a bad record. Can raise the error instead."""


def read_batches(
    split: Split,
    block: Path | None,
    *,
    keep_bad: bool = False,
    is_bad: BadFileTest = lambda path, error: True,
    wanted: WantedCells | None = None,
) -> Iterator[Batch]:
    """Yield the records of a split. ``block`` is the file with its bytes, if it is a block.

    ``keep_bad``: yield undecodable lines as :class:`Undecodable`, and the unreadable part of a file
    as one :class:`UnreadableInput`, if ``is_bad`` agrees. ``wanted``: the cells that map needs, if
    that is known (``readers/columns/``).

    Raises:
        InputMissingError, InputUnreadableError, InputChangedError, InputEncodingError: see their
            names; each message names the file.
    """
    if isinstance(split, FileTexts):
        return _read_files(files_in_split(split), 0, keep_bad, is_bad, wanted)
    if isinstance(split, FileText):
        return _read_files((split,), split.first_line, keep_bad, is_bad, wanted)
    if isinstance(split, BlockText):
        return _read_block(split, _require_block(block), keep_bad, wanted)
    if isinstance(split, UnreadFiles):
        return _report_unread_files(split, keep_bad)
    if isinstance(split, PartItems):
        return _read_result_parts(split, block)
    data = split.data if isinstance(split, InlineItems) else _require_block(block).read_bytes()
    return _read_items(split, data, keep_bad)


class TextChunk(NamedTuple):
    """Some complete lines of plain text, as they are in a file."""

    data: bytes
    bytes_in: int
    """How many bytes of the split were read up to the end of this chunk."""

    place: str
    """The file's path, and where in it the numbers of lines begin if that is not its beginning."""

    first_line: int
    lines: int


def read_text_chunks(split: Split, block: Path | None) -> Iterator[TextChunk | None]:
    """Yield the text of :func:`read_batches` without dividing it into lines.

    None means that the rest is not plain text. Raises as that function does, except for bytes
    that are not UTF-8.
    """
    if isinstance(split, BlockText):
        with open(_require_block(block), "rb", buffering=0) as file:
            lines = Lines(split.path, split.format, split.start)
            yield from _chunk_text(lines, _read_pieces(file), split.path, split.first_line, 0)
        return
    if not isinstance(split, FileText | FileTexts):
        yield None
        return
    bytes_before = 0
    for part in files_in_split(split):
        for text in read_text_streams(part):
            place = _describe_line_base(part, text.path)
            yield from _chunk_text(text.lines(), text.pieces, place, text.first_line, bytes_before)
        bytes_before += part.end - part.start


def _chunk_text(
    lines: Lines, pieces: Iterable[PieceAt], place: str, number: int, bytes_before: int
) -> Iterator[TextChunk | None]:
    if not lines.is_plain or lines.format.rows.kind:
        yield None
        return
    for data, bytes_in in lines.whole(pieces):
        count = count_line_ends(data, 0, len(data)) + (not data.endswith(b"\n"))
        yield TextChunk(data, bytes_before + bytes_in, place, number, count)
        number += count


def record_key(split: Split, batch: Batch, index: int) -> Any:
    """The key of record number ``index`` of a batch of the split.

    If map does not use it, it may not have got this one (:func:`lines_before`).
    """
    key, before = batch.keys[index], None if is_numbered(split) else lines_before(split)
    return key if before is None else key + before


def describe_record(
    split: Split, batch: Batch, index: int, *, without_reading: bool = False
) -> str:
    """Describe record number ``index`` of a batch, as in "line 17 of a.txt".

    Lines are counted from 1, as in an editor. Other records have the numbers that map gets.

    Args:
        without_reading: do not read the file to find the true line number.
    """
    key, path = batch.keys[index], batch.path
    if path:
        if not batch.unit:
            return path
        first = 1 if batch.unit == "line" else 0
        if type(batch.values) is list and type(batch.values[index]) is UnreadableInput:
            return f"{path}, from {batch.unit} {first + key} on" if key else path
        if without_reading or is_numbered(split) or lines_before(split) is None:
            return f"{batch.unit} {first + key} of {_describe_line_base(split, path)}"
        return f"{batch.unit} {first + record_key(split, batch, index)} of {path}"
    if batch.unit == KEY_UNIT:
        return f"key {format_value(without_place(batch.values[index]).key)}"
    return f"key {format_value(key)}" if is_keyed(split) else f"item {key}"


def is_numbered(split: Split) -> bool:
    """Whether the split's records have their true numbers. If not, map does not use them."""
    return not isinstance(split, FileText) or split.is_numbered


def _describe_line_base(split: Split, path: str) -> str:
    """Where the numbers of lines begin."""
    if isinstance(split, FileText) and not split.is_numbered:
        return f"{path} after byte {split.start:,}"
    return path


def record_origin(split: Split, batch: Batch, index: int) -> Origin:
    """The origin of record number ``index`` of a batch of the split."""
    if batch.number is not None:
        return Origin(batch.path, batch.number)
    if batch.path:
        return Origin(batch.path, record_key(split, batch, index))
    if isinstance(split, InlineItems | BlockItems):
        first = split.first_index if split.keyed else 0
        return Origin("", first + batch.positions[index])
    return Origin("", None if is_keyed(split) else batch.keys[index])


def _require_block(block: Path | None) -> Path:
    if block is None:
        raise ValueError("the split is a block, and no file with its bytes was handed in")
    return block


def _read_items(split: InlineItems | BlockItems, data: bytes, keep_bad: bool) -> Iterator[Batch]:
    plain = None if compiled is None else compiled.load_lists(data)
    items = plain or load(data, "the items of the input", InputUnreadableError)
    if type(items) is RowsWithBadRecords and not keep_bad:
        raise items.error()
    if split.picked:
        for index, (key, value, path, number) in enumerate(items):
            yield Batch(range(index, index + 1), [key], [value], len(data), path, number)
    elif split.keyed:
        keys, values = [key for key, _ in items], [value for _, value in items]
        yield Batch(range(len(items)), keys, values, len(data))
    else:
        numbers = range(split.first_index, split.first_index + len(items))
        yield Batch(numbers, numbers, items, len(data))


def _read_result_parts(split: PartItems, block: Path | None) -> Iterator[Batch]:
    """Read pickled ([keys], [values]), one after another (``reduce/output_writer.py``)."""
    is_inline = split.ref is None and not split.pieces
    with io.BytesIO(split.inline) if is_inline else open(_require_block(block), "rb") as file:
        end = file.seek(0, io.SEEK_END)
        file.seek(0)
        position = 0
        while file.tell() < end:
            what = "the results of the job that is the input"
            keys, values = load(file, what, InputUnreadableError)
            positions = range(position, position + len(values))
            if split.first_index is None:
                yield Batch(positions, keys, values, file.tell())
            elif split.has_origins:
                yield from _with_origins(positions, keys, values, file.tell())
            else:
                numbers = range(split.first_index + position, split.first_index + positions.stop)
                items = list(zip(keys, values, strict=True)) if keys else values
                yield Batch(positions, numbers, items, file.tell())
            position = positions.stop


def _with_origins(
    positions: range, places: list[tuple[str, str, int]], items: list[Any], bytes_in: int
) -> Iterator[Batch]:
    """Yield stored items as if they were read from the places from which they have come."""
    first = 0
    for (path, unit), neighbours in groupby(places, itemgetter(0, 1)):
        numbers = [number for _, _, number in neighbours]
        same = slice(first, first + len(numbers))
        yield Batch(positions[same], numbers, items[same], bytes_in, path, unit=unit)
        first = same.stop


class LinesOnDemand(Sequence[str]):
    """The lines of ASCII text. The first pass over them is faster than over a list, which is made
    only for other uses. Needs the compiled part.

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


def _on_demand(data: bytes) -> LinesOnDemand | None:
    try:
        return LinesOnDemand(data)
    except ValueError:
        return None


def _read_records(
    lines: Lines, pieces: Iterable[PieceAt], number: int, wanted: WantedCells | None
) -> Iterator[tuple[Sequence[int], Sequence[Any], int]]:
    """Yield batches of records, each with their numbers and the bytes read so far."""
    if wanted is not None and (columns := read_columns(lines, pieces, number, wanted)):
        yield from columns
        return
    if compiled is None or not lines.is_plain or lines.format.rows.kind:
        yield from get_record_kind(lines.format).read(lines, pieces, number)
        return
    for data, bytes_in in lines.whole(pieces):
        records: Sequence[Any]
        if (on_demand := _on_demand(data)) is None:
            records = lines.decoded(data)
        else:
            records = on_demand
            lines.skip_bytes(data)
        yield range(number, number + len(records)), records, bytes_in
        number += len(records)


def _read_files(
    splits: Iterable[FileText],
    position: int,
    keep_bad: bool,
    is_bad: BadFileTest,
    wanted: WantedCells | None,
) -> Iterator[Batch]:
    """Read several texts in turn. Record numbers start again in each, but positions continue."""
    bytes_before = 0
    for split in splits:
        texts = _open_texts(split, wanted)
        path, next_line, has_started = split.path, split.first_line, False
        while True:
            try:
                text = next(texts, None)
                if text is None:
                    break
                path, next_line, has_started = text.path, text.first_line, True
                lines = text.lines(keep_bad=keep_bad)
                for numbers, records, bytes_in in _read_records(
                    lines, text.pieces, text.first_line, wanted
                ):
                    positions = range(position, position + len(records))
                    read = bytes_before + bytes_in
                    yield _new_batch(positions, numbers, records, read, path, split.format)
                    next_line, position = numbers[-1] + 1, positions.stop
            except InputError as error:
                if not keep_bad or _breaks_next_split(split):
                    raise
                if not is_bad(path, error):
                    break  # the attempt will fail, and another one will try the file
                if split.text_start and not has_started:
                    break  # it is in an earlier part, which reports it
                if has_started:
                    warn(
                        f"the rest of {path!r} is left out, and counts as one bad record however "
                        f"many it has: {error}",
                        subject="the rest of a file",
                    )
                positions, numbers = range(position, position + 1), range(next_line, next_line + 1)
                read = bytes_before + split.end - split.start
                unit = get_record_kind(split.format).unit or "line"
                yield Batch(
                    positions, numbers, [UnreadableInput(str(error))], read, path, unit=unit
                )
                position += 1
                if path == split.path:
                    break
            if path != split.path:  # it was a file in an archive, which can have more
                path, next_line = split.path, 0
        bytes_before += split.end - split.start


def _open_texts(split: FileText, wanted: WantedCells | None) -> Iterator[split_reader.Text]:
    if wanted is None:
        return read_text_streams(split)
    if get_record_kind(split.format).is_table:
        return read_text_streams(split, needed=wanted.names)
    return read_text_streams(split, split_reader.PIECE_BYTES * (SCAN_FACTOR if wanted.scans else 1))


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


def _breaks_next_split(split: FileText) -> bool:
    """Whether the next part's first row cannot be found if this part cannot be read."""
    return split.format.rows.kind == "csv" and split.end < split.file_size


def _read_block(
    split: BlockText, block: Path, keep_bad: bool, wanted: WantedCells | None
) -> Iterator[Batch]:
    position = split.first_line
    lines = Lines(split.path, split.format, split.start, keep_bad=keep_bad)
    with open(block, "rb", buffering=0) as file:
        pieces = _read_pieces(file)
        for numbers, records, bytes_in in _read_records(lines, pieces, position, wanted):
            positions = range(position, position + len(records))
            yield _new_batch(positions, numbers, records, bytes_in, split.path, split.format)
            position = positions.stop


def _read_pieces(file: io.FileIO) -> Iterator[PieceAt]:
    while data := file.read(split_reader.PIECE_BYTES):
        yield data, file.tell()


def _report_unread_files(split: UnreadFiles, keep_bad: bool) -> Iterator[Batch]:
    for number, file in enumerate(split.files):
        if not keep_bad:
            raise InputUnreadableError(file.error)
        yield Batch(
            range(number, number + 1), range(1), [UnreadableInput(file.error)], 0, file.path
        )
