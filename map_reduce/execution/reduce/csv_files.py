"""Formats CSV files that have a header, and gives a file that is already written other columns.

The quotes are chosen so that ``readers/csv/separator.py`` finds no separator but the comma.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any, cast

from map_reduce.execution.reduce.formatting import OutputCompression, OutputFormat
from map_reduce.execution.reduce.output_writer import TextWriter
from map_reduce.messages.work import OutputPart
from map_reduce.readers.csv.dialect import BYTE_ORDER_MARK, long_fields
from map_reduce.readers.csv.separator import SEPARATORS
from map_reduce.writers.compressors import import_zstd
from map_reduce.writers.csv_cells import csv_row_formatter, looks_like_formula
from map_reduce.writers.formats import Header, choose_header, split_format
from map_reduce.writers.item_columns import ColumnUnion, ItemColumn
from map_reduce.writers.text import encode_lines

BATCH_ROWS = 1 << 10

_PLAIN_NAME = re.compile(r"\w[\w .-]*")


def begin_csv(names: Sequence[str], form: str) -> tuple[str, Callable[[Iterable[Any]], str]]:
    """Return the header of a file with these columns, and the function that formats its rows."""
    is_plain = all(map(_PLAIN_NAME.fullmatch, names))
    if form != "csv-raw":
        names = [f"'{name}" if looks_like_formula(name) else name for name in names]
    # With a single column, any sign that its name shares with its cells could be the separator.
    quote_all = len(names) == 1 and not is_plain
    return (
        csv_row_formatter(quote_all=not is_plain)(names),
        csv_row_formatter(SEPARATORS + BYTE_ORDER_MARK, quote_all=quote_all),
    )


def rewrite_csv(
    path: Path,
    part: OutputPart,
    names: dict[ItemColumn, str],
    *,
    digests: bool,
    header: Header = None,
) -> OutputPart:
    """Replace a file of items with one that has these columns, and return the new part.

    Args:
        part: describes the file. Its rows can lack the last of its ``columns``.

    Raises:
        OSError: the file cannot be written.
        ConfigError: ``header`` has a wrong number of names.
    """
    first_row = choose_header(header, [*names.values()], has_rows=bool(part.records))
    below_header = islice(read_rows(path, part.packing), 1, None)
    rows = ColumnUnion(part.columns).select(below_header, names)
    return replace_csv(path, f"{part.form}.{part.packing}", first_row, rows, digests=digests)


def replace_csv(
    path: Path,
    format: str,
    names: Sequence[str] | None,
    rows: Iterator[list[Any]],
    *,
    digests: bool = False,
) -> OutputPart:
    """Replace a file with these rows, which can be read from it, below the names if there are any.

    Raises:
        OSError: the file cannot be written.
    """
    form, packing = cast("tuple[OutputFormat, OutputCompression]", split_format(format))
    temporary = path.with_name(f".{path.name}.csv.unfinished")
    writer = TextWriter(temporary, form, packing, digests=digests)
    header, format_row = begin_csv(names or (), form)
    try:
        if names:
            writer.add(0, encode_lines([header]))
        with long_fields():
            while lines := [*map(format_row, islice(rows, BATCH_ROWS))]:
                writer.add(len(lines), encode_lines(lines))
                writer.flush()
        rewritten = writer.finish()
        if rewritten.ref is None:
            temporary.write_bytes(rewritten.inline)
        temporary.replace(path)
    finally:
        writer.close()
        temporary.unlink(missing_ok=True)
    return rewritten


def read_csv_header(path: Path, packing: str) -> list[str]:
    """Return the names of the columns of a file that a task has written."""
    with long_fields(), closing(read_rows(path, packing)) as rows:
        return next(rows)


def read_rows(path: Path, packing: str) -> Generator[list[str], None, None]:
    """Yield the header and the rows. Unlike the reader of inputs, this leaves out none."""
    with open(path, "rb") as file:
        data = unpack(file, packing)
        with io.TextIOWrapper(data, "utf-8", "surrogateescape", newline="") as text:
            yield from csv.reader(text)


def unpack(file: Any, packing: str) -> Any:
    """Return a file from which the uncompressed bytes of this one are read."""
    if packing == "gz":
        import gzip  # late: few files are compressed

        return gzip.open(file)
    return import_zstd().ZstdFile(file) if packing else file
