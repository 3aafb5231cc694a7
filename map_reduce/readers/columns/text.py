"""Scans delimited lines, CSV and JSON Lines for the requested cells.

A scanner stops at any irregular row. The regular reader parses that row, and then the scanner
resumes. While irregular rows are frequent, the regular reader receives increasingly large chunks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from map_reduce.messages.splits import ColumnType, Rows
from map_reduce.readers.columns.cells import (
    PLAIN_ROWS_MIN,
    CellSelection,
    ColumnRecords,
    ScannedRows,
)
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.record_kind import NumberedRecords
from map_reduce.readers.text.lines import ChunkWithProgress, Lines
from map_reduce.util.column_names import find_name
from map_reduce.util.native import compiled, count_line_ends
from map_reduce.util.native_columns import Scanned

UNUSUAL_BYTES_MAX = 1 << 20
"""Maximum number of bytes to pass to the regular reader at a time, unless a row is longer."""


def _end_of_line(data: bytes, start: int, size: int) -> int:
    return data.find(b"\n", start + size) + 1 or len(data)


class TextScanner(NamedTuple):
    """The fast scanner and the fallback reader for one text stream.

    Attributes:
        scan: parses the simple rows in a chunk, starting at an offset.
        read: the regular reader, which takes chunks and the number of their first line.
        find_end: returns the end of a row that lies more than a given number of bytes past an
            offset.
    """

    scan: Callable[[bytes, int], Scanned]
    read: Callable[[Iterable[ChunkWithProgress], int], Iterator[NumberedRecords]]
    find_end: Callable[[bytes, int, int], int] = _end_of_line


def choose_scanner(lines: Lines, wanted: CellSelection) -> TextScanner | None:
    """Return a scanner for a text stream, or None if its format or the fields are unsupported."""
    if not (wanted.scans and lines.is_plain):
        return None
    rows = lines.format.rows
    partitions = *dict(rows.partitions or ()), *dict(rows.found_partitions)
    unscanned = [*partitions, *(rows.cells.unseen if rows.cells else ())]
    if any(find_name(name, unscanned) for name in wanted.function.all):
        return None
    assert compiled is not None
    kind = rows.kind
    read = partial(get_record_kind(lines.format).read, lines)
    fields = wanted.function.all
    positions = _find_positions(wanted)
    if kind == "csv":
        return _choose_csv_scanner(lines, wanted)
    if kind in ("json", "items") and wanted.names:
        names = tuple(map(_encode, fields))
        return TextScanner(partial(compiled.scan_json, names, *wanted.roles), read)
    if not kind and positions:
        separator = _encode(wanted.function.separator or "")
        return TextScanner(partial(compiled.scan_lines, positions, *wanted.roles, separator), read)
    return None


def _encode(text: str) -> bytes:
    """Encode a string as UTF-8. Lone surrogates are allowed, and never match valid input."""
    return text.encode("utf-8", "surrogatepass")


def _find_positions(wanted: CellSelection) -> tuple[int, ...]:
    """Return the fields as list indexes, or () if any field is specified by name."""
    fields: tuple[Any, ...] = wanted.function.all
    if not all(type(field) is int for field in fields):
        return ()
    return tuple(field - 1 if field > 0 else field for field in fields)


def _choose_csv_scanner(lines: Lines, wanted: CellSelection) -> TextScanner | None:
    # Imported lazily, because few jobs read CSV.
    from map_reduce.readers.csv.quotes import QuotedFields
    from map_reduce.readers.csv.rows import CsvReader

    assert compiled is not None
    rows, positions = lines.format.rows, _find_positions(wanted)
    if rows.cells and rows.cells.columns and not {*wanted.function.all} <= {*rows.cells.columns}:
        return None
    if rows.named:
        names = [find_name(name, rows.columns) for name in wanted.function.all]
        positions = () if None in names else tuple(map(rows.columns.index, names))
    separator = rows.separator or ","
    skips_spaces = len(separator) > 1
    is_usual = separator.isascii() and separator[0] not in '"\r\n\0' + " " * skips_spaces
    if not (positions and is_usual):
        return None
    headers = tuple(tuple(map(_encode, names)) for names in (rows.columns, rows.header))
    keys, numbers = wanted.roles
    scan_csv = partial(
        compiled.scan_csv,
        positions,
        keys,
        numbers,
        separator[0].encode(),
        rows.quoted,
        skips_spaces,
        len(rows.columns),
        headers,
    )
    reader, quotes = CsvReader(lines), QuotedFields(lines.format)
    if (types := _encode_types(rows, reader.get_types(), wanted, positions[-1])) is None:
        return None

    def scan(data: bytes, start: int) -> Scanned:
        cells, end = scan_csv(data, start, types)
        if end > start:
            reader.mark_rows_seen()
        return cells, end

    def find_end(data: bytes, start: int, size: int) -> int:
        while (end := _end_of_line(data, start, size)) < len(data) and rows.quoted:
            if cut := quotes.last_row_end(data[start:end], was_open=False)[0]:
                return start + cut
            size = 2 * (end - start)
        return end

    return TextScanner(scan, reader.read, find_end)


def _encode_types(
    rows: Rows, types: Mapping[str, ColumnType], wanted: CellSelection, last: int
) -> bytes | None:
    """Encode the column types for the C scanner. Return None if it does not support them.

    ``last`` is the position of the last requested cell.
    """
    if not (types and rows.cells):
        return b""
    if rows.cells.missing or any(one.function or one.form == "zoned" for one in types.values()):
        return None
    # Only the regular reader checks a column that no sampled file has.
    if not {*types.values()} <= {*rows.cells.types}:
        return None
    number = types.get(rows.columns[last]) if wanted.function.is_number else None
    if number is not None and number.type not in ("int", "float", "str"):
        return None

    # Imported lazily, because many jobs do not specify types.
    from map_reduce.readers.csv.cell_types import encode_type

    codes = (encode_type(types[name]) if name in types else "  " for name in rows.columns)
    return "".join(codes).encode()


def scan_text(
    scanner: TextScanner, lines: Lines, chunks: Iterable[ChunkWithProgress], number: int
) -> Iterator[ColumnRecords]:
    """Yield records, numbering lines from ``number``. Raises like the regular reader."""
    before = unusual_bytes = 0
    for data, bytes_in in get_record_kind(lines.format).whole(lines, chunks):
        start = 0
        is_valid = _is_utf8(data)
        while start < len(data):
            if is_valid:
                cells, end = scanner.scan(data, start)
                if count := len(cells):
                    lines.skip_bytes(memoryview(data)[start:end])
                    read = before + (bytes_in - before) * end // len(data)
                    yield range(number, number + count), ScannedRows(cells), read
                    start = end
                    number += count
                if count >= PLAIN_ROWS_MIN:
                    unusual_bytes = 0
                if start == len(data):
                    break
            end = scanner.find_end(data, start, unusual_bytes) if is_valid else len(data)
            read = before + (bytes_in - before) * end // len(data)
            for numbers, records, _ in scanner.read([(data[start:end], read)], number):
                yield numbers, records, read
            unusual_bytes = min(4 * max(unusual_bytes, end - start), UNUSUAL_BYTES_MAX)
            start, number = end, number + count_line_ends(data, start, end)
        before = bytes_in


def _is_utf8(data: bytes) -> bool:
    try:
        return data.isascii() or bool(data.decode())
    except UnicodeDecodeError:
        return False
