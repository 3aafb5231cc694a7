"""Determines how much to read of a file that another program may still be writing."""

from __future__ import annotations

import logging
import os
import stat
import time
from functools import lru_cache

from msgspec.structs import replace

from map_reduce.messages import FileStamp, FileText, TextFormat
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.split_reader import CHUNK_BYTES
from map_reduce.readers.storage.compressed_files import detect_compression
from map_reduce.readers.storage.local import (
    OpenFile,
    file_fingerprint,
    open_file,
    read_tail,
    tail_checksum,
    unreadable_error,
)
from map_reduce.readers.text.encoding import DETECTION_BYTES, detect_encoding
from map_reduce.readers.text.line_endings import line_ends
from map_reduce.system.files import (
    CAN_SEE_WRITERS,
    await_write,
    changed_at_ns,
    file_identity,
    has_other_writer,
)
from map_reduce.system.paths import to_extended_path

log = logging.getLogger(__name__)

CACHED_ENCODING_BYTES_MIN = 16 << 20
"""Minimum file size for caching the guessed encoding.

A smaller file could be rewritten unnoticed, within one tick of the file system's clock.
"""

QUIET_S = 0.25
"""Time after which an unterminated last line counts as complete, if writers cannot be detected.

Many new files cause only one such wait, because they all age at the same time.
"""

RECENT_S = 60.0
"""Age up to which a file is likely to be still growing."""


def snapshot_file(path: str, file: OpenFile, format: TextFormat) -> tuple[FileText, FileStamp]:
    """Return a single split that covers the file's current contents, and the file's stamp."""
    try:
        status = os.fstat(file.fileno())
        size = status.st_size
        last = read_tail(file.fileno(), size)
        kind = get_record_kind(format)
        # If the whole file is one record, it has no last line that could be incomplete.
        if size and not last.endswith(b"\n") and (kind.unit or not CAN_SEE_WRITERS):
            await_write(file.fileno(), size)
            if not CAN_SEE_WRITERS and kind.is_text:
                _wait_for_stable_size(path, status)
            status = os.fstat(file.fileno())
            size = _last_complete_line(path, file, format, size, status.st_size)
            last = read_tail(file.fileno(), size)
        stamp = FileStamp(path, *file_identity(status), size, status.st_mtime_ns)
        if format.rows.guesses_encoding and size > DETECTION_BYTES:
            changed_ns = changed_at_ns(status)
            guess = (
                _guess_encoding_cached
                if changed_ns and size >= CACHED_ENCODING_BYTES_MIN
                else _guess_encoding
            )
            format = guess(stamp, changed_ns, format)
    except OSError as error:
        raise unreadable_error(path, error) from error
    checksum = tail_checksum(last, status)
    whole = FileText(path, 0, size, 0, size, status.st_mtime_ns, format, checksum)
    return replace(whole, fingerprint=file_fingerprint(last, status)), stamp


def snapshot_whole_file(path: str, format: TextFormat) -> FileText | None:
    """Return the split for a small file that is one record, and that only this machine reads.

    The file is not opened. So the split has no checksum, and a worker reads all that it finds.
    Returns None for a large file, or if :func:`snapshot_file` has to wait or to report an error.
    """
    try:
        status = os.stat(extended := to_extended_path(path))
    except OSError:
        return None
    size = status.st_size
    if size > CHUNK_BYTES or not (stat.S_ISREG(status.st_mode) and os.access(extended, os.R_OK)):
        return None
    if not CAN_SEE_WRITERS and time.time() - status.st_mtime < RECENT_S:
        return None
    return FileText(path, 0, size, 0, size, status.st_mtime_ns, format)


def _guess_encoding(stamp: FileStamp, changed_ns: int, format: TextFormat) -> TextFormat:
    """Return the format with the one encoding in which all of the file's splits are read.

    Unlike a reader, this inspects more than the first bytes. ``changed_ns`` is only part of the
    ``lru_cache`` key, where it distinguishes versions of the file.
    """
    # Imported lazily, because only CSV needs it.
    from map_reduce.readers.text import code_pages

    with open_file(stamp.path) as file:
        first = file.read_at(0, DETECTION_BYTES)
        if detect_compression(first, stamp.path):
            return format
        sample = code_pages.sample_file(file.read_at, stamp.size, first)
    return code_pages.guess_encoding(sample, format)


_guess_encoding_cached = lru_cache(maxsize=64)(_guess_encoding)


def _last_complete_line(
    path: str, file: OpenFile, format: TextFormat, size: int, new_size: int
) -> int:
    """Return the offset after the last complete line of a file that may be growing.

    The file had ``size`` bytes and now has ``new_size``. If no other program is writing to it, its
    last line is complete as it is. Otherwise the file can end in the middle of a line, because
    programs write a few kilobytes at a time.
    """
    kind = get_record_kind(format)
    if not (kind.unit and kind.is_text) or kind.is_scanned:
        return size
    is_written = new_size == size and has_other_writer(file.fileno())
    if not (new_size > size or is_written):
        return size
    first = file.read_at(0, DETECTION_BYTES)
    if detect_compression(first, path):
        return size
    ends = line_ends(detect_encoding(first, kind.initial_format(format), path)[0])
    width = len(ends.mark)
    if is_written:
        start = max(0, size - DETECTION_BYTES)
        start -= start % width
        end = ends.last(file.read_at(start, size - start))
        if end and start + end < size:
            log.info("%s is being written: its last line is incomplete and was skipped", path)
        return start + end if end else size
    start = size - size % width
    more = file.read_at(start, min(DETECTION_BYTES, new_size - start))
    return start + ends.first(more) if ends.first(more) else new_size


def _wait_for_stable_size(path: str, status: os.stat_result) -> None:
    """Wait briefly to see whether a new file still grows, on systems that cannot detect writers."""
    age_s = time.time() - status.st_mtime
    if abs(age_s) < QUIET_S:
        time.sleep(QUIET_S - max(0.0, age_s))
    if abs(age_s) < RECENT_S:
        log.info(
            "%s is new and does not end with a line break: a program may still be writing it", path
        )
