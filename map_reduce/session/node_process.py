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
from map_reduce.system import reject_on_windows

log = logging.getLogger(__name__)
START_S_MAX = 60.0
STOP_S_MAX = 1.5

Output = int | IO[bytes] | None
"""Target for a node's output, as in :mod:`subprocess`. None inherits this process's streams."""


@dataclass
class NodeProcess:
    """A child process that runs one node."""

    process: subprocess.Popen[bytes]
    address: Address


def program_command() -> list[str]:
    """Return the command line that runs this installation's ``map-reduce``.

    ``python -m`` searches the current folder first. In a source checkout, it would import the
    source tree, which can be a different version and has no C extension.
    """
    here = Path("map_reduce")
    own = Path(__file__).parents[1]
    if os.path.isfile(here / "__init__.py") and not here.samefile(own):
        start = "import sys; sys.path[:] = filter(None, sys.path); import map_reduce.__main__"
        return [sys.executable, "-c", start]
    return [sys.executable, "-m", "map_reduce"]


class NodeLaunch:
    """A node process that is starting up.

    Args:
        port: the port to listen on, or 0 for any free port.
        join: the addresses of members of the ring to join. If empty, the node starts a new ring.
        slots: the number of worker processes.
        data_folder: the node's data folder. If None, a temporary folder is used.
        settings: environment variables to set in addition to the inherited ones.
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
        reject_on_windows("a node")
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
                # This pipe is the node's lifeline, which closes however this process exits.
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                pass_fds=[ready_child],
                env={**os.environ, **(settings or {})},
                # Only this process should receive Ctrl-C. It then stops the nodes.
                start_new_session=True,
            )
        except BaseException:
            os.close(self._ready)
            raise
        finally:
            os.close(ready_child)

    def await_ready(self) -> NodeProcess:
        """Wait until the node has reported its address, and return it. Call this only once.

        Raises:
            NoNodeError: the process exited first, or took longer than ``START_S_MAX``.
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
    """Terminate the processes, kill any that do not exit in time, and wait for all of them."""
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
