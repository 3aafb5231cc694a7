"""Reads the rows of an Excel sheet as records.

A workbook is first converted to text with one line per row, which is then split, sent and cached
like any other text. Each line is a JSON array of cells, or is empty if its row is skipped.
"""

from __future__ import annotations

import datetime
import json
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice, takewhile
from typing import TYPE_CHECKING, Any

from map_reduce.errors import ambiguous_input
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.csv.title import ROWS_COMPARED, detect_sheet_title, find_header_below_notes
from map_reduce.readers.excel.cell_ranges import fill_merged_cells, without_totals
from map_reduce.readers.excel.workbooks import Sheet
from map_reduce.readers.first_rows import (
    TableStart,
    check_first_rows,
    header_could_be_data,
    repeated_header_error,
)
from map_reduce.readers.record_kind import ConvertedText, NumberedRecords, RecordKind
from map_reduce.readers.text.lines import ChunkWithProgress, Lines
from map_reduce.readers.total_rows import check_no_total_row
from map_reduce.readers.unique_names import column_letter, name_columns
from map_reduce.util.column_names import AnySpellingRow

if TYPE_CHECKING:
    from map_reduce.readers.excel.workbook_cells import NumberedRow

SAMPLE_ROWS = 200
"""Number of non-empty rows to sample in order to locate the table in a sheet."""

NOTE_ROWS_MAX = 50
"""Number of non-empty rows below the title that are searched for a more likely header."""

CHUNK_BYTES = 1 << 16

LINES_RATIO_MAX = 1000
"""Maximum ratio of the converted text's size to the workbook's size.

The text can be far larger, because many cells can refer to one long shared string, and because
empty cells take up space in each line.
"""

ALWAYS_WRITTEN_BYTES = 128 << 20
"""Size of the converted text up to which the ratio limit does not apply."""

_TIME_TYPES: dict[str, Callable[[Any], Any]] = {
    "date": datetime.date.fromisoformat,
    "time": datetime.time.fromisoformat,
    "datetime": datetime.datetime.fromisoformat,
    "timedelta": lambda seconds: datetime.timedelta(seconds=seconds),
}


class SheetRows(RecordKind):
    """The reader for the JSON lines that a sheet's rows were converted to."""

    unit = "row"

    def read(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress], first_line: int
    ) -> Iterator[NumberedRecords]:
        decode = json.JSONDecoder(object_hook=_decode_time).decode
        row_type = AnySpellingRow if self.rows.any_spelling else dict
        for numbers, texts, bytes_in in super().read(lines, chunks, first_line):
            rows = {
                number: row_type(zip(self.rows.columns, decode(text), strict=True))
                for number, text in zip(numbers, texts, strict=True)
                if text
            }
            if rows:
                yield [*rows], [*rows.values()], bytes_in


class Workbook(RecordKind):
    """The reader for Excel files, which converts one sheet to JSON lines."""

    unit = "row"
    is_text = False
    is_splittable = False
    is_packed = True

    def unwrap_container(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress]
    ) -> tuple[TextFormat, Iterable[ChunkWithProgress]]:
        all_chunks = [*chunks]
        data = b"".join(chunk for chunk, _ in all_chunks)
        if not data:
            return TextFormat(rows=Rows("sheet")), ()
        sheet = Sheet(data, lines.path, self.rows.part)
        text = _SheetText(sheet, self.rows, lines.path, all_chunks[-1][1])
        columns = tuple(text.columns.values())
        rows = Rows("sheet", columns=columns, any_spelling=self.rows.any_spelling)
        return TextFormat(rows=rows), text


class _SheetText(ConvertedText):
    """A sheet converted to JSON lines.

    Attributes:
        columns: the column names, keyed by position.
    """

    def __init__(self, sheet: Sheet, wanted: Rows, path: str, size_bytes: int) -> None:
        super().__init__()
        self._size_bytes = size_bytes
        self._sheet = sheet
        self._where = f"the sheet {sheet.name!r} in {path!r}"
        self._has_given_names = bool(wanted.columns)
        filled = (
            (number, row)
            for number, row in sheet.rows()
            if number >= wanted.skip and any(map(_is_filled, row.values()))
        )
        sample = [*islice(filled, SAMPLE_ROWS)]
        if sheet.others and not wanted.part:
            others = ", ".join(map(repr, sheet.others))
            self.findings.append(f"the sheet {sheet.name!r}, not {others} (sheet=)")
        self._names: dict[int, Any] = {}
        number = 0
        self.columns: dict[int, str] = {}
        if sample and wanted.columns:
            first_column = min(min(_filled_columns(row)) for _, row in sample)
            self.columns = dict(enumerate(wanted.columns, first_column))
            if self._to_cells(sample[0][1]) == [*wanted.columns] and not self._follows_same_row(
                sample[0]
            ):
                (number, self._names), *sample = sample
        elif sample:
            titles = _count_title_rows(sample) if wanted.skip < 0 else 0
            if wanted.skip < 0:
                _check_header(sample, titles, self._where)
            (number, self._names), *sample = sample[titles:]
            self.columns = _name_columns(self._names, sample)
            if titles:
                self.findings.append(f"a header in row {number + 1}, below a title (skip_lines=)")
        rows = {at: self._to_cells(row) for at, row in sample if row != self._names}
        names = wanted.columns or self._to_cells(self._names)
        self._table = TableStart(
            names, number, [*rows.values()], min(rows, default=0), self._where, wanted
        )
        check_first_rows(self._table, [*self.columns.values()])
        self._rows = self._trim_end(chain(sample, filled), wanted.skip_last)
        if sheet.merged and self.columns:
            self._rows = fill_merged_cells(self._rows, sheet.merged, min(self.columns))

    def _to_cells(self, row: dict[int, Any]) -> list[str]:
        return [str(row[at]) if _is_filled(row.get(at)) else "" for at in self.columns]

    def _follows_same_row(self, first: NumberedRow) -> bool:
        """Return whether an equal row is among those that ``skip_lines`` skips."""
        above = takewhile(lambda other: other[0] < first[0], self._sheet.rows())
        return any(row == first[1] for _, row in above)

    def _trim_end(
        self, rows: Iterator[NumberedRow], skip_last: int | None
    ) -> Iterator[NumberedRow]:
        """Yield the data rows. Raises InputUnreadableError for a total that is not declared."""
        if skip_last:
            rows = _without_last(rows, skip_last)
        if skip_last != 0 and self._sheet.totals:
            rows = without_totals(rows, self._sheet.totals)
        last: deque[dict[int, Any]] = deque(maxlen=SAMPLE_ROWS)
        for number, row in rows:
            last.append(row)
            yield number, row
        if skip_last is None and not self._sheet.totals:
            check_no_total_row([*map(self._to_cells, last)], self._where, "Excel")

    def __iter__(self) -> Iterator[ChunkWithProgress]:
        encode = json.JSONEncoder(default=_encode_time, separators=(",", ":")).encode
        bytes_max = max(ALWAYS_WRITTEN_BYTES, LINES_RATIO_MAX * self._size_bytes)
        chunk = bytearray()
        written = total_bytes = 0
        could_be_data = not self._has_given_names and header_could_be_data(
            [*self._table.names], self._table.rows
        )
        for number, row in self._rows:
            if row == self._names:
                if could_be_data:
                    where = f"row {number + 1} of {self._where}"
                    raise repeated_header_error(self._table.names, where, "Excel")
                continue
            if not (self._has_given_names or row.keys() <= self.columns.keys()):
                self._check_unnamed_columns(number, row)
            line = encode([*map(row.get, self.columns)])
            chunk += b"\n" * (number - written) + f"{line}\n".encode()
            written = number + 1
            total_bytes += len(line)
            if total_bytes > bytes_max:
                raise self._sheet.parts.make_size_error(
                    f"its rows take more than {bytes_max:,} bytes"
                )
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk), self._size_bytes
                chunk.clear()
        if chunk:
            yield bytes(chunk), self._size_bytes

    def _check_unnamed_columns(self, number: int, row: dict[int, Any]) -> None:
        if others := _filled_columns(row) - self.columns.keys():
            raise ambiguous_input(
                f"cell {column_letter(min(others))}{number + 1} of {self._where} would be skipped: "
                f"its column has no name, and is empty in the first {SAMPLE_ROWS} rows. Name the "
                "column in the sheet, or pass Excel(…, header=[…], "
                f"skip_lines={self._table.number}) with a name for each column to read, from "
                f"{column_letter(min(self.columns))} on"
            )


def _without_last(rows: Iterable[NumberedRow], count: int) -> Iterator[NumberedRow]:
    held: deque[NumberedRow] = deque()
    for row in rows:
        held.append(row)
        if len(held) > count:
            yield held.popleft()


def _is_filled(cell: Any) -> bool:
    return bool(cell.strip()) if isinstance(cell, str) else cell is not None


def _filled_columns(row: dict[int, Any]) -> set[int]:
    return {at for at, cell in row.items() if _is_filled(cell)}


def _count_title_rows(sample: list[NumberedRow]) -> int:
    """Return the number of title rows above the header.

    The header consists of strings, and covers most of the table's columns. A title fills only a few
    columns, or is separated from a full row of strings by an empty row. A row of group headings has
    gaps, and is directly above a full row of strings that has numbers below it.
    """
    filled = [_filled_columns(row) for _, row in sample]
    wide = [columns for columns in filled if len(columns) > 1]
    # The sheet has a single column, possibly with a remark next to it.
    if len(wide) < 2:
        return 0
    uses = Counter(chain.from_iterable(wide))
    max_uses = max(uses.values())
    table = {at for at, count in uses.items() if 2 * count >= max_uses}
    # pandas writes no name for its index column.
    without_index = set(sorted(table)[1:])
    are_wide = [2 * len(used & table) > len(table) or used == without_index for used in filled]
    index = are_wide.index(True) if any(are_wide) else 0
    for later in range(index, len(sample)):
        number, row = sample[later]
        if filled[later] >= table:
            is_apart = later > index and number > sample[later - 1][0] + 1
            below = [*sample[later + 1][1].values()] if later + 1 < len(sample) else []
            is_above_numbers = any(isinstance(cell, int | float | datetime.date) for cell in below)
            is_below_groups = (
                later == index + 1 and is_above_numbers and min(table) in filled[index]
            )
            if (is_apart or is_below_groups) and all(isinstance(row[at], str) for at in table):
                return later
            break
    return index if any(isinstance(cell, str) for cell in sample[index][1].values()) else 0


def _to_strings(rows: list[NumberedRow]) -> list[tuple[int, list[str]]]:
    """Convert each row's cells to a list of strings, omitting columns that are always empty."""
    columns = sorted(set().union(*(_filled_columns(row) for _, row in rows)))
    return [
        (number, [str(row[at]) if _is_filled(row.get(at)) else "" for at in columns])
        for number, row in rows
    ]


def _check_header(sample: list[NumberedRow], titles: int, where: str) -> None:
    """Check that the row after the ``titles`` title rows is the only one that can be the header.

    Raises:
        InputUnreadableError: the title could be part of the table, or that row seems to be a note.
    """
    used = sample[titles][0]
    other = find_header_below_notes(_to_strings(sample[: titles + NOTE_ROWS_MAX]), titles)
    if other is None and titles:
        title = detect_sheet_title(_to_strings(sample[: titles + 1 + ROWS_COMPARED]), titles)
        other = None if title.other_lines is None else sample[0][0]
    if other is not None:
        upper, lower = sorted((used, other))
        raise ambiguous_input(
            f"either row {upper + 1} or row {lower + 1} of {where} could hold the column names. "
            f"Pass Excel(…, skip_lines={upper}) or --skip-lines {upper} for the first, or "
            f"skip_lines={lower} for the second"
        )


def _name_columns(names: dict[int, Any], below: list[NumberedRow]) -> dict[int, str]:
    """Return the names of all columns that have a header or any cells, keyed by position."""
    used = _filled_columns(names).union(*(_filled_columns(row) for _, row in below))
    return name_columns({at: str(names.get(at, "")) for at in sorted(used)})


def _encode_time(value: Any) -> dict[str, Any]:
    is_duration = isinstance(value, datetime.timedelta)
    return {type(value).__name__: value.total_seconds() if is_duration else value.isoformat()}


def _decode_time(tagged: dict[str, Any]) -> Any:
    ((name, value),) = tagged.items()
    return _TIME_TYPES[name](value)
