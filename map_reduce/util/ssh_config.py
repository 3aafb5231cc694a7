"""Queries the user's ssh client for the settings that apply to a host."""

from __future__ import annotations

import itertools
import os
import shlex
import subprocess
from collections.abc import Iterator, Sequence

from map_reduce.util.ssh import base_ssh_command

READ_S_MAX = 10.0
JUMPS_MAX = 4


class HostConfig:
    """The effective ssh settings for one host. They are empty if ``ssh -G`` is not supported.

    Args:
        config: an ssh configuration file, or "" for the default files.
    """

    def __init__(self, program: Sequence[str], config: str, name: str) -> None:
        self.name = name
        self._ssh = base_ssh_command(program, config)
        output = self._run_ssh("-G") or b""
        self._settings = dict(line.partition(" ")[::2] for line in os.fsdecode(output).splitlines())

    def _run_ssh(self, *arguments: str) -> bytes | None:
        """Run ssh for this host with extra arguments, and return its output, or None on failure."""
        try:
            return subprocess.run(
                [*self._ssh, *arguments, "--", self.name],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=READ_S_MAX,
                check=True,
                start_new_session=True,
            ).stdout
        except (OSError, subprocess.SubprocessError):
            return None

    def connect_timeout_s(self, default_s: int) -> int:
        """Return the user's ``ConnectTimeout``, or ``default_s`` if it is not set."""
        text = self._settings.get("connecttimeout", "")
        return (int(text) if text.isdecimal() else 0) or default_s

    def find_master(self) -> str:
        """Return the socket path of the user's ControlMaster.

        Return "" if no master is running, or if the master asks for confirmation.
        """
        if self._settings.get("controlmaster", "").endswith("ask"):
            return ""
        path = self._settings.get("controlpath", "")
        return path if os.path.exists(path) and self._run_ssh("-O", "check") is not None else ""

    def stale_master_hint(self) -> str:
        """Return a hint for stopping the user's ControlMasters, or "" if none is running.

        A stale master can make a login hang.
        """
        commands = [
            shlex.join([*host._ssh, "-O", "exit", host.name])
            for host in (self, *itertools.islice(self._list_jumps(), JUMPS_MAX))
            if host.find_master()
        ]
        if not commands:
            return ""
        return (
            "; if this machine has slept or changed its network, your ControlMaster is dead, so "
            f"end it with {' and '.join(commands)}"
        )

    def _list_jumps(self) -> Iterator[HostConfig]:
        """Yield the settings of this host's jump hosts, recursively.

        The configuration file (``-F``) is the only ssh argument that also applies to jump hosts.
        """
        files = [word for flag, word in itertools.pairwise(self._ssh) if flag == "-F"]
        for jump in filter(None, self._settings.get("proxyjump", "").split(",")):
            name = f"ssh://{jump}" if ":" in jump else jump
            host = HostConfig(self._ssh[:1], files[-1] if files else "", name)
            yield host
            yield from host._list_jumps()
