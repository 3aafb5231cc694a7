"""Defines the interface of a worker process, whether it is a fork or a new interpreter."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from typing import Protocol

from map_reduce.system import processes

_READ_BYTES = 1 << 16


def until_hangup(sock: socket.socket, within_s: float) -> Iterator[bytes]:
    """Yield what still comes, until the other end is closed. The socket must not block.

    Polling for the hangup alone would not do: under gevent, ``poll`` does not report it.

    Raises:
        TimeoutError: the other end is still open after this time.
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
            was_reset = True  # on Linux, its last messages follow a reset
            continue
        if not data:
            return
        yield data
    raise TimeoutError


class SpawnedProcess(Protocol):
    """A worker process as seen by its parent: it ends or is killed, and is reaped."""

    @property
    def oom_kill(self) -> tuple[int, ...]:
        """If it was ended because memory was running out: the MiB that it used, and the limit."""

    @property
    def pid(self) -> int:
        """The process id; 0 if it has none yet."""

    @property
    def awaits_packages(self) -> bool:
        """Whether it will be ready only when packages are imported."""

    def note_ready(self) -> None:
        """Note that the process has reported that it is ready."""

    def has_ended(self, within_s: float) -> bool:
        """Whether the process ends by itself within this time."""

    def kill(self) -> None:
        """Kill the process and its group, unless that was done."""

    def reap(self, within_s: float) -> int | None:
        """The exit status of a killed process, as in ``Popen.returncode``. None if unknown: the
        kernel cannot end it now, or the fork server that knew it is gone."""

    def close(self) -> None:
        """Close the files that are held here for the process."""
