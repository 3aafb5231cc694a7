"""Defines the common interface of forked workers and workers with their own interpreter."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from typing import Protocol

from map_reduce.system import processes

_READ_BYTES = 1 << 16


def read_until_eof(sock: socket.socket, within_s: float) -> Iterator[bytes]:
    """Yield data from a non-blocking socket until the peer closes it.

    Polling only for POLLHUP would not work, because gevent's ``poll`` does not report that event.

    Raises:
        TimeoutError: the peer has not closed the socket after ``within_s`` seconds.
    """
    deadline_s = time.monotonic() + within_s
    was_reset = False
    poller = processes.new_poller()
    poller.register(sock, processes.READABLE)
    while (left_s := deadline_s - time.monotonic()) > 0 and poller.poll(1000 * left_s):
        try:
            data = sock.recv(_READ_BYTES)
        except BlockingIOError:
            continue
        except ConnectionError:
            if was_reset:
                return
            # On Linux, the peer's last messages can still be read after a connection reset.
            was_reset = True
            continue
        if not data:
            return
        yield data
    raise TimeoutError


class SpawnedProcess(Protocol):
    """The node's interface for waiting for, killing and reaping a worker process."""

    @property
    def oom_kill(self) -> tuple[int, ...]:
        """Memory usage and limit in MiB if the OOM guard killed the worker, otherwise ``()``."""

    @property
    def pid(self) -> int:
        """The process id, or 0 if the process has not started yet."""

    @property
    def awaits_packages(self) -> bool:
        """Whether the worker's start is waiting for packages to be preloaded."""

    def record_ready(self) -> None:
        """Record that the worker has sent ``Ready``."""

    def has_ended(self, within_s: float) -> bool:
        """Wait up to ``within_s`` seconds, and return whether the process has exited."""

    def kill(self) -> None:
        """Kill the process and its process group. Calling this again has no effect."""

    def reap(self, within_s: float) -> int | None:
        """Wait for a killed process, and return its exit status as in ``Popen.returncode``.

        Returns None if the process is stuck in the kernel, or if its fork server has exited.
        """

    def close(self) -> None:
        """Close the node's file descriptors for the process."""
