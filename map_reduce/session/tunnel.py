"""Connects to a cluster's nodes directly if possible, and otherwise through ssh.

A tunnel uses one *path* at a time: either direct connections, or an ssh login on one host. The
login is the user's existing master (``user_master.py``) if that can reach a node, and otherwise a
new one (``ssh_master.py``). While there is no path, a thread *searches* for one. It first tries the
nodes' ports, and shortly afterwards one host after another, without waiting for slow attempts. The
first attempt to succeed becomes the new path.

A login is lost when its ssh process exits, or its host has not responded for a few seconds. The
direct path is lost when a connection fails. If only that one node was down, the search immediately
finds the others.

Requests wait for a path until their deadline, and then fail as if the node were unresponsive. A
connection is reported as refused only if the refusal came over a working path, because a refusal
implies that the node has exited.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import queue
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TypeAlias, TypeVar

from map_reduce.dht.transport.channel import ConnectionLost
from map_reduce.dht.transport.connection_pool import DirectDialer, NotConnected
from map_reduce.errors import NoNodeError, NotTrusted
from map_reduce.messages.identifiers import Address
from map_reduce.server.discovery import SshRoute
from map_reduce.session.ssh_master import (
    REFUSED,
    LoginDeniedError,
    SshMaster,
    TunnelDeniedError,
    TunnelError,
)
from map_reduce.session.user_master import UserMaster
from map_reduce.util.ssh import make_printable
from map_reduce.util.ssh_config import HostConfig

log = logging.getLogger(__name__)

Login: TypeAlias = SshMaster | UserMaster
NetworkPath: TypeAlias = DirectDialer | Login
L = TypeVar("L", bound=Login)

CONNECT_S_MAX = 3.0

HEAD_START_S = 0.3
"""Delay before the first ssh login, so that a client with direct access never starts ssh."""

NEXT_HOST_S = 2.0
"""How long to wait for one ssh login before trying the next host in parallel."""

SEARCH_PAUSE_S = 2.0
"""Delay between a failed search for a path to the nodes and the next search."""

DENIED_PAUSE_S = 60.0
"""Delay before retrying a host that denied a login, since servers ban persistent clients."""

DIRECT_VALID_S = 1.0
"""How long a newly found direct path is trusted.

During this time, a failed connection is attributed to the node rather than to the path.
"""

NODES_TRIED_MAX, HOSTS_TRIED_MAX, NODES_PROBED_MAX = 16, 8, 3
"""Limits on the nodes and ssh hosts to try in one search. Later searches try other hosts."""


class Tunnel:
    """A ``Dialer`` that connects to a cluster's nodes directly or through ssh. Thread-safe."""

    def __init__(self, route: SshRoute, nodes: Sequence[Address]) -> None:
        self._route = route
        self._nodes = deque(nodes[:NODES_TRIED_MAX], NODES_TRIED_MAX)
        self._hosts = deque(dict.fromkeys(route.hosts))
        self._direct = DirectDialer()
        self._owner_pid = os.getpid()
        self._changed = threading.Condition()
        self._path: NetworkPath | None = None
        # All logins that have not been closed yet.
        self._masters: set[Login] = set()
        # The latest error for each host.
        self._problems: dict[str, OSError] = {}
        # The problems that have been reported since the last path was lost.
        self._reported: set[str] = set()
        # The number of completed searches.
        self._searches = 0
        self._denied_until_s: dict[str, float] = {}
        self._found_s = self._failed_s = -math.inf
        self._is_searching = self._is_closed = False

    def open(self) -> Login | None:
        """Find the initial path, and return its ssh login, or None if the path is direct.

        This can take longer than a request's timeout.

        Raises:
            NoNodeError: the nodes cannot be reached directly or through any host.
        """
        with self._changed:
            self._start_search()
            self._changed.wait_for(lambda: not self._is_searching)
            if self._path is not None:
                return self._path if isinstance(self._path, Login) else None
            nodes = " or ".join(map(str, self._nodes))
            problems = self._describe_problems()
            error = NoNodeError(f"no node can be reached at {nodes}; through ssh: {problems}")
            error.ssh_problems = problems
            error.untrusted = any(isinstance(p, TunnelDeniedError) for p in self._problems.values())
            raise error

    def _describe_problems(self) -> str:
        """Describe why each host that was tried does not forward connections."""
        names: dict[str, list[str]] = {}
        with self._changed:
            for name, problem in sorted(self._problems.items()):
                names.setdefault(str(problem), []).append(name)
        return "; ".join(f"{', '.join(same)}: {problem}" for problem, same in names.items())

    @contextlib.contextmanager
    def dial(self, address: Address, deadline: float) -> Iterator[socket.socket]:
        """Yield a socket that is connected to ``address``. See ``Dialer``."""
        way, mark, sock = self._connect(address, deadline)
        try:
            yield sock
        except (ConnectionLost, NotTrusted) as error:
            if isinstance(way, Login) and _is_connection_closed(error):
                raise self._closed_connection_error(way, mark) from error
            raise
        with self._changed:
            if all(node.host != address.host for node in self._nodes):
                self._nodes.append(address)

    def _connect(self, address: Address, deadline: float) -> tuple[NetworkPath, int, socket.socket]:
        """Connect to a node, and return (path, log offset, socket).

        The offset is the position in ssh's log before connecting, or 0 if the path has no log.
        """
        valid_since_s = time.monotonic() - DIRECT_VALID_S
        while True:
            way = self._await_path(deadline)
            try:
                if isinstance(way, SshMaster):
                    return way, way.log_offset(), way.connect(address)
                if isinstance(way, UserMaster):
                    return way, 0, way.connect(address)
                return way, 0, way.connect(address, deadline)
            except OSError as error:
                if way is self._direct and self._found_s > valid_since_s:
                    raise
                self._drop_path(way, error)
                if time.monotonic() >= deadline:
                    raise NotConnected(str(error)) from error

    def _closed_connection_error(self, master: Login, mark: int) -> OSError:
        """Return the error for a forwarded connection that was closed before the handshake."""
        ended = ConnectionLost(f"the connection through {master.name} was closed", midway=False)
        if isinstance(master, UserMaster):
            return ended
        failures = master.failures_since(mark)
        try:
            master.check_permitted(failures)
        except TunnelDeniedError as error:
            self._drop_path(master, error)
            return TunnelError(f"{master.name}: {error}")
        if failures and all(reason.endswith(REFUSED) for reason in failures):
            return ConnectionRefusedError(REFUSED)
        if failures:
            return TunnelError(f"{master.name} cannot reach it ({make_printable(failures[-1])})")
        return ended

    def _await_path(self, deadline: float) -> NetworkPath:
        if os.getpid() != self._owner_pid:
            raise TunnelError("the tunnel belongs to the parent of this process")
        if isinstance(way := self._path, Login) and not way.is_running:
            self._drop_path(way, TunnelError("ssh exited"))
        with self._changed:
            while self._path is None:
                if self._is_closed:
                    raise TunnelError("the tunnel was closed")
                self._start_search()
                if (left_s := deadline - time.monotonic()) <= 0:
                    raise NotConnected(self._describe_problems() or "ssh has not logged in yet")
                self._changed.wait(left_s)
            return self._path

    def _drop_path(self, way: NetworkPath, error: OSError) -> None:
        with self._changed:
            if self._path is not way:
                return
            self._path = None
            if isinstance(way, Login):
                log.info("the tunnel through %s was lost: %s", way.name, error)
                self._record_problem(way.name, error)
                self._pause_if_denied(way.name, error)
            self._start_search()

    def _record_problem(self, name: str, error: OSError) -> None:
        with self._changed:
            self._problems[name] = error
            self._hosts.remove(name)
            self._hosts.append(name)

    def _pause_if_denied(self, name: str, error: OSError) -> None:
        if isinstance(error, TunnelDeniedError):
            self._denied_until_s[name] = time.monotonic() + DENIED_PAUSE_S

    def _start_search(self) -> None:
        if not self._is_searching and not self._is_closed:
            threading.Thread(target=self._search, name="map_reduce tunnel", daemon=True).start()
            self._is_searching = True

    def _search(self) -> None:
        way = None
        try:
            self._close_masters(but=None)
            with self._changed:
                pause_s = self._failed_s + SEARCH_PAUSE_S - time.monotonic()
                self._changed.wait_for(lambda: self._is_closed, max(0.0, pause_s))
            way = self._find_first_working_path()
            with self._changed:
                self._searches += 1
            self._close_masters(but=way)
        except OSError as error:
            log.info("ssh cannot be started: %s", error)
        finally:
            with self._changed:
                self._path = None if self._is_closed else way
                self._is_searching = False
                if way is None:
                    self._failed_s = time.monotonic()
                else:
                    self._found_s = time.monotonic()
                    self._problems.clear()
                    self._reported.clear()
                self._changed.notify_all()
        if isinstance(way, Login):
            log.info("connecting to the nodes through an ssh tunnel to %s", way.name)
        elif way is None and self._found_s > -math.inf and not self._is_closed:
            self._warn_of_problems()

    def _warn_of_problems(self) -> None:
        """Warn the user why no new path to the nodes was found, since they can often fix it."""
        if (problems := self._describe_problems()) and problems not in self._reported:
            self._reported.add(problems)
            log.warning("the cluster cannot be reached through ssh: %s", problems)

    def _find_first_working_path(self) -> NetworkPath | None:
        """Try direct connections and ssh hosts concurrently, and return the first working path."""
        outcomes: queue.SimpleQueue[NetworkPath | None] = queue.SimpleQueue()

        def attempt(find: Callable[[], NetworkPath]) -> None:
            way = None
            try:
                way = find()
            except OSError as error:
                log.debug("no way to the nodes: %s", error)
            finally:
                outcomes.put(way)

        def start_attempt(find: Callable[[], NetworkPath]) -> None:
            threading.Thread(
                target=attempt, args=[find], name="map_reduce way", daemon=True
            ).start()

        with self._changed:
            nodes = [*self._nodes]
            now_s = time.monotonic()
            search = self._searches
            hosts = [*self._hosts][:HOSTS_TRIED_MAX]
        running = 0
        next_s = now_s + HEAD_START_S
        for address in () if self._route.is_required else nodes:
            start_attempt(partial(self._try_direct_connection, address))
            running += 1
        while (running or hosts) and not self._is_closed:
            if hosts and (not running or time.monotonic() >= next_s):
                start_attempt(partial(self._try_host, hosts.pop(0), nodes, search))
                running += 1
                next_s = time.monotonic() + NEXT_HOST_S
            with contextlib.suppress(queue.Empty):
                if way := outcomes.get(
                    timeout=max(0, next_s - time.monotonic()) if hosts else None
                ):
                    return way
                running -= 1
        return None

    def _try_direct_connection(self, address: Address) -> NetworkPath:
        self._direct.connect(address, time.monotonic() + CONNECT_S_MAX).close()
        return self._direct

    def _try_host(self, name: str, nodes: Sequence[Address], search: int) -> NetworkPath:
        host = HostConfig(self._route.ssh, self._route.ssh_config, name)
        problem: OSError | None = None
        if path := host.find_master():
            try:
                shared = self._add(partial(UserMaster, self._route.ssh, host, path, nodes), search)
                shared.await_node()
                return shared
            except OSError as error:
                problem = error
        if self._denied_until_s.get(name, 0) <= time.monotonic():
            try:
                master = self._add(partial(SshMaster, self._route, host), search)
                master.await_login(nodes[:NODES_PROBED_MAX])
                return master
            except OSError as error:
                self._pause_if_denied(name, error)
                # A host with two-factor authentication denies every new login, so the error from
                # the user's own master is more informative.
                problem = problem if problem and isinstance(error, LoginDeniedError) else error
        problem = problem or self._problems.get(name) or TunnelError("it denied a login")
        # If the search is already over, this host was merely slower than another one.
        if search == self._searches:
            self._record_problem(name, problem)
        raise problem.with_traceback(None)

    def _add(self, make: Callable[[], L], search: int) -> L:
        """Create a login, and register it to be closed unless it is chosen. Raises OSError."""
        with self._changed:
            if search != self._searches or self._is_closed:
                raise TunnelError("the search has ended")
            self._masters.add(master := make())
        return master

    def _close_masters(self, but: NetworkPath | None) -> None:
        with self._changed:
            needless = {master for master in self._masters if master is not but or self._is_closed}
            self._masters -= needless
        for master in needless:
            master.close()

    def close(self) -> None:
        """Close the tunnel and its ssh processes. Does nothing in a forked process."""
        if os.getpid() == self._owner_pid:
            with self._changed:
                self._is_closed = True
                self._path = None
                self._changed.notify_all()
            self._close_masters(but=None)


def _is_connection_closed(error: BaseException) -> bool:
    """Return whether a handshake failed due to a closed connection, not a bad certificate."""
    ends = ssl.SSLEOFError | ssl.SSLZeroReturnError | ssl.SSLSyscallError
    return isinstance(error, ConnectionLost) or isinstance(error.__cause__, ends)
