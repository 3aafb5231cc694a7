"""Checks whether this machine sees the same files as a client."""

from __future__ import annotations

import os

from map_reduce.messages import FileStamp
from map_reduce.system.files import file_identity
from map_reduce.system.paths import long_form


def sees_file(stamp: FileStamp) -> bool:
    """Whether this node has the very same file at that path. It can have grown since."""
    try:
        status = os.stat(path := long_form(stamp.path))
    except OSError:
        return False
    same = file_identity(status) == (stamp.device, stamp.inode)
    unchanged = (status.st_size, status.st_mtime_ns) == (stamp.size, stamp.mtime_ns)
    return same and (unchanged or status.st_size > stamp.size) and os.access(path, os.R_OK)
