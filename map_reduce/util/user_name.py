"""Tells people which user a process belongs to."""

import functools
import os
import pwd


@functools.cache
def user_name() -> str:
    """The name of this process's user, or its number if it has none, as in many containers."""
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return f"user {os.getuid()}"
