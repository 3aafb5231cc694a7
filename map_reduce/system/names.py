"""The names by which people know this machine and this user."""

from __future__ import annotations

import functools
import os

from map_reduce.system import IS_WINDOWS


def host_name() -> str:
    """Return the name of this machine."""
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
