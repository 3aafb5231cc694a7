"""Acts as the first process of a container, which has to reap orphans."""

from __future__ import annotations

import contextlib
import os
import signal
import sys

# ------------------------------------------------------------------ process 1


HANDED_ON = (
    *(signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT),
    *(signal.SIGUSR1, signal.SIGUSR2),
)


def let_node_be_second() -> None:
    """If this is process 1, return in a child of it; otherwise return at once."""
    if os.getpid() != 1:
        return
    sys.stdout.flush()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {*HANDED_ON, signal.SIGCHLD})
    node = os.fork()
    if node:
        os._exit(_wait_for(node))
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _wait_for(node: int) -> int:
    """Return the node's exit status, as a shell shows it; reap other processes meanwhile."""
    while True:
        number = signal.sigwait({*HANDED_ON, signal.SIGCHLD})
        if number != signal.SIGCHLD:
            with contextlib.suppress(ProcessLookupError):
                os.kill(node, number)
            continue
        with contextlib.suppress(ChildProcessError):  # no ended child is left
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == node:
                    status = os.waitstatus_to_exitcode(ended[1])
                    return status if status >= 0 else 128 - status
