"""Runs one node as a child process."""

from __future__ import annotations

import logging
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from map_reduce.errors import NoNodeError
from map_reduce.messages.identifiers import Address
from map_reduce.system import refuse_on_windows

log = logging.getLogger(__name__)
START_S_MAX = 60.0
STOP_S_MAX = 1.5

Output = int | IO[bytes] | None
"""Destination of a node's output, as for subprocess; None: this process's own output."""


@dataclass
class NodeProcess:
    """A child process that runs one node."""

    process: subprocess.Popen[bytes]
    address: Address


def program_command() -> list[str]:
    """Return the command that runs ``map-reduce`` of this installation.

    ``python -m`` looks in the current folder first. In a clone it would find the source, which can
    be another version, and lacks the compiled part.
    """
    here = Path("map_reduce")
    own = Path(__file__).parents[1]
    if os.path.isfile(here / "__init__.py") and not here.samefile(own):
        start = "import sys; sys.path[:] = filter(None, sys.path); import map_reduce.__main__"
        return [sys.executable, "-c", start]
    return [sys.executable, "-m", "map_reduce"]


class NodeLaunch:
    """A node process that is starting.

    Args:
        port: 0 takes a free one.
        join: members of the ring to join; empty to begin one.
        slots: number of worker processes.
        data_folder: folder for its data; None: a temporary folder.
        settings: environment variables that are added to this process's own.
    """

    def __init__(
        self,
        *,
        port: int = 0,
        join: Sequence[Address] = (),
        slots: int,
        data_folder: Path | None = None,
        output: Output = None,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        refuse_on_windows("a node")
        self._ready, ready_child = os.pipe()
        command = [*program_command(), "node", "--port", str(port)]
        command += ["--slots", str(slots), "--ready-fd", str(ready_child), "--lifeline"]
        for address in join:
            command += ["--join", str(address)]
        if data_folder is not None:
            command += ["--data-folder", str(data_folder)]
        try:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,  # the lifeline: it closes whenever this process ends
                stdout=output,
                stderr=output,
                pass_fds=[ready_child],
                env={**os.environ, **(settings or {})},
                start_new_session=True,  # only this process gets Ctrl-C, and stops the nodes
            )
        except BaseException:
            os.close(self._ready)
            raise
        finally:
            os.close(ready_child)

    def await_ready(self) -> NodeProcess:
        """Return the node as soon as it has reported its address. Call this once.

        Raises:
            NoNodeError: the process ended before that, or took longer than ``START_S_MAX``.
        """
        try:
            readable, _, _ = select.select([self._ready], [], [], START_S_MAX)
            line = os.read(self._ready, 4096) if readable else b""
        finally:
            os.close(self._ready)
        if not line:
            raise NoNodeError(
                "a node process exited before it was ready"
                if readable
                else f"a node process was not ready within {START_S_MAX:g} s"
            )
        return NodeProcess(self.process, Address.parse(line.decode().strip()))


def terminate_all(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    """Ask all processes to end, wait, and kill the rest. Returns when all have ended."""
    for process in processes:
        if process.poll() is None:
            process.send_signal(signal.SIGTERM)
    deadline_s = time.monotonic() + STOP_S_MAX
    for process in processes:
        try:
            process.wait(max(0.0, deadline_s - time.monotonic()))
        except subprocess.TimeoutExpired:
            log.warning("node process %d did not exit in time and was killed", process.pid)
            process.kill()
            process.wait()
        if process.stdin is not None:
            process.stdin.close()
