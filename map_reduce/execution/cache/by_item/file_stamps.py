"""Describes the current state of a file or folder that an item names."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import PurePath

from map_reduce.fingerprints.plain import digest_short

FOLDER_FILES_MAX = 1000
"""Maximum number of entries that are inspected in a folder."""


def read_stamp(path: str | PurePath, *, can_be_folder: bool = True) -> bytes:
    """Return a digest of sizes and modification times, or b"" if there is no such file."""
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return b""
    if not stat.S_ISDIR(status.st_mode):
        return digest_short(repr((status.st_size, status.st_mtime_ns)).encode())
    if not can_be_folder:
        return b""
    return digest_short(ascii([*islice(_iter_entries(path), FOLDER_FILES_MAX)]).encode())


def _iter_entries(folder: str | PurePath) -> Iterator[object]:
    for parent, folders, names in os.walk(folder):
        folders.sort()
        yield os.path.relpath(parent, folder)
        for name in sorted(names):
            # A file that has just been deleted is not part of the folder.
            with suppress(OSError):
                status = os.stat(os.path.join(parent, name))
                yield name, status.st_size, status.st_mtime_ns
