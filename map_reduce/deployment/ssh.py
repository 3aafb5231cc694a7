"""Runs the agent on a host through the user's ssh, and sends it requests.

One connection serves all requests. The command that the host's shell reads contains only the names
of Python; everything else travels as data on standard input.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import queue
import shlex
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from map_reduce.deployment import agent
from map_reduce.deployment.hosts import HostError
from map_reduce.deployment.state import Deployment
from map_reduce.errors import ConfigError

FIRST_REPLY_S_MAX = 90.0
REPLY_S_MAX = 1800.0
"""Long enough to send large packages. A host that has gone is noticed sooner, by ssh."""

CLOSE_S_MAX = 2.0
NO_PYTHON_STATUS = 97
SSH_FAILED_STATUS = 255

OPTIONS = (
    "BatchMode=yes",  # the questions of several hosts would mix on the terminal
    *("ConnectTimeout=20", "ServerAliveInterval=10", "ServerAliveCountMax=6"),
    *("ClearAllForwardings=yes", "RemoteCommand=none"),
)

CURES = {
    "IDENTIFICATION HAS CHANGED": "its host key has changed; find out why, and correct known_hosts",
    "Host key verification failed": "run ssh {name} once, and check and accept its host key",
    "Permission denied": "load your key with ssh-add, or install it with ssh-copy-id {name}",
    "Could not resolve": "correct the name, or describe the host in ~/.ssh/config",
    "": "check that the host is on, and that ssh {name} works",
}
"""What to do, by the words in the message of ssh."""


class HostUnreachableError(HostError):
    """ssh cannot connect to a host, or has lost the connection."""


def ssh_command(deployment: Deployment, name: str) -> list[str]:
    """Return the command that starts the right Python on a host, and runs the source it is sent."""
    version = deployment.python_version
    pythons = [deployment.python] if deployment.python else [f"python{version}", "python3"]
    fits = f"import sys; assert sys.version_info[:2] == ({version.replace('.', ', ')})"
    run = "import sys; s = sys.stdin.buffer; exec(s.read(int(s.readline())))"
    script = (
        f'for p do "$p" -I -c "{fits}" '
        f'2>/dev/null && exec "$p" -I -c "{run}"; done; exit {NO_PYTHON_STATUS}'
    )
    # The command begins in the home folder, and the quotes would hide "~" from the shell.
    pythons = ["." + path[1:] if path.startswith("~/") else path for path in pythons]
    return [
        *deployment.ssh,
        *(("-F", deployment.ssh_config) if deployment.ssh_config else ()),
        *(word for option in OPTIONS for word in ("-o", option)),
        *("-T", "--", name),
        shlex.join(["/bin/sh", "-c", script, "sh", *pythons]),
    ]


def explain_exit(deployment: Deployment, name: str, status: int, errors: str) -> HostError:
    """Return the error for a connection that has ended with this status and standard error."""
    version = deployment.python_version
    if status == NO_PYTHON_STATUS:
        where = f"at {deployment.python}" if deployment.python else "on its PATH"
        return HostError(
            f"has no Python {version} {where}; install it (without root: uv python install "
            f"{version}), or name it with --python"
        )
    last_line = [f"status {status}", *errors.strip().splitlines()][-1].strip()
    if status != SSH_FAILED_STATUS:
        return HostError(f"its command has ended ({last_line}); check that ssh {name} true works")
    cure = next(cure for words, cure in CURES.items() if words in errors)
    return HostUnreachableError(f"cannot be reached ({last_line}); {cure.format(name=name)}")


class SshConnection:
    """The agent on one host. Raises ConfigError if there is no ssh."""

    def __init__(self, deployment: Deployment, name: str) -> None:
        self._deployment, self._name = deployment, name
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        try:
            self._process = subprocess.Popen(
                ssh_command(deployment, name),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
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
        self._replies: queue.SimpleQueue[dict[str, Any] | None] = queue.SimpleQueue()
        threading.Thread(target=self._read_replies, name=f"ssh {name}", daemon=True).start()

    def _read_replies(self) -> None:
        assert self._process.stdout is not None
        mark = agent.REPLY_MARK.encode()
        try:
            with self._process.stdout as output:
                for line in output:
                    if line.startswith(mark) and line.endswith(b"\n"):
                        self._replies.put(json.loads(line[len(mark) :]))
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
            self._input.write(b"%d\n%b" % (len(source), source))
        self._input.write(f"{line}\n".encode())
        for path in files:
            with open(path, "rb") as file:
                shutil.copyfileobj(file, self._input)
        self._input.flush()

    def _explain_end(self) -> HostError:
        self._replies.put(None)  # for later requests
        if (status := self._await_end()) < 0:
            return explain_exit(self._deployment, self._name, SSH_FAILED_STATUS, "no answer")
        self._errors.seek(0)
        errors = self._errors.read().decode(errors="replace")
        return explain_exit(self._deployment, self._name, status, errors)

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
