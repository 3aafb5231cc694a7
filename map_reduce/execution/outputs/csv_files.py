"""Formats CSV files that have a header, and rewrites existing files with different columns.

Fields are quoted such that ``readers/csv/separator.py`` can only detect the comma as the separator.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from map_reduce.execution.outputs.result_writer import TextWriter
from map_reduce.messages.work import OutputPart
from map_reduce.readers.csv.dialect import BYTE_ORDER_MARK, unlimited_field_size
from map_reduce.readers.csv.separator import SEPARATORS
from map_reduce.system.files import delete_file, replace_file, write_file
from map_reduce.util.native import compiled
from map_reduce.writers.columns import ResultColumn
from map_reduce.writers.compressors import import_gzip, import_zstd
from map_reduce.writers.csv_cells import (
    SPREADSHEET_SEPARATORS,
    FormulaReporter,
    csv_row_formatter,
    looks_like_formula,
)
from map_reduce.writers.csv_results import FileColumns
from map_reduce.writers.formats import look_up_format, split_format
from map_reduce.writers.text import encode_lines

BATCH_ROWS = 1 << 10

_PLAIN_NAME = re.compile(r"\w[\w .-]*")


def prepare_csv(names: Sequence[str], format: str) -> tuple[str, Callable[[Sequence[Any]], str]]:
    """Return the header line for a file with these columns, and a function that formats a row."""
    is_plain = all(map(_PLAIN_NAME.fullmatch, names))
    if not split_format(format)[0].endswith("-raw"):
        for name in filter(looks_like_formula, names):
            FormulaReporter().report(name)
        names = [f"'{name}" if looks_like_formula(name) else name for name in names]
    # With a single column, any character that occurs in both the name and the cells could be
    # mistaken for the separator.
    quote_all = len(names) == 1 and not is_plain
    separator = look_up_format(format).separator
    # A header with tabs identifies the separator, and tools such as cut do not expect quotes.
    is_evident = separator == "\t" and len(names) > 1
    also_quoted = BYTE_ORDER_MARK + ("" if is_evident else SPREADSHEET_SEPARATORS + SEPARATORS)
    return (
        csv_row_formatter(quote_all=not is_plain, separator=separator)(names),
        csv_row_formatter(also_quoted, quote_all=quote_all, separator=separator),
    )


def rewrite_csv(
    path: Path,
    format: str,
    written: FileColumns,
    columns: Collection[ResultColumn],
    names: Sequence[str] | None,
    *,
    has_header: bool,
    digests: bool = False,
) -> OutputPart:
    """Rewrite a CSV file so that it has the given ``columns``.

    If ``names`` is given, it becomes the file's header.

    Args:
        written: the file's current columns. A row may omit trailing columns.
        has_header: whether the file currently has a header, which is then dropped.

    Raises:
        OSError: the file cannot be written.
    """
    places = [{column: at for at, column in enumerate(layout)} for layout in written.layouts]
    positions = [tuple(own.get(column, -1) for column in columns) for own in places]
    temporary = path.with_name(f".{path.name}.csv.unfinished")
    writer = TextWriter(temporary, format, digests=digests)
    header, format_row = prepare_csv(names or (), format)
    select = _make_cell_selector(format_row, look_up_format(format).separator)
    try:
        if names:
            writer.add(0, encode_lines([header]))
        with unlimited_field_size(), open(path, "rb") as file:
            source = unpack(file, format)
            if has_header:
                read_raw_row(source)
            done = 0
            for layout, count in written.runs():
                end = done + count
                while data := _read_raw_rows(
                    source, min(end - done, BATCH_ROWS - done % BATCH_ROWS)
                ):
                    rows, text = select(data, positions[layout])
                    writer.add(rows, text)
                    done += rows
                    # The bytes of a gzip file depend on the sizes of the writes.
                    if done % BATCH_ROWS == 0:
                        writer.flush()
        rewritten = writer.finish()
        if rewritten.ref is None:
            write_file(temporary, rewritten.inline)
        replace_file(temporary, path)
    finally:
        writer.close()
        delete_file(temporary)
    return rewritten


def _make_cell_selector(
    format_row: Callable[[Sequence[Any]], str], separator: str
) -> Callable[[bytes, tuple[int, ...]], tuple[int, bytes]]:
    """Return a function with the result of the C extension's ``select_csv_cells``, for any rows."""
    characters = bytes(range(256)).decode("ascii", "surrogateescape")
    special = bytes(format_row([one]).startswith('"') for one in characters)

    def select(data: bytes, positions: tuple[int, ...]) -> tuple[int, bytes]:
        # A byte-order mark forces quotes too, but is not a single byte.
        if compiled is not None and codecs.BOM_UTF8 not in data:
            result = compiled.select_csv_cells(data, positions, separator.encode(), special)
            if result is not None:
                return result
        lines = [
            format_row([row[at] if 0 <= at < len(row) else None for at in positions])
            for row in _parse_rows(data, separator)
        ]
        return len(lines), encode_lines(lines)

    return select


def read_csv_header(path: Path, format: str) -> list[str]:
    """Return the column names of a CSV file that a task has written."""
    with unlimited_field_size(), open(path, "rb") as file:
        header = read_raw_row(unpack(file, format))
        return next(_parse_rows(header, look_up_format(format).separator))


def _parse_rows(data: bytes, separator: str) -> Iterator[list[str]]:
    text = io.StringIO(data.decode("utf-8", "surrogateescape"), newline="")
    return csv.reader(text, delimiter=separator)


def read_raw_row(file: Any) -> bytes:
    """Read the raw bytes of the next CSV row, which can span several lines."""
    return _read_raw_rows(file, 1)


def _read_raw_rows(file: Any, lines: int) -> bytes:
    """Read a number of lines, and the rest of the row to which the last one belongs."""
    parts = [b"".join(islice(file, lines))]
    quotes = parts[0].count(b'"')
    while quotes % 2 and (line := file.readline()):
        parts.append(line)
        quotes += line.count(b'"')
    return b"".join(parts)


def unpack(file: Any, format: str) -> Any:
    """Wrap a saved file to read its lines. This reverses ``formats.make_packer``."""
    base, packing = split_format(format)
    if packing:
        file = import_gzip().open(file) if packing == "gz" else import_zstd().ZstdFile(file)
    if base != "json":
        return file
    # Imported lazily, because few runs need it.
    from map_reduce.writers.json_array import ArrayLines

    return io.BufferedReader(ArrayLines(file))
