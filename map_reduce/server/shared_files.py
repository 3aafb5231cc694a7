"""Checks whether this machine sees the same files as a client."""

from __future__ import annotations

import os

from map_reduce.messages import (
    FileStamp,
)


def sees(stamp: FileStamp) -> bool:
    """Whether this node has the very same file at that path. It can have grown since."""
    try:
        here = os.stat(stamp.path)
    except OSError:
        return False
    same = (here.st_dev, here.st_ino) == (stamp.device, stamp.inode)
    as_it_was = (here.st_size, here.st_mtime_ns) == (stamp.size, stamp.mtime_ns)
    return same and (as_it_was or here.st_size > stamp.size) and os.access(stamp.path, os.R_OK)
