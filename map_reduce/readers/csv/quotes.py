"""Finds the quoted fields of CSV without parsing its rows.

For Python's ``csv`` module, a run of consecutive quotes has one of three effects:

=============================================  ===================================================
an even number of quotes                       none
an odd number at the beginning of a field      opens a quoted field, or closes the open one
an odd number elsewhere, as in ``32"``         closes the open field; if there is none, it is text
=============================================  ===================================================

After a run of the last kind, no field is open, regardless of the preceding text. The text before a
split boundary is therefore searched backwards, and only up to the nearest such run. In most files,
that run is in the previous line.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from map_reduce.messages.splits import TextFormat
from map_reduce.readers.text.line_endings import line_ends, lines_backwards, quote_finder
from map_reduce.readers.text.lines import ChunkWithProgress, decode_leniently

SHORT_ROWS_MIN = 5
"""Minimum number of short lines in a quoted cell to suspect that it contains several rows.

Lines with too few cells are only weak evidence.
"""


class QuotedFields:
    """Tracks quoted fields in CSV text whose separator is known."""

    def __init__(self, format: TextFormat) -> None:
        self._format = format
        self._ends = line_ends(format)
        self._quote = quote_finder(format).mark
        separator = format.rows.separator or ","
        spaces = " *" if len(separator) > 1 else ""
        line_start = rf"\ufeff*(?:{re.escape(format.line_end)}|\Z)"
        # The pattern runs on reversed text, so its lookahead sees the characters before a quote.
        pattern = f'"(?!{spaces}(?:{re.escape(separator[0])}|{line_start}))'
        self._find_inner_quote = re.compile(pattern).search

    def ends_inside_quotes(self, blocks: Iterable[bytes], was_open: bool = False) -> bool:
        """Return whether the text ends inside a quoted field.

        Args:
            blocks: the text as blocks of whole lines, in reverse order.
            was_open: whether the text starts inside a quoted field.
        """
        return self.ends_open(blocks)[was_open]

    def text_ends_inside_quotes(self, blocks: Iterable[str], was_open: bool = False) -> bool:
        """Like :meth:`ends_inside_quotes`, but for decoded strings."""
        return self._final_quote_states(blocks)[was_open]

    def ends_open(self, blocks: Iterable[bytes]) -> tuple[bool, bool]:
        """Return :meth:`ends_inside_quotes` for both cases: starting outside a field, and inside
        one."""
        texts = (decode_leniently(data, self._format) for data in blocks if self._quote in data)
        return self._final_quote_states(texts)

    def _final_quote_states(self, blocks: Iterable[str]) -> tuple[bool, bool]:
        switches = 0
        for text in blocks:
            # Removing pairs leaves the first quote of each odd run, and nothing of an even run.
            backwards = text[::-1].replace('""', "\0")
            if inner := self._find_inner_quote(backwards):
                is_open = (switches + backwards.count('"', 0, inner.start())) % 2 == 1
                return is_open, is_open
            switches += backwards.count('"')
        return switches % 2 == 1, switches % 2 == 0

    def last_row_end(self, data: bytes, was_open: bool) -> tuple[int, bool]:
        """Return the end offset of the last complete row in ``data``, or 0 if there is none.

        Also returns whether a quoted field is open after the last complete line.
        """

        def blocks_before(end: int) -> Iterator[bytes]:
            return lines_backwards(lambda start, stop: data[start:stop], 0, end, self._ends)

        end = self._ends.last(data)
        if not self.ends_inside_quotes(blocks_before(end), was_open):
            return end, False
        for block in blocks_before(end):
            end -= len(block)
            if self._quote not in block:
                # Without quotes, the whole block lies inside the open field.
                continue
            is_open = self.ends_inside_quotes(blocks_before(end), was_open)
            position = end
            row_end = 0 if is_open else end
            for line in self._ends.lines(block):
                position += len(line)
                is_open = self.ends_inside_quotes([line], is_open)
                if not is_open:
                    row_end = position
            if row_end:
                return row_end, True
        return 0, True


def normalize_escaped_quotes(
    chunks: Iterable[ChunkWithProgress], format: TextFormat, separators: Iterable[str]
) -> Iterator[ChunkWithProgress]:
    """Rewrite escaped quotes as ``""``, which the csv module expects, in chunks of whole lines.

    Only quoted fields are changed, because Spark does not escape backslashes in unquoted fields.
    """
    escape = re.escape(format.rows.escape)
    starts = ["(?<![^\r\n])(?:\xef\xbb\xbf)*"]
    for separator in separators:
        delimiter = separator[0].encode(format.encoding, "replace").decode("latin-1")
        starts.append(f"(?<={re.escape(delimiter)})" + " *" * (len(separator) > 1))
    plain = f'[^"{escape}]*'
    pattern = f'((?:{"|".join(starts)})")({plain}(?:(?:""|{escape}.?){plain})*)("?)'
    field = re.compile(pattern.encode("latin-1"), re.DOTALL)
    escaped = re.compile(f'{escape}(["{escape}])'.encode())
    is_open = False

    def unescape(match: re.Match[bytes]) -> bytes:
        return b'""' if match[1] == b'"' else match[1]

    def convert(match: re.Match[bytes]) -> bytes:
        nonlocal is_open
        is_open = not match[3]
        return match[1] + escaped.sub(unescape, match[2]) + match[3]

    for data, bytes_in in chunks:
        opening = b'"' if is_open else b""
        yield field.sub(convert, opening + data)[len(opening) :], bytes_in


def contains_embedded_rows(
    row: Sequence[str], separator: str, columns: int, *, is_ragged: bool = True
) -> bool:
    """Return whether stray quotes seem to have merged several rows into one cell.

    That is the case if most of the cell's lines would be valid rows if quotes were ordinary
    characters. A correctly quoted cell can look the same, so this is only a heuristic.

    Args:
        columns: the number of columns in the table, or 0 if unknown.
        is_ragged: whether the lines with the stray quotes may have too few cells.
    """
    delimiter = separator[0]
    for index, cell in enumerate(row):
        if "\n" not in cell:
            continue
        # With one column, every line is a valid row, so the only evidence is an inch mark.
        if columns == 1:
            return re.search(r"\b\d\d?\Z", cell[-3:]) is not None
        if not has_separators(cell, separator):
            continue
        first, *middle, last = re.split("\r?\n", cell)
        outer = [index + first.count(delimiter) + 1, last.count(delimiter) + len(row) - index]
        if not is_ragged and outer != [columns, columns]:
            continue
        widths = Counter(outer + [line.count(delimiter) + 1 for line in middle if line])
        for width in (columns or widths.most_common(1)[0][0], len(row)):
            fitting = sum(lines for cells, lines in widths.items() if 1 < cells <= width)
            if max(outer) <= width and (
                widths[width] >= max(2, widths.total() / 2)
                or fitting >= max(SHORT_ROWS_MIN, widths.total() * 0.9)
            ):
                return True
    return False


def has_separators(text: str, separator: str) -> bool:
    """Return whether a string contains separators.

    A comma or semicolon before a space or line ending, as in a postal address, counts as
    punctuation.
    """
    if separator not in (",", ";"):
        return separator[0] in text
    return text.count(separator) > sum(text.count(separator + space) for space in " \r\n")
