"""Finds the split boundaries of a text file, and the line number at each boundary.

First, each boundary is placed at the first line end after its target offset, which requires little
reading. Then the lines of each part except the last are counted independently
(``readers/line_counts.py``), which can be done on the nodes. Accumulating the counts gives the line
number at each boundary, and shows whether the boundary is inside a quoted field. A boundary inside
a record is moved to the end of that record::

    file        ├────────╮──────"───╮──"╮─────╮──────────┤
    boundaries  0        a          b         c             (each after a line end)
    counts        3 lines   4 lines   2 lines
    in quotes   no       no         yes       no
    splits      0        a              b'    c
    lines       0        3              8     9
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
    """Return the (offset, line number) of the first record at or after the start of each part.

    The result has fewer entries than ``parts`` if a record is longer than a part.

    Args:
        parts: consecutive parts that cover the entire file, and that are split at line ends.
        known: the line counts that are already available. The other parts are counted here.

    Raises:
        InputError, OSError: the file cannot be read, or has been truncated.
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
            line += count.lines
            is_open = count.ends_open[is_open]
            if part.end <= starts[-1][0]:
                # The previous boundary has already been moved past the end of this part.
                continue
            lines = _read_lines(file, part.path, part.end, size, ends)
            size_bytes, skipped = kind.skip(lines, first.format, is_open)
            if part.end + size_bytes >= size:
                break
            starts.append((part.end + size_bytes, line + skipped))
    return starts


def _read_lines(
    file: OpenFile | RemoteFile, path: str, start: int, end: int, ends: LineEnds
) -> Iterator[bytes]:
    """Yield the lines between the offsets ``start`` and ``end``, including their line endings."""
    rest: list[bytes] = []
    for _, data in read_range(file, path, start, end, len(ends.mark)):
        for line in ends.lines(data):
            rest.append(line)
            if line.endswith(ends.mark):
                yield b"".join(rest)
                rest.clear()
    if rest:
        yield b"".join(rest)


def find_line_boundaries(
    file: OpenFile | RemoteFile,
    path: str,
    size: int,
    shares: Sequence[int],
    ends: LineEnds,
    start: int = 0,
) -> list[int]:
    """Return the offsets that divide a file into parts at line ends. Reads little of the file.

    Args:
        file: the open file. Its current read position is not used.
        size: the file's length in bytes, which must be at least 1.
        shares: the relative sizes of the parts.
        start: the offset of the first line.

    Raises:
        InputChangedError: the file is shorter than ``size``.
        OSError: the file cannot be read.
    """
    cuts = [start]
    *offsets, total = accumulate(shares)
    for offset in offsets:
        target = offset * size // total
        if len(cuts) > 1 and target <= cuts[-1]:
            # A long line spans this entire part.
            continue
        end = _end_of_line(file, path, max(cuts[-1], target - 1), size, ends)
        if end >= size:
            break
        cuts.append(end)
    return cuts


def _end_of_line(
    file: OpenFile | RemoteFile, path: str, position: int, size: int, ends: LineEnds
) -> int:
    """Return the offset after the line that contains the byte at ``position``."""
    position -= position % len(ends.mark)
    for start, data in read_range(file, path, position, size, len(ends.mark)):
        offset = ends.first(data)
        if offset:
            return start + offset
    return size
