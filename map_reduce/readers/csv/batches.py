"""Divides CSV into small batches, and parses the plain rows with the compiled part.

The compiled parser (``native/csv_parser.h``) stops before any unusual row. Some lines from there on
go to ``rows.py``, which has all rules and messages; then the compiled parser goes on.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, NamedTuple

from map_reduce.readers.csv.dialect import BYTE_ORDER_MARK
from map_reduce.readers.text.cp1252 import find_contradiction
from map_reduce.readers.text.lines import Lines, PieceAt
from map_reduce.util.native import CompiledCsvParser, compiled, count_line_ends

BATCH_LINES = 1 << 9
"""Batches are small, so that their rows stay in a processor's cache until they are mapped: a row
needs many times the memory of its line."""

UNUSUAL_BYTES_MIN = 1 << 8
"""How much text Python reads from an unusual row on. It grows while such rows are frequent."""

PLAIN_ROWS_MIN = 1 << 6
"""With fewer plain rows between two unusual ones, changing between the parsers does not pay."""

_ASCII_EXTENSIONS = ("utf-8", "ascii", "iso8859-", "cp125")
"""The beginnings of the names of common encodings in which an ASCII byte has no other meaning."""


class CsvBatch(NamedTuple):
    """Neighbouring lines, as finished rows or as text."""

    numbers: range
    items: list[Any]
    bytes_in: int
    is_parsed: bool


def read_csv_batches(
    lines: Lines,
    pieces: Iterable[PieceAt],
    number: int,
    parser: CompiledCsvParser | None,
    is_in_row: Callable[[], bool],
) -> Iterator[CsvBatch]:
    """Yield all lines of a text, of which the first has this number.

    Args:
        is_in_row: whether the next line can belong to a row that began in an earlier batch.

    Raises:
        InputEncodingError: some bytes are not text in the encoding.
    """
    before = 0
    for data, bytes_in in lines.whole(pieces):
        start = 0
        for items, end, is_parsed in _divide(lines, data, parser, is_in_row):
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
    """Return the compiled parser for a text, or None if there is none for its format.

    Args:
        headers: rows that are not records.
        skipped: columns that the rows do not get.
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


def _divide(
    lines: Lines, data: bytes, parser: CompiledCsvParser | None, is_in_row: Callable[[], bool]
) -> Iterator[tuple[list[Any], int, bool]]:
    """Yield the rows or texts of complete lines, each list with its end in ``data``, and with
    whether it is parsed."""
    if parser is None or find_contradiction(data, lines.format):
        yield _without_marks(lines.decoded(data)), len(data), False
        return
    texts: list[Any] = []  # all lines, if there is an unusual one
    start = line = 0
    unusual_bytes = UNUSUAL_BYTES_MIN
    while start < len(data):
        items, end = ([], start) if is_in_row() else parser.parse(data, start, BATCH_LINES)
        if len(items) >= PLAIN_ROWS_MIN:
            unusual_bytes = UNUSUAL_BYTES_MIN
        if not (is_parsed := bool(items)):
            texts = texts or _without_marks(lines.decoded(data))
            end = data.find(b"\n", start + unusual_bytes) + 1 or len(data)
            items = texts[line : line + count_line_ends(data, start, end - 1) + 1]
            unusual_bytes *= 4
        yield items, end, is_parsed
        start = end
        line = line + len(items)
    if not texts:
        lines.skip_bytes(data)


def _without_marks(lines: list[Any]) -> list[Any]:
    """Remove byte-order marks from the beginnings of lines: joined files have some."""
    try:
        is_marked = BYTE_ORDER_MARK in "".join(lines)
    except TypeError:  # some are Undecodable
        is_marked = True
    if not is_marked:
        return lines
    return [line.lstrip(BYTE_ORDER_MARK) if type(line) is str else line for line in lines]
