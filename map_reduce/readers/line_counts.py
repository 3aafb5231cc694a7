"""Counts the lines in parts of files, and follows their quotes, each part without the others.

A part does not know whether it begins inside a quoted field of CSV. So its count says for both
cases whether it ends inside one. The counts of all parts, taken in order, then give the exact line
number and the exact state at every cut (``client/inputs/files/line_boundaries.py``).

Reading releases the interpreter's lock, and so does compiled code that counts.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from map_reduce.errors import InputChangedError
from map_reduce.messages.splits import FileText, LineCount
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.split_reader import SplitStream, open_split
from map_reduce.readers.storage.local import OpenFile, unreadable_error
from map_reduce.readers.text.line_endings import line_ends, lines_backwards
from map_reduce.system.machine import processors

if TYPE_CHECKING:
    from map_reduce.readers.storage.range_reader import RemoteFile

log = logging.getLogger(__name__)

READ_BYTES = 1 << 18
"""Size of each read; it stays in a processor's cache until its lines are counted."""

FIRST_READ_BYTES = 1 << 10
"""A search for the end of a line begins with reads of this size."""

THREADS_MAX = 8

BYTES_PER_THREAD_MIN = 4 << 20


def count_lines(
    parts: Sequence[FileText], on_progress: Callable[[], object] = lambda: None
) -> list[LineCount]:
    """Count each part, which begins and ends at a line end, with a thread for each processor.

    Raises:
        InputError: a file cannot be read, or has become shorter.
    """
    stopped = threading.Event()

    def go_on() -> None:
        if stopped.is_set():
            raise InterruptedError
        on_progress()

    def count(part: FileText) -> LineCount:
        try:
            with open_split(part) as file:
                return _count_part(file, part, go_on)
        except OSError as error:
            raise unreadable_error(part.path, error) from error

    size_bytes = sum(part.end - part.start for part in parts)
    threads = min(processors(), THREADS_MAX, len(parts), size_bytes // BYTES_PER_THREAD_MIN)
    if threads > 1:
        from concurrent.futures import ThreadPoolExecutor  # late: most inputs are small

        with ThreadPoolExecutor(threads, "count-lines") as pool:
            try:
                return [*pool.map(count, parts)]
            except RuntimeError as error:
                log.info("the lines of %s are counted by one thread: %s", parts[0].path, error)
            finally:  # after an error or Ctrl-C, the others end with their current piece
                stopped.set()
        stopped.clear()
    return [*map(count, parts)]


def _count_part(
    file: OpenFile | RemoteFile, part: FileText, go_on: Callable[[], None]
) -> LineCount:
    kind = get_record_kind(part.format)
    ends = line_ends(part.format)
    sign = kind.sign(part.format)
    width = len(ends.mark)
    stream = SplitStream(file, part)
    lines = 0
    has_sign = False
    while data := stream.read(max(width, READ_BYTES - READ_BYTES % width)):
        go_on()
        lines += ends.count(data)
        has_sign = has_sign or (bool(sign) and sign in data)
    if not has_sign:
        return LineCount(lines)

    def read(start: int, end: int) -> bytes:
        go_on()
        pieces = read_range(file, part.path, start, end, width, READ_BYTES)
        return b"".join(data for _, data in pieces)

    blocks = lines_backwards(read, part.start, part.end, ends)
    return LineCount(lines, kind.ends_open(blocks, part.format))


def read_range(
    file: OpenFile | RemoteFile,
    path: str,
    start: int,
    end: int,
    width: int,
    size: int = FIRST_READ_BYTES,
) -> Iterator[tuple[int, bytes]]:
    """Yield the bytes from ``start`` to ``end`` in pieces that grow from this ``size``, with their
    positions, which are multiples of ``width``.

    Raises:
        InputChangedError: the file ends before ``end``.
        OSError: it cannot be read.
    """
    while start < end:
        size = min(size, READ_BYTES)
        data = file.read_at(start, min(max(size, width), end - start))
        if not data:
            raise InputChangedError(
                f"{path!r} became shorter while it was read; submit the job again"
            )
        if len(data) % width and len(data) > width:
            data = data[: -(len(data) % width)]
        yield start, data
        start = start + len(data)
        size = 4 * size
