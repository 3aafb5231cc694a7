"""Opens an ssh connection with the user's ssh client, and forwards connections to nodes through it.

    client ── Unix socket ──▶ ssh ══ jump hosts ══▶ sshd of a host ── TCP ──▶ any node

Each node address gets a Unix socket when it is first needed (``ssh -O forward``). The sockets are
in a folder that only this user can access.

ssh accepts a local connection before it contacts the server. If the server cannot connect to the
node, ssh logs the reason, and then closes the connection. The log does not say which connection
has failed.

A watchdog shell runs alongside ssh, and reads from a pipe that only this process holds. When the
pipe closes, the shell removes the folder and terminates ssh. So nothing is left behind, even if
this process is killed while the host hangs.
"""

from __future__ import annotations

import contextlib
import os
import re
import selectors
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
import weakref
from collections.abc import Sequence

from map_reduce.messages.identifiers import Address
from map_reduce.server.discovery import SshRoute
from map_reduce.util.ssh import (
    CONNECT_TIMEOUT_HINT,
    FORBIDDEN,
    explain_login_failure,
    explain_timeout,
    find_cause,
    make_printable,
    ssh_command_prefix,
)
from map_reduce.util.ssh_config import HostConfig

OPTIONS = (
    "ControlMaster=yes",
    # Disconnect from an unresponsive host after 8 seconds.
    *("ServerAliveInterval=2", "ServerAliveCountMax=3"),
    # The traffic is encrypted with TLS, so it cannot be compressed.
    "Compression=no",
)

CONNECT_TIMEOUT_S = 10
"""Connect timeout for hosts that have no ``ConnectTimeout`` in the user's ssh configuration."""

LOGIN_S_MAX = 20.0
"""Time allowed for an ssh login, in addition to the host's ``ConnectTimeout``."""

LOGIN_POLL_S = 0.01
FORWARD_S_MAX = 10.0
CLOSE_S_MAX = 2.0

PROBE_S_MAX = 2.0
"""Maximum time to wait for an ssh server to report that it forbids forwarding."""

LOG_BYTES_MAX = 1 << 16

REFUSED = "Connection refused"

_WATCHDOG_SCRIPT = (
    'folder=$1; shift; exec 3<&0; (read -r _ <&3; rm -rf "$folder"; kill 0) & '
    'exec "$@" </dev/null 3<&-'
)
_FAILURE = re.compile(r"open failed: (.*)")
_PLAIN_HOST = re.compile(r"[\w.:-]+", re.ASCII)
_PLAIN_FOLDER = re.compile(r"[\w/.-]{1,55}", re.ASCII)
"""Matches folder paths that are safe for ssh's sockets.

A socket's path is limited to 104 bytes, and ssh treats ":", "%" and "$" specially.
"""


class TunnelError(OSError):
    """An ssh host does not forward connections. The message explains why, and how to fix it."""


class TunnelDeniedError(TunnelError):
    """The ssh host is reachable, but rejects the login or the forwarding."""


class LoginDeniedError(TunnelDeniedError):
    """The ssh host is reachable, but rejects the login."""


def describe_target(address: Address) -> str:
    """Format an address as the target of an ssh port forwarding. Raises TunnelError."""
    if not _PLAIN_HOST.fullmatch(address.host):
        raise TunnelError(f"ssh cannot forward to a host with the name {address.host!r}")
    return f"[{address.host}]:{address.port}"


class SshMaster:
    """An ssh master connection to one host. The constructor starts the login. Thread-safe.

    Raises:
        OSError: the ssh process or its folder cannot be created.
    """

    def __init__(self, route: SshRoute, host: HostConfig) -> None:
        self.name = host.name
        self._host = host
        self._timeout_s = host.connect_timeout_s(CONNECT_TIMEOUT_S)
        self._program = route.ssh
        self._lock = threading.Lock()
        self._sockets: dict[Address, str] = {}
        parent = tempfile.gettempdir()
        with contextlib.ExitStack() as undo:
            self._folder = tempfile.mkdtemp(
                prefix="map-reduce-", dir=parent if _PLAIN_FOLDER.fullmatch(parent) else "/tmp"
            )
            undo.callback(shutil.rmtree, self._folder)
            self._control = f"{self._folder}/ssh"
            self._log = f"{self._folder}/log"
            options = (*OPTIONS, f"ConnectTimeout={self._timeout_s}")
            command = ssh_command_prefix(route.ssh, route.ssh_config, options)
            command += ["-S", self._control, "-N", "--", self.name]
            with open(self._log, "ab") as log:
                self._process = subprocess.Popen(
                    ["/bin/sh", "-c", _WATCHDOG_SCRIPT, "sh", self._folder, *command],
                    bufsize=0,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=log,
                    # Detach ssh from the terminal, so that it does not receive Ctrl-C and cannot
                    # prompt the user. Jump hosts ignore BatchMode.
                    start_new_session=True,
                )
            undo.pop_all()
        _MASTERS.add(self)

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def await_login(self, nodes: Sequence[Address]) -> None:
        """Wait until the host is ready to forward connections to ``nodes``. Raises TunnelError."""
        limit_s = self._timeout_s + LOGIN_S_MAX
        until_s = time.monotonic() + limit_s
        while not os.path.exists(self._control):
            if not self.is_running:
                raise self._exit_error()
            if time.monotonic() > until_s:
                raise self._timeout_error(f"no login within {limit_s:g} s")
            # Poll for the control socket, because ssh gives no other sign of a successful login.
            time.sleep(LOGIN_POLL_S)
        self._probe(nodes, PROBE_S_MAX)
        self.check_permitted(self.failures_since(0))

    def accepts(self, address: Address, timeout_s: float) -> bool:
        """Return whether a node accepts connections at ``address``. Not thread-safe."""
        mark = self.log_offset()
        try:
            has_ended = self._probe([address], timeout_s)
        except TunnelError:
            return False
        return has_ended and not self.failures_since(mark) and self.is_running

    def _probe(self, nodes: Sequence[Address], timeout_s: float) -> bool:
        """Connect to each node without sending data, and return whether any hangs up in time."""
        with contextlib.ExitStack() as stack, selectors.DefaultSelector() as selector:
            for address in nodes:
                sock = stack.enter_context(self.connect(address))
                # The other side might have closed the connection already.
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_WR)
                selector.register(sock, selectors.EVENT_READ)
            return bool(selector.select(timeout_s))

    def connect(self, address: Address) -> socket.socket:
        """Return a socket that is forwarded to ``address``. Raises TunnelError.

        The node might still refuse the connection, in which case ssh closes the socket.
        """
        path = self._sockets.get(address) or self._forward(address)
        sock = socket.socket(socket.AF_UNIX)
        try:
            sock.settimeout(FORWARD_S_MAX)
            sock.connect(path)
        except OSError as error:
            sock.close()
            raise self._exit_error() from error
        return sock

    def _forward(self, address: Address) -> str:
        target = describe_target(address)
        with self._lock:
            if address not in self._sockets:
                path = f"{self._folder}/{len(self._sockets)}"
                command = [*self._program, "-F", os.devnull, "-S", self._control, "-O", "forward"]
                command += ["-L", f"{path}:{target}", "--", self.name]
                try:
                    subprocess.run(
                        command,
                        stdin=subprocess.DEVNULL,
                        capture_output=True,
                        timeout=FORWARD_S_MAX,
                        check=True,
                        start_new_session=True,
                    )
                except subprocess.CalledProcessError as error:
                    raise self._exit_error(error.stderr.decode(errors="replace")) from error
                except (OSError, subprocess.TimeoutExpired) as error:
                    raise self._exit_error() from error
                self._sockets[address] = path
            return self._sockets[address]

    def log_offset(self) -> int:
        """Return the current offset in ssh's log, for :meth:`failures_since`."""
        try:
            return os.path.getsize(self._log)
        except FileNotFoundError:
            # The log is deleted when the master is closed.
            return 0

    def failures_since(self, mark: int) -> list[str]:
        """Return the reasons for all forwarding failures that ssh logged after offset ``mark``."""
        return [reason.strip() for reason in _FAILURE.findall(self._read_log(mark))]

    def check_permitted(self, failures: Sequence[str]) -> None:
        """Raise TunnelDeniedError if a failure shows that the server forbids forwarding."""
        if any(reason.startswith(FORBIDDEN) for reason in failures):
            raise TunnelDeniedError(
                "its ssh server forbids forwarding; allow it (AllowTcpForwarding, "
                "DisableForwarding and PermitOpen in sshd_config, restrict in authorized_keys), "
                "or open the nodes' ports to this machine"
            )

    def _read_log(self, mark: int) -> str:
        try:
            with open(self._log, "rb") as log:
                log.seek(max(mark, os.fstat(log.fileno()).st_size - LOG_BYTES_MAX))
                return log.read().decode(errors="replace")
        except FileNotFoundError:
            # The log is deleted when the master is closed.
            return ""

    def _exit_error(self, cause: str = "no answer") -> TunnelError:
        status = self._process.poll()
        output = self._read_log(0)
        cause = make_printable(find_cause(cause if status is None else output, status))
        if refusal := explain_login_failure(self.name, output, cause):
            return LoginDeniedError(refusal)
        if timeout := explain_timeout(output, self._timeout_s):
            return self._timeout_error(timeout)
        return TunnelError(f"ssh failed ({cause}); check that ssh {self.name} works")

    def _timeout_error(self, cause: str) -> TunnelError:
        hint = self._host.stale_master_hint()
        return TunnelError(f"ssh failed ({cause}); {CONNECT_TIMEOUT_HINT}{hint}")

    def release(self) -> None:
        """Close this process's end of the watchdog shell's pipe."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    def close(self) -> None:
        """Terminate ssh, which closes all forwarded connections."""
        self.release()
        try:
            self._process.wait(CLOSE_S_MAX)
        except subprocess.TimeoutExpired:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        shutil.rmtree(self._folder, ignore_errors=True)


_MASTERS: weakref.WeakSet[SshMaster] = weakref.WeakSet()


def _release_all() -> None:
    """Close the watchdog pipes after a fork, so that the child process cannot keep ssh alive."""
    for master in _MASTERS:
        master.release()


os.register_at_fork(after_in_child=_release_all)
