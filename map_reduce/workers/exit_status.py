"""Explains the exit status of a worker process."""

from __future__ import annotations

from map_reduce.system.processes import describe_status
from map_reduce.util import hints

EXIT_CONNECTION_CLOSED = 113
"""A worker process exits so if user code has closed its connection."""

EXIT_HAS_THREADS = 114
"""A fork server exits so if it has other threads."""

EXIT_START_FAILED = 115
"""A worker exits so if it could not start. The reason is in its error file."""


def describe_oom_kill(used_mb: int, limit_mb: int) -> str:
    """Say why a process was ended before memory ran out, and what to do."""
    if cure := hints.raise_memory():
        return (
            f"it used {used_mb} MiB, more than the others, when the {limit_mb} MiB that this node "
            f"and its workers share were nearly full; {cure}, or run fewer workers at once with "
            "Options(workers_per_node=…)"
        )
    return (
        f"it used {used_mb} MiB, more than the others, when the {limit_mb} MiB that this node's "
        "container or service can use were nearly full. Raise that limit, or give the node fewer "
        "worker processes (MR_SLOTS)"
    )


def describe_exit(status: int) -> str:
    """Describe how a process ended, from an exit status as in ``Popen.returncode``."""
    if status == EXIT_CONNECTION_CLOSED:
        return "the task closed file descriptors that it had not opened and that the process needs"
    return describe_status(status)
