"""Cuts off the rows of bare separators, such as ``,,,``, that spreadsheets leave below a table.

With types, such a row is one of missing values if any other row follows it. This module works on
bytes, before a text is parsed or stored in blocks, so the rows do not depend on where it is cut.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from map_reduce.readers.text.lines import Lines, PieceAt, decode_leniently


def without_empty_end(
    lines: Lines, pieces: Iterable[PieceAt], read_rest: Callable[[], Iterable[PieceAt]]
) -> Iterator[PieceAt]:
    """Yield the bytes of a text up to those rows.

    Args:
        read_rest: returns the bytes of the file after this text. Few texts need them.
    """
    held: list[PieceAt] = []  # the first has the last row so far, unless ``kept`` is 0
    kept, has_separators = 0, False
    for data, bytes_in in lines.whole(pieces):
        end, is_found = _find_last_row(lines, data)
        if end:
            yield from held
            held, kept, has_separators = [], end, False
        has_separators |= is_found
        if end == len(data):
            kept = 0
            yield data, bytes_in
        else:
            held.append((data, bytes_in))
    rest = lines.whole(read_rest()) if has_separators else None
    if rest is None or any(_find_last_row(lines, data)[0] for data, _ in rest):
        yield from held
    elif kept:
        yield held[0][0][:kept], held[-1][1]


def _find_last_row(lines: Lines, data: bytes) -> tuple[int, bool]:
    """Return the end of the last line that is not empty, and whether bare separators follow it."""
    rows, end, has_separators = lines.format.rows, len(data), False
    separator = rows.separator or ","
    spaces, empty_cells = separator[1:], ("", '""') if rows.quoted else ("",)
    while end:
        start = lines.ends.last(data, max(0, end - len(lines.ends.mark)))
        line = decode_leniently(data[start:end], lines.format).strip("\r\n")
        cells = line.split(separator[0])
        if len(cells) > 1 and all(cell.lstrip(spaces) in empty_cells for cell in cells):
            has_separators = True
        elif len(cells) > 1 or (line.strip(" \t\x1a") if len(rows.columns) > 1 else line):
            break
        end = start
    return end, has_separators
