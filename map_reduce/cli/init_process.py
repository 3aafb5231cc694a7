"""Acts as a container's init process, which has to reap orphans.

The kernel makes process 1 the parent of all orphaned processes, such as those that user code leaves
behind. An exited process remains a zombie, and counts against limits, until its parent waits for
it. A node cannot wait for arbitrary children, because it would consume exit statuses that its other
components are waiting for. So if a node would be process 1, it runs as a child of process 1
instead::

    process 1: waits, reaps, forwards signals ──▶ the node ──▶ fork server ──▶ workers ──▶ …

With ``docker run --init`` there already is an init process, and this module does nothing.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys

from map_reduce.system.signals import filter_supported_signals

FORWARDED_SIGNALS = filter_supported_signals(
    "SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"
)


def fork_if_init_process() -> None:
    """If this is process 1, fork and return only in the child. Otherwise, do nothing."""
    if os.getpid() != 1:
        return
    sys.stdout.flush()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {*FORWARDED_SIGNALS, signal.SIGCHLD})
    node = os.fork()
    if node:
        os._exit(_wait_for(node))
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _wait_for(node: int) -> int:
    """Forward signals and reap children until the node exits, and return its exit status.

    As in a shell, the status of a node that was killed by a signal is 128 plus the signal number.
    """
    while True:
        number = signal.sigwait({*FORWARDED_SIGNALS, signal.SIGCHLD})
        if number != signal.SIGCHLD:
            with contextlib.suppress(ProcessLookupError):
                os.kill(node, number)
            continue
        # waitpid() raises ChildProcessError if there are no more children.
        with contextlib.suppress(ChildProcessError):
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if exited[0] == node:
                    status = os.waitstatus_to_exitcode(exited[1])
                    return status if status >= 0 else 128 - status
