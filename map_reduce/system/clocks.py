"""Reads a clock that the tools of tests, such as freezegun, do not replace."""

from __future__ import annotations

import sys
import time

from map_reduce.system.processes import awake_s


def unpatched_monotonic() -> float:
    """Return the seconds of a monotonic clock. They cannot be compared with ``time.monotonic``."""
    if sys.platform == "win32":
        return awake_s()
    return time.clock_gettime(time.CLOCK_MONOTONIC)
