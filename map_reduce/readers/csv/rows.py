"""Reads CSV rows with Python's ``csv`` module, and numbers each row by its first line.

A row spans several lines if a quoted field contains line breaks. Files are therefore split only at
line endings outside quoted fields (``quotes.py``), so that the splits yield the same rows as the
whole file. If the C extension is available, it parses the simple rows (``batches.py``).

This module is imported only if there is CSV to read.
"""

from __future__ import annotations

import csv
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import chain, compress, pairwise, repeat
from operator import add
from typing import Any

import msgspec

from map_reduce.errors import InputUnreadableError, ambiguous_input, shortened
from map_reduce.messages.splits import ColumnType, Rows, TextFormat
from map_reduce.readers.csv.batches import create_parser, read_csv_batches
from map_reduce.readers.csv.dialect import (
    BYTE_ORDER_MARK,
    END_SENTINEL,
    NO_QUOTES_HINT,
    csv_reader,
    unlimited_field_size,
)
from map_reduce.readers.csv.header import HEADER_LINES_MAX, detect_header
from map_reduce.readers.csv.last_rows import without_last_rows
from map_reduce.readers.csv.quotes import (
    QuotedFields,
    contains_embedded_rows,
    has_separators,
    normalize_escaped_quotes,
)
from map_reduce.readers.first_rows import repeated_header_error
from map_reduce.readers.record_kind import NumberedRecords, RecordKind
from map_reduce.readers.text.code_pages import guess_encoding
from map_reduce.readers.text.encoding import DETECTION_BYTES
from map_reduce.readers.text.line_endings import quote_finder
from map_reduce.readers.text.lines import (
    ChunkWithProgress,
    Lines,
    Undecodable,
    bad_record,
    readable_text,
)
from map_reduce.util.column_names import AnySpellingRow

ROW_LINES_MAX = 1 << 20


ROW_BYTES_MAX = 64 << 20


COLUMNS_IN_CODE_MAX = 200


_DOS_EOF = "\x1a"
"""The end-of-file character that Windows' ``copy`` command appends to concatenated files."""


_ESCAPED_QUOTE = csv.Error("quotes follow a backslash; pass Csv(…, escape='\\\\') or --escape '\\'")


_TEXT_AFTER_QUOTE = csv.Error(
    "text follows a quoted field; if quotes are text in this file, pass Csv(…, quotes=False) or "
    "--no-quotes"
)


class CsvRows(RecordKind):
    """The reader for CSV rows. Line breaks in quoted fields do not end a row."""

    follows_lines = False

    def __init__(self, rows: Rows) -> None:
        super().__init__(rows)
        # Escaped quotes must be converted from the start of the file, which prevents splitting.
        self.is_splittable = not rows.escape

    def detect_layout(
        self, first: bytes, format: TextFormat, start: int, path: str
    ) -> tuple[TextFormat, int, int]:
        if format.rows.guesses_encoding and (start or format.encoding == "utf-8"):
            is_truncated = len(first) >= DETECTION_BYTES
            sample = first.rpartition(format.line_end.encode())[0] if is_truncated else first
            # A byte-order mark determines the encoding, so there is nothing to guess.
            format = guess_encoding(b"" if start else sample, format)
        return detect_header(first, format, start, path)

    def unwrap_container(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress]
    ) -> tuple[TextFormat, Iterable[ChunkWithProgress]]:
        if not (self.rows.escape and self.rows.quoted):
            return lines.format, chunks
        rows = msgspec.structs.replace(self.rows, escape="")
        doubled = normalize_escaped_quotes(
            lines.whole(chunks), lines.format, [rows.separator or ","]
        )
        return msgspec.structs.replace(lines.format, rows=rows), doubled

    def trim_end(
        self,
        lines: Lines,
        chunks: Iterable[ChunkWithProgress],
        read_rest: Callable[[], bytes | None],
    ) -> Iterable[ChunkWithProgress]:
        return without_last_rows(lines, chunks, read_rest)

    def whole(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress]
    ) -> Iterator[ChunkWithProgress]:
        return (
            align_chunks_to_rows(lines, chunks)
            if self.rows.quoted
            else super().whole(lines, chunks)
        )

    def read(
        self, lines: Lines, chunks: Iterable[ChunkWithProgress], first_line: int
    ) -> Iterator[NumberedRecords]:
        return CsvReader(lines).read(chunks, first_line)

    def sign(self, format: TextFormat) -> bytes:
        return quote_finder(format).mark if self.rows.quoted else b""

    def ends_open(self, blocks: Iterable[bytes], format: TextFormat) -> tuple[bool, bool]:
        return QuotedFields(format).ends_open(blocks)

    def skip(self, lines: Iterator[bytes], format: TextFormat, is_open: bool) -> tuple[int, int]:
        """Skip to the end of the row if the split boundary is inside a quoted field."""
        fields = QuotedFields(format)
        size_bytes = 0
        skipped = 0
        while is_open and (line := next(lines, None)):
            is_open = fields.ends_inside_quotes([line], was_open=True)
            size_bytes += len(line)
            skipped += 1
            if size_bytes > ROW_BYTES_MAX or skipped > ROW_LINES_MAX:
                # Reading this row will fail, so do not split the rest of the file.
                return sys.maxsize, skipped
        return size_bytes, skipped


def align_chunks_to_rows(
    lines: Lines, chunks: Iterable[ChunkWithProgress]
) -> Iterator[ChunkWithProgress]:
    """Yield the same bytes in chunks that end at row boundaries.

    Raises:
        InputUnreadableError: a row is too long.
    """
    fields = QuotedFields(lines.format)
    pending: list[bytes] = []
    pending_bytes = cut = before = 0
    is_open = False
    for data, bytes_in in lines.whole(chunks):
        # Split the previous chunk only once more text has been read. The final chunk needs no
        # splitting, because the end of the input always ends a row.
        if cut:
            last = pending.pop()
            yield b"".join((*pending, memoryview(last)[:cut])), before
            pending, pending_bytes = [last[cut:]], len(last) - cut
        if pending_bytes > ROW_BYTES_MAX:
            raise InputUnreadableError(
                f"{lines.path!r} has a quoted field that does not end within "
                f"{ROW_BYTES_MAX >> 20} MiB"
            )
        pending.append(data)
        pending_bytes += len(data)
        cut, is_open = fields.last_row_end(data, is_open)
        before = bytes_in
    if pending:
        yield b"".join(pending), before


class CsvReader:
    """Parses CSV lines into rows, which are either dicts keyed by column name or lists."""

    def __init__(self, lines: Lines) -> None:
        rows = lines.format.rows
        self._lines = lines
        self._separator = rows.separator or ","
        # Intern the names, because string literals used as keys in user code are interned too.
        self._columns = tuple(map(sys.intern, rows.columns))
        self._named = rows.named
        self._reader = partial(csv_reader, separator=self._separator, quoted=rows.quoted)
        self._names = [*rows.columns] if rows.named and len(rows.columns) > 1 else None
        self._header = [*rows.header] if self._names and rows.header else None
        self._has_rows = False
        self._pads = rows.confirms("pad_rows")
        # Only typed columns have missing values. Without types, ",,," is like a blank line.
        empty_rows = rows.cells.empty_rows if rows.cells else ""
        self._keeps_empty_rows = empty_rows == "keep" or (rows.has_types and not empty_rows)
        self._skipped = frozenset[str]()
        self._typed = None
        if rows.cells is not None and rows.columns:
            # Imported lazily, because many jobs read all cells as strings.
            from map_reduce.readers.csv.typed_rows import TypedRows

            self._typed = TypedRows(lines, rows.cells)
        if rows.unread and rows.named and rows.columns:
            unread = frozenset(rows.unread if self._typed is None else self._typed.unconverted)
            self._skipped = unread - {rows.columns[0]} if unread >= {*rows.columns} else unread
        self._to_dicts = _dict_builder(self._columns, self._skipped)

    def read(
        self, chunks: Iterable[ChunkWithProgress], first_line: int
    ) -> Iterator[NumberedRecords]:
        """Yield batches of rows, as :meth:`RecordKind.read` does."""
        batches = self._read(chunks, first_line)
        if self._typed is not None:
            batches = self._typed.convert(batches)
        if self._lines.format.rows.partitions or self._lines.format.rows.found_partitions:
            # Imported lazily, because few jobs use partitions.
            from map_reduce.readers.named_partitions import add_partitions

            batches = add_partitions(self._lines, batches)
        if not self._lines.format.rows.any_spelling:
            return batches
        return (
            (numbers, [AnySpellingRow(row) if type(row) is dict else row for row in rows], read)
            for numbers, rows, read in batches
        )

    def _read(
        self, chunks: Iterable[ChunkWithProgress], first_line: int
    ) -> Iterator[NumberedRecords]:
        # Unparsed lines, whose first row might be incomplete.
        pending: list[Any] = []
        first = parsed_lines = characters = bytes_in = 0
        can_end = is_endless = False
        headers = [*filter(None, (self._names, self._header))]
        parser = counting = create_parser(self._lines, self._columns, headers, self._skipped)
        if self._lines.needed.start and self._named:
            # One column is enough for rows that are only counted.
            counting = create_parser(self._lines, self._columns, headers, {*self._columns[1:]})
        batches = read_csv_batches(
            self._lines, chunks, first_line, parser, counting, lambda: bool(pending)
        )
        for numbers, lines, bytes_in, is_parsed in batches:
            if is_parsed:
                self._has_rows = True
                yield numbers, lines, bytes_in
                continue
            if not pending:
                first = numbers[0]
            pending += lines
            # A quoted field is still open, and can only end at another quote.
            if parsed_lines:
                characters += sum(map(len, lines))
                can_end = can_end or any(type(line) is not str or '"' in line for line in lines)
                is_endless = len(pending) > ROW_LINES_MAX or characters > ROW_BYTES_MAX
                if not can_end and is_endless:
                    break
                if not (can_end and (len(pending) >= 2 * parsed_lines or is_endless)):
                    # Collect more lines first, so that a long row is not parsed over and over.
                    continue
            keys, values, used = self._parse(pending, first)
            if values:
                yield keys, values, bytes_in
            pending, first = pending[used:], first + used
            parsed_lines = len(pending)
            characters = sum(map(len, pending))
            can_end = False
            is_endless = parsed_lines > ROW_LINES_MAX or characters > ROW_BYTES_MAX
            if is_endless:
                break
        if pending and can_end:
            keys, values, used = self._parse(pending, first)
            if values:
                yield keys, values, bytes_in
            pending, first = pending[used:], first + used
        if pending:
            bound = (
                f" within {ROW_BYTES_MAX >> 20} MiB or {ROW_LINES_MAX} lines" if is_endless else ""
            )
            raise InputUnreadableError(
                f"line {first + 1} of {self._lines.path} has a quoted field that "
                f"does not end{bound}: {shortened(str(pending[0]).rstrip())!r}. {NO_QUOTES_HINT}; "
                'if they are written as \\", pass '
                "escape='\\\\' or --escape '\\'"
            )

    def get_types(self) -> Mapping[str, ColumnType]:
        """Return the required type of each typed column, keyed by column name."""
        return {} if self._typed is None else self._typed.types

    def mark_rows_seen(self) -> None:
        """Record that a scanner has read valid rows from this stream."""
        self._has_rows = True

    def _parse(self, lines: list[Any], first: int) -> tuple[Sequence[int], list[Any], int]:
        """Parse the complete rows in ``lines``.

        Return the rows' line numbers, the rows, and the number of lines consumed.
        """
        bad = {}
        if self._lines.keep_bad:
            bad = {at: line for at, line in enumerate(lines) if type(line) is Undecodable}
        encoding = self._lines.format.encoding
        texts = (
            [readable_text(line, encoding).lstrip(BYTE_ORDER_MARK) for line in lines]
            if bad
            else lines
        )
        rows, ends = self._parse_rows(texts, first)
        # The last row contains END_SENTINEL.
        rows.pop()
        used = ends[-2] if len(ends) > 1 else 0
        numbers: Sequence[int] = range(first, first + used)
        if len(rows) < used:
            numbers = [first, *(first + end for end in ends[:-2])]
        if not bad and (plain := self._convert_rows_in_bulk(rows)) is not None:
            return numbers, plain, used
        keys: list[int] = []
        values: list[Any] = []
        for number, end, row in zip(numbers, ends, rows, strict=False):
            start = number - first
            damaged = [bad[at] for at in range(start, end) if at in bad] if bad else []
            text = texts[start].removesuffix("\r")
            value = damaged[0] if damaged else self._finish_row(row, number, text)
            if value is not None:
                keys.append(number)
                values.append(value)
        return keys, values, used

    def _parse_rows(self, texts: list[str], first: int) -> tuple[list[Any], Sequence[int]]:
        """Return each row (or its parse error), and the line count at the end of each row."""
        has_errors = False
        with unlimited_field_size():
            reader = self._reader(chain(texts, (END_SENTINEL,)), strict=True)
            try:
                parsed = list(reader)
                # Fast path: every row is a single line.
                if len(parsed) == reader.line_num:
                    return parsed, range(1, len(parsed) + 1)
            except csv.Error as error:
                # "End of data" only means that the last row continues in the next batch.
                has_errors = "end of data" not in str(error)
        terminated = map(add, texts, repeat("\n"))
        reader = self._reader(chain(terminated, (END_SENTINEL,)))
        rows: list[Any] = []
        ends: list[int] = []
        with unlimited_field_size():
            try:
                for row in reader:
                    rows.append(row)
                    ends.append(reader.line_num)
            except csv.Error:
                rows, ends = self._parse_each_row(texts)
        if has_errors:
            for at, (start, end) in enumerate(pairwise([0, *ends[:-1]])):
                if type(rows[at]) is list:
                    rows[at] = self._quote_error("\n".join(texts[start:end])) or rows[at]
        self._check_quotes(rows[:-1], ends, first)
        return rows, ends

    def _parse_each_row(self, texts: list[str]) -> tuple[list[Any], list[int]]:
        """Parse each row separately.

        After an error, the csv module forgets that a quoted field is open. It would then disagree
        with the split boundaries about where the next row starts.
        """
        fields = QuotedFields(self._lines.format)
        rows: list[Any] = []
        ends = [0]
        is_open = False
        for end, text in enumerate(texts, 1):
            is_open = self._lines.format.rows.quoted and fields.text_ends_inside_quotes(
                [text], is_open
            )
            if not is_open:
                try:
                    rows.append(next(self._reader(["\n".join(texts[ends[-1] : end])])))
                except csv.Error as error:
                    rows.append(error)
                ends.append(end)
        return [*rows, [END_SENTINEL]], [*ends[1:], len(texts) + 1]

    def _check_quotes(self, rows: list[Any], ends: Sequence[int], first: int) -> None:
        """Raise InputUnreadableError if a row seems to contain other rows between stray quotes."""
        if self._lines.is_sample or self._lines.format.rows.confirms("quotes"):
            return
        separator = self._separator
        columns = len(self._columns)
        # For speed, first check all rows together.
        if columns != 1 and set(map(type, rows)) == {list}:
            cells = [cell for row in rows for cell in row if "\n" in cell]
            if not has_separators("\0".join(cells), separator):
                return
        for row, start, end in zip(rows, chain((0,), ends), ends, strict=False):
            if end - start == 1:
                continue
            if type(row) is list:
                # A row of the right width is only doubtful if its lines would be valid rows too.
                is_ragged = self._pads or len(row) != columns
                is_joined = contains_embedded_rows(row, separator, columns, is_ragged=is_ragged)
            else:
                is_joined = row is _TEXT_AFTER_QUOTE
            if is_joined:
                raise ambiguous_input(
                    f"quotes join lines {first + start + 1} to {first + end} of {self._lines.path} "
                    f"into one row, but they look like separate rows. {NO_QUOTES_HINT}. If the "
                    "lines are one row, pass quotes=True or --quotes"
                )

    def _quote_error(self, text: str) -> csv.Error | None:
        """Return the error for a row's malformed quotes, which csv would silently drop, or None."""
        delimiter = re.escape(self._separator[0])
        for variant in (text, re.sub(rf'" +(?={delimiter}|\r?$)', '"', text)):
            with unlimited_field_size(), suppress(csv.Error):
                list(self._reader([variant], strict=True))
                return None
        return _ESCAPED_QUOTE if '\\"' in text else _TEXT_AFTER_QUOTE

    def _convert_rows_in_bulk(self, rows: list[Any]) -> list[Any] | None:
        """Convert all rows in bulk. Return None if any is empty, malformed or a repeated header."""
        try:
            width = len(self._columns) or max(map(len, rows), default=0)
            if (
                self._names in rows
                or (self._header and self._header in rows)
                or [""] * width in rows
                or not (self._named or set(map(len, rows)) <= {width})
            ):
                return None
            finished = self._finish(rows)
            self._has_rows = self._has_rows or bool(rows)
            return finished
        except (TypeError, ValueError):
            # Some rows are parse errors, or have the wrong number of columns.
            return None

    def _finish(self, rows: list[list[str]]) -> list[Any]:
        """Convert rows to dicts if the columns have names.

        The conversion raises ValueError if a row has the wrong number of cells.
        """
        return self._to_dicts(rows) if self._named else rows

    def _finish_row(self, row: Any, number: int, text: str) -> Any:
        """Validate and convert one row. Return None if the row should be skipped."""
        if isinstance(row, csv.Error):
            return bad_record(self._lines, number, text, f"is not a valid CSV row ({row})")
        width = len(self._columns)
        # pandas writes "" for a missing value in a single-column table.
        is_empty_cell = width == len(row) == 1 and text.startswith('""')
        is_empty = not any(row)
        if (is_empty and not (is_empty_cell or (len(row) > 1 and self._keeps_empty_rows))) or (
            len(row) == 1 < width and not row[0].strip(_DOS_EOF).strip()
        ):
            return None
        rows = self._lines.format.rows
        if row in (self._names, self._header):
            if rows.header_could_be_data and not self._lines.is_sample:
                where = f"line {number + 1} of {self._lines.path!r}"
                raise repeated_header_error(row, where, "Csv")
            return None
        can_pad = is_empty or (self._pads and (len(row) > 1 or rows.confirmed is not None))
        if width and (any(row[width:]) or (len(row) < width and not can_pad)):
            reason = (
                f"has a different number of columns than the {width} expected "
                f"({shortened(', '.join(self._columns))}). {self._column_count_hint(row, number)}"
            )
            if len(row) < width:
                reason += ". To fill short rows with empty cells, pass pad_rows=True or --pad-rows"
            return bad_record(self._lines, number, text, reason)
        self._has_rows = True
        return self._finish([(row + [""] * width)[: width or None]])[0]

    def _column_count_hint(self, row: list[str], number: int) -> str:
        """Return a hint for the error about a row with the wrong number of columns."""
        if contains_embedded_rows(row, self._separator, len(self._columns)):
            return f"Quotes join it with the next lines. {NO_QUOTES_HINT}"
        is_short = len(row) < len(self._columns)
        has_given_names = self._lines.format.rows.has_given_names
        if (
            self._has_rows
            or number > HEADER_LINES_MAX
            or (is_short and len(row) > 1 and not has_given_names)
        ):
            cause = f"A column that contains {self._separator!r} needs quotes"
            if is_short:
                cause = "The file may be truncated, or a cell has a line break without quotes"
            hint = "It may be a comment" if len(row) == 1 else cause
            if not self._lines.keep_bad:
                hint += (
                    ": correct the file, or skip such lines with "
                    'Options(on_bad_record="skip:10") or --on-bad-record skip:10'
                )
            if is_short or number > HEADER_LINES_MAX:
                return hint
            return f"{hint}. If the table begins here, pass Csv(…, skip_lines={number})"
        if has_given_names:
            return (
                f"It has {len(row)}. header= and --header name the columns of the input, not of "
                "the results: omit the option if the file has a header row, or else name all "
                f"columns. If {self._separator!r} is not the separator, pass the right one"
            )
        if len(row) == len(self._columns) + 1:
            names = shortened(repr(["row", *self._columns]), 100)
            arguments = f"header={names}, skip_lines={number}"
            first = f"If its first column has no name, pass Csv(…, {arguments}). "
        else:
            first = ""
        return (
            f"{first}If this line names the columns, below a title, pass Csv(…, "
            f"skip_lines={number}) or --skip-lines {number}. If {self._separator!r} is not the "
            "separator, pass the right one"
        )


@lru_cache(maxsize=16)
def _dict_builder(
    columns: tuple[str, ...], skipped: frozenset[str] = frozenset()
) -> Callable[[list[list[str]]], list[dict[str, str]]]:
    """Return a function that converts rows from lists to dicts.

    Generated code is the fastest option in pure Python, but is slow to compile if there are very
    many columns. The generated source contains no text from the file.
    """
    kept = [name not in skipped for name in columns]
    if not 0 < len(columns) <= COLUMNS_IN_CODE_MAX:
        if skipped:
            return lambda rows: [dict(compress(zip(columns, r, strict=True), kept)) for r in rows]
        return lambda rows: [dict(zip(columns, row, strict=True)) for row in rows]
    names = [f"name_{at}" for at in range(len(columns))]
    cells = [f"cell_{at}" for at in range(len(columns))]
    items = ", ".join(
        f"{name}: {cell}" for name, cell in compress(zip(names, cells, strict=True), kept)
    )
    source = f"lambda rows: [{{{items}}} for ({', '.join(cells)},) in rows]"
    make: Any = eval(f"lambda {', '.join(names)}: {source}", {})
    return make(*columns)  # type: ignore[no-any-return]
