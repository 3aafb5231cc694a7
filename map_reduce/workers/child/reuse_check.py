"""Checks whether a worker can be reused after a task.

A worker belongs to one job, so it keeps whatever state the job's functions leave behind, as a
script would. The functions may rely on a variable, connection or helper process from an earlier
task. A worker is replaced only if a standard stream was closed or replaced, or if it has leaked so
many files, threads or child processes that another thousand tasks could exhaust the machine. The
leak limits do not apply to workers with ``per_worker`` values, which can own any number of these.
"""

from __future__ import annotations

import os
import threading

from map_reduce.pickling import PROCESS
from map_reduce.system import processes, signals

FILES_MAX = 100
"""Maximum number of files that tasks can leave open before the worker is replaced."""

THREADS_MAX = 100
"""Maximum number of threads that tasks can leave running before the worker is replaced."""

CHILDREN_MAX = 16
"""Maximum number of running or unreaped child processes before the worker is replaced."""


class ReuseCheck:
    """Detects leaked resources by comparing a worker with its state at the start of its job."""

    demanded = ""
    """The job's reason for replacing this worker after the current task, or "" if it has none."""

    def __init__(self) -> None:
        self._streams = [_file_identity(descriptor) for descriptor in range(3)]
        self._descriptor = _lowest_free_descriptor()

    def reason_to_recycle(self, concurrency: int = 0) -> str:
        """Return the reason to replace this worker, or "" if it can be reused. Call between tasks.

        Args:
            concurrency: the task's number of concurrent calls. Each call can keep a thread and a
                connection open, so the limits are raised by this amount.
        """
        # A pending alarm would otherwise fire during the next task.
        signals.cancel_alarm()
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
        # dup is three times as fast as opening a file.
        probe = os.dup(2)
    except OSError:
        # No descriptor is free, or user code has closed stderr.
        return 1 << 30
    os.close(probe)
    return probe


def _file_identity(descriptor: int) -> tuple[int, int] | None:
    """Return the device and inode of an open file, or None if the descriptor is closed."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_dev, status.st_ino
