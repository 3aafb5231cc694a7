"""Runs a worker process in a new interpreter, if there can be no fork server."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Sequence

from map_reduce.system.processes import ChildProcess, Lifeline
from map_reduce.workers.interpreter import boot_arguments, boot_environment, inherited_state
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool.forkserver_client import installed_at


class InterpreterProcess:
    """A worker process with its own interpreter.

    Args:
        packages: modules that it imports before it is ready.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(
        self,
        launch: LaunchSettings,
        connection: socket.socket,
        lifeline: Lifeline,
        errors: int,
        packages: Sequence[str] = (),
    ) -> None:
        self.oom_kill: tuple[int, ...] = ()
        self.packages = packages
        self.awaits_packages = bool(packages)
        self._reaping = threading.Lock()
        self._origin = inherited_state()
        self._installed = installed_at() if packages else ()
        environment = launch.environment()
        if packages:  # only a script's workers have some, and these get all its variables
            environment = {**os.environ, **environment}
        arguments = [*boot_arguments("worker"), " ".join(packages), *launch.arguments()]
        self._child = ChildProcess(
            arguments, connection, lifeline, errors, boot_environment(environment), launch.as_user()
        )

    @property
    def has_failed(self) -> bool:
        """Whether it has ended while it imported packages."""
        return self.awaits_packages and self._child.has_ended()

    def has_any(self, imports: bytes) -> bool:
        """Whether it imports one of the packages that a job names."""
        return any(name in self.packages for name in imports.decode().split())

    def is_fresh(self) -> bool:
        """Whether an interpreter started now would inherit the same state."""
        if self.packages and self._installed != installed_at():
            return False
        return self._origin == inherited_state()

    @property
    def pid(self) -> int:
        return self._child.pid

    def note_ready(self) -> None:
        self.awaits_packages = False

    def has_ended(self, within_s: float) -> bool:
        """Whether the process ends within this time. It is not reaped."""
        deadline_s = time.monotonic() + within_s
        while not self._child.has_ended():
            if time.monotonic() > deadline_s:
                return False
            time.sleep(0.005)
        return True

    def kill(self) -> None:
        with self._reaping:  # until then, its number belongs to it and its group
            self._child.kill()

    def signal(self, number: int) -> None:
        with self._reaping:
            self._child.signal(number)

    def kill_for_memory(self, used_mb: int, limit_mb: int) -> None:
        self.oom_kill = used_mb, limit_mb
        self.kill()

    def reap(self, within_s: float) -> int | None:
        # A process that the kernel cannot end now (it waits for a dead file server) is left alone;
        # subprocess reaps it later.
        if not self.has_ended(within_s):
            return None
        with self._reaping:
            return self._child.reap()

    def close(self) -> None:
        pass
