"""Cut text files into splits at line ends, with exact line numbers.

A file can be cut without decoding it if the bytes of its line ends never mean anything else
(``readers/lines.py``). Otherwise, or if the file is compressed, a node that opens the file itself
gets all of it as one split. For nodes that cannot open it, the text is uncompressed, and re-encoded
in UTF-8 if it could not be cut. Many small files can share a split if nodes open them themselves.

To cut a file into several splits, its lines have to be counted: a pass of a tenth to a quarter of a
second per gigabyte and processor. A file that is one split needs no pass.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import os
import signal
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any

import msgspec

from map_reduce.client.inputs.item_splits import last_shares
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputChangedError, InputError, is_missing_package
from map_reduce.messages import FileStamp, FileText, FileTexts, TextFormat, UnreadFile
from map_reduce.readers.encoding_detection import LOOK_BYTES, look
from map_reduce.readers.kinds import begin, kind_of
from map_reduce.readers.line_endings import LineEnds, line_ends, lines_backwards
from map_reduce.readers.lines import Lines, Undecodable
from map_reduce.readers.split_reader import (
    Text,
    open_split,
    texts_of,
    texts_of_pipe,
    texts_of_whole,
)
from map_reduce.readers.storage.compression import packing_of
from map_reduce.readers.storage.local import OpenFile, ending_of, last_bytes, open_file, unreadable
from map_reduce.server.configs import processors
from map_reduce.util.lazy import Log

if TYPE_CHECKING:
    from map_reduce.readers.storage.range_reader import StoreFile

log = Log(__name__)

SPLITS_PER_SLOT = 4
"""Splits of the usual size for each slot, if the two limits below allow that size."""

SPLIT_BYTES_MIN = 1 << 20
SPLIT_BYTES_MAX = 64 << 20
FAR_SPLIT_BYTES_MIN = 8 << 20
"""For a file at an address. Counting its lines means fetching it twice, so only larger files are
cut, and only if there are few files."""

SCANNED_PARTS_MAX = 8
"""For a compressed file or an array: the process that reads the last part has to read all of it."""

QUICKLY_UNPACKED = ("gzip", "zstd", "lz4")

LOOK_INTO_PACKED_BYTES = 4 << 20

BLOCK_BYTES_MIN = 4 << 20
BLOCK_BYTES_MAX = 16 << 20

WHOLE_BYTES_MAX = 1 << 20
"""A larger file that is a single record is not used in a sample of records."""


class FilePlan(msgspec.Struct, frozen=True):
    """The splits of some files, in order, for nodes that open the files themselves.

    ``stamps`` has each file once, so that nodes can check that they see the same one. An empty file
    has a stamp and no split. ``unread`` files are left out, as the input allows.
    """

    splits: tuple[FileText | FileTexts, ...]
    stamps: tuple[FileStamp, ...]
    total_bytes: int
    unread: tuple[UnreadFile, ...] = ()

    def texts(self) -> Iterator[FileText]:
        """Yield the files, or the parts of files that are cut."""
        for split in self.splits:
            if isinstance(split, FileTexts):
                yield from split.texts()
            else:
                yield split


class TextBlock(msgspec.Struct, frozen=True):
    """Whole lines of a file. ``data`` is uncompressed text that starts at byte ``start`` of the
    uncompressed (or re-encoded) file, with line ``first_line`` (from 0). The other fields are those
    of BlockText.
    """

    data: bytes
    path: str
    start: int
    first_line: int
    format: TextFormat
    packed: bool = False
    bytes_in: int = 0
    """Bytes of the file or its part that were read up to the end of this block."""

    def records(self, bytes_max: int) -> list[tuple[Any, Any, str, int]]:
        """Return the first records with their keys, file and number, without those that cannot be
        decoded."""
        lines = Lines(self.path, self.format, self.start, keep_bad=True, is_sample=True)
        kind = kind_of(self.format)
        data = self.data[:bytes_max] if kind.is_text and kind.unit else self.data
        if len(data) < len(self.data):
            data = next(kind.whole(lines, [(data, 0), (self.data[bytes_max:], 0)]))[0]
        return [
            (number if kind.unit else self.path, record, self.path, number)
            for numbers, records, _ in kind.read(lines, [(data, 0)], self.first_line)
            for number, record in zip(numbers, records, strict=True)
            if type(record) is not Undecodable
        ]


def file_plan(files: FileInput, slots: int, *, numbered: bool = True) -> FilePlan:
    """Cut the files into splits, a few for each of ``slots``.

    Args:
        numbered: whether line numbers are needed. To count them, most of each file is read.

    Raises:
        InputMissingError, InputUnreadableError: a file cannot be opened or read.
        InputChangedError: a file became shorter while it was read.
        InputEncodingError: a file that has to be cut clearly has another encoding.
    """
    size_bytes = max(1, files.size_bytes)
    even = size_bytes // (slots * SPLITS_PER_SLOT)
    wanted, far = _bounded(even, SPLIT_BYTES_MIN, SPLIT_BYTES_MAX), max(even, FAR_SPLIT_BYTES_MIN)
    splits: list[FileText] = []
    stamps: dict[str, FileStamp] = {}
    unread = list(files.unread)
    kind = kind_of(files.format)
    total_bytes = 0
    for number, path in enumerate(files.paths, 1):
        try:
            with _opened(path, files) as (file, whole, stamp):
                if stamp is not None:
                    stamps[path] = stamp
                pieces = max(1, round(whole.end / (wanted if stamp is not None else far)))
                if pieces > 1 and (kind.is_cut or kind.is_scanned):
                    pieces = max(pieces, round(whole.end / SPLIT_BYTES_MAX))
                    processes = round(slots * whole.end / size_bytes)
                    if stamp is None:
                        processes = min(processes, whole.end // FAR_SPLIT_BYTES_MIN)
                    is_last = number == len(files.paths) and stamp is not None
                    shares = last_shares(pieces, slots) if is_last else [1] * pieces
                    splits += _parts(whole, file, shares, numbered=numbered, processes=processes)
                elif whole.end or not kind.unit:
                    splits.append(whole)
                total_bytes += whole.end
        except InputError as error:
            if not files.may_leave_out or is_missing_package(error):
                raise
            unread.append(UnreadFile(files.name_of(path), str(error)))
    found = _combined(splits, wanted, slots)
    return FilePlan(found, tuple(stamps.values()), total_bytes, tuple(unread))


@contextlib.contextmanager
def _opened(
    path: str, files: FileInput
) -> Iterator[tuple[OpenFile | StoreFile, FileText, FileStamp | None]]:
    """Open a file; also yield all of it as one split, and its stamp unless it has an address."""
    if (stored := files.stored.get(path)) is not None:
        with open_split(stored) as file:
            yield file, stored, None
    else:
        with open_file(path) as file:
            yield file, *_seen(path, file, files.format)


def _seen(path: str, file: OpenFile, format: TextFormat) -> tuple[FileText, FileStamp]:
    """Return all of a file, as it is now, as one split, and its stamp."""
    try:
        status = os.fstat(file.fileno())
        size = status.st_size
        last = last_bytes(file, size)
        if size and not last.endswith(b"\n"):
            with contextlib.suppress(OSError):  # local file systems have it wait for a write
                os.lseek(file.fileno(), size - 1, os.SEEK_HOLE)
            status = os.fstat(file.fileno())
            size = _line_end(path, file, format, size, status.st_size)
            last = last_bytes(file, size)
    except OSError as error:
        raise unreadable(path, error) from error
    stamp = FileStamp(path, status.st_dev, status.st_ino, size, status.st_mtime_ns)
    ending = ending_of(last, status)
    return FileText(path, 0, size, 0, size, status.st_mtime_ns, format, ending), stamp


def _line_end(path: str, file: OpenFile, format: TextFormat, size: int, grown: int) -> int:
    """Return the end of the last complete line of a file that had ``size`` bytes and has ``grown``
    since.

    If no other program writes to it, its last line is complete as it is. Others write a few
    kilobytes at a time, and so end in the middle of a line.
    """
    kind = kind_of(format)
    is_written = grown == size and _is_written(file)
    if not (kind.unit and kind.is_text) or kind.is_scanned or not (grown > size or is_written):
        return size
    first = file.read_at(0, LOOK_BYTES)
    if packing_of(first, path):
        return size
    ends = line_ends(look(first, kind.asked(format), path)[0])
    width = len(ends.mark)
    if is_written:
        start = max(0, size - LOOK_BYTES)
        start -= start % width
        end = ends.last(file.read_at(start, size - start))
        if end and start + end < size:
            log.info("%s is being written: its last line is not complete, and left out", path)
        return start + end if end else size
    start = size - size % width
    more = file.read_at(start, min(LOOK_BYTES, grown - start))
    return start + ends.first(more) if ends.first(more) else grown


def _is_written(file: OpenFile) -> bool:
    """Whether another process has opened the file for writing. False if that cannot be known."""
    number = file.fileno()
    try:
        # The system grants this lease only if nobody can write. If somebody opens the file just
        # now, it sends the signal, which is ignored by default.
        fcntl.fcntl(number, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(number, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(number, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except AttributeError:  # only Linux has leases
        return False
    except OSError as error:
        return error.errno == errno.EAGAIN and not _is_written_here(os.fstat(number))
    return False


def _is_written_here(status: os.stat_result) -> bool:
    """Whether this process itself has opened the file for writing, and perhaps forgotten it."""
    for number in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # it was closed since
            can_write = fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR)
            if can_write and os.path.samestat(os.fstat(number), status):
                return True
    return False


def _parts(
    whole: FileText,
    file: OpenFile | StoreFile,
    shares: Sequence[int],
    *,
    numbered: bool = True,
    processes: int = 1,
) -> list[FileText]:
    """Cut the file into parts of about these relative sizes, if possible; a table into even ones.

    ``processes``: number of parts for a compressed file or an array.
    """
    path, size = whole.path, whole.end
    kind: Any = kind_of(whole.format)
    if not (kind.is_cut or kind.is_scanned):
        return [whole]
    if kind.is_table:
        pieces = round(sum(shares) / shares[0])
        return _between(whole, kind.parts(file, whole, pieces), whole.format)
    try:
        first = file.read_at(0, LOOK_BYTES)
        packing = packing_of(first, path)
        if packing and packing not in QUICKLY_UNPACKED:
            return [whole]
        if packing or kind.is_scanned:
            return _scanned_parts(whole, file, packing, processes)
        format, start, line = begin(first, whole.format, path)
        ends = line_ends(format)
        if ends.carries:
            return [whole]
        where = file, path, size, shares
        if not kind_of(format).follows_lines:
            starts = record_starts(*where, format, start)
        elif numbered or format.rows.kind:  # what is wrong with a row is told with its number
            starts = line_starts(*where, ends, start)
        else:
            parts = _between(whole, [(cut, 0) for cut in line_cuts(*where, ends, start)], format)
            later = (msgspec.structs.replace(part, is_numbered=False) for part in parts[1:])
            return [*parts[:1], *later]
    except OSError as error:
        raise unreadable(path, error) from error
    return _between(whole, [(start, line + number) for start, number in starts], format)


def _between(whole: FileText, starts: list[tuple[int, int]], format: TextFormat) -> list[FileText]:
    next_starts = [*(start for start, _ in starts[1:]), *([whole.end] if starts else ())]
    return [
        msgspec.structs.replace(whole, start=start, end=end, first_line=number, format=format)
        for (start, number), end in zip(starts, next_starts, strict=True)
    ]


def _scanned_parts(
    whole: FileText, file: OpenFile | StoreFile, packing: str, processes: int
) -> list[FileText]:
    """Cut the text in a compressed file or an array into parts of about the same length.

    Each process also has to uncompress or scan everything before its part. That takes little of the
    time of mapping.
    """
    parts = min(processes, SCANNED_PARTS_MAX, whole.end // SPLIT_BYTES_MIN)
    if parts < 2:
        return [whole]
    try:
        texts = texts_of(whole, LOOK_INTO_PACKED_BYTES)
        text = next(texts, None)
        if text is None or text.path != whole.path:  # an archive
            return [whole]
        ends = line_ends(text.format)
        if ends.carries or len(ends.mark) > 1 or not kind_of(text.format).follows_lines:
            return [whole]
        data, read = next(iter(text.pieces), (b"", 0))
    except InputError:
        return [whole]  # the reader reports the damage, and maps the text before it
    text_bytes = len(data) * whole.end // read if data else 0
    told_bytes = 0
    if packing == "gzip":
        told_bytes = int.from_bytes(file.read_at(whole.end - 4, 4), "little")
    if text_bytes // 2 < told_bytes < text_bytes * 2:  # a single file below 4 GiB
        text_bytes = told_bytes
    if text_bytes < parts:
        return [whole]
    cuts = [text_bytes * part // parts for part in range(parts)]
    shares = [whole.end * part // parts for part in range(parts + 1)]
    return [
        msgspec.structs.replace(whole, start=start, end=end, text_start=cut, text_end=next_cut)
        for start, end, cut, next_cut in zip(shares, shares[1:], cuts, [*cuts[1:], 0], strict=False)
    ]


def _combined(texts: list[FileText], wanted: int, slots: int) -> tuple[FileText | FileTexts, ...]:
    """Return the splits; neighbouring whole files share one, as ``shared`` explains."""
    sizes = [text.end - text.start for text in texts]
    run_ends: list[int] = []
    for (whole, _), run in itertools.groupby(
        texts, lambda text: (text.end - text.start == text.file_size, text.storage)
    ):
        length = len(list(run))
        first = len(run_ends)
        run_ends += [first + length] * length if whole else range(first + 1, first + length + 1)
    as_one_file = round(sum(min(size, wanted) for size in sizes) / wanted)
    stretches = shared(
        sizes,
        run_ends,
        bytes_max=wanted * 3 // 2,  # a longer file is cut
        splits_min=max(as_one_file, slots * SPLITS_PER_SLOT),
    )
    return tuple(
        FileTexts.of([texts[at] for at in stretch]) if len(stretch) > 1 else texts[stretch.start]
        for stretch in stretches
    )


def file_blocks(files: FileInput, slots: int) -> Iterator[TextBlock | UnreadFile]:
    """Yield the uncompressed text of the files, in order, in blocks of whole lines; reads on
    demand.

    Raises:
        InputMissingError, InputUnreadableError: a file cannot be opened, read or uncompressed.
        InputEncodingError: a file that has to be re-encoded is not in its encoding; the message has
            the position in the uncompressed file.
    """
    wanted = _bounded(
        files.size_bytes // (slots * SPLITS_PER_SLOT), BLOCK_BYTES_MIN, BLOCK_BYTES_MAX
    )
    yield from files.unread
    for path in files.paths:
        try:
            if path in files.pipes:
                stored = files.stored.get(path)
                texts = (
                    texts_of_pipe(path, files.format, wanted)
                    if stored is None
                    else texts_of_whole(stored, wanted)
                )
            else:
                with _opened(path, files) as (_, whole, _):
                    pass
                texts = texts_of(whole, wanted)
            for text in texts:
                try:
                    yield from _blocks((text,))
                except InputError as error:
                    is_whole = text.path == files.name_of(path)
                    if not files.may_leave_out or is_whole or is_missing_package(error):
                        raise
                    yield UnreadFile(text.path, str(error))  # an archive can have more files
        except InputError as error:
            if not files.may_leave_out or is_missing_package(error):
                raise
            yield UnreadFile(files.name_of(path), str(error))


def blocks_of(split: FileText, block_bytes: int) -> Iterator[TextBlock]:
    """Yield a file or a part of it in blocks of whole lines, each about ``block_bytes`` long."""
    return _blocks(texts_of(split, block_bytes))


def _blocks(texts: Iterable[Text]) -> Iterator[TextBlock]:
    for path, format, start, number, pieces, packed in texts:
        lines = Lines(path, format, start, packed=packed)
        kind = kind_of(format)
        carries = lines.ends.carries and kind.is_text
        if carries:
            utf_8 = {"encoding": "utf-8", "errors": "surrogatepass"}  # keeps lone surrogates
            format = msgspec.structs.replace(format, **utf_8, compression="", line_end="\n")
        for data, bytes_in in kind.whole(lines, pieces):
            if carries:
                ended = data.endswith(lines.ends.mark)
                text = "\r\n".join([*lines.decoded(data), *([""] if ended else [])])
                data = text.encode("utf-8", "surrogatepass")
            yield TextBlock(data, path, start, number, format, packed, bytes_in)
            start += len(data)
            number += kind.count(lines, data)


def lines_from_all_over(files: FileInput, places: int, bytes_max: int) -> Iterator[TextBlock]:
    """Yield a few lines from about ``places`` places; more places if there are many files.

    Only a little of the files is read, so the line numbers are estimates.
    """
    total = files.size_bytes
    is_line = kind_of(files.format).unit
    for path in files.paths[:: -(-len(files.paths) // places) or 1]:
        with _opened(path, files) as (file, whole, _):
            share = max(1, round(places * whole.end / max(1, total)))
            if is_line:
                parts = _parts(whole, file, [1] * share, numbered=False) if whole.end else []
            else:
                parts = [whole] if whole.end <= WHOLE_BYTES_MAX else []
        for part in parts:
            if block := next(blocks_of(part, bytes_max), None):
                if not part.is_numbered:
                    lines = line_ends(block.format).count(block.data)
                    first_line = part.start * lines // max(1, len(block.data))
                    block = msgspec.structs.replace(block, first_line=first_line)
                yield block


def _bounded(value: int, low: int, high: int) -> int:
    return max(low, min(value, high))


# ----------------------------------------------------------------------
# Find where to cut a file of lines, and the line numbers at these places.
#
# First the cuts are found: for each share of the file, the first line end after its beginning.
# This reads little. Then the lines between the cuts are counted, which reads all bytes up to the
# last cut::
#
#     file     ├────────╮──────────╮─────────╮──────────┤
#     cuts     0        a          b         c             (behind a line end each)
#     counts     3 lines   4 lines   2 lines               by a thread for each processor
#     lines    0        3          7         9
#
# Reading releases the interpreter's lock, and so does compiled code that counts.


READ_BYTES = 1 << 18
"""Size of each read; it stays in a processor's cache until its lines are counted."""

THREADS_MAX = 8
BYTES_PER_THREAD_MIN = 4 << 20


def line_starts(
    file: OpenFile | StoreFile,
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
    [counts] = _counted(file, path, list(pairwise(cuts)), ends)
    return list(zip(cuts, accumulate(counts, initial=0), strict=True))


def record_starts(
    file: OpenFile | StoreFile,
    path: str,
    size: int,
    shares: Sequence[int],
    format: TextFormat,
    start: int,
) -> list[tuple[int, int]]:
    """Return the same for records of several lines: each cut moves to the beginning of a record."""
    kind, ends = kind_of(format), line_ends(format)
    cuts = line_cuts(file, path, size, shares, ends, start)
    sign = kind.sign(format)
    counts = _counted(file, path, list(pairwise(cuts)), ends, *([sign] if sign else []))
    signs = counts[1] if sign else itertools.repeat(0)

    def read(first: int, end: int) -> bytes:
        return b"".join(data for _, data in _read(file, path, first, end, len(ends.mark)))

    starts = [(start, 0)]
    for cut, line, has_signs in zip(cuts[1:], accumulate(counts[0]), signs, strict=False):
        if cut <= starts[-1][0]:
            continue  # the previous cut has already moved past it
        before = lines_backwards(read, starts[-1][0], cut, ends) if has_signs else ()
        size_bytes, skipped = kind.skip(_lines(file, path, cut, size, ends), format, before)
        if cut + size_bytes >= size:
            break
        starts.append((cut + size_bytes, line + skipped))
    return starts


def _lines(
    file: OpenFile | StoreFile, path: str, start: int, end: int, ends: LineEnds
) -> Iterator[bytes]:
    """Yield lines with their ends; the first begins at ``start``."""
    rest: list[bytes] = []
    for _, data in _read(file, path, start, end, len(ends.mark)):
        for line in ends.lines(data):
            rest.append(line)
            if line.endswith(ends.mark):
                yield b"".join(rest)
                rest.clear()
    if rest:
        yield b"".join(rest)


def line_cuts(
    file: OpenFile | StoreFile,
    path: str,
    size: int,
    shares: Sequence[int],
    ends: LineEnds,
    start: int = 0,
) -> list[int]:
    """Return the bytes at which the parts start, without line numbers; reads little of the file."""
    cuts = [start]
    *befores, total = accumulate(shares)
    for before in befores:
        wanted = before * size // total
        if len(cuts) > 1 and wanted <= cuts[-1]:
            continue  # a long line has all of this share
        end = _end_of_line(file, path, max(cuts[-1], wanted - 1), size, ends)
        if end >= size:
            break
        cuts.append(end)
    return cuts


def _end_of_line(
    file: OpenFile | StoreFile, path: str, position: int, size: int, ends: LineEnds
) -> int:
    """Return the end of the line that contains the byte at ``position``."""
    position -= position % len(ends.mark)
    for start, data in _read(file, path, position, size, len(ends.mark)):
        found = ends.first(data)
        if found:
            return start + found
    return size


def _read(
    file: OpenFile | StoreFile, path: str, start: int, end: int, width: int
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


def _counted(
    file: OpenFile | StoreFile, path: str, ranges: list[tuple[int, int]], *marks: LineEnds
) -> list[tuple[int, ...]]:
    """Return how often each mark is in each range, reading the file once. Raises the exceptions of
    reading."""
    stopped = threading.Event()

    def count(of: tuple[int, int]) -> tuple[int, ...]:
        found = (0,) * len(marks)
        for _, data in _read(file, path, *of, len(marks[0].mark)):
            if stopped.is_set():
                break
            found = tuple(n + mark.count(data) for n, mark in zip(found, marks, strict=True))
        return found

    size_bytes = ranges[-1][1] - ranges[0][0] if ranges else 0
    threads = min(
        processors(), THREADS_MAX, len(ranges), size_bytes // max(1, BYTES_PER_THREAD_MIN)
    )
    if threads > 1:
        from concurrent.futures import ThreadPoolExecutor  # late: most inputs are small

        with ThreadPoolExecutor(threads, "count-lines") as pool:
            try:
                return _by_mark(pool.map(count, ranges), marks)
            except RuntimeError as error:
                log.info("the lines of %s are counted by one thread: %s", path, error)
            finally:  # after an error or Ctrl-C, the others end with their current piece
                stopped.set()
        stopped.clear()
    return _by_mark(map(count, ranges), marks)


def _by_mark(counts: Iterable[tuple[int, ...]], marks: Sequence[LineEnds]) -> list[tuple[int, ...]]:
    return [*zip(*counts, strict=True)] or [()] * len(marks)


# ----------------------------------------------------------------------
# Let small files share splits.
#
# A split costs a task: half a millisecond, an entry in the job's ledger, and a map output that
# repeats its keys. So if there are more files than a job needs splits, neighbouring files share
# one, in order:
#
# - **Not too few.** A job has as many splits as for one large file of the same total size, and at
#   least as many as its slots can use: each of sixteen one-line files may need an hour of work. If
#   there are fewer files than that, each is a split.
# - **Not too large.** Files that share a split are together no longer than a file that is not cut.
# - **Even.** Of all ways to get this number of splits, take one whose longest split is shortest.
#
# For a given size limit, filling one split after another gives the fewest splits (``_fill``), and a
# larger limit gives fewer. So bisection finds both limits.


FILES_PER_SPLIT_MAX = 500
"""A message to a node names them all, and with the longest possible paths these take half of it.
Reading so many takes 5 to 10 ms, so a task's half millisecond no longer matters."""


def shared(
    sizes: Sequence[int], run_ends: Sequence[int], bytes_max: int, splits_min: int
) -> list[range]:
    """Return ranges of neighbours that share a split: all of ``sizes``, in order.

    Args:
        sizes: bytes of each file, or of each part of a file.
        run_ends: for each file, the end of the range of neighbours that are allowed to share a
            split.
        bytes_max: largest size of a split of several files.
        splits_min: the fewest splits, if there are enough sizes.
    """
    if len(sizes) <= splits_min:
        return [range(at, at + 1) for at in range(len(sizes))]
    ends = list(accumulate(sizes, initial=0))

    def ordered(bound: int) -> int:
        return -len(_fill(ends, run_ends, bound))

    bounds = range(bytes_max + 1)
    largest = bisect_right(bounds, -splits_min, key=ordered) - 1
    even = bisect_left(bounds, ordered(largest), hi=largest, key=ordered)
    return _fill(ends, run_ends, even)


def _fill(ends: Sequence[int], run_ends: Sequence[int], bytes_max: int) -> list[range]:
    """Return the fewest ranges of at most ``bytes_max``; a larger file has a range of its own."""
    found = []
    at = 0
    while at < len(run_ends):
        end = bisect_right(ends, ends[at] + bytes_max, at + 1) - 1
        end = max(at + 1, min(end, run_ends[at], at + FILES_PER_SPLIT_MAX))
        found.append(range(at, end))
        at = end
    return found
