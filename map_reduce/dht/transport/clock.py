"""The clock of real nodes; the simulators have their own."""

from __future__ import annotations

import time


class MonotonicClock:
    """The ``Clock`` that reads the system's monotonic time."""

    def now_s(self) -> float:
        return time.monotonic()
