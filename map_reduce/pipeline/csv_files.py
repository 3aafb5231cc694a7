"""Formats CSV files of items, and gives a file that is already written other columns.

The quotes are chosen so that ``readers/csv_separator.py`` finds no separator but the comma.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

from map_reduce.execution.reduce.output_writer import TextWriter
from map_reduce.messages.work import OutputPart
from map_reduce.readers.csv_dialect import BYTE_ORDER_MARK, long_fields
from map_reduce.readers.csv_separator import SEPARATORS
from map_reduce.writers.compressors import import_zstd
from map_reduce.writers.item_columns import ColumnUnion, ItemColumn
from map_reduce.writers.text import csv_row_formatter, encode_lines, looks_like_formula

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
    path: Path, part: OutputPart, names: dict[ItemColumn, str], *, digests: bool
) -> OutputPart:
    """Replace a file with one that has these columns, and return the new part.

    Args:
        part: describes the file. Its rows can lack the last of its ``columns``.

    Raises:
        OSError: the file cannot be written.
    """
    assert part.form
    temporary = path.with_name(f".{path.name}.csv.unfinished")
    writer = TextWriter(temporary, part.form, part.packing, digests=digests)
    header, format_row = begin_csv([*names.values()], part.form)
    try:
        writer.add(0, encode_lines([header]))
        with long_fields():
            below_header = islice(_read_rows(path, part.packing), 1, None)
            rows = ColumnUnion(part.columns).select(below_header, names)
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
    with long_fields(), closing(_read_rows(path, packing)) as rows:
        return next(rows)


def _read_rows(path: Path, packing: str) -> Generator[list[str], None, None]:
    """Yield the header and the rows. Unlike the reader of inputs, this leaves out none."""
    with open(path, "rb") as file:
        data = _unpack(file, packing)
        with io.TextIOWrapper(data, "utf-8", "surrogateescape", newline="") as text:
            yield from csv.reader(text)


def _unpack(file: Any, packing: str) -> Any:
    if packing == "gz":
        import gzip  # late: few files are compressed

        return gzip.open(file)
    return import_zstd().ZstdFile(file) if packing else file
