"""Checks whether this machine sees the same files as a client."""

from __future__ import annotations

import os

from map_reduce.messages import FileStamp


def sees_file(stamp: FileStamp) -> bool:
    """Whether this node has the very same file at that path. It can have grown since."""
    try:
        status = os.stat(stamp.path)
    except OSError:
        return False
    same = (status.st_dev, status.st_ino) == (stamp.device, stamp.inode)
    unchanged = (status.st_size, status.st_mtime_ns) == (stamp.size, stamp.mtime_ns)
    return same and (unchanged or status.st_size > stamp.size) and os.access(stamp.path, os.R_OK)
