"""Explains the exit status of a worker process."""

from __future__ import annotations

from map_reduce.system.processes import describe_status
from map_reduce.util import hints

EXIT_CONNECTION_CLOSED = 113
"""Exit status of a worker whose connection to the node was closed by user code."""

EXIT_HAS_THREADS = 114
"""Exit status of a fork server that found additional threads and cannot fork safely."""

EXIT_START_FAILED = 115
"""Exit status of a worker that failed to start. Its error file contains the reason."""


def describe_oom_kill(used_mb: int, limit_mb: int) -> str:
    """Explain why the OOM guard killed a worker, and how to prevent that.

    Fewer workers would not help, because the node has tried that before a run fails.
    """
    if hint := hints.more_memory_hint():
        return (
            f"it used {used_mb} MiB, more than the others, when the {limit_mb} MiB that this node "
            f"and its workers share were nearly full; {hint}"
        )
    return (
        f"it used {used_mb} MiB, more than the others, when the {limit_mb} MiB that this node's "
        "container or service can use were nearly full. Raise that limit"
    )


def describe_exit(status: int) -> str:
    """Describe how a worker exited, given a status as in ``Popen.returncode``."""
    if status == EXIT_CONNECTION_CLOSED:
        return "the task closed file descriptors that it had not opened and that the process needs"
    return describe_status(status)
