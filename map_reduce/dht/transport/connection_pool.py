"""Opens connections to peers, and pools them for later calls.

A connection is used by one caller at a time, and then returned to the pool. The pool keeps the
``idle_connections_max`` most recently used connections, for at most ``idle_s_max``, which is
shorter than the server's idle timeout. Before a connection is reused, one system call checks
whether the peer has closed it.

Each pooled connection occupies a thread on the peer. If every node stayed connected to every other
node, the number of threads would grow with the ring. So a node keeps only ``long_lived_max``
connections for the full idle timeout, and closes the rest after ``SURPLUS_IDLE_S_MAX``.

A peer that accepts a connection but does not complete the handshake in time is overloaded or
frozen. More connections would only add to its load, and each would time out before it became
usable. So a single thread performs a *background handshake*, with the longer timeout
``HANDSHAKE_TIMEOUT_S``, and adds the connection to the pool. In the meantime, callers open no
connections to that peer. They wait for the handshake instead, each until its own deadline. If the
peer's process exits, the OS resets the connection, and the callers continue immediately.

A connection belongs to the process that opened it. After a fork, the child closes its file
descriptors without shutting down the connections, because the parent still uses them.
"""

from __future__ import annotations

import itertools
import logging
import math
import os
import socket
import threading
import time
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Protocol

from Pyro4 import message

from map_reduce.dht.transport import wire
from map_reduce.dht.transport.channel import Channel, ConnectionLost, Frame
from map_reduce.dht.transport.credentials import Credentials
from map_reduce.dht.transport.frame_body import METHOD, OBJECT_ID, encode_call_prefix, read_result
from map_reduce.dht.transport.handshake import CONTROL, BulkPlane, handshake_with_daemon
from map_reduce.dht.transport.resolver import Resolver
from map_reduce.errors import MapReduceError, ProtocolError, Unreachable
from map_reduce.messages import Message, Request
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import HANDSHAKE_TIMEOUT_S, HOLD_HEARTBEAT_S
from map_reduce.system.processes import at_fork

log = logging.getLogger(__name__)

_REPLY_OR_PING = (message.MSG_RESULT, message.MSG_PING)
_CALL_HEAD = encode_call_prefix(OBJECT_ID, METHOD)
PEERS_REMEMBERED_MAX = 4096
# Older connections are replaced, so that renewed certificates take effect.
CONNECTION_S_MAX = 3600.0

SURPLUS_IDLE_S_MAX = 10.0
"""Shorter idle timeout that applies if the pool has more than ``long_lived_max`` connections.

It is long enough that consecutive stages or jobs do not have to repeat their TLS handshakes.
"""

BACKGROUND_CONNECT_S_MAX = 1.0
"""Connect timeout for a background handshake. Even a slow peer's kernel accepts immediately."""

PIPELINED_REQUESTS_MAX, PIPELINED_BYTES_MAX = 128, 2 << 20
"""Maximum number and total size of pipelined requests that are awaiting their replies.

Two chunks of a block fill ssh's window, and more would only delay other requests on a slow network.
"""


class Connection(Channel):
    """A client connection to a daemon. ``welcome`` is the daemon's final handshake message."""

    def __init__(self, address: Address, sock: socket.socket) -> None:
        super().__init__(sock)
        self.address = address
        self.opened_at = self.used_at = time.monotonic()
        # The number of requests sent and replies received so far.
        self._sent = self._received = 0
        self.welcome = ""

    def ask(self, data: bytes, deadline: float, hold_s: float = 0.0) -> memoryview:
        """Send an encoded request and return the encoded reply.

        Args:
            hold_s: how much longer the peer can delay its reply to a long poll, provided that it
                sends heartbeats.

        Raises:
            TimeoutError, ConnectionLost: the channel failed. The connection cannot be reused.
            ProtocolError: the received frame is not a valid reply.
        """
        silence_s_max = deadline - time.monotonic() + HOLD_HEARTBEAT_S if hold_s else 0.0
        self.post(data, deadline)
        return self.read_reply(deadline, hold_s, silence_s_max)

    def request_series(
        self,
        requests: Sequence[Request],
        should_continue: Callable[[Message], bool],
        timeout_s: float,
    ) -> list[Message]:
        """Send pipelined requests, and return their replies. See ``Transport.call_series``.

        The peer reads a request only after it has sent the previous reply. So either the requests
        or the replies must be small, or both ends would block on writing. Raises the same errors as
        :meth:`ask`.
        """
        unsent = deque(requests)
        replies = []
        # The sizes of the requests that are still awaiting their replies.
        sizes: deque[int] = deque()
        while unsent or sizes:
            if unsent and len(sizes) < PIPELINED_REQUESTS_MAX and sum(sizes) < PIPELINED_BYTES_MAX:
                data = wire.encode_request(unsent.popleft())
                sizes.append(self.post(data, time.monotonic() + timeout_s))
            else:
                replies.append(wire.decode_reply(self.read_reply(time.monotonic() + timeout_s)))
                sizes.popleft()
                if not should_continue(replies[-1]):
                    unsent.clear()
        return replies

    def post(self, data: bytes, deadline: float) -> int:
        """Send an encoded request without waiting for the reply, and return its size on the wire.

        The caller must call :meth:`read_reply` later. Raises the same errors as :meth:`ask`.
        """
        self._sent += 1
        return self.send(message.MSG_INVOKE, self._sent & 0xFFFF, _CALL_HEAD, data, deadline)

    def read_reply(
        self, deadline: float, hold_s: float = 0.0, silence_s_max: float = 0.0
    ) -> memoryview:
        """Return the encoded reply to the oldest outstanding request.

        With ``silence_s_max``, heartbeats can precede the reply. Raises the same errors as
        :meth:`ask`.
        """
        if silence_s_max:
            frame = self._receive_long_poll_reply(deadline + hold_s, silence_s_max)
        else:
            frame = self.receive((message.MSG_RESULT,), deadline)
        self._received += 1
        if frame.sequence != self._received & 0xFFFF:
            raise ProtocolError(f"reply {frame.sequence} to request {self._received & 0xFFFF}")
        reply = read_result(frame.body)
        self.used_at = time.monotonic()
        return reply

    def _receive_long_poll_reply(self, deadline: float, silence_s_max: float) -> Frame:
        while True:
            silence_deadline = time.monotonic() + silence_s_max
            frame = self.receive(_REPLY_OR_PING, min(deadline, silence_deadline))
            if frame.kind != message.MSG_PING:
                return frame


class Dialer(Protocol):
    """Opens the sockets for a connection pool."""

    def dial(self, address: Address, deadline: float) -> AbstractContextManager[socket.socket]:
        """Return a context manager that provides a connected socket, which the caller must close.

        The handshake runs inside the context, so that the dialer can diagnose why it failed.

        Raises:
            NotConnected: the deadline has passed.
            OSError: connecting failed. ConnectionRefusedError means that nothing is listening.
        """

    def close(self) -> None:
        """Release the dialer's resources."""


class _BackgroundHandshake:
    """A handshake with a slow peer, which runs in a background thread."""

    def __init__(self, greet: Callable[[], None], address: Address) -> None:
        name = f"map-reduce greeting of {address}"
        self.thread = threading.Thread(target=greet, name=name, daemon=True)
        self.ended = threading.Event()
        # Whether a caller has needed the connection since the last attempt started.
        self.is_wanted = True


class ConnectionPool:
    """A pool of connections, looked up by peer address. Thread-safe."""

    def __init__(
        self,
        credentials: Credentials,
        idle_connections_max: int,
        idle_s_max: float,
        compresses: bool,
        dialer: Dialer | None = None,
    ) -> None:
        self.compresses = compresses
        self._credentials = credentials
        self._dialer = dialer or DirectDialer()
        self._idle_max = idle_connections_max
        self._idle_s_max = idle_s_max
        self.long_lived_max = idle_connections_max
        self._reset()
        _POOLS.add(self)

    def _reset(self) -> None:
        self._process = os.getpid()
        self._lock = threading.Lock()
        self._serial = itertools.count()
        self._idle: OrderedDict[int, Connection] = OrderedDict()  # least recently used first
        self._busy: set[Connection] = set()
        self._planes: dict[Address, BulkPlane] = {}
        self._handshakes: dict[Address, _BackgroundHandshake] = {}
        self._closed = False

    def take(self, address: Address) -> Connection | None:
        """Check out an open idle connection to the address, or return None if there is none.

        The caller must pass the connection to :meth:`release` or :meth:`drop` afterwards.
        """
        self._reset_after_fork()
        while True:
            with self._lock:
                self._evict_idle()
                for number in reversed(self._idle):
                    if self._idle[number].address == address:
                        connection = self._idle.pop(number)
                        self._busy.add(connection)
                        break
                else:
                    return None
            too_old = time.monotonic() - connection.opened_at > CONNECTION_S_MAX
            if not too_old and connection.is_quiet():
                return connection
            self.drop(connection)

    def open(self, address: Address, plane: str, deadline: float) -> Connection:
        """Open a new connection to the daemon named ``plane``.

        The caller must pass the connection to :meth:`release` or :meth:`drop` afterwards.

        Raises:
            TimeoutError: connecting and the handshake did not complete before the deadline.
            OSError: nothing is listening at the address, or the connection was closed.
            NotTrusted, HandshakeRejected: the handshake failed (see ``handshake.py``).
            ProtocolError: the listening process does not speak our protocol.
        """
        self._reset_after_fork()
        if connection := self._await_background_handshake(address, deadline):
            return connection
        with self._dialer.dial(address, deadline) as sock:
            try:
                return self._handshake(Connection(address, sock), plane, deadline)
            except TimeoutError:
                self._start_background_handshake(address, plane)
                raise

    def _await_background_handshake(self, address: Address, deadline: float) -> Connection | None:
        """Wait for a background handshake with the peer, and return the resulting connection.

        Returns None if no such handshake is running, if it failed, or if another caller took the
        connection.
        """
        with self._lock:
            greeting = self._handshakes.get(address)
            if greeting is None:
                return None
            greeting.is_wanted = True
        if not greeting.ended.wait(deadline - time.monotonic()):
            raise TimeoutError("it accepts connections, but has not sent its greeting yet")
        return self.take(address)

    def _start_background_handshake(self, address: Address, plane: str) -> None:
        with self._lock:
            if self._closed or address in self._handshakes:
                return
            greeting = _BackgroundHandshake(
                partial(self._run_background_handshake, address, plane), address
            )
            try:
                greeting.thread.start()
            except RuntimeError as error:
                log.warning("%s: cannot start a thread: %s", greeting.thread.name, error)
            else:
                self._handshakes[address] = greeting

    def _run_background_handshake(self, address: Address, plane: str) -> None:
        """Retry the handshake until it succeeds, the peer is gone, or no caller needs it."""
        with self._lock:
            greeting = self._handshakes[address]
        try:
            while greeting.is_wanted:
                greeting.is_wanted = False
                with self._dialer.dial(
                    address, time.monotonic() + BACKGROUND_CONNECT_S_MAX
                ) as sock:
                    deadline = time.monotonic() + HANDSHAKE_TIMEOUT_S
                    try:
                        self.release(self._handshake(Connection(address, sock), plane, deadline))
                        return
                    except TimeoutError as error:
                        log.debug("%s has still not greeted: %s", address, error)
        except (OSError, MapReduceError) as error:
            # The waiting callers get the same error when they connect themselves.
            log.debug("%s cannot be greeted: %s", address, error)
        finally:
            with self._lock:
                del self._handshakes[address]
            greeting.ended.set()

    def _handshake(self, connection: Connection, plane: str, deadline: float) -> Connection:
        address = connection.address
        try:
            with self._lock:
                self._busy.add(connection)
                if self._closed:
                    raise ConnectionLost("this node's own transport was closed", midway=False)
            connection.welcome = handshake_with_daemon(
                connection, self._credentials, address, plane, deadline
            )
            if plane != CONTROL:
                is_direct = connection.sock.family in (socket.AF_INET, socket.AF_INET6)
                is_local = is_direct and address.is_loopback
                connection.enable_compression(sends=self.compresses and not is_local)
        except BaseException:
            # The caller never receives the connection, so it must be closed here.
            self.drop(connection)
            raise
        return connection

    def release(self, connection: Connection) -> None:
        """Return a reusable connection to the pool."""
        with self._lock:
            self._busy.discard(connection)
            if not self._closed:
                self._idle[next(self._serial)] = connection
                self._evict_idle()
                return
        connection.close()

    def drop(self, connection: Connection) -> None:
        """Close a connection that cannot be used again."""
        with self._lock:
            self._busy.discard(connection)
        connection.close()

    def drop_idle(self, address: Address) -> None:
        """Close the idle connections to a node that seems to have restarted."""
        with self._lock:
            stale = [number for number in self._idle if self._idle[number].address == address]
            for number in stale:
                self._idle.pop(number).close()

    def remember(self, peer: Address, plane: BulkPlane) -> None:
        """Cache the port and name of a peer's bulk daemon. The oldest entries are evicted."""
        with self._lock:
            self._planes.pop(peer, None)
            self._planes[peer] = plane
            if len(self._planes) > PEERS_REMEMBERED_MAX:
                del self._planes[next(iter(self._planes))]

    def forget(self, peer: Address) -> None:
        """Remove a peer's bulk daemon from the cache."""
        with self._lock:
            self._planes.pop(peer, None)

    def bulk_plane(self, peer: Address) -> BulkPlane | None:
        """Return the cached port and name of a peer's bulk daemon, if they are known."""
        self._reset_after_fork()
        with self._lock:
            return self._planes.get(peer)

    def close(self) -> None:
        """Close idle connections, shut down those in use, and stop opening new ones."""
        self._reset_after_fork()
        with self._lock:
            self._closed = True
            while self._idle:
                self._idle.popitem()[1].close()
            for connection in self._busy:
                connection.abort()
            threads = [greeting.thread for greeting in self._handshakes.values()]
        self._dialer.close()
        for thread in threads:
            if thread is not threading.current_thread():
                thread.join(HANDSHAKE_TIMEOUT_S)

    def _evict_idle(self) -> None:
        now = time.monotonic()
        while self._idle:
            oldest = next(iter(self._idle))
            idle_s = now - self._idle[oldest].used_at
            count_max = self._idle_max if idle_s < SURPLUS_IDLE_S_MAX else self.long_lived_max
            if len(self._idle) <= count_max and idle_s < self._idle_s_max:
                return
            self._idle.pop(oldest).close()

    def _reset_after_fork(self) -> None:
        if self._process == os.getpid():
            return
        inherited = [*self._idle.values(), *self._busy]
        self._reset()
        for connection in inherited:
            # Close only the file descriptor. A shutdown would break the parent's connection too.
            connection.sock.close()


_POOLS: weakref.WeakSet[ConnectionPool] = weakref.WeakSet()


def _close_inherited() -> None:
    """Close the connections that a forked child has inherited.

    Otherwise, nodes would not see a script's connections close until its last child had exited.
    """
    for pool in [*_POOLS]:
        pool._reset_after_fork()


at_fork(after_in_child=_close_inherited)

CONNECT_S_MIN = 0.01


class NotConnected(TimeoutError):
    """No process accepted the connection before the deadline."""


def _connect_socket(sock: socket.socket, endpoint: tuple[str, int], deadline: float) -> None:
    """Connect the socket, even if this process is so busy that the deadline has already passed.

    Whether the connection is accepted distinguishes a busy node from a dead one.
    """
    sock.settimeout(max(CONNECT_S_MIN, deadline - time.monotonic()))
    try:
        sock.connect(endpoint)
    except TimeoutError as timeout:
        try:
            sock.getpeername()
        except OSError:
            raise timeout from None


def _connect(address: Address, resolver: Resolver, deadline: float) -> socket.socket:
    """Return a socket connected to the address. Raises OSError, or NotConnected on a timeout."""
    failed: OSError | None = None
    for host in resolver.addresses(address.host, deadline):
        sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        try:
            _connect_socket(sock, (host, address.port), deadline)
            # TCP can connect a socket to itself if nothing listens on the local port.
            if sock.getsockname() == sock.getpeername():
                raise ConnectionRefusedError("no program listens there")
        except OSError as error:
            sock.close()
            if isinstance(error, TimeoutError):
                raise NotConnected(f"connecting: {error}") from error
            failed = error
        else:
            return sock
    raise failed or ConnectionRefusedError(f"the name {address.host} has no address")


class DirectDialer:
    """A ``Dialer`` that connects directly over TCP."""

    def __init__(self) -> None:
        self._resolver = Resolver()

    def connect(self, address: Address, deadline: float) -> socket.socket:
        return _connect(address, self._resolver, deadline)

    def dial(self, address: Address, deadline: float) -> AbstractContextManager[socket.socket]:
        return nullcontext(self.connect(address, deadline))

    def close(self) -> None:
        """Do nothing, because this dialer holds no resources."""


class PyroPostedRequest:
    """A request on a pooled connection that awaits its reply. Implements ``transport.Posted``."""

    def __init__(
        self, pool: ConnectionPool, connection: Connection, peer: Address, deadline: float
    ) -> None:
        self.peer = peer
        self.deadline = deadline
        self._pool = pool
        self._connection = connection

    def send(self, data: bytes) -> bool:
        """Send the encoded request. Return False if the connection was lost."""
        try:
            self._connection.post(data, self.deadline)
        except OSError:
            self.drop()
            return False
        except BaseException:
            self.drop()
            raise
        return True

    def fileno(self) -> int:
        return self._connection.sock.fileno()

    def read(self) -> Message:
        """Wait for the reply, and return the connection to the pool."""
        try:
            data = self._connection.read_reply(self.deadline, silence_s_max=math.inf)
            reply = wire.decode_reply(data)
        except OSError as error:
            self.drop()
            raise Unreachable(f"{self.peer}: no reply: {error}") from error
        except BaseException:
            self.drop()
            raise
        self._pool.release(self._connection)
        return reply

    def drop(self) -> None:
        """Discard the reply and close the connection."""
        self._pool.drop(self._connection)
