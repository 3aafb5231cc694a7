"""Counts lines and tracks CSV quoting in byte ranges of files, independently for each range.

It is unknown whether a range starts inside a quoted CSV field, so its result reports for both cases
whether it ends inside one. Combining the results in order gives the exact line number and quoting
state at every boundary (``client/inputs/files/line_boundaries.py``).

Ranges are counted in threads, since both reading and the C extension's counting release the GIL.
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
"""Size of each read. It is small enough to stay in the CPU cache until its lines are counted."""

FIRST_READ_BYTES = 1 << 10
"""Initial read size when searching for the end of a line."""

THREADS_MAX = 8

BYTES_PER_THREAD_MIN = 4 << 20


def count_lines(
    parts: Sequence[FileText], on_progress: Callable[[], object] = lambda: None
) -> list[LineCount]:
    """Count the lines in each byte range, using up to one thread per CPU.

    Each range must start and end at a line boundary.

    Raises:
        InputError: a file cannot be read, or has been truncated.
    """
    stopped = threading.Event()

    def checkpoint() -> None:
        if stopped.is_set():
            raise InterruptedError
        on_progress()

    def count(part: FileText) -> LineCount:
        try:
            with open_split(part) as file:
                return _count_lines_in_split(file, part, checkpoint)
        except OSError as error:
            raise unreadable_error(part.path, error) from error

    size_bytes = sum(part.end - part.start for part in parts)
    threads = min(processors(), THREADS_MAX, len(parts), size_bytes // BYTES_PER_THREAD_MIN)
    if threads > 1:
        # Imported lazily, because most inputs are too small to need threads.
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(threads, "count-lines") as pool:
            try:
                return [*pool.map(count, parts)]
            except RuntimeError as error:
                log.info("counting the lines of %s in a single thread: %s", parts[0].path, error)
            finally:
                # After an error or Ctrl-C, the other threads stop after their current chunk.
                stopped.set()
        stopped.clear()
    return [*map(count, parts)]


def _count_lines_in_split(
    file: OpenFile | RemoteFile, part: FileText, checkpoint: Callable[[], None]
) -> LineCount:
    kind = get_record_kind(part.format)
    ends = line_ends(part.format)
    sign = kind.sign(part.format)
    width = len(ends.mark)
    stream = SplitStream(file, part)
    lines = 0
    has_sign = False
    while data := stream.read(max(width, READ_BYTES - READ_BYTES % width)):
        checkpoint()
        lines += ends.count(data)
        has_sign = has_sign or (bool(sign) and sign in data)
    if not has_sign:
        return LineCount(lines)

    def read(start: int, end: int) -> bytes:
        checkpoint()
        chunks = read_range(file, part.path, start, end, width, READ_BYTES)
        return b"".join(data for _, data in chunks)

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
    """Yield ``(offset, chunk)`` pairs for the bytes from ``start`` to ``end``.

    The chunks grow, starting at ``size`` bytes. Their offsets are multiples of ``width``.

    Raises:
        InputChangedError: the file ends before ``end``.
        OSError: the file cannot be read.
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
        start += len(data)
        size *= 4
