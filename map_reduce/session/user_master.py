"""Forwards connections through an ssh ``ControlMaster`` that the user already has open.

    client ── socket pair ──▶ the user's master ══▶ sshd of a host ── TCP ──▶ any node

Each connection has an ``ssh -W`` process, which passes its end of the socket pair to the master and
waits. The master keeps no state once the connection is closed. It does not report why a connection
has failed, and it can keep running for minutes after its host has stopped responding. So the nodes
are *probed* through the master: initially, and then periodically while new connections are needed.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import socket
import subprocess
import threading
import time
from collections import deque
from collections.abc import Sequence

from map_reduce.messages.identifiers import Address
from map_reduce.session.ssh_master import TunnelError, describe_target
from map_reduce.util.ssh import NOT_OPENED
from map_reduce.util.ssh_config import HostConfig

RESPONSE_S_MAX = 8.0
"""Timeout for a probe through the user's ssh master, and the minimum interval between probes."""

NEXT_NODE_S = 0.5
"""How long a probe waits for one node before it tries the next node in parallel."""

_OPENED = "master session id"
"""The message that ``ssh -v`` prints once the server has opened the connection."""


class UserMaster:
    """The user's own ssh master, with its control socket at ``path``. Thread-safe."""

    def __init__(
        self, program: Sequence[str], host: HostConfig, path: str, nodes: Sequence[Address]
    ) -> None:
        self.name = host.name
        self._host = host
        self._path = path
        self._nodes = nodes
        # ProxyCommand=false stops ssh from logging in by itself, without the user's settings, if
        # the master is gone.
        self._ssh = [*program, "-F", os.devnull, "-o", "ProxyCommand=false", "-o", "BatchMode=yes"]
        self._ssh += ["-S", path.replace("%", "%%")]
        self._lock = threading.Lock()
        self._processes: list[subprocess.Popen[bytes]] = []
        self._probed_s = time.monotonic()
        self._is_closed = False

    @property
    def is_running(self) -> bool:
        return not self._is_closed and os.path.exists(self._path)

    def await_node(self) -> None:
        """Wait until the master has connected to one of the nodes. Raises OSError."""
        output = self._probe(self._nodes, RESPONSE_S_MAX)
        if _OPENED in output:
            return
        if NOT_OPENED in output:
            raise TunnelError(
                "your ControlMaster reaches no node; start the nodes, or check that the ssh server "
                "allows forwarding"
            )
        raise TunnelError(f"no answer within {RESPONSE_S_MAX:g} s{self._host.stale_master_hint()}")

    def accepts(self, address: Address, timeout_s: float) -> bool:
        """Return whether a node accepts connections at ``address``."""
        try:
            return _OPENED in self._probe([address], timeout_s)
        except OSError:
            return False

    def connect(self, address: Address) -> socket.socket:
        """Return a socket that is forwarded to ``address``. Raises OSError.

        The node can still refuse the connection after this method returns.
        """
        near, far = socket.socketpair()
        with far, contextlib.ExitStack() as undo:
            undo.enter_context(near)
            self._start(address, far.fileno(), subprocess.DEVNULL)
            undo.pop_all()
        with self._lock:
            if time.monotonic() > self._probed_s + RESPONSE_S_MAX:
                self._probed_s = time.monotonic()
                threading.Thread(target=self._check, name="map_reduce probe", daemon=True).start()
        return near

    def _check(self) -> None:
        with contextlib.suppress(OSError):
            output = self._probe(self._nodes, RESPONSE_S_MAX)
            if _OPENED in output or NOT_OPENED in output:
                return
        self.close()

    def _probe(self, nodes: Sequence[Address], timeout_s: float) -> str:
        """Try the nodes until one accepts a connection, and return ssh's diagnostic output."""
        until_s = time.monotonic() + timeout_s
        output = ""
        untried = deque(nodes)
        with contextlib.ExitStack() as stack, selectors.DefaultSelector() as selector:
            pipes = selector.get_map()
            next_s = 0.0
            while (untried or pipes) and _OPENED not in output and time.monotonic() < until_s:
                if untried and (not pipes or time.monotonic() >= next_s):
                    process = self._start(untried.popleft(), subprocess.DEVNULL, subprocess.PIPE)
                    stack.enter_context(process)
                    stack.callback(process.kill)
                    assert process.stderr is not None
                    selector.register(process.stderr, selectors.EVENT_READ)
                    next_s = time.monotonic() + NEXT_NODE_S
                for pipe, _ in selector.select(NEXT_NODE_S):
                    if data := os.read(pipe.fd, 1 << 16):
                        output += data.decode(errors="replace")
                    else:
                        selector.unregister(pipe.fileobj)
        return output

    def _start(self, address: Address, data: int, messages: int) -> subprocess.Popen[bytes]:
        command = [*self._ssh, "-v", "-W", describe_target(address), "--", self.name]
        with self._lock:
            if self._is_closed:
                raise TunnelError("your ControlMaster is no longer in use")
            process = subprocess.Popen(
                command, stdin=data, stdout=data, stderr=messages, start_new_session=True
            )
            self._processes = [*(p for p in self._processes if p.poll() is None), process]
        return process

    def close(self) -> None:
        """Close the forwarded connections, but leave the user's master running."""
        with self._lock:
            self._is_closed = True
        for process in self._processes:
            process.kill()
            process.wait()
