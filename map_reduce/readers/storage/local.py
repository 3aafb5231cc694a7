"""Opens local files, and checks that they have not changed since they were split."""

from __future__ import annotations

import io
import os
import re
import stat
import zlib

from msgspec.structs import replace

from map_reduce.errors import InputChangedError, InputError, InputMissingError, InputUnreadableError
from map_reduce.messages.splits import FileText, FileTexts, Split, SplitGroup
from map_reduce.system.files import DELETABLE, changed_at_ns, open_descriptor, read_at
from map_reduce.system.paths import to_extended_path, to_forward_slashes
from map_reduce.util.redaction import redact_argument

TAIL_BYTES = 256
"""Number of bytes at the end of a file that its checksum covers."""

_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")

_ONE_SLASH = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+:/(?!/)")


class OpenFile(io.FileIO):
    """A local file that supports sequential and positional reads, and can be deleted while open."""

    def __init__(self, path: str) -> None:
        super().__init__(path, opener=DELETABLE)

    def read_at(self, offset: int, size: int) -> bytes:
        """Read up to ``size`` bytes at an offset, without changing the file position.

        The result is shorter only at the end of the file. This method is thread-safe. Raises
        OSError.
        """
        return read_at(self.fileno(), size, offset)

    def check_unchanged(self, split: FileText) -> None:
        """Check that the file is unchanged since it was split, apart from appended data.

        Raises:
            InputChangedError: the file has changed. The message says how.
        """
        now = os.fstat(self.fileno())
        if now.st_size == split.file_size and now.st_mtime_ns == split.file_mtime_ns:
            return
        if now.st_size == split.file_size:
            reason = "its content was changed"
        elif now.st_size < split.file_size or not split.ending:
            reason = f"it had {split.file_size} bytes and now has {now.st_size}"
        elif tail_checksum(read_tail(self.fileno(), split.file_size), now) != split.ending:
            reason = "it was rewritten or replaced by another file"
        else:
            return
        raise changed_error(split.path, reason)


def read_unchanged(split: FileText) -> bytes | None:
    """Return the contents of a small file, or None if it has changed. Raises OSError.

    Unlike :func:`open_file`, this needs no file object, and inspects the file only once.
    """
    # The file can have been replaced by a named pipe.
    descriptor = open_descriptor(split.path, os.O_RDONLY | getattr(os, "O_NONBLOCK", 0))
    try:
        data = os.read(descriptor, split.end)
        now = os.fstat(descriptor)
    finally:
        os.close(descriptor)
    is_same = len(data) == now.st_size == split.file_size and now.st_mtime_ns == split.file_mtime_ns
    return data if is_same else None


def extend_grown_file(split: FileText) -> FileText:
    """Return the split of a whole file with its current length, if the file has grown."""
    try:
        now = os.stat(to_extended_path(split.path))
        if (size := now.st_size) <= split.file_size:
            return split
        with OpenFile(split.path) as file:
            ending = tail_checksum(read_tail(file.fileno(), size), now)
    except OSError:
        # The reader reports why it cannot be opened.
        return split
    return replace(split, end=size, file_size=size, file_mtime_ns=now.st_mtime_ns, ending=ending)


def is_address(path: str) -> bool:
    """Return whether ``path`` is a URL (``scheme://…``) rather than a local path."""
    return _URL.match(path) is not None


def explain_broken_url(path: str) -> str:
    """Return a hint if ``path`` is a URL whose double slash ``Path`` has collapsed, or else ""."""
    path = to_forward_slashes(path)
    if not _ONE_SLASH.match(path) or os.path.lexists(path.partition("/")[0]):
        return ""
    path = redact_argument(path)
    url = path.replace(":/", "://", 1)
    return f"{path!r} has only one slash after its colon; pass the str {url!r}, not a Path"


def open_file(path: str) -> OpenFile:
    """Open a regular file for reading. Special files are rejected, since opening them could block.

    Raises:
        InputMissingError: the file does not exist.
        InputUnreadableError: the file is not a regular file, or cannot be opened.
    """
    try:
        if not stat.S_ISREG(os.stat(to_extended_path(path)).st_mode):
            raise InputUnreadableError(f"{path} is not a regular file")
        return OpenFile(path)
    except FileNotFoundError as error:
        raise InputMissingError(
            f"there is no file {path} on this node, but it existed when the job was submitted"
        ) from error
    except OSError as error:
        raise unreadable_error(path, error) from error


def unreadable_error(path: str, error: OSError) -> InputError:
    """Return the error for an ``OSError`` while reading ``path``."""
    return InputUnreadableError(f"cannot read {path!r}: {error.strerror or error}")


def changed_error(path: str, reason: str) -> InputChangedError:
    """Return the error for a file that has changed since the job was submitted."""
    return InputChangedError(
        f"{path} has changed since the job was submitted: {reason}; submit the job again"
    )


def read_tail(descriptor: int, size: int) -> bytes:
    """Read the bytes that were at the end of the file when its length was ``size``.

    Raises OSError.
    """
    start = max(0, size - TAIL_BYTES)
    return read_at(descriptor, size - start, start)


def tail_checksum(last: bytes, status: os.stat_result) -> int:
    """Return a checksum of a file's inode and last bytes, to identify it after it has grown."""
    return zlib.crc32(b"%d " % status.st_ino + last)


def file_fingerprint(last: bytes, status: os.stat_result) -> int:
    """Return a file checksum that is the same on all machines, and changes if the file does.

    Device numbers differ between machines, so they cannot be used. Files on two disks can have the
    same inode, size and mtime, so the checksum also covers the change time, which programs cannot
    set, and the ``last`` bytes.
    """
    version = b"%d %d %d " % (status.st_size, status.st_mtime_ns, changed_at_ns(status))
    return tail_checksum(version + last, status)


def has_file(path: str, fingerprint: int) -> bool:
    """Return whether this machine has a readable file with the given path and fingerprint."""
    try:
        with open_file(path) as file:
            status = os.fstat(file.fileno())
            return file_fingerprint(read_tail(file.fileno(), status.st_size), status) == fingerprint
    except (InputError, OSError):
        return False


def has_split_files(split: Split) -> bool:
    """Return whether this machine can read exactly the files from which a split was created."""
    if isinstance(split, SplitGroup):
        return all(map(has_split_files, split.splits))
    if isinstance(split, FileTexts):
        return all(map(has_split_files, split.texts()))
    if isinstance(split, FileText) and not is_address(split.path):
        return has_file(split.path, split.fingerprint)
    return True
