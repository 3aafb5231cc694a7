"""Runs a worker process in a new interpreter, if there can be no fork server."""

from __future__ import annotations

import os
import signal
import threading
import time
from typing import Any

from map_reduce.workers.interpreter import inherited_state, start_interpreter
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.process import signal_group


class InterpreterProcess:
    """A worker process with its own interpreter.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(self, launch: LaunchSettings, connection: int, lifeline: int, errors: Any) -> None:
        self.oom_kill: tuple[int, ...] = ()
        self._reaping = threading.Lock()
        self._origin = inherited_state()
        self._popen = start_interpreter(
            "worker",
            (connection, lifeline),
            errors,
            launch.environment(),
            launch.arguments(),
            launch.as_user(),
        )

    def is_fresh(self) -> bool:
        """Whether an interpreter started now would inherit the same state."""
        return self._origin == inherited_state()

    @property
    def pid(self) -> int:
        return self._popen.pid

    def note_ready(self) -> None:
        pass

    def has_ended(self, within_s: float) -> bool:
        """Whether the process ends within this time. It is not reaped."""
        deadline_s = time.monotonic() + within_s
        while not self._is_zombie():
            if time.monotonic() > deadline_s:
                return False
            time.sleep(0.005)
        return True

    def _is_zombie(self) -> bool:
        if not hasattr(os, "waitid"):  # macOS before Python 3.13: reaped at once
            return self._popen.poll() is not None
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG) is not None

    def kill(self) -> None:
        self.signal(signal.SIGKILL)

    def signal(self, number: int) -> None:
        with self._reaping:  # until then, its number belongs to it and its group
            if self._popen.returncode is None:
                signal_group(self.pid, number)

    def kill_for_memory(self, used_mb: int, limit_mb: int) -> None:
        self.oom_kill = used_mb, limit_mb
        self.kill()

    def reap(self, within_s: float) -> int | None:
        # A process that the kernel cannot end now (it waits for a dead file server) is left alone;
        # subprocess reaps it later.
        if not self.has_ended(within_s):
            return None
        with self._reaping:
            return self._popen.wait()

    def close(self) -> None:
        pass
