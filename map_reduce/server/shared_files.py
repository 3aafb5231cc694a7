"""Checks whether this machine sees the same files as a client."""

from __future__ import annotations

import os
from collections.abc import Sequence

from map_reduce.messages import FileStamp, FileVisibility
from map_reduce.readers.storage.local import has_file
from map_reduce.system.files import file_identity
from map_reduce.system.paths import to_extended_path


def check_files(stamps: Sequence[FileStamp], *, on_any_device: bool) -> FileVisibility:
    """Report whether this node sees a client's files.

    See :func:`is_same_file_visible` for ``on_any_device``.
    """
    unseen = [
        stamp for stamp in stamps if not is_same_file_visible(stamp, on_any_device=on_any_device)
    ]
    if not unseen:
        return FileVisibility(all_seen=True)
    return FileVisibility(
        all_seen=False,
        on_other_device=all(has_file(stamp.path, stamp.fingerprint) for stamp in unseen),
    )


def is_same_file_visible(stamp: FileStamp, *, on_any_device: bool = False) -> bool:
    """Return whether the path refers to the same file on this node. The file may have grown.

    Args:
        on_any_device: whether the nodes share a file system, to which each machine assigns its own
            device number. If the device number differs, the file must not have grown.
    """
    try:
        status = os.stat(path := to_extended_path(stamp.path))
    except OSError:
        return False
    device, inode = file_identity(status)
    unchanged = (status.st_size, status.st_mtime_ns) == (stamp.size, stamp.mtime_ns)
    if device == stamp.device:
        is_alike = unchanged or status.st_size > stamp.size
    else:
        is_alike = unchanged and on_any_device
    return inode == stamp.inode and is_alike and os.access(path, os.R_OK)
