"""Records the files that the item of a managed call names, so that an edit invalidates its result.

This applies with ``Cache(per_item=True)``. The files are stored in the result instead of its key,
so switching the option repeats no call. Such calls can cost money, so a file that was only copied
or checked out again does not count as edited.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

from map_reduce.execution.calls.file_stamps import list_paths, read_stamp, read_stamps
from map_reduce.fingerprints.declared_files import digest_file
from map_reduce.messages.call_cache import FileState
from map_reduce.messages.item_cache import FileStamp

DIGESTED_BYTES_MAX = 32 << 20
"""Maximum size of a file whose content is compared. Reading it delays the other calls."""


def stamp_files(item: Any) -> list[FileStamp]:
    """Return the stamps of the existing files that an item names. Call this before its call."""
    return read_stamps(list_paths([item]), item)


def describe_inputs(stamps: Sequence[FileStamp]) -> tuple[FileState, ...]:
    """Return the files that a call has left unchanged. Any others are its output."""
    unchanged = ((path, stamp) for path, stamp in stamps if _read_stamp(path) == stamp)
    return tuple(FileState(path, stamp, _digest_content(path, stamp)) for path, stamp in unchanged)


def is_edited(file: FileState) -> bool:
    """Return whether a file has changed.

    A missing file counts as unchanged, because a loop's script might not see the nodes' files.
    """
    stamp = _read_stamp(file.path)
    if stamp in (b"", file.stamp):
        return False
    return not file.content or _digest_content(file.path, stamp) != file.content


def _read_stamp(path: bytes) -> bytes:
    return read_stamp(os.fsdecode(path))


@lru_cache(maxsize=256)
def _digest_content(path: bytes, stamp: bytes) -> bytes:
    """Return the digest of a file, or b"" for a folder and for a large or unreadable file.

    Args:
        stamp: identifies the file's version among the memoized results.
    """
    try:
        # Files in /proc claim to be empty, and reading them can block or consume their data.
        if not (size_bytes := os.path.getsize(path)):
            return b"empty" if os.path.isfile(path) else b""
        return digest_file(os.fsdecode(path)) if size_bytes <= DIGESTED_BYTES_MAX else b""
    except OSError:
        return b""
