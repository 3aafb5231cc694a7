"""Reads rows of CSV with Python's ``csv`` module, numbered by the lines in which they begin.

A row can continue over several lines if a quoted field contains line ends. So text is cut only at
line ends where no such field is open (``csv_quotes.py``), and the rows of the parts are those of
the whole file.

This module is imported only if there is CSV to read.
"""

from __future__ import annotations

import csv
import re
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from itertools import chain, count, islice, pairwise, repeat
from operator import add
from typing import Any

import msgspec

from map_reduce.counters import STRAY_QUOTES, counter
from map_reduce.errors import InputEncodingError, InputUnreadableError, shortened
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers.csv_quotes import (
    QuotedFields,
    has_separators,
    swallows_rows,
    with_doubled_quotes,
)
from map_reduce.readers.csv_separator import (
    QUOTED_TO_END,
    SEPARATORS,
    csv_reader,
    detect_separator,
    with_space,
)
from map_reduce.readers.lines import (
    LOOK_BYTES,
    FoundRecords,
    LineEnds,
    Lines,
    PieceAt,
    RecordKind,
    Undecodable,
    bad_record,
    decode_leniently,
    is_safe,
    line_ends,
    quotes,
    readable,
)

ROW_LINES_MAX = 1 << 20
ROW_BYTES_MAX = 64 << 20
HEADER_LINES_MAX = 100
LINES_BELOW_TITLE = 20
SAMPLE_LINES = 200
COLUMNS_IN_CODE_MAX = 200
FIELD_LETTERS_MAX = 1 << 30
LINES_AT_ONCE = 1 << 9

_SPACED = [f"{sign} " for sign in SEPARATORS]
_UNUSUAL_SEPARATORS = "^:~¦§\x01\x1f"
_EMPTY = f" \r\n{SEPARATORS}"
"""The characters of an empty row. Spreadsheets write rows that contain only separators."""

_MARK = "\ufeff"
"""A byte-order mark, which some programs write twice."""

_END_OF_DOS = "\x1a"
"""What Windows' copy command writes at the end of joined files."""

_QUOTED = re.compile(r'"[^"]*"')
_OTHERS = {
    '{"': ("JSON", "Pass JsonLines(…)"),
    "[{": ("JSON", "Pass JsonArray(…)"),
    "<!doctype": ("a web page", "It may be the error or login page of a download"),
    "<html": ("a web page", "It may be the error or login page of a download"),
    "<table": ("a web page", "Save it as CSV, for example from a spreadsheet"),
    "<?xml": ("XML", "It may be the error message of a download"),
}
_OTHER = re.compile("|".join(map(re.escape, _OTHERS)), re.IGNORECASE)
"""The beginnings of files that are sometimes taken for CSV. With one line, they would seem to be a
table without rows."""

_ESCAPED = csv.Error("quotes follow a backslash; pass Csv(…, escape='\\\\') or --escape '\\'")
_CONTINUED = csv.Error(
    "text follows a quoted field; if quotes are text in this file, pass Csv(…, quotes=False) or "
    "--no-quotes"
)

_IF_TEXT = "If quotes are text in this file, pass Csv(…, quotes=False) or --no-quotes"

_END = "\x1eend"
"""Added after the last line, so that csv shows whether a row has ended there."""


class CsvRows(RecordKind):
    """CSV rows. If fields can be quoted, rows end at the line ends outside of such fields."""

    follows_lines = False

    def __init__(self, rows: Rows) -> None:
        super().__init__(rows)
        self.is_cut = not rows.escape  # escaped quotes are converted from the beginning on

    def begin(
        self, first: bytes, format: TextFormat, start: int, path: str
    ) -> tuple[TextFormat, int, int]:
        return after_header(first, format, start, path)

    def unwrapped(
        self, lines: Lines, pieces: Iterable[PieceAt]
    ) -> tuple[TextFormat, Iterable[PieceAt]]:
        if not (self.rows.escape and self.rows.quoted):
            return lines.format, pieces
        rows = msgspec.structs.replace(self.rows, escape="")
        doubled = with_doubled_quotes(lines.whole(pieces), lines.format, [rows.separator or ","])
        return msgspec.structs.replace(lines.format, rows=rows), doubled

    def whole(self, lines: Lines, pieces: Iterable[PieceAt]) -> Iterator[PieceAt]:
        return whole_rows(lines, pieces) if self.rows.quoted else super().whole(lines, pieces)

    def read(
        self, lines: Lines, pieces: Iterable[PieceAt], first_line: int
    ) -> Iterator[FoundRecords]:
        return CsvReader(lines).read(super().read(lines, pieces, first_line))

    def sign(self, format: TextFormat) -> LineEnds | None:
        return quotes(format) if self.rows.quoted else None

    def skip(
        self, lines: Iterator[bytes], format: TextFormat, before: Iterable[bytes]
    ) -> tuple[int, int]:
        """Skip to the end of the row if the cut is inside one of its quoted fields."""
        fields = QuotedFields(format)
        is_open, size_bytes, skipped = fields.is_open_after(before), 0, 0
        while is_open and (line := next(lines, None)):
            is_open = fields.is_open_after([line], was_open=True)
            size_bytes += len(line)
            skipped += 1
            if size_bytes > ROW_BYTES_MAX or skipped > ROW_LINES_MAX:
                return sys.maxsize, skipped  # do not cut the rest: reading this row will fail
        return size_bytes, skipped


def after_header(
    first: bytes, format: TextFormat, start: int, path: str
) -> tuple[TextFormat, int, int]:
    """The format with the columns from the first CSV row, and the byte and line after that row.

    Raises:
        InputEncodingError, InputUnreadableError: see :func:`map_reduce.readers.kinds.begin`.
    """
    rows = format.rows
    ends = line_ends(format)
    if ends.carries or (rows.escape and not _has_bytes(rows.escape, format)):
        raise InputEncodingError(
            f"CSV{' with escape=' if rows.escape else ''} in {format.encoding} cannot be read; "
            f"save {path!r} in UTF-8, for example with iconv"
        )
    format = _with_row_end(first[start:], format)
    ends = line_ends(format)
    taken: list[int] = []

    def pieces_from(position: int) -> Iterable[PieceAt]:
        pieces = ((line, len(line)) for line in ends.lines(first[position:]))
        if not (rows.escape and rows.quoted):
            return pieces
        return with_doubled_quotes(pieces, format, [rows.separator] if rows.separator else _SPACED)

    def texts() -> Iterator[str]:
        lines = Lines(path, format, start)
        for line, size_bytes in pieces_from(start):
            taken.append(size_bytes)
            yield from (f"{text}\n" for text in lines.decoded(line))

    left = texts()
    line = next(islice(left, rows.skip, None), "")
    separator = rows.separator
    if line.startswith("sep=") and len(line.strip("\r\n")) == len("sep=;"):  # as written by Excel
        separator, line = separator or line[4], next(left, "")
    while line and not line.strip(_EMPTY):
        line = next(left, "")
    if not line and len(first) >= LOOK_BYTES:
        raise InputUnreadableError(
            f"{path!r} begins with {len(taken)} lines without a row; remove these lines"
        )
    if not line:
        return format, start + sum(taken), len(taken)
    number = len(taken) - 1
    if found := _OTHER.match(line):
        what, advice = _OTHERS[found[0].lower()]
        raise InputUnreadableError(
            f"{path!r} is not CSV but {what}: {shortened(line.strip())!r}. {advice}"
        )
    where = f"line {number} of {path!r}"
    sample = [
        decode_leniently(data, format).rstrip("\r\n").lstrip(_MARK) + "\n"
        for data, _ in islice(pieces_from(start + sum(taken[:-1])), SAMPLE_LINES)
    ]
    if not separator:
        with _long_fields():
            separator = detect_separator(sample, rows, path, number)
    header = rows.header or rows.columns
    if rows.named and not header:
        separator = with_space(separator, line)
        header = _read_header(chain((line.lstrip(_MARK),), left), separator, rows.quoted, where)
        columns = _column_names(header, where)
        if start + sum(taken) >= LOOK_BYTES and not first.endswith(ends.mark):
            raise InputUnreadableError(
                f"the names of the columns in {where} do not end within the first "
                f"{LOOK_BYTES >> 10} KiB of the file; pass Csv(…, header=False)"
            )
    else:
        columns = _numbered_repeats(rows.columns)
        taken.pop()  # the first row, which was only inspected
    size_bytes, lines = sum(taken), len(taken)
    if len(columns) == 1 and rows.named and not (rows.columns or rows.separator):
        below = zip(count(lines), sample[lines - number :])
        _check_no_title(columns[0], below, separator, f"{where} (counted from 0)")
    settled = msgspec.structs.replace(
        rows,
        separator=separator,
        columns=columns,
        skip=0,
        header=() if header == columns else header,
    )
    return msgspec.structs.replace(format, rows=settled), start + size_bytes, lines


def _has_bytes(sign: str, format: TextFormat) -> bool:
    """Whether this ASCII character can be found in the text's bytes."""
    return len(line_ends(format).mark) == 1 and is_safe(
        msgspec.structs.replace(format, line_end=sign)
    )


def _with_row_end(text: bytes, format: TextFormat) -> TextFormat:
    """Detect rows that end with ``\\r``, although lines within a cell end with ``\\n``: so Excel
    saves "CSV (Macintosh)"."""
    line = text[: line_ends(format).first(text)].decode(format.encoding, "replace")
    if format.line_end != "\n" or "\r" not in line[:-2] or not format.rows.quoted:
        return format
    unquoted = QUOTED_TO_END.sub("", text.decode(format.encoding, "replace"))
    if "\n" in unquoted or "\r" not in unquoted:
        return format
    return msgspec.structs.replace(format, line_end="\r")


def _check_no_title(
    name: str, below: Iterator[tuple[int, str]], separator: str, where: str
) -> None:
    """Check that a row with one cell is no title: the rows ``below`` have one, too, and no unusual
    sign separates columns in all of them.

    Raises:
        InputUnreadableError: it is a title, or there is such a sign.
    """
    lines = [
        (number, _QUOTED.sub("", line))
        for number, line in islice(below, LINES_BELOW_TITLE)
        if line.strip(_EMPTY)
    ]
    for sign in SEPARATORS:
        rows = [(number, line.count(sign)) for number, line in lines]
        while rows and not rows[0][1]:  # more lines of the title
            del rows[0]
        alike = [signs for _, signs in rows if signs == rows[0][1]]
        if len(alike) > 1 and len(alike) >= len(rows) - 1:  # the last can be a remark
            number, signs = rows[0]
            raise InputUnreadableError(
                f"{where} names one column, {shortened(name)!r}, but the rows below have "
                f"{signs + 1}, separated by {sign!r}. If this line is a title, and line {number} "
                f"names the columns, pass Csv(…, skip_lines={number}) or --skip-lines {number}; if "
                f"there is only one column, pass separator={separator!r}"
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
    """Return the cells of the first row, and take no more lines than it has."""
    reader = csv_reader(chain(lines, (_END,)), separator, quoted=quoted)
    try:
        cells: list[str] = next(reader)
    except csv.Error as error:
        raise InputUnreadableError(f"{where} is not a valid row of CSV: {error}") from error
    if reader.line_num > HEADER_LINES_MAX or cells[-1].endswith(_END):
        raise InputUnreadableError(f"{where} has a quoted field without an end. {_IF_TEXT}")
    if swallows_rows(cells, separator, 0):
        raise InputUnreadableError(
            f"{where} has a quoted name that seems to contain rows. {_IF_TEXT}; if it is a name, "
            "pass skip_lines= and header=[…]"
        )
    return tuple(cells)


def _column_names(header: Sequence[str], where: str) -> tuple[str, ...]:
    """Return the names without spaces around them, unless only these tell two names apart."""
    written = list(header)
    while written and not written[-1]:
        written.pop()
    uses = Counter(name.strip() for name in written)
    names = [name.strip() if uses[name.strip()] == 1 else name for name in written]
    twice = [name for name, count in Counter(names).items() if count > 1]
    if not names or twice:
        what = f"names {len(names)} columns, several of them {twice[0]!r}" if names else "is empty"
        raise InputUnreadableError(
            f"{where}, which should name the columns, {what}; to name them yourself, pass "
            "Csv(…, skip_lines=1, header=[…]); if this line is a title above the names, pass "
            "skip_lines=1"
        )
    return tuple(names)


def _numbered_repeats(names: Sequence[str]) -> tuple[str, ...]:
    """Make the user's names unique: of equal ones, all but the last get a number, as in ``x.1``."""
    uses_left, used = Counter(names), set(names)
    unique = []
    for name in names:
        uses_left[name] -= 1
        numbered = (f"{name}.{number}" for number in count(1))
        unique.append(next(one for one in numbered if one not in used) if uses_left[name] else name)
        used.add(unique[-1])
    return tuple(unique)


def whole_rows(lines: Lines, pieces: Iterable[PieceAt]) -> Iterator[PieceAt]:
    """Yield the same bytes, cut at ends of rows.

    Raises:
        InputUnreadableError: a row is too long.
    """
    fields = QuotedFields(lines.format)
    held: list[bytes] = []
    held_bytes = cut = before = 0
    is_open = False
    for data, bytes_in in lines.whole(pieces):
        # More text follows, so it has to be cut. The end of a text always ends a row.
        if cut:
            last = held.pop()
            yield b"".join((*held, memoryview(last)[:cut])), before
            held, held_bytes = [last[cut:]], len(last) - cut
        if held_bytes > ROW_BYTES_MAX:
            raise InputUnreadableError(
                f"{lines.path!r} has a quoted field without an end in {ROW_BYTES_MAX >> 20} MiB"
            )
        held.append(data)
        held_bytes += len(data)
        cut, is_open = fields.last_row_end(data, is_open)
        before = bytes_in
    if held:
        yield b"".join(held), before


# ---------------------------------------------------------------------- reading


class CsvReader:
    """Reads rows as dicts by column names, or as lists."""

    def __init__(self, lines: Lines) -> None:
        rows = lines.format.rows
        self._lines = lines
        self._separator = rows.separator or ","
        self._columns = rows.columns
        self._named = rows.named
        self._reader = partial(csv_reader, separator=self._separator, quoted=rows.quoted)
        self._names = [*rows.columns] if rows.named and len(rows.columns) > 1 else None
        self._header = [*rows.header] if self._names and rows.header else None
        self._has_warned = False
        self._has_rows = False
        self._dicts = _maker_of_dicts(rows.columns)

    def read(self, numbered: Iterator[FoundRecords]) -> Iterator[FoundRecords]:
        held: list[Any] = []  # lines whose first row may be incomplete
        first = tried = letters = bytes_in = 0
        can_end = is_endless = False
        for numbers, lines, bytes_in in _few_at_a_time(_without_marks(numbered)):
            if not held:
                first = numbers[0]
            held += lines
            if tried:  # a quoted field goes on, up to the next quote
                letters += sum(map(len, lines))
                can_end = can_end or any(type(line) is not str or '"' in line for line in lines)
                is_endless = len(held) > ROW_LINES_MAX or letters > ROW_BYTES_MAX
                if not can_end and is_endless:
                    break
                if not (can_end and (len(held) >= 2 * tried or is_endless)):
                    continue  # so that a long row is not parsed again for each line
            keys, values, used = self._parsed(held, first)
            if values:
                yield keys, values, bytes_in
            held, first = held[used:], first + used
            tried, letters, can_end = len(held), sum(map(len, held)), False
            is_endless = tried > ROW_LINES_MAX or letters > ROW_BYTES_MAX
            if is_endless:
                break
        if held and can_end:
            keys, values, used = self._parsed(held, first)
            if values:
                yield keys, values, bytes_in
            held, first = held[used:], first + used
        if held:
            bound = f" in {ROW_BYTES_MAX >> 20} MiB or {ROW_LINES_MAX} lines" if is_endless else ""
            raise InputUnreadableError(
                f"line {first} of {self._lines.path} (counted from 0) has a quoted field without "
                f"an end{bound}: {shortened(str(held[0]))!r}. {_IF_TEXT}; "
                'if they are written as \\", pass '
                "escape='\\\\' or --escape '\\'"
            )

    def _parsed(self, lines: list[Any], first: int) -> tuple[Sequence[int], list[Any], int]:
        """Parse the rows that end in these lines. Also returns how many lines they take."""
        bad = {}
        if self._lines.keep_bad:
            bad = {at: line for at, line in enumerate(lines) if type(line) is Undecodable}
        encoding = self._lines.format.encoding
        texts = [readable(line, encoding).lstrip(_MARK) for line in lines] if bad else lines
        rows, ends = self._rows(texts, first)
        rows.pop()  # it contains the end mark
        used = ends[-2] if len(ends) > 1 else 0
        numbers: Sequence[int] = range(first, first + used)
        if len(rows) < used:
            numbers = [first, *(first + end for end in ends[:-2])]
        if not bad and (plain := self._plain(rows)) is not None:
            return numbers, plain, used
        keys: list[int] = []
        values: list[Any] = []
        for number, end, row in zip(numbers, ends, rows, strict=False):
            start = number - first
            damaged = [bad[at] for at in range(start, end) if at in bad] if bad else []
            value = damaged[0] if damaged else self._value(row, number, texts[start])
            if value is not None:
                keys.append(number)
                values.append(value)
        return keys, values, used

    def _rows(self, texts: list[str], first: int) -> tuple[list[Any], Sequence[int]]:
        """All rows or errors in their place, and for each the number of lines to its end."""
        has_faults = False
        with _long_fields():
            reader = self._reader(chain(texts, (_END,)), strict=True)
            try:
                found = list(reader)
                if len(found) == reader.line_num:  # each row is one line
                    return found, range(1, len(found) + 1)
            except csv.Error as error:
                has_faults = "end of data" not in str(error)  # the last row continues
        ended = map(add, texts, repeat("\n"))
        reader = self._reader(chain(ended, (_END,)))
        rows: list[Any] = []
        ends: list[int] = []
        with _long_fields():
            try:
                for row in reader:
                    rows.append(row)
                    ends.append(reader.line_num)
            except csv.Error:
                rows, ends = self._row_by_row(texts)
        if has_faults:
            for at, (start, end) in enumerate(pairwise([0, *ends[:-1]])):
                if type(rows[at]) is list:
                    rows[at] = self._fault("\n".join(texts[start:end])) or rows[at]
        self._check_quotes(rows[:-1], ends, first)
        return rows, ends

    def _row_by_row(self, texts: list[str]) -> tuple[list[Any], list[int]]:
        """Parse each row on its own. After an error the csv module forgets an open quoted field,
        and would disagree with the cuts about where the next row begins."""
        fields = QuotedFields(self._lines.format)
        rows: list[Any] = []
        ends = [0]
        is_open = False
        for end, text in enumerate(texts, 1):
            is_open = self._lines.format.rows.quoted and fields.is_open_after_text([text], is_open)
            if not is_open:
                try:
                    rows.append(next(self._reader(["\n".join(texts[ends[-1] : end])])))
                except csv.Error as error:
                    rows.append(error)
                ends.append(end)
        return [*rows, [_END]], [*ends[1:], len(texts) + 1]

    def _check_quotes(self, rows: list[Any], ends: Sequence[int], first: int) -> None:
        """Warn of the first row that seems to contain other rows between stray quotes."""
        if self._has_warned or self._lines.is_sample:
            return
        separator, columns = self._separator, len(self._columns)
        if columns != 1 and set(map(type, rows)) == {list}:  # check all rows at once, for speed
            cells = [cell for row in rows for cell in row if "\n" in cell]
            if not has_separators("\0".join(cells), separator):
                return
        for row, start, end in zip(rows, chain((0,), ends), ends, strict=False):
            if end - start > 1 and (
                row is _CONTINUED or (type(row) is list and swallows_rows(row, separator, columns))
            ):
                self._has_warned = True
                _warn_of_stray_quotes(self._lines.path, first + start, first + end - 1)
                return

    def _fault(self, text: str) -> csv.Error | None:
        """What is wrong with the quotes in a row, which the csv module would remove."""
        sign = re.escape(self._separator[0])
        for tried in (text, re.sub(rf'" +(?={sign}|$)', '"', text)):
            with _long_fields(), suppress(csv.Error):
                list(self._reader([tried], strict=True))
                return None
        return _ESCAPED if '\\"' in text else _CONTINUED

    def _plain(self, rows: list[Any]) -> list[Any] | None:
        """Finish all rows, if each has all columns and none is empty."""
        try:
            width = len(self._columns) or max(map(len, rows), default=0)
            if (
                self._names in rows
                or (self._header and self._header in rows)
                or [""] * width in rows
                or not (self._named or set(map(len, rows)) <= {width})
            ):
                return None
            finished = self._finished(rows)
            self._has_rows = self._has_rows or bool(rows)
            return finished
        except (TypeError, ValueError):  # there are errors, or rows with another number of columns
            return None

    def _finished(self, rows: list[list[str]]) -> list[Any]:
        """Make dicts if columns are named. Raises ValueError for a wrong number of columns."""
        return self._dicts(rows) if self._named else rows

    def _value(self, row: Any, number: int, text: str) -> Any:
        """Finish one row. Returns None for an empty one, which can have separators."""
        if isinstance(row, csv.Error):
            return bad_record(self._lines, number, text, f"is not a valid row of CSV ({row})")
        width = len(self._columns)
        if (
            not any(row)
            or row in (self._names, self._header)
            or (len(row) == 1 < width and not row[0].strip(_END_OF_DOS).strip())
        ):
            return None
        if width and (any(row[width:]) or len(row) == 1 < width):
            why = (
                f"has a different number of columns than the {width} that have names "
                f"({shortened(', '.join(self._columns))}). {self._advice(row, number)}"
            )
            return bad_record(self._lines, number, text, why)
        self._has_rows = True
        return self._finished([(row + [""] * width)[: width or None]])[0]

    def _advice(self, row: list[str], number: int) -> str:
        """What to do about a row with a wrong number of columns."""
        if swallows_rows(row, self._separator, len(self._columns)):
            return f"Quotes join it with the next lines. {_IF_TEXT}"
        if self._has_rows or number > HEADER_LINES_MAX:
            cause = f"A column that contains {self._separator!r} needs quotes"
            return (
                f"{'It may be a remark' if len(row) == 1 else cause}: correct the file, or leave "
                'such lines out with Options(on_bad_record="skip:10") or --on-bad-record skip:10'
            )
        if len(row) == len(self._columns) + 1:
            names = shortened(repr(["row", *self._columns]), 100)
            how = f"header={names}, skip_lines={number}"
            first = f"If its first column has no name, pass Csv(…, {how}). "
        else:
            first = ""
        return (
            f"{first}If this line names the columns, below a title, pass Csv(…, "
            f"skip_lines={number}) or --skip-lines {number}. If {self._separator!r} is not the "
            "separator, pass the right one"
        )


def _warn_of_stray_quotes(path: str, first_line: int, last_line: int) -> None:
    """Warn in this process. In a job, the counter makes the client warn, too.

    Raises:
        InputUnreadableError: the user's filter turns warnings into errors.
    """
    counter(STRAY_QUOTES).add()
    try:
        warnings.warn(
            f"quotes make one row of lines {first_line} to {last_line} of {path} (counted from 0), "
            f"which look like rows of their own. {_IF_TEXT}",
            stacklevel=1,
        )
    except UserWarning as warning:
        raise InputUnreadableError(str(warning)) from None


@lru_cache(maxsize=16)
def _maker_of_dicts(columns: tuple[str, ...]) -> Callable[[list[list[str]]], list[dict[str, str]]]:
    """A function that turns rows into dicts. Generated code is fastest in Python, but slow to
    compile for very many columns. It contains no text from the file."""
    if not 0 < len(columns) <= COLUMNS_IN_CODE_MAX:
        return lambda rows: [dict(zip(columns, row, strict=True)) for row in rows]
    names = [f"name_{at}" for at in range(len(columns))]
    cells = [f"cell_{at}" for at in range(len(columns))]
    items = ", ".join(f"{name}: {cell}" for name, cell in zip(names, cells, strict=True))
    made = f"lambda rows: [{{{items}}} for ({', '.join(cells)},) in rows]"
    make: Any = eval(f"lambda {', '.join(names)}: {made}", {})
    return make(*columns)  # type: ignore[no-any-return]


def _without_marks(numbered: Iterable[FoundRecords]) -> Iterator[FoundRecords]:
    """Remove byte-order marks from the beginnings of lines: joined files have some."""
    for numbers, lines, bytes_in in numbered:
        try:
            is_marked = _MARK in "".join(lines)
        except TypeError:  # some are Undecodable
            is_marked = True
        if is_marked:
            lines = [line.lstrip(_MARK) if type(line) is str else line for line in lines]
        yield numbers, lines, bytes_in


def _few_at_a_time(numbered: Iterable[FoundRecords]) -> Iterator[FoundRecords]:
    """Yield the same lines in small groups, so that their rows stay in a processor's cache until
    they are mapped: a row needs many times the memory of its line."""
    before = 0
    for numbers, lines, bytes_in in numbered:
        for start in range(0, len(lines), LINES_AT_ONCE):
            end = min(start + LINES_AT_ONCE, len(lines))
            read = before + (bytes_in - before) * end // len(lines)
            yield numbers[start:end], lines[start:end], read
        before = bytes_in


@contextmanager
def _long_fields() -> Iterator[None]:
    """Allow fields of any length. The user's own setting is restored for user code."""
    before = csv.field_size_limit(FIELD_LETTERS_MAX)
    try:
        yield
    finally:
        csv.field_size_limit(before)
