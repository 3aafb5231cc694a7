"""Divides CSV text into small batches, and parses simple rows with the C extension.

The C parser (``native/csv_parser.h``) stops before any irregular row. The next few lines go to
``rows.py``, which implements all rules and error messages, and then the C parser resumes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, NamedTuple

from map_reduce.readers.csv.dialect import BYTE_ORDER_MARK
from map_reduce.readers.text.code_pages import find_encoding_conflict
from map_reduce.readers.text.lines import ChunkWithProgress, Lines
from map_reduce.util.native import CompiledCsvParser, compiled, count_line_ends

BATCH_LINES = 1 << 9
"""Maximum number of lines per batch.

A row needs many times the memory of its line, so batches must be small for their rows to stay in
the CPU cache until they are mapped.
"""

UNUSUAL_BYTES_MIN = 1 << 8
"""Initial number of bytes to parse in Python when the C parser cannot handle a row.

The amount grows if such rows are frequent.
"""

PLAIN_ROWS_MIN = 1 << 6
"""Minimum number of consecutive simple rows for which the C parser is worth using."""

_ASCII_EXTENSIONS = ("utf-8", "ascii", "iso8859-", "cp125")
"""Name prefixes of common encodings in which an ASCII byte always stands for that character."""


class CsvBatch(NamedTuple):
    """Consecutive CSV lines, either parsed into rows or still as strings."""

    numbers: range
    items: list[Any]
    bytes_in: int
    is_parsed: bool


def read_csv_batches(
    lines: Lines,
    chunks: Iterable[ChunkWithProgress],
    number: int,
    parser: CompiledCsvParser | None,
    counting: CompiledCsvParser | None,
    is_in_row: Callable[[], bool],
) -> Iterator[CsvBatch]:
    """Yield all lines of a CSV stream in batches, numbered from ``number``.

    Args:
        counting: a faster parser for the rows before ``lines.needed``.
        is_in_row: returns whether the next line might continue a row from an earlier batch.

    Raises:
        InputEncodingError: some bytes are invalid in the encoding.
    """
    before = 0
    for data, bytes_in in lines.whole(chunks):
        start = 0
        for items, end, is_parsed in _split_into_parsed_runs(
            lines, data, parser, counting, is_in_row
        ):
            for first in range(0, len(items), BATCH_LINES):
                batch = items if len(items) <= BATCH_LINES else items[first : first + BATCH_LINES]
                position = start + (end - start) * (first + len(batch)) // len(items)
                read = before + (bytes_in - before) * position // len(data)
                yield CsvBatch(range(number, number + len(batch)), batch, read, is_parsed)
                number += len(batch)
            start = end
        before = bytes_in


def create_parser(
    lines: Lines,
    columns: tuple[str, ...],
    headers: Iterable[list[str]],
    skipped: Collection[str] = (),
) -> CompiledCsvParser | None:
    """Return the C parser for a CSV stream, or None if it is unavailable for this format.

    Args:
        headers: header rows, which are not records.
        skipped: columns to omit from the rows.
    """
    rows = lines.format.rows
    encoding = lines.ends.encoding
    if (
        compiled is None
        or lines.format.line_end != "\n"
        or not encoding.startswith(_ASCII_EXTENSIONS)
    ):
        return None
    stops = tuple(map(tuple, headers))
    names = tuple(None if name in skipped else name for name in columns)
    try:
        return compiled.CsvParser(
            rows.separator or ",", rows.quoted, encoding, names, rows.named, stops
        )
    except ValueError:
        return None


def _split_into_parsed_runs(
    lines: Lines,
    data: bytes,
    parser: CompiledCsvParser | None,
    counting: CompiledCsvParser | None,
    is_in_row: Callable[[], bool],
) -> Iterator[tuple[list[Any], int, bool]]:
    """Divide complete lines into runs of parsed rows and runs of unparsed strings.

    Yields each run with its end offset in ``data`` and whether it is parsed.
    """
    if parser is None or find_encoding_conflict(data, lines.format):
        yield _strip_byte_order_marks(lines.decoded(data)), len(data), False
        return
    # All lines of the chunk, decoded only when the first irregular row is found.
    texts: list[Any] = []
    start = line = 0
    unusual_bytes = UNUSUAL_BYTES_MIN
    while start < len(data):
        chosen = counting if counting and lines.needed.start >= BATCH_LINES else parser
        items, end = ([], start) if is_in_row() else chosen.parse(data, start, BATCH_LINES)
        if len(items) >= PLAIN_ROWS_MIN:
            unusual_bytes = UNUSUAL_BYTES_MIN
        if not (is_parsed := bool(items)):
            texts = texts or _strip_byte_order_marks(lines.decoded(data))
            end = data.find(b"\n", start + unusual_bytes) + 1 or len(data)
            items = texts[line : line + count_line_ends(data, start, end - 1) + 1]
            unusual_bytes *= 4
        yield items, end, is_parsed
        start = end
        line += len(items)
    if not texts:
        lines.skip_bytes(data)


def _strip_byte_order_marks(lines: list[Any]) -> list[Any]:
    """Strip byte-order marks from the start of each line. Concatenated files contain them."""
    try:
        is_marked = BYTE_ORDER_MARK in "".join(lines)
    except TypeError:
        # Some of the lines are Undecodable objects rather than strings.
        is_marked = True
    if not is_marked:
        return lines
    return [line.lstrip(BYTE_ORDER_MARK) if type(line) is str else line for line in lines]
