"""Runs the agent on a host through the user's ssh, and sends it requests.

One connection serves all requests. The command that the host's shell reads contains only the names
of Python; everything else travels as data on standard input.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import os
import queue
import shlex
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from map_reduce.cli.ssh_setup import agent
from map_reduce.cli.ssh_setup.hosts import HostError, SshHost
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.errors import ConfigError
from map_reduce.util.ssh import (
    RAISE_TIMEOUT,
    begin_ssh_command,
    explain_refusal,
    explain_timeout,
    find_cause,
)
from map_reduce.util.ssh_config import HostConfig

CONNECT_TIMEOUT_S = 20
"""For a host that has no ``ConnectTimeout`` in the user's configuration."""

FIRST_REPLY_S_MAX = 70.0
"""How long the first reply can take beyond the ``ConnectTimeout``."""

REPLY_S_MAX = 1800.0
"""Long enough to send large packages. A host that has gone is noticed sooner, by ssh."""

INIT_LINES_MAX = 8
"""How much of a failed line's output is shown. ``module`` tells the cause before its advice."""

CLOSE_S_MAX = 2.0
INIT_FAILED_STATUS = 96
NO_PYTHON_STATUS = 97
SSH_FAILED_STATUS = 255

OPTIONS = (
    "ControlMaster=no",  # uses a master that runs, and leaves none behind
    *("ServerAliveInterval=10", "ServerAliveCountMax=6"),
)

_READ_PROFILE = (
    "map_reduce_exec() { [ $# = 0 ] || map_reduce_go; }; trap map_reduce_go EXIT; "
    "shopt -s expand_aliases 2>/dev/null; alias exec=map_reduce_exec; "
    "[ -r /etc/profile ] && . /etc/profile; "
    "for map_reduce_file in ${BASH:+.bash_profile .bash_login} .profile; do "
    '[ -r "$HOME/$map_reduce_file" ] && { . "$HOME/$map_reduce_file"; break; }; done; map_reduce_go'
)
"""Reads the files of a login shell, and calls ``map_reduce_go`` where they would end it."""


class HostUnreachableError(HostError):
    """A host does not answer ssh, or has stopped answering."""


def ssh_command(
    deployment: Deployment, host: SshHost, timeout_s: int = CONNECT_TIMEOUT_S
) -> list[str]:
    """Return the command that starts the right Python on a host, and runs the source it is sent."""
    version = deployment.python_version
    # uv installs into ~/.local/bin, which is rarely on the PATH of a command that ssh runs.
    usual = [f"python{version}", "python3", f"~/.local/bin/python{version}"]
    if host.python is None and deployment.python:
        usual.insert(0, deployment.python)
    pythons = [host.python] if host.python else usual
    fits = f"import sys; assert sys.version_info[:2] == ({version.replace('.', ', ')})"
    run = "import sys; s = sys.stdin.buffer; exec(s.read(int(s.readline())))"
    script = (
        f'for p do "$p" -I -c "{fits}" '
        f'2>/dev/null && exec "$p" -I -c "{run}"; done; exit {NO_PYTHON_STATUS}'
    )
    # The command begins in the home folder, and the quotes would hide "~" from the shell.
    pythons = ["." + path[1:] if path.startswith("~/") else path for path in pythons]
    command = shlex.join(["/bin/sh", "-c", script, "sh", *pythons])
    options = (*OPTIONS, f"ConnectTimeout={timeout_s}")
    return [
        *begin_ssh_command(deployment.ssh, deployment.ssh_config, options),
        *("-T", "--", host.name),
        _prepend_init(command) if host.init else command,
    ]


def _prepend_init(command: str) -> str:
    """Return a command that first runs a line from standard input in a login shell.

    Only login shells have functions such as ``module``. Standard input waits in descriptor 9,
    where neither the shell's profile nor the line consumes it.

    A profile that starts another shell never comes to the line. So the first shell signals that it
    has begun. If it has not, a second one reads the profile only up to its ``exec`` or ``exit``.
    """
    fail = f"exit {INIT_FAILED_STATUS}"
    steps = (
        f'trap "{fail}" EXIT; IFS= read -r map_reduce_init <&9; '
        f'eval "$map_reduce_init" >&2 9<&- || {fail}; cd; exec {command} <&9 9<&-'
    )
    login = (
        "shell=$(command -v bash || echo /bin/sh); exec 9<&0 </dev/null; begun=; "
        'trap begun=1 USR1; "$shell" -l -c "kill -USR1 $$; $1"; status=$?; '
        '[ -z "$begun" ] || exit $status; '
        'exec "$shell" -c "map_reduce_go() { unalias exec; $1; }; $2"'
    )
    return shlex.join(["/bin/sh", "-c", login, "sh", steps, _READ_PROFILE])


def explain_exit(deployment: Deployment, host: SshHost, status: int, output: str) -> HostError:
    """Return the error for a connection that has ended with this status and these messages."""
    version = deployment.python_version
    name = host.name
    if status == NO_PYTHON_STATUS:
        where = f"at {host.python}" if host.python else "on its PATH"
        return HostError(
            f"has no Python {version} {where}; install it (without root: uv python install "
            f"{version}), specify it with --python, or load it with --init"
        )
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    if status == INIT_FAILED_STATUS:
        return HostError(
            f"its --init line failed ({' / '.join(lines[-INIT_LINES_MAX:]) or 'no message'}); "
            "correct it with map-reduce up HOST --init LINE, or remove it with --init ''"
        )
    cause = find_cause(output, status)
    if status != SSH_FAILED_STATUS:
        cure = f"check that ssh {name} true works"
        if host.init:
            cure += ", and that the Bash profile does not exit in a login shell without a terminal"
        return HostError(f"its command exited ({cause}); {cure}")
    if refusal := explain_refusal(name, output, cause):
        return HostError(refusal)
    cure = f"check that the host is on, and that ssh {name} works"
    if os.path.isfile(name):
        cure = f"for a file of hosts, use --hosts {name}"
    elif "Could not resolve" in cause:
        cure = "correct the name, or describe the host in ~/.ssh/config"
    return HostUnreachableError(f"cannot be reached ({cause}); {cure}")


class SshConnection:
    """The agent on one host. Raises ConfigError if there is no ssh."""

    def __init__(self, deployment: Deployment, host: SshHost) -> None:
        self._deployment = deployment
        self._host = host
        self._config = HostConfig(deployment.ssh, deployment.ssh_config, host.name)
        self._timeout_s = self._config.connect_timeout_s(CONNECT_TIMEOUT_S)
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        try:
            self._process = subprocess.Popen(
                ssh_command(deployment, host, self._timeout_s),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                start_new_session=True,  # Ctrl-C is for us; and jump hosts ignore BatchMode
            )
        except OSError as error:
            self._errors.close()
            raise ConfigError(
                f"{deployment.ssh[0]} cannot be run ({error.strerror}); install OpenSSH's client, "
                "or specify the program with --ssh"
            ) from error
        assert self._process.stdin is not None
        self._input = self._process.stdin
        self._source = inspect.getsource(agent).encode()  # until it has been sent
        self._last_output = b""  # of the login shell
        self._replies: queue.SimpleQueue[dict[str, Any] | None] = queue.SimpleQueue()
        threading.Thread(target=self._read_replies, name=f"ssh {host.name}", daemon=True).start()

    def _read_replies(self) -> None:
        assert self._process.stdout is not None
        mark = agent.REPLY_MARK.encode()
        try:
            with self._process.stdout as output:
                for line in output:
                    if line.startswith(mark) and line.endswith(b"\n"):
                        self._replies.put(json.loads(line[len(mark) :]))
                    elif line.strip() and not line.startswith(mark):  # a reply can have secrets
                        self._last_output = line
        finally:
            self._replies.put(None)

    def request(self, request: str, files: Sequence[Path] = (), **arguments: Any) -> Any:
        """Call a method of the agent, and return its result. Raises HostError."""
        limit_s = self._timeout_s + FIRST_REPLY_S_MAX if self._source else REPLY_S_MAX
        if files:
            arguments["files"] = {path.name: path.stat().st_size for path in files}
        timer = threading.Timer(limit_s, self._process.kill)  # which also ends a blocked write
        timer.daemon = True
        timer.start()
        try:
            with contextlib.suppress(BrokenPipeError):  # the reply or the exit status says why
                self._send(json.dumps([request, arguments]), files)
            reply = self._replies.get(timeout=limit_s)
        except queue.Empty:
            reply = None
        finally:
            timer.cancel()
        if reply is None:
            raise self._explain_end(limit_s)
        if "error" in reply:
            raise HostError(reply["error"])
        return reply["result"]

    def _send(self, line: str, files: Sequence[Path]) -> None:
        if source := self._source:
            self._source = b""
            if self._host.init:
                self._input.write(f"{self._host.init}\n".encode())
            self._input.write(b"%d\n%b" % (len(source), source))
        self._input.write(f"{line}\n".encode())
        for path in files:
            with open(path, "rb") as file:
                shutil.copyfileobj(file, self._input)
        self._input.flush()

    def _explain_end(self, limit_s: float) -> HostError:
        self._replies.put(None)  # for later requests
        if (status := self._await_end()) < 0:
            cure = ", and that its --init line finishes" if self._host.init else ""
            return self._explain_delay(f"no answer within {limit_s:g} s", cure)
        self._errors.seek(0)
        output = (self._errors.read() or self._last_output).decode(errors="replace")
        if status == SSH_FAILED_STATUS and (cause := explain_timeout(output, self._timeout_s)):
            return self._explain_delay(cause, f"; {RAISE_TIMEOUT}")
        return explain_exit(self._deployment, self._host, status, output)

    def _explain_delay(self, cause: str, cure: str) -> HostError:
        return HostUnreachableError(
            f"cannot be reached ({cause}); check that the host is on, and that ssh "
            f"{self._host.name} works{cure}{self._config.advise_on_masters()}"
        )

    def _await_end(self) -> int:
        try:
            return self._process.wait(CLOSE_S_MAX)
        except subprocess.TimeoutExpired:
            self._process.kill()
            return self._process.wait()

    def close(self) -> None:
        """End the connection, and with it the agent. Nodes go on."""
        self._process.terminate()
        self._await_end()
        with contextlib.suppress(BrokenPipeError):
            self._input.close()
        self._errors.close()
