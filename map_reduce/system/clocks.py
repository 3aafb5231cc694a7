"""Provides a clock that test tools such as freezegun do not patch."""

from __future__ import annotations

import sys
import time

from map_reduce.system.processes import awake_s


def unpatched_monotonic() -> float:
    """Return a monotonic time in seconds. It is not comparable with ``time.monotonic()``."""
    if sys.platform == "win32":
        return awake_s()
    return time.clock_gettime(time.CLOCK_MONOTONIC)
