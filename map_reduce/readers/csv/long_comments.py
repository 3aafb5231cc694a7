"""Rejects a CSV file that has more comments above its header than ``title.py`` can skip."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from map_reduce.errors import InputUnreadableError
from map_reduce.messages.splits import Rows
from map_reduce.readers.csv.separator import QUOTED_TO_END, SEPARATORS
from map_reduce.readers.csv.title import ROWS_COMPARED, TITLE_ROWS_MAX, find_title
from map_reduce.readers.text.encoding import DETECTION_BYTES

_MARKS = ("#", "//")

_CLEAR_MARKS = ("##", "# ", "#\n", "// ")
"""The starts of lines that are comments, unlike data such as ``#ff0000`` or ``//host/path``."""


def check_no_long_comments(
    lines: Iterator[str], header: str, rows: Rows, path: str, number: int, *, is_truncated: bool
) -> None:
    """Raise InputUnreadableError if ``header`` is one of many comments above the real header.

    Args:
        lines: the start of the file, from the line with the index ``number`` onward.
        header: the line that title detection has chosen.
        is_truncated: whether the file can continue after ``lines``.
    """
    comments: list[str] = []
    below: list[str] = []
    for line in lines:
        if line.strip() and not line.startswith(_MARKS):
            below.append(line)
            break
        comments.append(line)
    if len(comments) < TITLE_ROWS_MAX or header not in comments:
        return
    below += islice(lines, ROWS_COMPARED)
    # The last line can be incomplete, or can name the columns.
    are_clear = all(line.startswith(_CLEAR_MARKS) for line in comments[:-1] if line.strip())
    if is_truncated and len(below) < 2:
        if are_clear:
            raise _too_long_error(path)
        return
    if not (below or are_clear):
        return
    table = below or comments[-1:]
    separator = rows.separator or max(SEPARATORS, key=lambda sign: _count(sign, table))
    width = _count(separator, table)
    skipped = len(comments) - _ends_with_header(comments[-1], below, separator, rows)
    # A header such as "#id,name" can have comments below it, or rows that start with "#" too.
    is_header = _count(separator, [header]) >= width
    if are_clear:
        is_header = _count(separator, [header]) == width and not _is_prose(header, table)
    if width and not is_header and header in comments[:skipped]:
        total = number + skipped
        raise InputUnreadableError(
            f"{path!r} starts with {total} lines of comments, but only {TITLE_ROWS_MAX} are "
            f"skipped automatically. If line {total + 1} names the columns, pass Csv(…, "
            f"skip_lines={total}) or --skip-lines {total}; if the lines are rows, pass "
            "skip_lines=0. If the number differs between files, read each file with its own Csv"
        )


def _count(separator: str, lines: list[str]) -> int:
    """Return how many separators outside quotes most of the lines have at least."""
    counts = sorted(QUOTED_TO_END.sub("", line).count(separator) for line in lines)
    return counts[(len(counts) - 1) // 2]


def _is_prose(line: str, table: list[str]) -> bool:
    """Return whether a line has a space after a comma, unlike the first line of the table."""
    return ", " in line and ", " not in table[0]


def _ends_with_header(last: str, below: list[str], separator: str, rows: Rows) -> bool:
    """Return whether the last comment names the columns, as ``#CHROM`` does in a VCF file."""
    if not below:
        return not last.startswith(_CLEAR_MARKS)
    if _count(separator, [last]) != _count(separator, below) or _is_prose(last, below):
        return False
    return not find_title([last, *below], separator, rows.quoted).lines


def _too_long_error(path: str) -> InputUnreadableError:
    return InputUnreadableError(
        f"{path!r} starts with more than {DETECTION_BYTES >> 10} KiB of comments, so Csv cannot "
        "find its columns. Remove the comments from the file, or read it as lines and split them: "
        'server.read(Files(…)).filter(lambda line: not line.startswith("#"))'
        '.map(lambda line: line.split("\\t")), with the file\'s own comment mark and separator'
    )
