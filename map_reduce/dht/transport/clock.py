"""Provides the clock for real nodes. The simulators use a virtual clock instead."""

from __future__ import annotations

import time


class MonotonicClock:
    """The ``Clock`` that reads the system's monotonic time."""

    def now_s(self) -> float:
        return time.monotonic()
