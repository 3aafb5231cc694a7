"""Tells the user that jobs are slower because the C extension is missing.

pip hides the output of a failed compilation, so the installation itself gives no sign of this.
"""

from __future__ import annotations

import os
import threading

from map_reduce.system import IS_WINDOWS
from map_reduce.util import native

# The first notice acquires this lock and never releases it, so a process shows only one.
_shown = threading.Lock()


def describe_missing_extension() -> str:
    """Return a message with the remedy for this installation."""
    if native.IS_FREE_THREADED:
        hint = "use a Python that is not free-threaded"
    elif _is_disabled():
        hint = "unset MAP_REDUCE_COMPILED"
    else:
        tools = "Microsoft's C++ Build Tools" if IS_WINDOWS else "a C compiler and Python's headers"
        hint = f"install a release's wheel, or install {tools}, then reinstall map-reduce"
    return f"jobs run without the C extension; to make them much faster, {hint}"


def take_notice() -> str:
    """Return the message on the first call, unless the user has disabled the extension."""
    if _is_disabled() or not _shown.acquire(blocking=False):
        return ""
    return describe_missing_extension()


def _is_disabled() -> bool:
    return os.environ.get("MAP_REDUCE_COMPILED") == "0"
