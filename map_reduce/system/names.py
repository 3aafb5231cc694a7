"""The names by which people know this machine and this user."""

from __future__ import annotations

import functools
import os

from map_reduce.system import IS_WINDOWS

HOST_VARIABLE = "MAP_REDUCE_WORKER_HOST"
"""Tells a worker by which name its node knows this machine."""

_inherited_name = os.environ.pop(HOST_VARIABLE, "")


@functools.cache
def host_name() -> str:
    """Return the name of this machine. It stays the same for a process and its workers, although a
    Mac gets another name in another network."""
    if _inherited_name:
        return _inherited_name
    if IS_WINDOWS:
        import socket  # late: the first imports of a script delay its workers

        return socket.gethostname()
    return os.uname().nodename


@functools.cache
def user_name() -> str:
    """The name of this process's user, or its number if it has none, as in many containers."""
    if IS_WINDOWS:
        return os.environ.get("USERNAME") or "an unknown user"
    import pwd

    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return f"user {os.getuid()}"
