"""Measures a machine's CPU and memory usage."""

from __future__ import annotations

import math
import os
import threading
import time
from pathlib import Path
from typing import NamedTuple

from map_reduce.system.machine import PROC, CgroupMemory, load_psutil, read_machine_memory

STAT = Path(PROC, "stat")

INTERVAL_S_MIN = 1.0
"""Minimum measurement interval. The kernel's tick counts are too coarse for shorter intervals."""


class MachineLoad(NamedTuple):
    """A machine's CPU and memory usage. A total of 0 means that the value is unavailable."""

    processors_busy: float = 0.0
    processors: int = 0
    memory_used_bytes: int = 0
    memory_bytes: int = 0


class LoadMeter:
    """Measures the machine's load since the previous measurement. Thread-safe."""

    def __init__(self, stat: Path = STAT) -> None:
        self._stat = stat
        self._lock = threading.Lock()
        self._ticks: tuple[int, int] | None = None
        self._measured_s = -math.inf
        self._load = MachineLoad()

    def measure(self) -> MachineLoad:
        """Return the machine's load. The result is cached for one second."""
        with self._lock:
            if time.monotonic() >= self._measured_s + INTERVAL_S_MIN:
                self._measured_s = time.monotonic()
                count = os.cpu_count() or 1
                self._load = MachineLoad(self._busy_processors(count), count, *_measure_memory())
            return self._load

    def _busy_processors(self, count: int) -> float:
        before = self._ticks
        now = _read_ticks(self._stat)
        self._ticks = now
        if before is None or now is None or now[1] <= before[1]:
            return min(count, os.getloadavg()[0]) if hasattr(os, "getloadavg") else 0.0
        return count * min(1.0, max(0.0, (now[0] - before[0]) / (now[1] - before[1])))


def _read_ticks(stat: Path) -> tuple[int, int] | None:
    """Return the busy and total ticks summed over all processors, or None if unavailable."""
    try:
        with stat.open("rb") as file:
            ticks = [int(word) for word in file.readline().split()[1:9]]
    except OSError:
        if (psutil := load_psutil()) is None:
            return None
        times = psutil.cpu_times()
        busy_s = times.user + times.system + getattr(times, "nice", 0)
        return int(100 * busy_s), int(100 * (busy_s + times.idle))
    idle, iowait = ticks[3:5]
    return sum(ticks) - idle - iowait, sum(ticks)


def _measure_memory() -> tuple[int, int]:
    """Return the used and total bytes of the container, or of the machine if it has no limit."""
    if (headroom := CgroupMemory().measure_headroom()) is not None:
        return max(0, headroom.limit_bytes - headroom.left_bytes), headroom.limit_bytes
    available, total = read_machine_memory()
    return (int(total - available), int(total)) if total < math.inf else (0, 0)
