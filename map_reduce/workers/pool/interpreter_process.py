"""Runs a worker in a new interpreter, for pools that cannot use a fork server."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Sequence

from map_reduce.system.processes import ChildProcess, Lifeline
from map_reduce.workers.interpreter import boot_arguments, boot_environment, inherited_state
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool.forkserver_client import read_package_folder_mtimes


class InterpreterProcess:
    """A worker process that runs in its own interpreter instead of being forked.

    Args:
        packages: the modules that the worker preloads before it reports that it is ready.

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
        self._installed = read_package_folder_mtimes() if packages else ()
        environment = launch.environment()
        # Only an embedded node's workers preload packages, and they get the script's complete
        # environment anyway.
        if packages:
            environment = {**os.environ, **environment}
        boot = boot_arguments("map_reduce.workers.child.worker")
        arguments = [*boot, " ".join(packages), *launch.arguments()]
        self._child = ChildProcess(
            arguments, connection, lifeline, errors, boot_environment(environment), launch.as_user()
        )

    @property
    def has_failed(self) -> bool:
        """Whether the worker exited while it was preloading packages."""
        return self.awaits_packages and self._child.has_ended()

    def has_any(self, imports: bytes) -> bool:
        """Return whether the worker preloads any of the packages listed in a job's ``imports``."""
        return any(name in self.packages for name in imports.decode().split())

    def is_fresh(self) -> bool:
        """Return whether a new interpreter would inherit the same state as this one did."""
        if self.packages and self._installed != read_package_folder_mtimes():
            return False
        return self._origin == inherited_state()

    @property
    def pid(self) -> int:
        return self._child.pid

    def record_ready(self) -> None:
        self.awaits_packages = False

    def has_ended(self, within_s: float) -> bool:
        """Return whether the process exits within ``within_s`` seconds. Does not reap it."""
        deadline_s = time.monotonic() + within_s
        while not self._child.has_ended():
            if time.monotonic() > deadline_s:
                return False
            time.sleep(0.005)
        return True

    def kill(self) -> None:
        # The lock prevents a concurrent reap, after which the pid could be reused.
        with self._reaping:
            self._child.kill()

    def signal(self, number: int) -> None:
        with self._reaping:
            self._child.signal(number)

    def kill_for_memory(self, used_mb: int, limit_mb: int) -> None:
        self.oom_kill = used_mb, limit_mb
        self.kill()

    def reap(self, within_s: float) -> int | None:
        # Abandon a process that is stuck in the kernel, for example on an unresponsive file server.
        # The subprocess module reaps it later.
        if not self.has_ended(within_s):
            return None
        with self._reaping:
            return self._child.reap()

    def close(self) -> None:
        pass
