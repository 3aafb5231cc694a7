"""Forwards connections through a login that the user has open: a ``ControlMaster`` of ssh.

    client ── socket pair ──▶ the user's master ══▶ sshd of a host ── TCP ──▶ any node

Each connection has a process ``ssh -W``, which hands its end of the pair to the master and waits.
The master keeps nothing when the connection has ended. It does not tell why a connection has
failed, and it can stay for minutes after its host has become silent. So the nodes are *probed*
through it: at first, and from time to time while new connections are needed.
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

ANSWER_S_MAX = 8.0
"""How long the host can take to answer a probe. Probes are also at least this far apart."""

NEXT_NODE_S = 0.5
"""How long a probe waits for one node before it also tries the next."""

_OPENED = "master session id"
"""What ``ssh -v`` says when the server has made the connection."""


class UserMaster:
    """The master with the socket ``path``, to reach these nodes. Safe to use from many threads."""

    def __init__(
        self, program: Sequence[str], host: HostConfig, path: str, nodes: Sequence[Address]
    ) -> None:
        self.name = host.name
        self._host = host
        self._path = path
        self._nodes = nodes
        # If the master has gone, ssh would log in by itself, without the user's settings.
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
        """Return when the master has reached a node. Raises OSError."""
        said = self._probe(self._nodes, ANSWER_S_MAX)
        if _OPENED in said:
            return
        if NOT_OPENED in said:
            raise TunnelError(
                "your ControlMaster reaches no node; start the nodes, or check that the ssh server "
                "allows forwarding"
            )
        raise TunnelError(f"no answer within {ANSWER_S_MAX:g} s{self._host.advise_on_masters()}")

    def accepts(self, address: Address, timeout_s: float) -> bool:
        """Whether a node listens there."""
        try:
            return _OPENED in self._probe([address], timeout_s)
        except OSError:
            return False

    def connect(self, address: Address) -> socket.socket:
        """Return a socket whose bytes go to the address, if it accepts them. Raises OSError."""
        near, far = socket.socketpair()
        with far, contextlib.ExitStack() as undo:
            undo.enter_context(near)
            self._start(address, far.fileno(), subprocess.DEVNULL)
            undo.pop_all()
        with self._lock:
            if time.monotonic() > self._probed_s + ANSWER_S_MAX:
                self._probed_s = time.monotonic()
                threading.Thread(target=self._check, name="map_reduce probe", daemon=True).start()
        return near

    def _check(self) -> None:
        with contextlib.suppress(OSError):
            said = self._probe(self._nodes, ANSWER_S_MAX)
            if _OPENED in said or NOT_OPENED in said:
                return
        self.close()

    def _probe(self, nodes: Sequence[Address], timeout_s: float) -> str:
        """Try the nodes until one accepts; return the messages of ssh."""
        until_s = time.monotonic() + timeout_s
        said = ""
        left = deque(nodes)
        with contextlib.ExitStack() as stack, selectors.DefaultSelector() as selector:
            pipes = selector.get_map()
            next_s = 0.0
            while (left or pipes) and _OPENED not in said and time.monotonic() < until_s:
                if left and (not pipes or time.monotonic() >= next_s):
                    process = self._start(left.popleft(), subprocess.DEVNULL, subprocess.PIPE)
                    stack.enter_context(process)
                    stack.callback(process.kill)
                    assert process.stderr is not None
                    selector.register(process.stderr, selectors.EVENT_READ)
                    next_s = time.monotonic() + NEXT_NODE_S
                for pipe, _ in selector.select(NEXT_NODE_S):
                    if data := os.read(pipe.fd, 1 << 16):
                        said += data.decode(errors="replace")
                    else:
                        selector.unregister(pipe.fileobj)
        return said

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
        """End the connections. The master goes on."""
        with self._lock:
            self._is_closed = True
        for process in self._processes:
            process.kill()
            process.wait()
