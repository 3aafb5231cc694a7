"""Model the time of a program on a machine with a processor for each process. Needs Linux.

The run is cut into short intervals. With enough processors, an interval would last as long as the
work of its busiest process, so the *best time* is the sum of those. Work is processor time, plus
the sleep that stands for costly functions (``stand_in.py``).

The model looks only at processes, so it treats all contenders alike. It is too low if processes
take turns within an interval, or live for less than one. It is too high if a process sleeps while
others wait for a processor. For programs that mostly sleep, it can be checked against the clock.
"""

from __future__ import annotations

import contextlib
import json
import tempfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field

import psutil

from lib import measure, stand_in

INTERVAL_S = 0.1
INTERVALS_PER_MEMORY_SAMPLE = 10  # Reading the memory of 64 processes takes a whole interval.


@dataclass
class Observation:
    """One run. The dicts have the seconds of each process, by pid, beginning with the script."""

    clock_s: float = 0.0
    best_s: float = 0.0
    memory_bytes: int = 0
    digest: str = ""
    processor_s: dict[int, float] = field(default_factory=dict)
    work_s: dict[int, float] = field(default_factory=dict)

    def count_workers(self) -> int:
        """Count the other processes that have done at least a tenth of the busiest one's work."""
        _, *others = self.work_s.values()
        return sum(work_s >= max(others) / 10 for work_s in others)

    def add_interval(self, pids: Sequence[int], folder: str) -> float:
        """Note the work since the last call, and return that of the busiest process."""
        longest_s = 0.0
        for pid in pids:
            with contextlib.suppress(OSError):  # The process has ended.
                self.processor_s[pid] = read_processor_s(pid)
                work_s = self.processor_s[pid] + stand_in.read_slept_s(folder, pid)
                longest_s = max(longest_s, work_s - self.work_s.get(pid, 0.0))
                self.work_s[pid] = work_s
        return longest_s


def read_processor_s(pid: int) -> float:
    # This is the clock of clock_getcpuclockid(3). The times in /proc have steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def read_memory_bytes(process: psutil.Process) -> int:
    """Return the proportional set size, in which shared pages count once for all processes."""
    try:
        return int(process.memory_full_info().pss)
    except psutil.Error:
        return 0


def observe(command: Sequence[str], env: Mapping[str, str]) -> Observation:
    """Run a contender of ``measure.py``, and watch its processes."""
    seen = Observation()
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(1) as thread:
        began_s = time.perf_counter()
        output = thread.submit(measure.run, command, {**env, stand_in.FOLDER_VARIABLE: folder})
        intervals = {}  # the longest work in each, by the time of its end
        while not wait([output], INTERVAL_S).done:
            processes = psutil.Process().children(recursive=True)
            longest_s = seen.add_interval([process.pid for process in processes], folder)
            intervals[time.perf_counter()] = longest_s
            if len(intervals) % INTERVALS_PER_MEMORY_SAMPLE == 2:
                seen.memory_bytes = max(seen.memory_bytes, sum(map(read_memory_bytes, processes)))
        report = json.loads(output.result().splitlines()[-1])
        ended_s = time.perf_counter() - report["hashing_s"]
    seen.digest = report["digest"]
    seen.clock_s = ended_s - began_s
    counted = {at_s: work_s for at_s, work_s in intervals.items() if at_s <= ended_s}
    unobserved_s = ended_s - max(counted, default=began_s)  # The script ends alone.
    seen.best_s = sum(counted.values()) + unobserved_s
    return seen
