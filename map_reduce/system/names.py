"""Looks up the host name and the user name."""

from __future__ import annotations

import functools
import os

from map_reduce.system import IS_WINDOWS

HOST_VARIABLE = "MAP_REDUCE_WORKER_HOST"
"""Environment variable that passes the node's host name to its workers."""

_inherited_name = os.environ.pop(HOST_VARIABLE, "")


@functools.cache
def host_name() -> str:
    """Return this machine's host name.

    The result is fixed for a process and its workers, even though a Mac's name changes when it
    joins another network.
    """
    if _inherited_name:
        return _inherited_name
    if IS_WINDOWS:
        # Imported lazily, because early imports delay the start of a script's workers.
        import socket

        return socket.gethostname()
    return os.uname().nodename


@functools.cache
def user_name() -> str:
    """Return the current user's name, or the uid if it has no name, as is common in containers."""
    if IS_WINDOWS:
        return os.environ.get("USERNAME") or "an unknown user"
    import pwd

    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return f"user {os.getuid()}"
