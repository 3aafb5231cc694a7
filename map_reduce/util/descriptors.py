"""Settings of the operating system for the file descriptors of this process."""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress


def signal_on_close(descriptor: int, number: int, owner: int) -> None:
    """Make the kernel send a signal when the other end of a pipe or socket sends data or is
    closed, as happens when its process ends. This also reaches processes that cannot poll.

    Args:
        owner: a process, or minus a process group. The kernel never confuses it with a later one of
            the same number.
    """
    if hasattr(fcntl, "F_SETSIG"):  # else this is not Linux
        fcntl.fcntl(descriptor, fcntl.F_SETOWN, owner)
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, number)
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | os.O_ASYNC)


def raise_open_files_limit(count: int) -> None:
    """Let this process have so many files open, or as many as the system permits it."""
    import resource  # late: the first imports of a script delay its workers

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = count if hard == resource.RLIM_INFINITY else min(count, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):  # it then works with the present limit
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
