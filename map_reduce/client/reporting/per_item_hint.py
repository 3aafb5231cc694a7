"""Prints the hint that suggests ``Cache(per_item=True)`` below a run's summary."""

from __future__ import annotations

import threading

from map_reduce.client.reporting.progress_bar import print_line
from map_reduce.messages.jobs import JobStatus

MAPPING_S_MIN = 10.0
"""Minimum time that a run must have spent mapping for the hint to be shown."""

_printed = threading.Event()


def measure_mapping(job: JobStatus, time_s: float) -> float:
    """Return the time for which the user has waited for a job's map tasks, at most."""
    return min(time_s, job.figures.map_s.total)


def print_per_item_hint(mapping_s: float) -> None:
    """Print the hint if mapping changed input took long. A script gets this line only once."""
    if mapping_s > MAPPING_S_MIN and not _printed.is_set():
        _printed.set()
        print_line(
            "! the input has changed, so this run also mapped unchanged items again. If each "
            "result depends only on its item, pass Options(cache=Cache(per_item=True)), or "
            "--cache-per-item in the shell, and later runs reuse the results of slow calls"
        )
