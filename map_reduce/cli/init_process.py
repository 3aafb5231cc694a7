"""Acts as the first process of a container, which has to reap orphans.

The kernel makes process 1 the parent of all processes whose parent has ended, such as those that
user code leaves behind. An ended process stays a zombie, and counts against limits, until its
parent waits for it. A node cannot wait for any child, because it would take the exit statuses that
its other parts wait for. So if a node would be process 1, it runs as a child of it instead::

    process 1: waits, reaps, forwards signals ──▶ the node ──▶ fork server ──▶ workers ──▶ …

With ``docker run --init`` there already is such a process, and nothing is done.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys

from map_reduce.system.signals import available

FORWARDED_SIGNALS = available("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")


def fork_if_init_process() -> None:
    """If this is process 1, return in a child of it; otherwise return at once."""
    if os.getpid() != 1:
        return
    sys.stdout.flush()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {*FORWARDED_SIGNALS, signal.SIGCHLD})
    node = os.fork()
    if node:
        os._exit(_wait_for(node))
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _wait_for(node: int) -> int:
    """Return the node's exit status, as a shell shows it; reap other processes meanwhile."""
    while True:
        number = signal.sigwait({*FORWARDED_SIGNALS, signal.SIGCHLD})
        if number != signal.SIGCHLD:
            with contextlib.suppress(ProcessLookupError):
                os.kill(node, number)
            continue
        with contextlib.suppress(ChildProcessError):  # no ended child is left
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == node:
                    status = os.waitstatus_to_exitcode(ended[1])
                    return status if status >= 0 else 128 - status
