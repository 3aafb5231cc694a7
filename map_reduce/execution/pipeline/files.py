"""Writes the items of one task as a file, which ``client/results/save.py`` fetches."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, repeat
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from map_reduce.execution.pipeline import plan
from map_reduce.execution.reduce.output_writer import (
    RESULT_WRITERS,
    ResultWriter,
    TableWriter,
    TextWriter,
)
from map_reduce.messages.work import OutputPart
from map_reduce.system.files import delete_file
from map_reduce.util.schema import UNKNOWN, Schema
from map_reduce.writers.columns import (
    EMPTY_COLUMN,
    PIPELINE,
    ColumnUnion,
    ResultColumn,
    columns_of_names,
    columns_of_schema,
    name_columns,
    warn_of_spellings,
)
from map_reduce.writers.csv_cells import looks_like_formula
from map_reduce.writers.formats import (
    FileKind,
    as_item_format,
    item_encoder,
    look_up_format,
    result_encoder,
)
from map_reduce.writers.text import encode_lines


def make_encoder(output: plan.WriteFiles) -> Callable[[Any], Any]:
    """Return the function that encodes an item; for results, it keeps the key beside the text."""
    if not isinstance(output, plan.WriteResults):
        return item_encoder(output.format)
    encode = result_encoder(output.format)
    return lambda pair: (pair[0], encode(*pair))


def takes_frames(output: plan.WriteFiles) -> bool:
    """Whether the writer of this output takes the rows of a frame in Arrow's form."""
    is_parquet = look_up_format(output.format).kind == "parquet"
    return is_parquet and not isinstance(output, plan.WriteResults)


def pairs_of_frame(rows: Any) -> Iterator[tuple[None, Any]]:
    """Return the pairs for some ``ArrowRows``. The first has all rows, and the others are empty:
    the task counts its items, and bounds its memory, by the number of pairs."""
    return chain([(None, rows)], repeat((None, None), len(rows) - 1))


def open_file_writer(
    format: str,
    path: Path,
    *,
    digests: bool,
    metadata: dict[bytes, bytes] | None = None,
    schema: Schema = UNKNOWN,
) -> ResultWriter:
    """Return the writer whose values are encoded items. Its keys are not written.

    Only Parquet keeps ``metadata``, and its ``finish`` raises OutputError if the values of a column
    have no common type. ``schema`` has its types, and the columns of any file without rows.
    """
    writer = _WRITERS[look_up_format(format).kind](path, as_item_format(format), digests=digests)
    if isinstance(writer, _ParquetWriter):
        writer.metadata = metadata
    if isinstance(writer, _ParquetWriter | _CsvWriter):
        writer.schema = schema
    return writer


def open_result_writer(format: str, path: Path, *, digests: bool) -> ResultWriter:
    """Return the writer of a job, whose parts tell the client that they are not of items."""
    writer = RESULT_WRITERS[look_up_format(format).kind](path, format, digests=digests)
    writer.is_as_job = True
    return writer


def _columns_to_report(columns: Iterable[ResultColumn]) -> tuple[ResultColumn, ...]:
    """Return the columns for a task's part, or none if the names in its file say the same.

    Parts are kept in the job's records, which have little room.
    """
    columns = tuple(columns)
    fields = [field for _, field in columns]
    is_plain = columns == columns_of_names(fields) and not any(map(looks_like_formula, fields))
    return () if is_plain else columns


class _CsvWriter(TextWriter):
    """Its values are rows of text. The header names the columns of the first batch; if later rows
    have more, the file is written again at the end."""

    schema = UNKNOWN

    def __init__(self, path: Path, format: str, *, digests: bool) -> None:
        super().__init__(path, format, digests=digests)
        self._union = ColumnUnion()
        self._header: tuple[ResultColumn, ...] = ()
        self._format_row: Callable[[Sequence[Any]], str] | None = None

    def flush(self) -> None:
        if self.values:
            format_row = self._format_row or self._write_header([row[0] for row in self.values])
            lines = [*map(format_row, map(self._union.add, self.values))]
            self.add(len(lines), encode_lines(lines))
            self.keys.clear()
            self.values.clear()
        super().flush()

    def _write_header(
        self, layouts: list[tuple[ResultColumn, ...]]
    ) -> Callable[[Sequence[Any]], str]:
        from map_reduce.execution.reduce.csv_files import begin_csv  # late: it imports csv

        layouts = [*dict.fromkeys(layouts)]
        warn_of_spellings(layouts)
        names = name_columns(chain.from_iterable(layouts), PIPELINE)
        self._header = tuple(names)
        self._union = ColumnUnion(names)
        header, self._format_row = begin_csv([*names.values()], self._format)
        self.add(0, encode_lines([header]))
        return self._format_row

    def finish(self) -> OutputPart:
        if self.schema and not (self.values or self.records):
            self._write_header([columns_of_schema(self.schema)])
        part = replace(super().finish(), columns=self._union.columns)
        if part.columns == self._header:
            return replace(part, columns=_columns_to_report(part.columns))
        from map_reduce.execution.reduce.csv_files import rewrite_csv  # late: it imports csv
        from map_reduce.writers.csv_results import FileColumns

        if part.ref is None:
            self._path.write_bytes(part.inline)
        names = name_columns(part.columns, PIPELINE)
        written = FileColumns([part.columns], [0, part.records])
        digests = self._digest is not None
        part = rewrite_csv(
            self._path,
            self._format,
            written,
            names,
            [*names.values()],
            has_header=True,
            digests=digests,
        )
        self.bytes = self._path.stat().st_size
        if part.ref is None:
            delete_file(self._path)
        return replace(part, columns=_columns_to_report(names))


class _ParquetWriter(TableWriter):
    """Its values are rows of a table, or those of :func:`pairs_of_frame`."""

    metadata: dict[bytes, bytes] | None = None
    schema = UNKNOWN

    def __init__(self, path: Path, format: str, *, digests: bool) -> None:
        super().__init__(path, format, digests=digests)
        self._union = ColumnUnion()

    def _encode(self, keys: list[Any], values: list[Any]) -> bytes:
        from map_reduce.writers.arrow_rows import add_to_union  # late: few jobs need it

        return super()._encode(
            [], [add_to_union(self._union, rows) for rows in filter(None, values)]
        )

    def _write_parquet(self, path: Path, batches: Callable[[], Iterator[Any]]) -> None:
        from map_reduce.writers.arrow_table import TableTypes
        from map_reduce.writers.items import rows_to_table, to_tables
        from map_reduce.writers.parquet import write_parquet  # late: few jobs need it

        types = TableTypes("file", self.schema)

        def tables() -> Iterator[Any]:
            if not self.records:  # readers need a column
                columns = columns_of_schema(self.schema) or [EMPTY_COLUMN]
                yield rows_to_table([], ColumnUnion(columns), None, types)
            for _, rows in batches():
                yield from to_tables(rows, self._union, types)

        write_parquet(path, tables, self.metadata)

    def finish(self) -> OutputPart:
        part = super().finish()
        return replace(
            part, columns=_columns_to_report(name_columns(self._union.columns, PIPELINE))
        )


_WRITERS: dict[FileKind, Callable[..., ResultWriter]] = {
    "text": TextWriter,
    "csv": _CsvWriter,
    "parquet": _ParquetWriter,
}
