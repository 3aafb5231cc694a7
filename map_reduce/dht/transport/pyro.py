"""Implements the transport between processes on top of Pyro4.

    client side                                          server side
    PyroTransport.call                                   two NodeDaemons, each with an accept thread
      ConnectionPool ── handshake, frames ──▶ control      ConnectionServer: thread per connection
                     ── handshake, frames ──▶ bulk           answer(handler, request)

``pyro_server.py`` describes the server side. The client side follows these rules:

- A call has a single deadline for all its steps: connecting, the handshake, locating the bulk
  daemon, sending, receiving and retrying. In a series of pipelined requests, each request and each
  reply has its own deadline.
- A call is retried if a pooled connection turns out to be closed before any byte of the reply was
  received. In that case the peer has restarted, closed the idle connection, or evicted it. There is
  only one retry, which uses a new connection. The first request may have been executed, but all
  messages are idempotent. A series is retried from its first request.
- The reply to a long poll can come after the deadline, as long as the peer sends heartbeats. If
  such a connection is lost after the deadline, the call is not retried.
- The requests in ``messages.BULK`` go to the peer's bulk daemon. The control daemon announces that
  daemon's port in its handshake. The port is cached until a connection to it is refused or the
  handshake fails.
- Before any request, both ends of a connection authenticate (``handshake.py``), with certificates
  or, on loopback, with a token. An address received from a peer is therefore never trusted. The
  process at that address must prove that it is a node and, with certificates, that it is entitled
  to the address.
"""

from __future__ import annotations

import dataclasses
import errno
import logging
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from map_reduce.dht.transport import Handler, ToHold, wire
from map_reduce.dht.transport.channel import ConnectionLost
from map_reduce.dht.transport.connection_pool import (
    Connection,
    ConnectionPool,
    Dialer,
    NotConnected,
    PyroPostedRequest,
)
from map_reduce.dht.transport.credentials import Credentials, Token
from map_reduce.dht.transport.handshake import (
    CONTROL,
    BulkPlane,
    HandshakeRejected,
    ProtocolMismatch,
)
from map_reduce.dht.transport.protocol_version import PROTOCOL
from map_reduce.dht.transport.pyro_server import ConnectionLimits, NodeDaemon, get_hold_s
from map_reduce.dht.transport.resolver import Resolver, is_own_address
from map_reduce.dht.transport.threads import (
    CONCURRENT_CALLS_MAX,
    map_concurrently,
    try_start_thread,
)
from map_reduce.errors import (
    ConfigError,
    MapReduceError,
    NotListening,
    NotTrusted,
    PortTakenError,
    ProtocolError,
    Unreachable,
)
from map_reduce.messages import BULK, Message, Request
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import HOLD_HEARTBEAT_S
from map_reduce.system import IS_MACOS

T = TypeVar("T")

log = logging.getLogger(__name__)
BACKLOG = 1024

POSTED_BYTES_MAX = 32 << 10
"""Maximum size of a request that is sent without waiting for its reply.

Such a request fits into an idle socket's buffer, so sending it never blocks.
"""

# Timeout for resolving the host name that the node listens on.
LOOKUP_S_MAX = 5.0

CONNECT_AHEAD_S_MAX = 3.0

LONG_LIVED_CONNECTIONS_MAX = 12
"""Maximum number of connections that a node keeps for the full idle timeout.

This is enough for the control and bulk connections to its neighbours. A client keeps all its
connections, because it occupies only a few threads on each node.
"""


class PyroTransport:
    """The Pyro4 implementation of ``Transport``. See that protocol for details of the methods.

    Args:
        credentials: prove this process's identity. With a token, the transport only listens on and
            connects to loopback addresses.
        request_handlers_max: maximum number of connections, and thus of concurrent requests, on the
            control plane.
        bulk_handlers_max: the same limit for the bulk plane. Each connection can buffer a message
            of up to ``wire.MESSAGE_BYTES_MAX`` bytes, plus its reply.
        idle_connections_max: maximum number of idle connections in the pool.
        idle_s_max: idle timeout for pooled connections. It must be less than ``limits.idle_s_max``.
        limits: the server's timeouts and per-address limits. Defaults to ``ConnectionLimits.at``
            for the listening address.
        packing: whether to compress bulk frames between a client and another machine.
        dialer: opens the connections to peers, and is closed with the transport. Defaults to TCP.
    """

    def __init__(
        self,
        credentials: Credentials,
        *,
        request_handlers_max: int = 256,
        bulk_handlers_max: int = 64,
        idle_connections_max: int = 64,
        idle_s_max: float = 30.0,
        limits: ConnectionLimits | None = None,
        packing: bool = True,
        bulk_port: int = 0,
        dialer: Dialer | None = None,
    ) -> None:
        self._limits = limits
        self._bulk_port = bulk_port
        self._handlers_max = (request_handlers_max, bulk_handlers_max)
        self._credentials = credentials
        self._pool = ConnectionPool(credentials, idle_connections_max, idle_s_max, packing, dialer)
        self._lock = threading.Lock()
        self._address: Address | None = None
        self._daemons: list[NodeDaemon] = []
        # The sockets that were temporarily unbound, with the address that each must bind again.
        self._released: dict[socket.socket, Any] = {}
        self._loops: list[threading.Thread] = []
        self._connecting: dict[Address, threading.Thread] = {}
        self._closed = False
        self._process = os.getpid()

    def listen(self, address: Address) -> Address:
        """Bind the ports of both daemons. A host name is resolved to its first local address."""
        self._credentials.check_listening(address)
        host = _choose_bind_address(address)
        with self._lock:
            if self._address is not None or self._closed:
                raise ConfigError(f"this transport is closed or already listens at {self._address}")
            control = _bind_socket(host, address.port, address)
            try:
                bulk = _bind_socket(host, self._bulk_port, Address(host, self._bulk_port))
            except BaseException:
                control.close()
                raise
            self._address = Address(address.host, control.getsockname()[1])
            plane = BulkPlane(bulk.getsockname()[1], secrets.token_hex(16))
            name = f"map-reduce {self._address}"
            limits = self._limits or ConnectionLimits.at(address)
            for_control, for_bulk = (
                dataclasses.replace(limits, connections_max=count) for count in self._handlers_max
            )
            self._daemons = [
                NodeDaemon(
                    control,
                    for_control,
                    f"{name} control",
                    self._credentials,
                    plane=CONTROL,
                    welcome=str(plane),
                ),
                NodeDaemon(
                    bulk,
                    for_bulk,
                    f"{name} bulk",
                    self._credentials,
                    plane=plane.instance,
                    welcome=PROTOCOL,
                    compresses=self._pool.compresses,
                ),
            ]
            # On macOS, unbind the ports until serve(), so that connections are refused. Keep a port
            # that the OS chose: no peer knows it yet, and another program could take it.
            if IS_MACOS:
                ports = {control: address.port, bulk: self._bulk_port}
                self._released = {sock: _release_port(sock) for sock in ports if ports[sock]}
            return self._address

    def serve(self, handler: Handler, to_hold: ToHold | None = None) -> None:
        """Start the accept loops of both daemons.

        Raises:
            ConfigError: the transport is not listening, or is already serving.
        """
        with self._lock:
            if not self._daemons or self._loops or self._closed:
                raise ConfigError("call serve() once, after listen() and before close()")
            self._pool.long_lived_max = min(self._pool.long_lived_max, LONG_LIVED_CONNECTIONS_MAX)
            # The data that a node sends has already been compressed by workers and scripts.
            self._pool.compresses = False
            for daemon in self._daemons:
                sock = daemon.transportServer.sock
                _accept_connections(sock, self._released.get(sock), self._address)
                daemon.set_handler(handler, to_hold)
                name = f"{daemon.transportServer.name} loop"
                loop = threading.Thread(target=daemon.requestLoop, name=name, daemon=True)
                loop.start()
                self._loops.append(loop)

    def close(self) -> None:
        """Stop serving and close all connections. Log any threads that do not exit in time."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
        self._pool.close()
        # In a forked child, the daemons belong to the parent process.
        if self._process != os.getpid():
            return
        for thread in self._connecting.values():
            thread.join(CONNECT_AHEAD_S_MAX)
        for daemon in self._daemons:
            daemon.transportServer.shutdown()
        # There are no accept threads if serve() was never called.
        for daemon, loop in zip(self._daemons, self._loops, strict=False):
            loop.join(daemon.transportServer.limits.close_s_max)
            if loop.is_alive():
                log.error("%s: did not stop when the transport was closed", loop.name)
        for daemon in self._daemons:
            daemon.close()

    def connect_ahead(self, peers: Sequence[Address]) -> None:
        """Open connections to the first few peers in the background, before they are needed.

        Connecting takes six round trips. Each peer gets one bulk connection, and two control
        connections for two concurrent requests.
        """
        for peer in peers[:CONCURRENT_CALLS_MAX]:
            name = f"map-reduce connection to {peer}"
            thread = threading.Thread(target=self._connect, args=[peer], name=name, daemon=True)
            if try_start_thread(thread):
                self._connecting[peer] = thread

    def _connect(self, peer: Address) -> None:
        deadline = time.monotonic() + CONNECT_AHEAD_S_MAX
        calls: list[Callable[[], None]] = [
            lambda: self._exchange_bulk(peer, lambda opened: None, deadline, []),
            lambda: self._pool.release(self._open(peer, CONTROL, deadline)),
        ]
        try:
            map_concurrently(lambda call: call(), calls)
        except (OSError, MapReduceError) as error:
            # The first real request will run into the same error and report it.
            log.debug("%s cannot be connected to: %s", peer, error)

    def call(self, peer: Address, request: Request, timeout_s: float) -> Message:
        """Send the request and return the reply."""
        deadline = time.monotonic() + timeout_s
        data = wire.encode_request(request)
        hold_s = get_hold_s(request.body)
        reply = self._call(
            peer, request, timeout_s, deadline, lambda opened: opened.ask(data, deadline, hold_s)
        )
        try:
            return wire.decode_reply(reply)
        except ProtocolError as error:
            name = type(request.body).__name__
            raise ProtocolError(f"{peer}, asked for {name}: {error}") from error

    def call_series(
        self,
        peer: Address,
        requests: Sequence[Request],
        should_continue: Callable[[Message], bool],
        timeout_s: float,
    ) -> list[Message]:
        """Pipeline the requests over one connection, and return the replies."""
        return self._call(
            peer,
            requests[0],
            timeout_s,
            time.monotonic() + timeout_s,
            lambda opened: opened.request_series(requests, should_continue, timeout_s),
        )

    def _call(
        self,
        peer: Address,
        request: Request,
        timeout_s: float,
        deadline: float,
        exchange: Callable[[Connection], T],
    ) -> T:
        """Run ``exchange`` on a connection to the daemon that serves ``request``.

        Socket errors are converted to the library's exceptions.
        """
        name = type(request.body).__name__
        if self._closed:
            raise Unreachable(f"{peer}: this node's own transport is closed")
        if isinstance(self._credentials, Token) and not peer.is_loopback:
            raise Unreachable(
                f"{peer} was not called: without certificates, only nodes on this machine can be "
                "called; set MR_CERTS_FOLDER to the folder of your certificates"
            )
        ports = [peer.port]

        def describe(problem: str) -> str:
            if ports[-1] == peer.port:
                return f"{peer}: {problem}"
            return f"{peer}: bulk port {ports[-1]} (MR_BULK_PORT): {problem}"

        try:
            if isinstance(request.body, BULK):
                if peer in self._connecting:
                    self._connecting[peer].join(timeout_s / 2)
                return self._exchange_bulk(peer, exchange, deadline, ports)
            return self._exchange(peer, CONTROL, exchange, deadline)
        except TimeoutError as error:
            within = f"within {timeout_s:.2g} s"
            if get_hold_s(request.body):
                within = f"and no sign of life for {timeout_s + HOLD_HEARTBEAT_S:g} s"
            timed_out = Unreachable(describe(f"no reply to {name} {within} ({error})"))
            timed_out.connected = timed_out.is_overdue = not isinstance(error, NotConnected)
            raise timed_out from error
        except ConnectionRefusedError as error:
            raise NotListening(describe("no program listens there (connection refused)")) from error
        except ProtocolMismatch as error:
            mismatch = Unreachable(f"{peer}: {error}")
            mismatch.other_protocol = error.protocol
            raise mismatch from error
        except OSError as error:
            failure = Unreachable(describe(f"no reply to {name}: {error}"))
            failure.connected = isinstance(error, ConnectionLost)
            raise failure from error
        except ProtocolError as error:
            raise ProtocolError(describe(f"the reply to {name} is invalid: {error}")) from error

    def post(self, peer: Address, request: Request, timeout_s: float) -> PyroPostedRequest | None:
        """Send a request on a pooled connection without waiting. Return None if it was not sent."""
        data = wire.encode_request(request)
        if self._closed or len(data) > POSTED_BYTES_MAX:
            return None
        pooled = self._pool.take(peer)
        if pooled is None:
            return None
        posted = PyroPostedRequest(self._pool, pooled, peer, time.monotonic() + timeout_s)
        return posted if posted.send(data) else None

    def _exchange(
        self, address: Address, plane: str, exchange: Callable[[Connection], T], deadline: float
    ) -> T:
        """Run ``exchange`` on a pooled connection, or on a new one if that is missing or closed."""
        pooled = self._pool.take(address)
        if pooled is not None:
            try:
                return self._exchange_on_connection(pooled, exchange)
            except ConnectionLost as error:
                if error.midway or self._closed or time.monotonic() >= deadline:
                    raise
                self._pool.drop_idle(address)
        return self._exchange_on_connection(self._open(address, plane, deadline), exchange)

    def _exchange_on_connection(
        self, connection: Connection, exchange: Callable[[Connection], T]
    ) -> T:
        try:
            reply = exchange(connection)
        except BaseException:
            # The connection can contain an unread reply, even after a KeyboardInterrupt.
            self._pool.drop(connection)
            raise
        self._pool.release(connection)
        return reply

    def _exchange_bulk(
        self, peer: Address, exchange: Callable[[Connection], T], deadline: float, ports: list[int]
    ) -> T:
        """Run ``exchange`` with a peer's bulk daemon. Append each attempted port to ``ports``."""
        plane = self._pool.bulk_plane(peer)
        if plane is not None:
            ports.append(plane.port)
            try:
                return self._exchange(plane.at(peer), plane.instance, exchange, deadline)
            except (ConnectionRefusedError, HandshakeRejected, NotTrusted, ProtocolError) as error:
                log.debug("%s: its port for bulk data is no longer %d: %s", peer, plane.port, error)
            except TimeoutError:
                # The port may now belong to another process that never responds.
                self._pool.forget(peer)
                raise
        ports.append(peer.port)
        self._pool.release(self._open(peer, CONTROL, deadline))
        plane = self._pool.bulk_plane(peer)
        assert plane is not None
        ports.append(plane.port)
        return self._exchange(plane.at(peer), plane.instance, exchange, deadline)

    def _open(self, address: Address, plane: str, deadline: float) -> Connection:
        """Open a connection. For a control daemon, also cache the bulk port that it announces."""
        connection = self._pool.open(address, plane, deadline)
        if plane == CONTROL:
            try:
                self._pool.remember(address, BulkPlane.parse(connection.welcome))
            except ProtocolError:
                self._pool.drop(connection)
                raise
        return connection


def _choose_bind_address(address: Address) -> str:
    """Return the IP address to bind, preferring the first one that belongs to this machine.

    Raises ConfigError if the host name cannot be resolved.
    """
    try:
        addresses = Resolver().addresses(address.host, time.monotonic() + LOOKUP_S_MAX)
    except OSError as error:
        raise ConfigError(f"cannot listen on {address}: {error}") from error
    return next(filter(is_own_address, addresses), addresses[0])


def _bind_socket(host: str, port: int, requested: Address) -> socket.socket:
    """Return a bound socket, which refuses connections until ``_accept_connections`` is called.

    Nodes that start at the same time query each other to find a ring. If connections were queued
    until a node is ready to serve, all nodes would wait for each other.
    """
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        # Bind a free port before setting SO_REUSEADDR. With that option, two programs could be
        # assigned the same port.
        if port == 0:
            sock.bind((host, port))
        # SO_REUSEADDR lets a restarted node bind the same port again.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if port != 0:
            sock.bind((host, port))
    except OSError as error:
        sock.close()
        raise _make_listen_error(requested, error) from error
    return sock


def _release_port(sock: socket.socket) -> Any:
    """Unbind a socket, and return the address that it was bound to.

    If a socket is bound but not listening, macOS lets connections to it hang instead of refusing
    them.
    """
    address = sock.getsockname()
    with socket.socket(sock.family) as unbound:
        unbound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        unbound.settimeout(sock.gettimeout())
        os.dup2(unbound.fileno(), sock.fileno(), inheritable=False)
    return address


def _accept_connections(sock: socket.socket, released: Any, requested: Address | None) -> None:
    try:
        if released is not None:
            sock.bind(released)
        sock.listen(BACKLOG)
    except OSError as error:
        # Another program has taken the port in the meantime.
        raise _make_listen_error(requested, error) from error


def _make_listen_error(requested: Address | None, error: OSError) -> ConfigError:
    if error.errno == errno.EADDRINUSE:
        return PortTakenError(
            f"{requested} is in use by another program; stop it, or choose another port "
            "(port 0 takes a free one)"
        )
    return ConfigError(f"cannot listen on {requested}: {error.strerror}")
