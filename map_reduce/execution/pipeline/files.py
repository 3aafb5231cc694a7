"""Writes the items of one task as a file, which ``client/pipeline/saving.py`` fetches."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, cast

from msgspec.structs import replace

from map_reduce.execution.reduce.formatting import OutputCompression, OutputFormat
from map_reduce.execution.reduce.output_writer import ResultWriter, TableWriter, TextWriter
from map_reduce.messages.work import OutputPart
from map_reduce.writers import items
from map_reduce.writers.formats import split_format
from map_reduce.writers.item_columns import (
    EMPTY_COLUMN,
    ColumnUnion,
    ItemColumn,
    columns_to_report,
    name_columns,
)
from map_reduce.writers.text import encode_lines


def item_encoder(format: str) -> Callable[[Any], Any]:
    """Return the function that encodes an item for a file. It raises OutputError if it cannot."""
    form, _ = split_format(format)
    if form == "jsonl":
        return items.json_item_encoder()
    if form in ("csv", "csv-raw"):
        return items.csv_item_encoder(raw=form == "csv-raw")
    return items.item_to_table_row if form == "parquet" else items.item_to_line


def open_file_writer(format: str, path: Path, *, digests: bool) -> ResultWriter:
    """Return the writer whose values are encoded items. Its keys are not written.

    For Parquet, its ``finish`` raises OutputError if the values of a column have no common type.
    """
    form, packing = cast("tuple[OutputFormat, OutputCompression]", split_format(format))
    if form == "jsonl":
        return _JsonWriter(path, form, packing, digests=digests)
    if form in ("csv", "csv-raw"):
        return _CsvWriter(path, form, packing, digests=digests)
    if form == "parquet":
        return _ParquetWriter(path)
    return TextWriter(path, "lines", packing, digests=digests)


class _JsonWriter(TextWriter):
    """Its values are bytes without line ends."""

    def _encode(self, keys: list[Any], values: list[Any]) -> bytes:
        return b"\n".join([*values, b""])


class _CsvWriter(TextWriter):
    """Its values are rows of text. The header names the columns of the first batch; if later rows
    have more, the file is written again at the end."""

    def __init__(
        self, path: Path, form: OutputFormat, packing: OutputCompression, *, digests: bool
    ) -> None:
        super().__init__(path, form, packing, digests=digests)
        self._union = ColumnUnion()
        self._header: tuple[ItemColumn, ...] = ()
        self._format_row: Callable[[Iterable[Any]], str] | None = None

    def flush(self) -> None:
        if self.values:
            format_row = self._format_row or self._write_header()
            lines = [*map(format_row, map(self._union.add, self.values))]
            self.add(len(lines), encode_lines(lines))
            self.keys.clear()
            self.values.clear()
        super().flush()

    def _write_header(self) -> Callable[[Iterable[Any]], str]:
        from map_reduce.execution.reduce.csv_files import begin_csv  # late: it imports csv

        layouts = dict.fromkeys(columns for columns, _ in self.values)
        names = name_columns(column for columns in layouts for column in columns)
        self._header = tuple(names)
        self._union = ColumnUnion(names)
        header, self._format_row = begin_csv([*names.values()], self._form)
        self.add(0, encode_lines([header]))
        return self._format_row

    def finish(self) -> OutputPart:
        part = replace(super().finish(), columns=self._union.columns)
        if part.columns == self._header:
            return replace(part, columns=columns_to_report(part.columns))
        from map_reduce.execution.reduce.csv_files import rewrite_csv  # late: it imports csv

        if part.ref is None:
            self._path.write_bytes(part.inline)
        names = name_columns(part.columns)
        part = rewrite_csv(self._path, part, names, digests=self._digest is not None)
        self.bytes = self._path.stat().st_size
        if part.ref is None:
            self._path.unlink()
        return replace(part, columns=columns_to_report(names))


class _ParquetWriter(TableWriter):
    """Its values are rows of a table."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, digests=False)  # it computes that of the finished file
        self._union = ColumnUnion()

    def _encode(self, keys: list[Any], values: list[Any]) -> bytes:
        return super()._encode(keys, [*map(self._union.add, values)])

    def _write_parquet(self, path: Path, batches: Callable[[], Iterator[Any]]) -> None:
        from map_reduce.writers.parquet import write_parquet  # late: few jobs need it

        union = self._union if self.records else ColumnUnion([EMPTY_COLUMN])  # readers need one
        write_parquet(path, lambda: (items.rows_to_table(rows, union) for _, rows in batches()))

    def finish(self) -> OutputPart:
        part = super().finish()
        return replace(part, columns=columns_to_report(name_columns(self._union.columns)))
