"""Defines the interface of a worker process, whether it is a fork or a new interpreter."""

from __future__ import annotations

import contextlib
import os
import signal
from typing import Protocol


def signal_group(leader: int, number: int = signal.SIGKILL) -> None:
    """Signal the group of a process that has not been reaped."""
    with contextlib.suppress(ProcessLookupError, PermissionError):  # only zombies are left
        os.killpg(leader, number)


class SpawnedProcess(Protocol):
    """A worker process as seen by its parent: it ends or is killed, and is reaped."""

    @property
    def oom_kill(self) -> tuple[int, ...]:
        """If it was ended because memory was running out: the MiB that it used, and the limit."""

    @property
    def pid(self) -> int:
        """The process id; 0 if it has none yet."""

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
