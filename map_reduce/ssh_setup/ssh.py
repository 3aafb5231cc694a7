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

from map_reduce.errors import ConfigError
from map_reduce.ssh_setup import agent
from map_reduce.ssh_setup.hosts import HostError, SshHost
from map_reduce.ssh_setup.state import Deployment
from map_reduce.util.ssh import begin_ssh_command, explain_refusal, find_cause

FIRST_REPLY_S_MAX = 90.0
REPLY_S_MAX = 1800.0
"""Long enough to send large packages. A host that has gone is noticed sooner, by ssh."""

INIT_LINES_MAX = 8
"""How much of a failed line's output is shown. ``module`` tells the cause before its advice."""

CLOSE_S_MAX = 2.0
INIT_FAILED_STATUS = 96
NO_PYTHON_STATUS = 97
SSH_FAILED_STATUS = 255
NO_ANSWER = "no answer"

OPTIONS = ("ConnectTimeout=20", "ServerAliveInterval=10", "ServerAliveCountMax=6")


class HostUnreachableError(HostError):
    """A host does not answer ssh, or has stopped answering."""


def ssh_command(deployment: Deployment, host: SshHost) -> list[str]:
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
    return [
        *begin_ssh_command(deployment.ssh, deployment.ssh_config, OPTIONS),
        *("-T", "--", host.name),
        _prepend_init(command) if host.init else command,
    ]


def _prepend_init(command: str) -> str:
    """Return a command that first runs a line from standard input in a login shell.

    Only login shells have functions such as ``module``. Standard input waits in descriptor 9,
    where neither the shell's profile nor the line consumes it.
    """
    steps = (
        f'trap "exit {INIT_FAILED_STATUS}" EXIT; IFS= read -r map_reduce_init <&9; '
        f'eval "$map_reduce_init" >&2 9<&- || exit; cd; exec {command} <&9 9<&-'
    )
    login = 'exec "$(command -v bash || echo /bin/sh)" -l -c "$1" 9<&0 </dev/null'
    return shlex.join(["/bin/sh", "-c", login, "sh", steps])


def explain_exit(deployment: Deployment, host: SshHost, status: int, output: str) -> HostError:
    """Return the error for a connection that has ended with this status and these messages."""
    version, name = deployment.python_version, host.name
    if status == NO_PYTHON_STATUS:
        where = f"at {host.python}" if host.python else "on its PATH"
        return HostError(
            f"has no Python {version} {where}; install it (without root: uv python install "
            f"{version}), name it with --python, or load it with --init"
        )
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    if status == INIT_FAILED_STATUS:
        return HostError(
            f"its --init line has failed ({' / '.join(lines[-INIT_LINES_MAX:]) or 'no message'}); "
            "correct it with map-reduce up HOST --init LINE, or remove it with --init ''"
        )
    cause = find_cause(output, status)
    if status != SSH_FAILED_STATUS:
        return HostError(f"its command has ended ({cause}); check that ssh {name} true works")
    if refusal := explain_refusal(name, output, cause):
        return HostError(refusal)
    cure = f"check that the host is on, and that ssh {name} works"
    if os.path.isfile(name):
        cure = f"for a file of hosts, write --hosts {name}"
    elif "Could not resolve" in cause:
        cure = "correct the name, or describe the host in ~/.ssh/config"
    elif host.init and cause == NO_ANSWER:
        cure += ", and that its --init line ends"
    return HostUnreachableError(f"cannot be reached ({cause}); {cure}")


class SshConnection:
    """The agent on one host. Raises ConfigError if there is no ssh."""

    def __init__(self, deployment: Deployment, host: SshHost) -> None:
        self._deployment, self._host = deployment, host
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        try:
            self._process = subprocess.Popen(
                ssh_command(deployment, host),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                start_new_session=True,  # Ctrl-C is for us; and jump hosts ignore BatchMode
            )
        except OSError as error:
            self._errors.close()
            raise ConfigError(
                f"{deployment.ssh[0]} cannot be run ({error.strerror}); install OpenSSH's client, "
                "or name the program with --ssh"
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
        limit_s = FIRST_REPLY_S_MAX if self._source else REPLY_S_MAX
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
            raise self._explain_end()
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

    def _explain_end(self) -> HostError:
        self._replies.put(None)  # for later requests
        if (status := self._await_end()) < 0:
            return explain_exit(self._deployment, self._host, SSH_FAILED_STATUS, NO_ANSWER)
        self._errors.seek(0)
        output = (self._errors.read() or self._last_output).decode(errors="replace")
        return explain_exit(self._deployment, self._host, status, output)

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
