"""Checks whether this machine sees the same files as a client."""

from __future__ import annotations

import os
from collections.abc import Sequence

from map_reduce.messages import FilesSeen, FileStamp
from map_reduce.readers.storage.local import has_file
from map_reduce.system.files import file_identity
from map_reduce.system.paths import long_form


def check_files(stamps: Sequence[FileStamp], *, on_any_device: bool) -> FilesSeen:
    """Answer a client. ``on_any_device``: see :func:`sees_file`."""
    others = [stamp for stamp in stamps if not sees_file(stamp, on_any_device=on_any_device)]
    if not others:
        return FilesSeen(True)
    return FilesSeen(False, all(has_file(stamp.path, stamp.fingerprint) for stamp in others))


def sees_file(stamp: FileStamp, *, on_any_device: bool = False) -> bool:
    """Whether this node has the very same file at that path. It can have grown since.

    Args:
        on_any_device: the nodes share a file system, to which each machine gives its own device
            number. A file with another number must not have grown.
    """
    try:
        status = os.stat(path := long_form(stamp.path))
    except OSError:
        return False
    device, inode = file_identity(status)
    unchanged = (status.st_size, status.st_mtime_ns) == (stamp.size, stamp.mtime_ns)
    if device == stamp.device:
        is_alike = unchanged or status.st_size > stamp.size
    else:
        is_alike = unchanged and on_any_device
    return inode == stamp.inode and is_alike and os.access(path, os.R_OK)
