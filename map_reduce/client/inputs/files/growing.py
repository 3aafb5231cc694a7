"""Fixes the length of a file that another program may still be writing."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
import signal
from functools import lru_cache

from msgspec.structs import replace

from map_reduce.messages import FileStamp, FileText, TextFormat
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.storage.local import (
    OpenFile,
    open_file,
    read_tail,
    tail_checksum,
    unreadable_error,
)
from map_reduce.readers.storage.unpacking import detect_packing
from map_reduce.readers.text.encoding import DETECTION_BYTES, detect_encoding
from map_reduce.readers.text.line_endings import line_ends

log = logging.getLogger(__name__)

REMEMBERED_BYTES_MIN = 16 << 20
"""The encoding of a file is guessed only once if it is too large to be rewritten unnoticed, within
one tick of the file system's clock."""


def snapshot_file(path: str, file: OpenFile, format: TextFormat) -> tuple[FileText, FileStamp]:
    """Return all of a file, as it is now, as one split, and its stamp."""
    try:
        status = os.fstat(file.fileno())
        size = status.st_size
        last = read_tail(file, size)
        if size and not last.endswith(b"\n"):
            with contextlib.suppress(OSError):  # local file systems have it wait for a write
                os.lseek(file.fileno(), size - 1, os.SEEK_HOLE)
            status = os.fstat(file.fileno())
            size = _last_complete_line(path, file, format, size, status.st_size)
            last = read_tail(file, size)
        stamp = FileStamp(path, status.st_dev, status.st_ino, size, status.st_mtime_ns)
        if format.rows.guesses_encoding and size > DETECTION_BYTES:
            guess = _recall_encoding if size >= REMEMBERED_BYTES_MIN else _guess_encoding
            format = replace(format, encoding=guess(stamp, status.st_ctime_ns) or format.encoding)
    except OSError as error:
        raise unreadable_error(path, error) from error
    ending = tail_checksum(last, status)
    return FileText(path, 0, size, 0, size, status.st_mtime_ns, format, ending), stamp


def _guess_encoding(stamp: FileStamp, changed_ns: int) -> str:
    """Look beyond the first bytes, which are all that a reader sees before it begins. Returns ""
    for the usual encoding. ``changed_ns`` only tells the versions of a file apart."""
    from map_reduce.readers.text import cp1252  # late: only for CSV

    with open_file(stamp.path) as file:
        first = file.read_at(0, DETECTION_BYTES)
        if detect_packing(first, stamp.path):
            return ""
        return cp1252.WINDOWS if cp1252.is_windows_file(file.read_at, stamp.size, first) else ""


_recall_encoding = lru_cache(maxsize=64)(_guess_encoding)


def _last_complete_line(
    path: str, file: OpenFile, format: TextFormat, size: int, new_size: int
) -> int:
    """Return the end of the last complete line of a file that had ``size`` bytes and now has
    ``new_size``.

    If no other program writes to it, its last line is complete as it is. Others write a few
    kilobytes at a time, and so end in the middle of a line.
    """
    kind = get_record_kind(format)
    is_written = new_size == size and _has_other_writer(file)
    if not (kind.unit and kind.is_text) or kind.is_scanned or not (new_size > size or is_written):
        return size
    first = file.read_at(0, DETECTION_BYTES)
    if detect_packing(first, path):
        return size
    ends = line_ends(detect_encoding(first, kind.initial_format(format), path)[0])
    width = len(ends.mark)
    if is_written:
        start = max(0, size - DETECTION_BYTES)
        start -= start % width
        end = ends.last(file.read_at(start, size - start))
        if end and start + end < size:
            log.info("%s is being written: its last line is not complete, and left out", path)
        return start + end if end else size
    start = size - size % width
    more = file.read_at(start, min(DETECTION_BYTES, new_size - start))
    return start + ends.first(more) if ends.first(more) else new_size


def _has_other_writer(file: OpenFile) -> bool:
    """Whether another process has opened the file for writing. False if that cannot be known."""
    descriptor = file.fileno()
    try:
        # The system grants this lease only if nobody can write. If somebody opens the file just
        # now, it sends the signal, which is ignored by default.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except AttributeError:  # only Linux has leases
        return False
    except OSError as error:
        return error.errno == errno.EAGAIN and not _has_own_writer(os.fstat(descriptor))
    return False


def _has_own_writer(status: os.stat_result) -> bool:
    """Whether this process itself has opened the file for writing, and perhaps forgotten it."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # it was closed since
            can_write = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR)
            if can_write and os.path.samestat(os.fstat(descriptor), status):
                return True
    return False
