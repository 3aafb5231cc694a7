"""Files that stand for the state of a service, which the cache cannot see."""

import os

from map_reduce.execution.files.file_log import paused


def is_on(switch):
    """Return whether a file exists, without making the running call depend on that file."""
    with paused():
        return os.path.exists(switch)
