"""Measure what all descendants of this process use, and detached nodes with theirs. Needs Linux.

Linux adds the processor time and the writes of an ended process to those of the parent that waits
for it. So the sum over the living processes includes the ended ones. Peaks of memory are not kept
in that way for each run, so they are read ten times a second.

The time of a process that nobody waits for, such as Spark's JVM and workers, is missing from that
sum. So processor times are sampled too, and the larger of the two totals is reported.
"""

from __future__ import annotations

import contextlib
import json
import re
import resource
import statistics
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil

from lib import measure

SAMPLE_INTERVAL_S = 0.1
BLOCK_BYTES = 512
ENDED = (psutil.NoSuchProcess, psutil.AccessDenied, FileNotFoundError, ProcessLookupError)


@dataclass
class Usage:
    """``written_bytes`` is what was written to files on a disk, even if they were soon deleted."""

    processor_s: float = 0.0
    written_bytes: int = 0
    peak_bytes: int = 0


class Run(NamedTuple):
    """One run of a contender. The peak memory is that of its largest process."""

    wall_s: float
    processor_s: float
    peak_bytes: int = 0
    written_bytes: int = 0
    result: object = None


def list_processes(node_pids: Sequence[int]) -> list[psutil.Process]:
    nodes = [psutil.Process(pid) for pid in node_pids]
    parents = (psutil.Process(), *nodes)
    return [*{*nodes, *(child for each in parents for child in each.children(recursive=True))}]


def read_totals(node_pids: Sequence[int]) -> Usage:
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    total = Usage(ended.ru_utime + ended.ru_stime, ended.ru_oublock * BLOCK_BYTES)
    for process in list_processes(node_pids):
        with contextlib.suppress(*ENDED):
            total.processor_s += sum(process.cpu_times()[:4])
            total.written_bytes += process.io_counters().write_bytes
    return total


def read_peak_bytes(process: psutil.Process) -> int:
    with contextlib.suppress(*ENDED):
        if found := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()):
            return int(found[1]) * 1024
    return 0


def read_own_seconds(processes: Sequence[psutil.Process]) -> dict[int, float]:
    """Return the processor time of each process by its ID, without that of its children."""
    seconds = {}
    for process in processes:
        with contextlib.suppress(*ENDED):
            seconds[process.pid] = sum(process.cpu_times()[:2])
    return seconds


@contextlib.contextmanager
def measured(node_pids: Sequence[int] = ()) -> Iterator[Usage]:
    """Yield a ``Usage`` that is complete after the block."""
    usage, done = Usage(), threading.Event()
    initial_s = read_own_seconds(list_processes(node_pids))
    sampled_s = dict(initial_s)

    def sample() -> None:
        while not done.wait(SAMPLE_INTERVAL_S):
            processes = list_processes(node_pids)
            usage.peak_bytes = max([usage.peak_bytes, *map(read_peak_bytes, processes)])
            sampled_s.update(read_own_seconds(processes))

    for process in list_processes(node_pids):
        with contextlib.suppress(*ENDED):
            Path(f"/proc/{process.pid}/clear_refs").write_text("5")  # This resets its peak.
    before, watcher = read_totals(node_pids), threading.Thread(target=sample)
    watcher.start()
    try:
        yield usage
    finally:
        done.set()
        watcher.join()
    after = read_totals(node_pids)
    sampled_total_s = sum(sampled_s.values()) - sum(initial_s.values())
    usage.processor_s = max(after.processor_s - before.processor_s, sampled_total_s)
    usage.written_bytes = after.written_bytes - before.written_bytes


def time_contender(
    command: Sequence[str], env: Mapping[str, str], node_pids: Sequence[int] = ()
) -> Run:
    """Run a contender of ``measure.py`` once. The result is the digest that it reports."""
    with measured(node_pids) as used:
        started = time.perf_counter()
        output = measure.run(command, env)
        wall_s = time.perf_counter() - started
    report = json.loads(output.splitlines()[-1])
    times_s = wall_s - report["hashing_s"], used.processor_s - report["hashing_s"]
    return Run(*times_s, used.peak_bytes, used.written_bytes, report["digest"])


def summarize(runs: Sequence[Run]) -> Run:
    """Return the median times and the highest peak memory of several runs."""
    wall, processor, peaks, *_ = zip(*runs, strict=True)
    return Run(statistics.median(wall), statistics.median(processor), max(peaks))
