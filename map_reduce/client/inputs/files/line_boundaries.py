"""Finds where to cut a file of lines, and the line numbers at these places.

First the cuts are found: for each share of the file, the first line end after its beginning.
This reads little. Then the lines between the cuts are counted, which reads all bytes up to the
last cut::

    file     ├────────╮──────────╮─────────╮──────────┤
    cuts     0        a          b         c             (behind a line end each)
    counts     3 lines   4 lines   2 lines               by a thread for each processor
    lines    0        3          7         9

Reading releases the interpreter's lock, and so does compiled code that counts.
"""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

from map_reduce.errors import InputChangedError
from map_reduce.messages import TextFormat
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.storage.local import OpenFile
from map_reduce.readers.text.line_endings import LineEnds, line_ends, lines_backwards
from map_reduce.server.configs import processors

if TYPE_CHECKING:
    from map_reduce.readers.storage.range_reader import RemoteFile

log = logging.getLogger(__name__)


READ_BYTES = 1 << 18
"""Size of each read; it stays in a processor's cache until its lines are counted."""


THREADS_MAX = 8


BYTES_PER_THREAD_MIN = 4 << 20


def line_starts(
    file: OpenFile | RemoteFile,
    path: str,
    size: int,
    shares: Sequence[int],
    ends: LineEnds,
    start: int = 0,
) -> list[tuple[int, int]]:
    """Return the (byte, line number) at which each part of a file starts.

    There are fewer parts if lines are longer than parts.

    Args:
        file: its read position is not used.
        size: its length in bytes, at least 1.
        shares: the relative sizes of the parts.
        ends: the marks at which its lines end.
        start: where the first line starts.

    Raises:
        InputChangedError: the file is shorter than ``size``.
        OSError: the file cannot be read.
    """
    cuts = line_cuts(file, path, size, shares, ends, start)
    [counts] = _count_marks(file, path, list(pairwise(cuts)), ends)
    return list(zip(cuts, accumulate(counts, initial=0), strict=True))


def record_starts(
    file: OpenFile | RemoteFile,
    path: str,
    size: int,
    shares: Sequence[int],
    format: TextFormat,
    start: int,
) -> list[tuple[int, int]]:
    """Like :func:`line_starts`, for records of several lines: cuts move to a record's start."""
    kind, ends = get_record_kind(format), line_ends(format)
    cuts = line_cuts(file, path, size, shares, ends, start)
    sign = kind.sign(format)
    counts = _count_marks(file, path, list(pairwise(cuts)), ends, *([sign] if sign else []))
    signs = counts[1] if sign else itertools.repeat(0)

    def read(first: int, end: int) -> bytes:
        return b"".join(data for _, data in _read_range(file, path, first, end, len(ends.mark)))

    starts = [(start, 0)]
    for cut, line, has_signs in zip(cuts[1:], accumulate(counts[0]), signs, strict=False):
        if cut <= starts[-1][0]:
            continue  # the previous cut has already moved past it
        before = lines_backwards(read, starts[-1][0], cut, ends) if has_signs else ()
        size_bytes, skipped = kind.skip(_read_lines(file, path, cut, size, ends), format, before)
        if cut + size_bytes >= size:
            break
        starts.append((cut + size_bytes, line + skipped))
    return starts


def _read_lines(
    file: OpenFile | RemoteFile, path: str, start: int, end: int, ends: LineEnds
) -> Iterator[bytes]:
    """Yield lines with their ends; the first begins at ``start``."""
    rest: list[bytes] = []
    for _, data in _read_range(file, path, start, end, len(ends.mark)):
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
    """Return the bytes at which the parts start, without line numbers; reads little of the file."""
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
    for start, data in _read_range(file, path, position, size, len(ends.mark)):
        offset = ends.first(data)
        if offset:
            return start + offset
    return size


def _read_range(
    file: OpenFile | RemoteFile, path: str, start: int, end: int, width: int
) -> Iterator[tuple[int, bytes]]:
    """Yield the bytes from ``start`` to ``end`` in pieces with their positions, which are multiples
    of ``width``."""
    while start < end:
        data = file.read_at(start, min(max(READ_BYTES, width), end - start))
        if not data:
            raise InputChangedError(
                f"{path!r} became shorter while it was read; submit the job again"
            )
        if len(data) % width and len(data) > width:
            data = data[: -(len(data) % width)]
        yield start, data
        start += len(data)


def _count_marks(
    file: OpenFile | RemoteFile, path: str, ranges: list[tuple[int, int]], *marks: LineEnds
) -> list[tuple[int, ...]]:
    """Return how often each mark is in each range, reading the file once. Raises the exceptions of
    reading."""
    stopped = threading.Event()

    def count(span: tuple[int, int]) -> tuple[int, ...]:
        totals = (0,) * len(marks)
        for _, data in _read_range(file, path, *span, len(marks[0].mark)):
            if stopped.is_set():
                break
            totals = tuple(n + mark.count(data) for n, mark in zip(totals, marks, strict=True))
        return totals

    size_bytes = ranges[-1][1] - ranges[0][0] if ranges else 0
    threads = min(
        processors(), THREADS_MAX, len(ranges), size_bytes // max(1, BYTES_PER_THREAD_MIN)
    )
    if threads > 1:
        from concurrent.futures import ThreadPoolExecutor  # late: most inputs are small

        with ThreadPoolExecutor(threads, "count-lines") as pool:
            try:
                return _group_by_mark(pool.map(count, ranges), marks)
            except RuntimeError as error:
                log.info("the lines of %s are counted by one thread: %s", path, error)
            finally:  # after an error or Ctrl-C, the others end with their current piece
                stopped.set()
        stopped.clear()
    return _group_by_mark(map(count, ranges), marks)


def _group_by_mark(
    counts: Iterable[tuple[int, ...]], marks: Sequence[LineEnds]
) -> list[tuple[int, ...]]:
    return [*zip(*counts, strict=True)] or [()] * len(marks)
