"""Runs the agent on a host through the user's ssh, and sends requests to it.

One connection serves all requests. The only variable parts of the remote shell command are the
names of Python executables and the Python version. Everything else is sent as data on standard
input.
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
    CONNECT_TIMEOUT_HINT,
    explain_login_failure,
    explain_timeout,
    find_cause,
    ssh_command_prefix,
)
from map_reduce.util.ssh_config import HostConfig

CONNECT_TIMEOUT_S = 20
"""Connection timeout for hosts that have no ``ConnectTimeout`` in the user's ssh config."""

FIRST_REPLY_S_MAX = 70.0
"""Time to wait for the agent's first reply, in addition to the ``ConnectTimeout``."""

REPLY_S_MAX = 1800.0
"""Timeout for the agent's later replies, which is long enough to send large packages.

ssh itself detects a dead host sooner.
"""

INIT_LINES_MAX = 8
"""Maximum number of output lines to show from a failed ``--init`` command.

Several lines are needed, because ``module`` prints the cause of an error before its hints.
"""

CLOSE_S_MAX = 2.0
INIT_FAILED_STATUS = 96
NO_PYTHON_STATUS = 97
SSH_FAILED_STATUS = 255

OPTIONS = (
    # Use an existing master connection, but do not leave a new one behind.
    "ControlMaster=no",
    *("ServerAliveInterval=10", "ServerAliveCountMax=6"),
)

_READ_PROFILE = (
    "map_reduce_exec() { [ $# = 0 ] || map_reduce_go; }; trap map_reduce_go EXIT; "
    "shopt -s expand_aliases 2>/dev/null; alias exec=map_reduce_exec; "
    "[ -r /etc/profile ] && . /etc/profile; "
    "for map_reduce_file in ${BASH:+.bash_profile .bash_login} .profile; do "
    '[ -r "$HOME/$map_reduce_file" ] && { . "$HOME/$map_reduce_file"; break; }; done; map_reduce_go'
)
"""Shell code that sources the login profile, and then calls ``map_reduce_go``.

It also calls that function if the profile runs ``exec`` or ``exit``.
"""


class HostUnreachableError(HostError):
    """A host does not respond to ssh, or has stopped responding."""


def ssh_command(
    deployment: Deployment, host: SshHost, timeout_s: int = CONNECT_TIMEOUT_S
) -> list[str]:
    """Return the ssh command that starts a matching Python on a host and runs code from stdin."""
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
    # Quoting prevents the expansion of "~". A relative path works instead, because the command
    # starts in the home folder.
    pythons = ["." + path[1:] if path.startswith("~/") else path for path in pythons]
    command = shlex.join(["/bin/sh", "-c", script, "sh", *pythons])
    options = (*OPTIONS, f"ConnectTimeout={timeout_s}")
    return [
        *ssh_command_prefix(deployment.ssh, deployment.ssh_config, options),
        *("-T", "--", host.name),
        _prepend_init(command) if host.init else command,
    ]


def _prepend_init(command: str) -> str:
    """Wrap a command so that it first runs a line from standard input in a login shell.

    Only login shells define functions such as ``module``. Standard input is moved to descriptor 9,
    so that neither the shell's profile nor the line consumes it.

    If the profile starts another shell, the line is never reached. The first shell therefore sends
    a signal when it has finished the profile. Without that signal, a second shell sources the
    profile only up to its ``exec`` or ``exit``.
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
    """Return the error that explains the exit status and output of a closed ssh connection."""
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
        hint = f"check that ssh {name} true works"
        if host.init:
            hint += ", and that the Bash profile does not exit in a login shell without a terminal"
        return HostError(f"its command exited ({cause}); {hint}")
    if refusal := explain_login_failure(name, output, cause):
        return HostError(refusal)
    hint = f"check that the host is on, and that ssh {name} works"
    if os.path.isfile(name):
        hint = f"for a file of hosts, use --hosts {name}"
    elif "Could not resolve" in cause:
        hint = "correct the name, or describe the host in ~/.ssh/config"
    return HostUnreachableError(f"cannot be reached ({cause}); {hint}")


class SshConnection:
    """An ssh connection to the agent on one host. Raises ConfigError if ssh cannot be run."""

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
                # A new session keeps Ctrl-C from reaching ssh. It also prevents prompts from jump
                # hosts, which ignore BatchMode.
                start_new_session=True,
            )
        except OSError as error:
            self._errors.close()
            raise ConfigError(
                f"{deployment.ssh[0]} cannot be run ({error.strerror}); install OpenSSH's client, "
                "or specify the program with --ssh"
            ) from error
        assert self._process.stdin is not None
        self._input = self._process.stdin
        # The agent's source is sent with the first request, and then cleared.
        self._source = inspect.getsource(agent).encode()
        # The login shell's last line of output is kept for error messages.
        self._last_output = b""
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
                    elif line.strip() and not line.startswith(mark):
                        # Truncated replies are excluded, because a reply can contain secrets.
                        self._last_output = line
        finally:
            self._replies.put(None)

    def request(self, request: str, files: Sequence[Path] = (), **arguments: Any) -> Any:
        """Call a method of the agent, and return its result. Raises HostError."""
        limit_s = self._timeout_s + FIRST_REPLY_S_MAX if self._source else REPLY_S_MAX
        if files:
            arguments["files"] = {path.name: path.stat().st_size for path in files}
        # Killing ssh on timeout also unblocks a pending write.
        timer = threading.Timer(limit_s, self._process.kill)
        timer.daemon = True
        timer.start()
        try:
            # If the pipe breaks, the reply or the exit status explains why.
            with contextlib.suppress(BrokenPipeError):
                self._send(json.dumps([request, arguments]), files)
            reply = self._replies.get(timeout=limit_s)
        except queue.Empty:
            reply = None
        finally:
            timer.cancel()
        if reply is None:
            raise self._explain_disconnect(limit_s)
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

    def _explain_disconnect(self, limit_s: float) -> HostError:
        # Make later requests fail immediately too.
        self._replies.put(None)
        if (status := self._wait_for_exit()) < 0:
            hint = ", and that its --init line finishes" if self._host.init else ""
            return self._explain_delay(f"no answer within {limit_s:g} s", hint)
        self._errors.seek(0)
        output = (self._errors.read() or self._last_output).decode(errors="replace")
        if status == SSH_FAILED_STATUS and (cause := explain_timeout(output, self._timeout_s)):
            return self._explain_delay(cause, f"; {CONNECT_TIMEOUT_HINT}")
        return explain_exit(self._deployment, self._host, status, output)

    def _explain_delay(self, cause: str, hint: str) -> HostError:
        return HostUnreachableError(
            f"cannot be reached ({cause}); check that the host is on, and that ssh "
            f"{self._host.name} works{hint}{self._config.stale_master_hint()}"
        )

    def _wait_for_exit(self) -> int:
        try:
            return self._process.wait(CLOSE_S_MAX)
        except subprocess.TimeoutExpired:
            self._process.kill()
            return self._process.wait()

    def close(self) -> None:
        """Close the connection, which terminates the agent. The node keeps running."""
        self._process.terminate()
        self._wait_for_exit()
        with contextlib.suppress(BrokenPipeError):
            self._input.close()
        self._errors.close()
