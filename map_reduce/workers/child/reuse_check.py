"""Detects whether tasks have left a worker process unfit for more.

The process belongs to the job, so its state stays as the functions leave it, as in a script: they
may have set a variable, opened a connection or started a helper, and rely on that. The process is
replaced only if it has no standard output any more, or if it has so many open files, threads or
children that another thousand tasks could exhaust the machine. That does not hold for a
process with values of ``per_worker`` functions, which can own any number of these.
"""

from __future__ import annotations

import os
import threading

from map_reduce.pickling import PROCESS
from map_reduce.system import processes, signals

FILES_MAX = 100
"""How many files tasks can leave open in a process."""

THREADS_MAX = 100
"""How many threads can continue."""

CHILDREN_MAX = 16
"""How many child processes can continue, or be left without a wait for their end."""


class Leftovers:
    """Compares a process with its state before its job began."""

    demanded = ""
    """The reason, if the job itself wants this process to be replaced after the present task."""

    def __init__(self) -> None:
        self._streams = [_file_identity(descriptor) for descriptor in range(3)]
        self._descriptor = _lowest_free_descriptor()

    def reason_to_recycle(self, concurrency: int = 0) -> str:
        """Why the process must be replaced, or "". Called between two tasks.

        Args:
            concurrency: of the task's calls. Each can keep a thread and a connection.
        """
        signals.cancel_alarm()  # otherwise an alarm would go off in the next task
        if self.demanded:
            return self.demanded
        if [_file_identity(descriptor) for descriptor in range(3)] != self._streams:
            return "standard input, output or error was closed or replaced"
        if PROCESS.holds_values:
            return ""
        if _lowest_free_descriptor() > self._descriptor + FILES_MAX + concurrency:
            return f"more than {FILES_MAX} files were left open"
        if threading.active_count() > THREADS_MAX + concurrency:
            return f"more than {THREADS_MAX} threads are still running"
        if processes.count_children() > CHILDREN_MAX:
            return f"more than {CHILDREN_MAX} child processes are still running"
        return ""


def _lowest_free_descriptor() -> int:
    try:
        probe = os.dup(2)  # opening a file would take three times as long
    except OSError:
        return 1 << 30  # none is free, or user code has closed this one
    os.close(probe)
    return probe


def _file_identity(descriptor: int) -> tuple[int, int] | None:
    """The device and inode of the file, or None if the descriptor is closed."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_dev, status.st_ino
