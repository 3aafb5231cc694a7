"""A log of the times at which a contender's processes start decoding, or finish items."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import numpy

LOG_VARIABLE = "BENCHMARK_EVENT_LOG"


def record_event(finished_items: int = 0) -> None:
    with open(os.environ[LOG_VARIABLE], "a") as file:
        file.write(f"{time.monotonic()} {finished_items}\n")


def read_events(path: Path) -> tuple[Any, Any]:
    """Return the events' times in order, and the number of finished items at each."""
    events = numpy.loadtxt(path)
    events = events[events[:, 0].argsort()]
    return events[:, 0], events[:, 1].cumsum()
