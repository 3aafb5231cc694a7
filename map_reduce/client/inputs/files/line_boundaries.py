"""Finds where to cut a file of lines, and the line numbers at these places.

First the cuts are found: for each share of the file, the first line end after its beginning.
This reads little. Then each part but the last is counted by itself (``readers/line_counts.py``),
which nodes can do. The counts, in order, give the number of each cut's line, and prove whether it
is inside a quoted field. A cut inside a record moves to the end of that record::

    file      ├────────╮──────"───╮──"╮─────╮──────────┤
    cuts      0        a          b         c             (behind a line end each)
    counts      3 lines   4 lines   2 lines
    is open   no       no         yes       no
    splits    0        a              b'    c
    lines     0        3              8     9
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING

from map_reduce.messages import FileText, LineCount
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.line_counts import count_lines, read_range
from map_reduce.readers.split_reader import open_split
from map_reduce.readers.storage.local import OpenFile
from map_reduce.readers.text.line_endings import LineEnds, line_ends

if TYPE_CHECKING:
    from map_reduce.readers.storage.range_reader import RemoteFile


def record_starts(
    parts: Sequence[FileText], known: Mapping[FileText, LineCount]
) -> list[tuple[int, int]]:
    """Return the (byte, line number) of the first record from the start of each part on.

    There are fewer starts if records are longer than parts.

    Args:
        parts: all of a file, cut at line ends.
        known: counts of parts. The others are counted here.

    Raises:
        InputError, OSError: the file cannot be read, or has become shorter.
    """
    first = parts[0]
    size = parts[-1].end
    kind = get_record_kind(first.format)
    ends = line_ends(first.format)
    missing = [part for part in parts[:-1] if part not in known]
    own = dict(zip(missing, count_lines(missing), strict=True))
    starts = [(first.start, first.first_line)]
    line = first.first_line
    is_open = False
    with open_split(first) as file:
        for part in parts[:-1]:
            count = known.get(part) or own[part]
            line = line + count.lines
            is_open = count.ends_open[is_open]
            if part.end <= starts[-1][0]:
                continue  # the previous cut has already moved past it
            lines = _read_lines(file, part.path, part.end, size, ends)
            size_bytes, skipped = kind.skip(lines, first.format, is_open)
            if part.end + size_bytes >= size:
                break
            starts.append((part.end + size_bytes, line + skipped))
    return starts


def _read_lines(
    file: OpenFile | RemoteFile, path: str, start: int, end: int, ends: LineEnds
) -> Iterator[bytes]:
    """Yield lines with their ends; the first begins at ``start``."""
    rest: list[bytes] = []
    for _, data in read_range(file, path, start, end, len(ends.mark)):
        for line in ends.lines(data):
            rest.append(line)
            if line.endswith(ends.mark):
                yield b"".join(rest)
                rest.clear()
    if rest:
        yield b"".join(rest)


def line_cuts(
    file: OpenFile | RemoteFile,
    path: str,
    size: int,
    shares: Sequence[int],
    ends: LineEnds,
    start: int = 0,
) -> list[int]:
    """Return the bytes at which the parts start; reads little of the file.

    Args:
        file: its read position is not used.
        size: its length in bytes, at least 1.
        shares: the relative sizes of the parts.
        start: where the first line starts.

    Raises:
        InputChangedError: the file is shorter than ``size``.
        OSError: the file cannot be read.
    """
    cuts = [start]
    *offsets, total = accumulate(shares)
    for offset in offsets:
        target = offset * size // total
        if len(cuts) > 1 and target <= cuts[-1]:
            continue  # a long line has all of this share
        end = _end_of_line(file, path, max(cuts[-1], target - 1), size, ends)
        if end >= size:
            break
        cuts.append(end)
    return cuts


def _end_of_line(
    file: OpenFile | RemoteFile, path: str, position: int, size: int, ends: LineEnds
) -> int:
    """Return the end of the line that contains the byte at ``position``."""
    position -= position % len(ends.mark)
    for start, data in read_range(file, path, position, size, len(ends.mark)):
        offset = ends.first(data)
        if offset:
            return start + offset
    return size
