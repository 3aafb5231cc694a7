"""Files that stand for the state of a service, which the cache cannot see."""

import os
from pathlib import Path

from map_reduce.execution.files.file_log import paused


def is_on(switch):
    """Return whether a file exists, without making the running call depend on that file."""
    with paused():
        return os.path.exists(switch)


def locate(folder, name):
    """Return a switch's path. The caller does not spell it, so the cache does not find it."""
    return Path(folder, f"{name}-switch")
