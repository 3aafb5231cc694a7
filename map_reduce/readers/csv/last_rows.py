"""Finds the rows at the end of a CSV file that are not data: padding, totals and ``skip_last=``.

This works on the file's bytes before they are parsed, so that the parsers, the scanners and the
uploaded blocks all get the same rows.
"""

from __future__ import annotations

import csv
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import accumulate

from map_reduce.errors import InputError, ambiguous_input
from map_reduce.messages.splits import TextFormat
from map_reduce.readers.csv.dialect import csv_reader, unlimited_field_size
from map_reduce.readers.csv.quotes import QuotedFields
from map_reduce.readers.record_kind import TAIL_BYTES
from map_reduce.readers.text.line_endings import line_ends
from map_reduce.readers.text.lines import ChunkWithProgress, Lines, decode_leniently
from map_reduce.readers.total_rows import NOTE_ROWS_MAX, check_no_total_row, may_have_label

_Row = tuple[int, list[str]]
"""A row's end offset, and its cells."""


def without_last_rows(
    lines: Lines, chunks: Iterable[ChunkWithProgress], read_rest: Callable[[], bytes | None]
) -> Iterator[ChunkWithProgress]:
    """Yield the chunks of a file or a split, except for the file's last rows that are not data.

    Args:
        read_rest: as for :meth:`RecordKind.trim_end`.

    Raises:
        InputUnreadableError: the file ends with a total row, or with too much text to skip.
    """
    if (rest := read_rest()) is None:
        yield from chunks
        return
    held: deque[ChunkWithProgress] = deque()
    held_bytes = 0
    try:
        for chunk in chunks:
            held.append(chunk)
            held_bytes += len(chunk[0])
            while held_bytes - len(held[0][0]) > TAIL_BYTES:
                held_bytes -= len(held[0][0])
                yield held.popleft()
    except InputError:
        # The text before corrupt data is still read.
        yield from held
        raise
    text = b"".join([*(data for data, _ in held), rest])
    start = max(0, len(text) - TAIL_BYTES)
    if start:
        start += line_ends(lines.format).first(text[start:]) or TAIL_BYTES
    left = start + _find_end(text[start:], lines, is_whole=not start)
    for data, bytes_in in held:
        if left > 0:
            yield data[:left], bytes_in
        left -= len(data)


def _find_end(tail: bytes, lines: Lines, *, is_whole: bool) -> int:
    """Return the end offset of the last data row. ``tail`` starts at a row if ``is_whole``."""
    rows = lines.format.rows
    empty_rows = rows.cells.empty_rows if rows.cells else ""
    if not rows.skip_last and _has_plain_end(tail, lines.format):
        return len(tail)
    filled = [row for row in _parse(tail, lines.format, is_whole) if _is_filled(row[1])]
    if rows.skip_last is None:
        check_no_total_row([cells for _, cells in filled], repr(lines.path), "Csv")
    if not rows.skip_last and (empty_rows or not rows.has_types):
        # The row reader keeps or skips all empty rows alike.
        return len(tail)
    kept = len(filled) - (rows.skip_last or 0)
    if kept > 0 or is_whole:
        return filled[kept - 1][0] if kept > 0 else 0
    if rows.skip_last:
        raise ambiguous_input(
            f"skip_last={rows.skip_last} would skip more than the last {TAIL_BYTES >> 10} KiB of "
            f"{lines.path!r}; remove these rows from the file, or drop them with filter"
        )
    if (rows.separator or ",")[0] not in decode_leniently(tail, lines.format):
        return len(tail)
    raise ambiguous_input(
        f"{lines.path!r} ends with more than {TAIL_BYTES >> 10} KiB of lines that have only "
        "separators. To skip such lines, pass Csv(…, empty_rows='skip') or --empty-rows skip. If "
        "they are rows of missing values, pass empty_rows='keep'"
    )


def _is_filled(cells: list[str]) -> bool:
    # A single empty cell is a value, which pandas writes as "". DOS ends files with \x1a.
    return cells == [""] or any(cell.strip(" \x1a") for cell in cells)


def _has_plain_end(tail: bytes, format: TextFormat) -> bool:
    """Return whether the text clearly ends with a data row. Most files need no further parsing."""
    ends = line_ends(format)
    start = len(tail)
    for _ in range(NOTE_ROWS_MAX + 2):
        start = ends.last(tail, max(0, start - len(ends.mark)))
    text = decode_leniently(tail[start:], format).rstrip("\r\n")
    last = text.rpartition(format.line_end)[2]
    has_first_cell = last.lstrip(' "\x1a')[:1] not in ("", (format.rows.separator or ",")[0])
    return has_first_cell and not may_have_label(text)


def _parse(tail: bytes, format: TextFormat, is_whole: bool) -> list[_Row]:
    rows = format.rows
    lines = [*line_ends(format).lines(tail)]
    texts = [decode_leniently(line, format) for line in lines]
    # A file ends outside quotes, which reveals whether the tail starts inside a quoted field.
    if rows.quoted and not is_whole and QuotedFields(format).ends_open([tail]) == (True, False):
        texts[0] = f'"{texts[0]}'
    offsets = [0, *accumulate(map(len, lines))]
    reader = csv_reader(texts, rows.separator or ",", quoted=rows.quoted)
    parsed: list[_Row] = []
    with unlimited_field_size():
        while reader.line_num < len(texts):
            # A malformed row is reported when it is read.
            cells = [texts[reader.line_num]]
            with suppress(csv.Error):
                cells = next(reader)
            parsed.append((offsets[reader.line_num], cells))
    return parsed
