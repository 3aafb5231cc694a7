"""Serves the connections of a node's Pyro4 daemon, with limits that protect it from overload.

A daemon accepts only the few kinds of frames that we allow. ``Pyro4.core.Daemon`` holds the
registered objects, decides which of their methods are exposed, and runs the loop. We expose a
single method, which takes and returns bytes. Two of the daemon's methods read from the network, and
both let an untrusted peer choose the deserializer. So :class:`NodeDaemon` overrides ``_handshake``
and ``handleRequest`` to read only the frames that ``channel.py`` accepts. It also removes the
``Pyro.Daemon`` object, which lists all registered objects.

:class:`ConnectionServer` replaces Pyro4's ``socketserver``. When its pool is full, Pyro4's threaded
server reads from new connections in the accept loop, so one silent connection blocks it and one
reset crashes it. Our server follows these rules:

- The accept loop only accepts a connection, counts it and starts a thread. It never reads from,
  writes to or waits for a connection, and it survives any error in ``accept`` or in starting a
  thread.
- If the caller has already disconnected, the connection is closed without a thread or a handshake.
  After an overload, the backlog is full of such connections, and new callers would time out behind
  them. A request that was received is executed even if its caller has disconnected, because some
  callers do not wait for the reply.
- Each connection has its own thread, and an error affects only that connection.
- There are at most ``connections_max`` connections in total, ``connections_per_address_max`` per
  address, and ``handshakes_per_address_max`` unauthenticated ones per address. At a limit, a new
  connection evicts the least important one (from the same address, if that address is at its
  limit). Connections in the handshake go first, then idle ones, then those that are sending a
  request, then those that are not reading their reply. Within a stage, the connection that entered
  it first is evicted. A client that floods the server with silent, slow or idle connections
  therefore loses its own connections. A connection whose request is being handled is never evicted.
  If none can be evicted, the new connection is closed unread, and its caller gets no reply.
- A connection with a pending long poll is never evicted either. It does not count towards the
  limits, so waiting clients do not block others. The node limits long polls separately.
- A client whose connection was evicted sees it close before any byte of a reply, and retries once
  on a new connection. This is safe because all our messages are idempotent.
- Each stage has a timeout: the handshake, waiting for a request, receiving it, and sending the
  reply.

During a long poll (``scheduling/master/long_poll.py``), the connection's thread waits for an
update. Every ``HOLD_HEARTBEAT_S``, it checks that the caller is still connected, and sends an empty
PING frame as a heartbeat. The caller thus detects a frozen or partitioned node long before the poll
expires. It detects a killed node immediately, because the OS closes the node's sockets.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import select
import selectors
import socket
import ssl
import threading
import time
from dataclasses import dataclass
from functools import partial
from typing import Any

from Pyro4 import core, message, util

from map_reduce.dht.transport import Handler, Hold, ToHold
from map_reduce.dht.transport.channel import Channel, ConnectionLost
from map_reduce.dht.transport.credentials import Credentials
from map_reduce.dht.transport.frame_body import OBJECT_ID, RESULT_HEAD, read_call
from map_reduce.dht.transport.handshake import (
    CONTROL,
    CallerRejected,
    authenticate_caller,
    send_text,
)
from map_reduce.dht.transport.roles import Caller, Role
from map_reduce.dht.transport.wire import AwaitRequest, answer, get_pending_long_poll
from map_reduce.errors import ProtocolError
from map_reduce.messages import HELD, Message, Request
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import HANDSHAKE_TIMEOUT_S, HOLD_HEARTBEAT_S

log = logging.getLogger(__name__)

# The pause after accept() fails, for example because there are no free file descriptors.
ACCEPT_PAUSE_S = 0.05
# Minimum interval between warnings that the server is full.
WARN_INTERVAL_S = 10.0
# Maximum number of evicted connections whose threads have not exited yet.
EVICTED_MAX = 64


@dataclass(frozen=True)
class ConnectionLimits:
    """The timeouts and connection limits of one daemon."""

    connections_max: int = 256
    # By default this equals the total limit, because all peers on loopback share one address.
    connections_per_address_max: int = 256
    handshakes_per_address_max: int = 256
    handshake_s_max: float = HANDSHAKE_TIMEOUT_S
    idle_s_max: float = 60.0
    frame_s_max: float = 10.0
    # Maximum age of a connection. After that, the client must reconnect.
    connection_s_max: float = 3600.0
    close_s_max: float = 5.0

    @classmethod
    def at(cls, address: Address) -> ConnectionLimits:
        """Return the default limits for a daemon that listens on this address.

        Except on loopback, a client that opens too many connections has its own IP address, so
        per-address limits protect the other clients.
        """
        if address.is_loopback:
            return cls()
        return cls(connections_per_address_max=128, handshakes_per_address_max=32)


class ConnectionStage(enum.IntEnum):
    """The state of a server connection. Connections in lower stages are evicted first."""

    GREETING = 0
    IDLE = 1
    RECEIVING = 2
    SENDING = 3
    HANDLING = 4
    # A long poll is waiting for an update.
    HELD = 5


class ServedChannel(Channel):
    """A server-side connection that tracks its current stage."""

    def __init__(self, sock: socket.socket, host: str) -> None:
        super().__init__(sock)
        self.host = host
        # The caller's identity is unknown until the handshake has completed.
        self.caller: Caller | None = None
        self.accepted_at = time.monotonic()
        # Wakes the connection's thread during a long poll.
        self.news = threading.Event()
        self.enter(ConnectionStage.GREETING)

    def abort(self) -> None:
        """Shut down the connection, and wake its thread if it is waiting in a long poll."""
        super().abort()
        self.news.set()

    def enter(self, stage: ConnectionStage) -> None:
        """Record the new stage and the current time, which determine the eviction order."""
        self.stage_since = (stage, time.monotonic())

    def on_frame_start(self) -> None:
        if self.stage_since[0] is ConnectionStage.IDLE:
            self.enter(ConnectionStage.RECEIVING)


def has_left(sock: socket.socket) -> bool:
    """Return whether the peer has closed or reset the connection, even if there is unread data."""
    poller = select.poll()
    # POLLRDHUP is only available on Linux.
    poller.register(sock, getattr(select, "POLLRDHUP", select.POLLHUP))
    return bool(poller.poll(0))


class ConnectionServer:
    """A transport server for ``Pyro4.core.Daemon``.

    The daemon calls ``init``, ``loop``, ``shutdown`` and ``close``.
    """

    def __init__(self, listener: socket.socket, limits: ConnectionLimits, name: str) -> None:
        self.sock = listener
        self.limits = limits
        self.name = name
        self.locationStr = ""
        self._daemon: Any = None
        self._lock = threading.Lock()
        self._served: dict[threading.Thread, ServedChannel] = {}
        self._evicted: set[threading.Thread] = set()
        self._stopping = threading.Event()
        self._refused = 0
        self._warned_at = -WARN_INTERVAL_S
        self._wake_receiver, self._wake_sender = socket.socketpair()
        listener.setblocking(False)  # noqa: FBT003
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._wake_receiver, selectors.EVENT_READ)

    def init(self, daemon: Any, host: str, port: int, unixsocket: str | None = None) -> None:
        """Attach the daemon, whose constructor calls this. The listener is already bound."""
        self._daemon = daemon
        host, port = self.sock.getsockname()[:2]
        self.locationStr = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    @property
    def sockets(self) -> list[socket.socket]:
        return [self.sock]

    def loop(self, loopCondition: object = None) -> None:
        """Accept connections until :meth:`shutdown` is called.

        Pyro4's ``loopCondition`` is ignored, because it calls a deprecated Python method.
        """
        # Register the listener only now, because on macOS it is replaced after the constructor.
        self._selector.register(self.sock, selectors.EVENT_READ)
        while not self._stopping.is_set():
            self._selector.select()
            if self._stopping.is_set():
                return
            try:
                self._accept()
            except Exception:
                # A single connection must never stop the accept loop.
                log.exception("%s: a connection could not be accepted", self.name)
                self._stopping.wait(ACCEPT_PAUSE_S)

    def shutdown(self) -> None:
        """Stop accepting and shut down all connections, without waiting for their threads."""
        with self._lock:
            if self._stopping.is_set():
                return
            self._stopping.set()
            for channel in self._served.values():
                channel.abort()
        self._wake_sender.send(b"!")

    def close(self) -> None:
        """Wait for all connection threads to exit, and close the sockets.

        Call this only after :meth:`shutdown`, once :meth:`loop` has returned.
        """
        self.shutdown()
        deadline = time.monotonic() + self.limits.close_s_max
        with self._lock:
            threads = [*self._served, *self._evicted]
        for thread in threads:
            if thread is not threading.current_thread():
                thread.join(max(0.0, deadline - time.monotonic()))
                if thread.is_alive():
                    log.error("%s: did not stop within %g s", thread.name, self.limits.close_s_max)
        self._selector.close()
        with contextlib.suppress(OSError):
            # A shutdown frees the port even if a forked child still holds the socket.
            self.sock.shutdown(socket.SHUT_RDWR)
        for sock in (self.sock, self._wake_receiver, self._wake_sender):
            sock.close()

    def _accept(self) -> None:
        try:
            sock, peer = self.sock.accept()
            while has_left(sock):
                sock.close()
                if self._stopping.is_set():
                    return
                sock, peer = self.sock.accept()
        except (BlockingIOError, ConnectionAbortedError, InterruptedError):
            # All pending callers have disconnected.
            return
        except OSError as error:
            log.warning("%s: cannot accept a connection: %s", self.name, error)
            with self._lock:
                self._evict_one(None)
            self._stopping.wait(ACCEPT_PAUSE_S)
            return
        try:
            channel = ServedChannel(sock, peer[0])
        except OSError:
            # The peer reset the connection before its socket options could be set.
            sock.close()
            return
        admitted = False
        try:
            admitted = self._admit(channel)
        finally:
            if not admitted:
                channel.close()
        if not admitted:
            self._refused += 1
            if time.monotonic() - self._warned_at > WARN_INTERVAL_S:
                self._warned_at = time.monotonic()
                log.warning(
                    "%s: too many connections; refused %d so far, the last from %s",
                    self.name,
                    self._refused,
                    peer[0],
                )

    def _admit(self, channel: ServedChannel) -> bool:
        """Start a connection's thread, evicting another if needed. Return False on failure."""
        with self._lock:
            if self._stopping.is_set() or len(self._evicted) >= EVICTED_MAX:
                return False
            others = [(other.host, other.stage_since[0]) for other in self._served.values()]
            hosts = [host for host, stage in others if stage is not ConnectionStage.HELD]
            is_address_at_limit = (
                hosts.count(channel.host) >= self.limits.connections_per_address_max
                or others.count((channel.host, ConnectionStage.GREETING))
                >= self.limits.handshakes_per_address_max
            )
            if is_address_at_limit:
                if not self._evict_one(channel.host):
                    return False
            elif len(hosts) >= self.limits.connections_max and not self._evict_one(None):
                return False
            name = f"{self.name} connection from {channel.host}"
            thread = threading.Thread(target=self._serve, args=(channel,), name=name, daemon=True)
            try:
                thread.start()
            except RuntimeError as error:
                log.warning("%s: cannot start a thread: %s", self.name, error)
                return False
            self._served[thread] = channel
            return True

    def _evict_one(self, host: str | None) -> bool:
        """Evict the least important connection from ``host``, or from any host if that is None.

        Returns whether a connection was evicted. The caller must hold the lock.
        """
        candidates = [
            (channel.stage_since, thread)
            for thread, channel in self._served.items()
            if host in (None, channel.host) and channel.stage_since[0] < ConnectionStage.HANDLING
        ]
        if not candidates:
            return False
        _, victim = min(candidates, key=lambda candidate: candidate[0])
        self._served.pop(victim).abort()
        self._evicted.add(victim)
        return True

    def _serve(self, channel: ServedChannel) -> None:
        try:
            # On a busy machine, the caller may have disconnected while this thread was starting.
            if not has_left(channel.sock) and self._daemon._handshake(channel):
                while not self._stopping.is_set():
                    self._daemon.handleRequest(channel)
        except (TimeoutError, ConnectionError) as error:
            log.debug("%s: connection from %s ended: %s", self.name, channel.host, error)
        except ProtocolError as error:
            log.info("%s: connection from %s was closed: %s", self.name, channel.host, error)
        except Exception:
            # An unexpected error must close only this connection, not the server.
            log.exception("%s: connection from %s was closed", self.name, channel.host)
        finally:
            # Hold the lock, so that no other thread shuts down a new socket that reuses this file
            # descriptor.
            with self._lock:
                channel.close()
                self._served.pop(threading.current_thread(), None)
                self._evicted.discard(threading.current_thread())


def get_hold_s(request: Message) -> float:
    """Return how long the server can delay its reply to a long poll, or 0 for other requests."""
    return request.hold_s if isinstance(request, HELD) else 0.0


def await_long_poll(channel: ServedChannel, sequence: int, hold: Hold, send_s_max: float) -> None:
    """Block until a long poll has an update or expires, sending heartbeats in the meantime.

    The hold is always ended before this function returns.

    Raises:
        ConnectionLost: the caller disconnected or sent unexpected data, or this node is closing.
        TimeoutError: a heartbeat could not be sent within ``send_s_max``.
    """
    until_s = time.monotonic() + hold.hold_s
    channel.enter(ConnectionStage.HELD)
    channel.news.clear()
    try:
        hold.set_waker(channel.news.set)
        while not channel.was_aborted and (left_s := until_s - time.monotonic()) > 0:
            if channel.news.wait(min(left_s, HOLD_HEARTBEAT_S)):
                break
            if not channel.is_quiet():
                raise ConnectionLost(
                    "the caller closed the connection, or sent data too early", midway=False
                )
            deadline = time.monotonic() + send_s_max
            channel.send(message.MSG_PING, sequence, b"", b"", deadline)
    finally:
        hold.end()
    if channel.was_aborted:
        raise ConnectionLost("closed by this node", midway=False)
    channel.enter(ConnectionStage.HANDLING)


class Rpc:
    """The only object that a daemon exposes. It passes requests to the node's handler."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler

    def rpc(self, data: memoryview, caller: Caller, wait: AwaitRequest) -> bytes:
        """Handle an encoded request and return the encoded reply. ``wait`` can raise."""
        return answer(self._handler, data, caller, wait)


core.expose(Rpc)


class NodeDaemon(core.Daemon):  # type: ignore[misc]
    """A Pyro4 daemon that accepts only this library's frames.

    Args:
        plane: the daemon's name in the handshake.
        welcome: the final handshake message, which authenticated callers receive.
        compresses: whether to compress replies to clients on other machines.
    """

    def __init__(
        self,
        listener: socket.socket,
        limits: ConnectionLimits,
        name: str,
        credentials: Credentials,
        *,
        plane: str,
        welcome: str,
        compresses: bool = False,
    ) -> None:
        self._connections = ConnectionServer(listener, limits, name)
        self._limits = limits
        self._credentials = credentials
        self._plane = plane
        self._welcome = welcome
        self._compresses = compresses
        self._to_hold: ToHold | None = None
        super().__init__(*listener.getsockname()[:2])
        # Remove the built-in Pyro.Daemon object, which would list all registered objects.
        self.objectsById.clear()

    @property
    def transportServer(self) -> ConnectionServer:
        return self._connections

    @transportServer.setter
    def transportServer(self, offered: object) -> None:
        """Ignore the assignment, so that the daemon keeps this library's server.

        Pyro4 assigns its own server at startup, and None when the daemon is closed.
        """

    def set_handler(self, handler: Handler, to_hold: ToHold | None) -> None:
        """Expose the handler to callers.

        This bypasses ``register``, which would also configure every serializer in this process to
        send such objects as proxies.
        """
        self._to_hold = to_hold
        self.objectsById[OBJECT_ID] = Rpc(handler)

    def _handshake(self, conn: ServedChannel, denied_reason: str | None = None) -> bool:
        """Authenticate a new connection, and return whether it was accepted."""
        deadline = time.monotonic() + self._limits.handshake_s_max
        try:
            conn.caller = authenticate_caller(conn, self._credentials, self._plane, deadline)
        except CallerRejected as error:
            log.info("%s: refused %s: %s", self._connections.name, conn.host, error)
            # Nothing more can be sent after a failed TLS handshake.
            if not isinstance(error.__cause__, ssl.SSLError):
                send_text(conn, message.MSG_CONNECTFAIL, error.hint, deadline)
            return False
        # Mark the connection as authenticated before sending the welcome message. Otherwise, it
        # could be evicted as unauthenticated after the peer has received the welcome.
        conn.enter(ConnectionStage.IDLE)
        send_text(conn, message.MSG_CONNECTOK, self._welcome, deadline)
        if self._plane != CONTROL:
            is_remote_client = (
                conn.caller.role is not Role.NODE and not Address(conn.host, 0).is_loopback
            )
            conn.enable_compression(sends=self._compresses and is_remote_client)
        return True

    def handleRequest(self, conn: ServedChannel) -> None:
        """Receive one call, execute it and send the reply.

        Raises:
            TimeoutError, ConnectionError: the connection was idle or slow for too long, or was
                closed.
            ProtocolError: the frame is not a valid call in our protocol.
        """
        limits = self._limits
        if time.monotonic() - conn.accepted_at > limits.connection_s_max:
            raise TimeoutError("the connection is too old and has to authenticate again")
        frame = conn.receive(
            (message.MSG_INVOKE,), time.monotonic() + limits.idle_s_max, limits.frame_s_max
        )
        conn.enter(ConnectionStage.HANDLING)
        object_id, method, argument = read_call(frame.body)
        exposed = self.objectsById.get(object_id)
        if exposed is None:
            raise ProtocolError(f"a call of {method!r} of an object {object_id!r}")
        try:
            call = util.getAttribute(exposed, method)
        except AttributeError as error:
            raise ProtocolError(f"a call of {method!r}: {error}") from error
        # The handshake has set the caller.
        assert conn.caller is not None
        reply = call(argument, conn.caller, partial(self._wait, conn, frame.sequence))
        conn.enter(ConnectionStage.SENDING)
        deadline = time.monotonic() + limits.frame_s_max
        conn.send(message.MSG_RESULT, frame.sequence, RESULT_HEAD, reply, deadline)
        conn.enter(ConnectionStage.IDLE)

    def _wait(self, conn: ServedChannel, sequence: int, request: Request) -> None:
        """Block while the request is a pending long poll. Raises the errors of
        ``await_long_poll``."""
        hold = get_pending_long_poll(self._to_hold, request)
        if hold is not None:
            await_long_poll(conn, sequence, hold, self._limits.frame_s_max)
