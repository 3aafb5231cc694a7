"""Formats CSV files that have a header, and rewrites existing files with different columns.

Fields are quoted such that ``readers/csv/separator.py`` can only detect the comma as the separator.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import closing
from itertools import chain, islice
from pathlib import Path
from typing import Any

from map_reduce.execution.outputs.result_writer import TextWriter
from map_reduce.messages.work import OutputPart
from map_reduce.readers.csv.dialect import BYTE_ORDER_MARK, unlimited_field_size
from map_reduce.readers.csv.separator import SEPARATORS
from map_reduce.system.files import delete_file, replace_file, write_file
from map_reduce.writers.columns import ColumnUnion, ResultColumn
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
    old_rows = read_rows(path, format)
    below_header = islice(old_rows, int(has_header), None)
    selectors = [ColumnUnion(layout).make_column_selector(columns) for layout in written.layouts]
    rows = chain.from_iterable(
        map(selectors[layout], islice(below_header, count)) for layout, count in written.runs()
    )
    temporary = path.with_name(f".{path.name}.csv.unfinished")
    writer = TextWriter(temporary, format, digests=digests)
    header, format_row = prepare_csv(names or (), format)
    try:
        if names:
            writer.add(0, encode_lines([header]))
        with unlimited_field_size(), closing(old_rows):
            while lines := [*map(format_row, islice(rows, BATCH_ROWS))]:
                writer.add(len(lines), encode_lines(lines))
                writer.flush()
        rewritten = writer.finish()
        if rewritten.ref is None:
            write_file(temporary, rewritten.inline)
        replace_file(temporary, path)
    finally:
        writer.close()
        delete_file(temporary)
    return rewritten


def read_csv_header(path: Path, format: str) -> list[str]:
    """Return the column names of a CSV file that a task has written."""
    with unlimited_field_size(), closing(read_rows(path, format)) as rows:
        return next(rows)


def read_rows(path: Path, format: str) -> Generator[list[str], None, None]:
    """Yield the header and all rows of a CSV file. Unlike the input reader, skip no rows."""
    with open(path, "rb") as file:
        data = unpack(file, format)
        with io.TextIOWrapper(data, "utf-8", "surrogateescape", newline="") as text:
            yield from csv.reader(text, delimiter=look_up_format(format).separator)


def read_raw_row(file: Any) -> bytes:
    """Read the raw bytes of the next CSV row, which can span several lines."""
    lines = []
    quotes = 0
    while line := file.readline():
        lines.append(line)
        quotes += line.count(b'"')
        if quotes % 2 == 0:
            break
    return b"".join(lines)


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
