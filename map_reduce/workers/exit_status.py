"""Explains the exit status of a worker process."""

from __future__ import annotations

import signal

EXIT_CONNECTION_CLOSED = 113
"""A worker process exits so if user code has closed its connection."""

EXIT_HAS_THREADS = 114
"""A fork server exits so if it has other threads."""

EXIT_START_FAILED = 115
"""A worker exits so if it could not start. The reason is in its error file."""

_SIGNALS = {
    signal.SIGKILL: "killed by SIGKILL, as the kernel does when memory runs out",
    signal.SIGSEGV: "crashed with SIGSEGV, a fault in native code (an extension module, ctypes)",
    signal.SIGBUS: "crashed with SIGBUS, a fault in native code, or a mapped file that shrank",
    signal.SIGABRT: "aborted with SIGABRT, as native code does when it finds an internal error",
    signal.SIGFPE: "crashed with SIGFPE, an arithmetic fault in native code",
    signal.SIGILL: "crashed with SIGILL: native code that was built for another processor",
}


def describe_oom_kill(used_mb: int, limit_mb: int) -> str:
    """Say why a process was ended before memory ran out, and what to do."""
    return (
        f"it used {used_mb} MiB, more than the others, when the {limit_mb} MiB that this node's "
        "container or service can use were nearly full. Allow it more memory, or its node fewer "
        "worker processes (MR_SLOTS)"
    )


def describe_exit(status: int) -> str:
    """Describe how a process ended, from an exit status as in ``Popen.returncode``."""
    if status == EXIT_CONNECTION_CLOSED:
        return "the task closed file descriptors that it had not opened and that the process needs"
    if status >= 0:
        return f"exited with status {status}, as os._exit({status}) does"
    if -status in _SIGNALS:
        return _SIGNALS[signal.Signals(-status)]
    try:
        return f"killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"killed by signal {-status}"
