"""Hashes the contents of a local file, and later verifies that they are unchanged."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable

from map_reduce.errors import InputError
from map_reduce.messages.cache import ContentStamp
from map_reduce.messages.identifiers import DIGEST_BYTES
from map_reduce.readers.storage.local import OpenFile, changed_error, open_file
from map_reduce.system.files import changed_at_ns, file_identity

READ_BYTES = 1 << 18
"""Size of each read. It fits in the CPU cache, and is aligned to UTF-16 and UTF-32 code units."""


def hash_bytes(data: bytes) -> bytes:
    """Return a truncated SHA-256 digest. Most CPUs accelerate SHA-256 in hardware."""
    return hashlib.sha256(data).digest()[:DIGEST_BYTES]


def hash_range(
    file: OpenFile, start: int, end: int, inspect: Callable[[bytes], object] = len
) -> bytes:
    """Return :func:`hash_bytes` for a byte range of a file, calling ``inspect`` with each chunk.

    Raises:
        InputChangedError: the file ends before ``end``.
        OSError: the file cannot be read.
    """
    digest = hashlib.sha256()
    for position in range(start, end, READ_BYTES):
        size = min(READ_BYTES, end - position)
        data = b""
        while len(data) < size:
            if not (more := file.read_at(position + len(data), size - len(data))):
                raise changed_error(str(file.name), "it became shorter while it was read")
            data += more
        digest.update(data)
        inspect(data)
    return digest.digest()[:DIGEST_BYTES]


def is_unchanged(stamp: ContentStamp) -> bool:
    """Return whether a file's stamped byte range is unchanged. The file may have grown.

    The bytes are read only if the file's metadata does not prove that they are unchanged. An
    unreadable file counts as changed.
    """
    try:
        with open_file(stamp.path) as file:
            status = os.fstat(file.fileno())
            found = changed_at_ns(status), file_identity(status)[1]
            if stamp.changed_ns and found == (stamp.changed_ns, stamp.inode):
                return True
            return hash_range(file, stamp.start, stamp.end) == stamp.digest
    except (InputError, OSError, ValueError):
        # A null character in the path causes ValueError.
        return False
