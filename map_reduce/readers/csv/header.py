"""Reads the column names from the header of a CSV file."""

from __future__ import annotations

import csv
import re
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, count, islice

import msgspec

from map_reduce.errors import InputEncodingError, InputUnreadableError, ambiguous_input, shortened
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.csv.dialect import (
    BYTE_ORDER_MARK,
    END_SENTINEL,
    NO_QUOTES_HINT,
    csv_reader,
    unlimited_field_size,
)
from map_reduce.readers.csv.long_comments import check_no_long_comments
from map_reduce.readers.csv.quotes import contains_embedded_rows, normalize_escaped_quotes
from map_reduce.readers.csv.separator import (
    QUOTED_TO_END,
    SEPARATORS,
    add_trailing_space,
    detect_separator,
)
from map_reduce.readers.csv.title import Title, can_start_table, find_title
from map_reduce.readers.first_rows import (
    ROWS_COMPARED,
    TableStart,
    check_first_rows,
    header_could_be_data,
    names_may_recur,
)
from map_reduce.readers.text.encoding import DETECTION_BYTES
from map_reduce.readers.text.line_endings import has_unambiguous_line_end, line_ends
from map_reduce.readers.text.lines import ChunkWithProgress, Lines, decode_leniently
from map_reduce.readers.unique_names import deduplicate_explicit_header, name_columns

HEADER_LINES_MAX = 100


LINES_BELOW_TITLE = 20


SAMPLE_LINES = 200


_SPACED_SEPARATORS = [f"{sign} " for sign in SEPARATORS]


_UNUSUAL_SEPARATORS = "^:~¦§\x01\x1f"


_EMPTY_ROW = f" \r\n{SEPARATORS}"
"""Characters that can occur in an empty row. Spreadsheets write rows of only separators."""


_QUOTED = re.compile(r'"[^"]*"')


_OTHER_FORMATS = {
    '{"': ("JSON", "Pass JsonLines(…)"),
    "[{": ("JSON", "Pass JsonArray(…)"),
    "<!doctype": ("a web page", "It may be the error or login page of a download"),
    "<html": ("a web page", "It may be the error or login page of a download"),
    "<table": ("a web page", "Save it as CSV, for example from a spreadsheet"),
    "<?xml": ("XML", "It may be the error message of a download"),
}


_OTHER_FORMAT = re.compile("|".join(map(re.escape, _OTHER_FORMATS)), re.IGNORECASE)
"""Matches the start of files that are sometimes mistaken for CSV.

If such a file had only one line, it would otherwise look like a table without rows.
"""


def detect_header(
    first: bytes, format: TextFormat, start: int, path: str
) -> tuple[TextFormat, int, int]:
    """Return the format with the header's columns, and the byte offset and line after the header.

    Raises:
        InputEncodingError: CSV cannot be read in this encoding.
        InputUnreadableError: the separator or the column names cannot be determined.
    """
    rows = format.rows
    ends = line_ends(format)
    if ends.is_stateful or (rows.escape and not _is_byte_search_safe(rows.escape, format)):
        raise InputEncodingError(
            f"CSV{' with escape=' if rows.escape else ''} in {format.encoding} cannot be read; "
            f"save {path!r} in UTF-8, for example with iconv"
        )
    format = _detect_row_terminator(first[start:], format)
    ends = line_ends(format)
    line_sizes: list[int] = []

    def chunks_from(position: int) -> Iterable[ChunkWithProgress]:
        chunks = ((line, len(line)) for line in ends.lines(first[position:]))
        if not (rows.escape and rows.quoted):
            return chunks
        return normalize_escaped_quotes(
            chunks, format, [rows.separator] if rows.separator else _SPACED_SEPARATORS
        )

    def texts() -> Iterator[str]:
        lines = Lines(path, format, start)
        for line, size_bytes in chunks_from(start):
            line_sizes.append(size_bytes)
            yield from (f"{text}\n" for text in lines.decoded(line))

    def lines_ahead() -> Iterator[str]:
        """Yield the lines from the most recently read line onward, without consuming them."""
        for data, _ in chunks_from(start + sum(line_sizes[:-1])):
            yield decode_leniently(data, format).rstrip("\r\n").lstrip(BYTE_ORDER_MARK) + "\n"

    def sample_lines() -> list[str]:
        return [*islice(lines_ahead(), SAMPLE_LINES)]

    remaining = texts()
    skipped = [*deque(islice(remaining, rows.skip), maxlen=1)]
    line = next(remaining, "")
    separator = rows.separator
    # Excel can declare the separator in a line such as "sep=;".
    if line.startswith("sep=") and len(line.strip("\r\n")) == len("sep=;"):
        separator = separator or line[4]
        line = next(remaining, "")
    while line and not line.strip(_EMPTY_ROW):
        line = next(remaining, "")
    if not line and len(first) >= DETECTION_BYTES:
        raise InputUnreadableError(
            f"{path!r} begins with {len(line_sizes)} lines without a row; remove these lines"
        )
    if not line:
        return format, start + sum(line_sizes), len(line_sizes)
    if match := _OTHER_FORMAT.match(line):
        description, hint = _OTHER_FORMATS[match[0].lower()]
        raise InputUnreadableError(
            f"{path!r} is not CSV but {description}: {shortened(line.strip())!r}. {hint}"
        )
    sample = sample_lines()
    title_lines = 0
    if rows.guesses_title:
        with unlimited_field_size():
            title = find_title(sample, separator, rows.quoted)
            if rows.named and not rows.columns:
                check_no_long_comments(
                    lines_ahead(),
                    sample[title.lines],
                    msgspec.structs.replace(rows, separator=separator),
                    path,
                    len(line_sizes) - 1,
                    is_truncated=len(first) >= DETECTION_BYTES,
                )
            _check_title(title, sample, rows, separator, path, len(line_sizes) - 1)
        if title.lines:
            line = next(islice(remaining, title.lines - 1, None))
            sample = sample_lines()
            title_lines = len(line_sizes) - 1
    number = len(line_sizes) - 1
    where = f"line {number + 1} of {path!r}"
    if not separator:
        with unlimited_field_size():
            separator = detect_separator(sample, rows, path, number)
    header = rows.header or rows.columns
    if rows.named and not header:
        separator = add_trailing_space(separator, line)
        header = _read_header(
            chain((line.lstrip(BYTE_ORDER_MARK),), remaining), separator, rows.quoted, where
        )
        rows_below = csv_reader(sample[len(line_sizes) - number :], separator, quoted=rows.quoted)
        columns = _column_names(header, rows_below, where)
        if start + sum(line_sizes) >= DETECTION_BYTES and not first.endswith(ends.mark):
            raise InputUnreadableError(
                f"the column names in {where} do not end within the first {DETECTION_BYTES >> 10} "
                "KiB of the file; pass Csv(…, header=False)"
            )
    else:
        columns = deduplicate_explicit_header(rows.columns)
        # The first row was only inspected. It is data, so it must not be skipped.
        line_sizes.pop()
    size_bytes = sum(line_sizes)
    lines = len(line_sizes)
    if len(columns) == 1 and rows.named and not (rows.columns or rows.separator):
        below = zip(count(lines), sample[lines - number :])
        _check_no_title(columns[0], below, separator, where)
    could_be_data = rows.header_could_be_data
    # A format that already has the names of a file's header has been checked before it was split.
    if rows.named and rows.confirmed is not None and bool(rows.columns) == rows.has_given_names:
        names = [*header[: len(columns)]]
        data = sample[lines - number :]
        parse = partial(_parse_rows, width=len(names), separator=separator, quoted=rows.quoted)
        first_rows = dict(islice(parse(data, lines), ROWS_COMPARED + 2))
        found = {at: row for at, row in first_rows.items() if row != names}
        table = TableStart(
            names, number, [*found.values()], min(found, default=0), repr(path), rows
        )
        check_first_rows(table, columns)
        # If header= repeats the file's own names, then the user knows that such a row is not data.
        is_known = (
            rows.has_given_names
            and [*first_rows.values()][:1] == [names]
            and names not in dict(parse(skipped, 0)).values()
        )
        could_be_data = (
            not is_known
            and names_may_recur(names, "".join(data))
            and header_could_be_data(names, [row for _, row in parse(data, lines)])
        )
    detected = msgspec.structs.replace(
        rows,
        separator=separator,
        columns=columns,
        skip=0,
        guesses_title=False,
        title_lines=title_lines,
        header=() if header == columns else header,
        header_could_be_data=could_be_data,
    )
    return msgspec.structs.replace(format, rows=detected), start + size_bytes, lines


def _parse_rows(
    lines: Sequence[str], first: int, width: int, separator: str, quoted: bool
) -> Iterator[tuple[int, list[str]]]:
    """Yield the non-empty rows that have ``width`` cells, with line numbers from ``first``."""
    reader = csv_reader(lines, separator, quoted=quoted)
    number = first
    # A malformed row is reported later, when the job reads it.
    with suppress(csv.Error):
        for row in reader:
            if len(row) >= width and any(row) and not any(row[width:]):
                yield number, row[:width]
            number = first + reader.line_num


def _check_title(
    title: Title, sample: Sequence[str], rows: Rows, separator: str, path: str, first: int
) -> None:
    """Check that only one row can be the header. ``sample`` starts at line number ``first``.

    Raises:
        InputUnreadableError: either of two rows could be the header.
    """
    if title.other_lines is None:
        return
    if title.other_lines < title.lines:
        separator = separator or detect_separator(
            sample[title.lines :], rows, path, first + title.lines
        )
        if not can_start_table(sample, title, separator, rows.quoted):
            return
    upper, lower = sorted((title.lines, title.other_lines))
    raise ambiguous_input(
        f"either line {first + upper + 1} ({shortened(sample[upper].strip())!r}) or line "
        f"{first + lower + 1} ({shortened(sample[lower].strip())!r}) of {path!r} could hold the "
        f"column names. Pass Csv(…, skip_lines={first + upper}) or --skip-lines {first + upper} "
        f"for the first, or skip_lines={first + lower} for the second"
    )


def _is_byte_search_safe(sign: str, format: TextFormat) -> bool:
    """Return whether a byte search reliably finds the ASCII character ``sign`` in this encoding."""
    return len(line_ends(format).mark) == 1 and has_unambiguous_line_end(
        msgspec.structs.replace(format, line_end=sign)
    )


def _detect_row_terminator(text: bytes, format: TextFormat) -> TextFormat:
    r"""Switch to ``\r`` line endings if ``\n`` occurs only in quoted cells or at the end.

    Excel writes such files when it saves as "CSV (Macintosh)", and editors add a final ``\n``.
    """
    line = text[: line_ends(format).first(text)].decode(format.encoding, "replace")
    if format.line_end != "\n" or "\r" not in line[:-2]:
        return format
    unquoted = text.decode(format.encoding, "replace")
    if format.rows.quoted:
        unquoted = QUOTED_TO_END.sub("", unquoted)
    if unquoted.endswith("\n"):
        unquoted = unquoted.rstrip("\r\n")
    if "\n" in unquoted or "\r" not in unquoted:
        return format
    return msgspec.structs.replace(format, line_end="\r")


def _check_no_title(
    name: str, below: Iterator[tuple[int, str]], separator: str, where: str
) -> None:
    """Check that a single-cell header really belongs to a single-column table.

    The rows ``below`` must have one cell too, and no uncommon separator may divide all of them.

    Raises:
        InputUnreadableError: the header appears to be a title, or there is such a separator.
    """
    lines = [
        (number, _QUOTED.sub("", line))
        for number, line in islice(below, LINES_BELOW_TITLE)
        if line.strip(_EMPTY_ROW)
    ]
    for sign in SEPARATORS:
        rows = [(number, line.count(sign)) for number, line in lines]
        # Skip any further lines of the title.
        while rows and not rows[0][1]:
            del rows[0]
        alike = [signs for _, signs in rows if signs == rows[0][1]]
        # One line is allowed to differ, because the last line can be a footnote.
        if len(alike) > 1 and len(alike) >= len(rows) - 1:
            number, signs = rows[0]
            raise InputUnreadableError(
                f"{where} names one column, {shortened(name)!r}, but the rows below have "
                f"{signs + 1}, separated by {sign!r}. If this line is a title, and line "
                f"{number + 1} names the columns, pass Csv(…, skip_lines={number}) or --skip-lines "
                f"{number}; if there is only one column, pass separator={separator!r}"
            )
    for sign in _UNUSUAL_SEPARATORS:
        signs = name.count(sign)
        if signs and lines and all(line.count(sign) == signs for _, line in lines):
            raise InputUnreadableError(
                f"{where} names one column, {shortened(name)!r}. If {sign!r} separates columns, "
                f"pass Csv(…, separator={sign!r}) or --separator {sign!r}; if there is only one "
                f"column, pass separator={separator!r}"
            )


def _read_header(lines: Iterable[str], separator: str, quoted: bool, where: str) -> tuple[str, ...]:
    """Return the cells of the first row, consuming only the lines of that row."""
    reader = csv_reader(chain(lines, (END_SENTINEL,)), separator, quoted=quoted)
    try:
        cells: list[str] = next(reader)
    except csv.Error as error:
        raise InputUnreadableError(f"{where} is not a valid CSV row: {error}") from error
    if reader.line_num > HEADER_LINES_MAX or cells[-1].endswith(END_SENTINEL):
        raise InputUnreadableError(
            f"{where} has a quoted field that does not end. {NO_QUOTES_HINT}"
        )
    if contains_embedded_rows(cells, separator, 0):
        raise InputUnreadableError(
            f"{where} has a quoted name that seems to contain rows. {NO_QUOTES_HINT}; "
            "if it is a name, pass skip_lines= and header=[…]"
        )
    return tuple(cells)


def _column_names(header: Sequence[str], below: Iterable[list[str]], where: str) -> tuple[str, ...]:
    """Return the column names for a header row. ``below`` contains the first data rows.

    Distinct names are kept, even an empty one. Surrounding spaces are stripped, unless they are the
    only difference between two names.
    """
    written = list(header)
    while written and not written[-1]:
        written.pop()
    if not written:
        raise InputUnreadableError(
            f"{where}, which should name the columns, is empty; to name them yourself, pass "
            "Csv(…, skip_lines=1, header=[…]); if this line is a title above the names, pass "
            "skip_lines=1"
        )
    width = _count_columns(len(written), len(header), below)
    uses = Counter(name.strip() for name in written)
    names = tuple(name.strip() if uses[name.strip()] == 1 else name for name in written)
    if len(set(names)) == width:
        return names
    return tuple(name_columns(dict(enumerate(header[:width]))).values())


def _count_columns(named: int, cells: int, below: Iterable[list[str]]) -> int:
    """Return the number of columns in a table whose header may end with unnamed cells.

    The header has ``cells`` cells, and its last name is in cell number ``named``.

    Trailing unnamed columns count as far as the data rows fill them. If they make up at least half
    of all columns, the header might be a title. They are then not counted, so that the rows become
    bad records whose error message explains what to do.
    """
    width = named
    # A malformed row is reported later, when the job reads it.
    with unlimited_field_size(), suppress(csv.Error):
        for row in below if cells > named else ():
            if len(row) == cells:
                width = max([width, *(at + 1 for at in range(width, cells) if row[at])])
    return width if width < 2 * named else named
