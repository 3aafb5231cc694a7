"""Accept the connections of a node's Pyro4 daemon, within limits.

A daemon reads from each connection only the few requests that we allow.
``Pyro4.core.Daemon`` keeps the objects, decides which of their methods are exposed, and runs the
loop. Here it has a single method, which takes bytes and returns bytes. Two of the daemon's methods
read bytes from the network, and each lets a stranger choose the decoder. So ``_handshake`` and
``handleRequest`` are overridden in :class:`NodeDaemon`, and read only the frames that
``channel.py`` accepts. The ``Pyro.Daemon`` object, which lists all registered objects, is removed.

:class:`ConnectionServer` replaces Pyro4's ``socketserver``. When its pool is full, Pyro4's thread
server reads from new connections in its accept loop. So one silent connection stops it, and one
reset ends it. The rules here:

- The accept loop accepts, counts and starts a thread. It never reads, writes or waits for a
  connection, and survives all errors of ``accept`` or of starting a thread.
- A connection whose caller has left is closed without a thread or a greeting. After an overload the
  queue is full of these, and new callers would give up before their turn. A request is carried out
  even if its caller has left, because some callers do not wait for the reply.
- Each connection has its own thread, and an error in it affects only that connection.
- There are at most ``connections_max`` connections, ``connections_per_address_max`` from one
  address, and ``greetings_per_address_max`` from one address that have not identified themselves
  yet. At a limit, a new connection replaces the least important one (of the same address, if that
  is at its limit): first those that have not greeted, then those without a request, then those in
  the middle of sending one, then those that do not read their reply; among equals, the one that has
  been in its stage longest. So a client that fills the server with silent, slow or idle connections
  loses its own ones. A connection whose request is being handled is never replaced. If all are, the
  new connection is closed unread, and its caller gets no answer.
- A connection whose request is held is never replaced either, and does not count
  for the limits, so waiting clients do not block others. The node limits their number.
- A client whose connection was replaced sees it closed before any byte of a reply, and asks once
  more over a new one, which all our messages allow.
- Each stage has a time limit: to greet, to begin a request, to send it, to read the reply.

While a request is held (``scheduling/master/long_poll.py``), the thread of its connection waits for
news. Every ``SIGN_OF_LIFE_S``, it checks whether the caller is still there, and sends an empty PING
frame. So the caller notices a frozen or cut-off node long before the time is over. It notices a
killed node at once, because the system closes the node's sockets.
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
from map_reduce.dht.transport.wire import AwaitRequest, answer, request_hold
from map_reduce.errors import ProtocolError
from map_reduce.messages import HELD, Message, Request
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import GREETING_S_MAX, SIGN_OF_LIFE_S

log = logging.getLogger("map_reduce.transport")

ACCEPT_PAUSE_S = 0.05  # after a failed accept, for example without free file descriptors
WARN_INTERVAL_S = 10.0  # between two lines in the log about a full server
EVICTED_MAX = 64  # threads of cut connections that have not ended yet


@dataclass(frozen=True)
class ConnectionLimits:
    """Limits of time and number for the answering side of one daemon."""

    connections_max: int = 256
    connections_per_address_max: int = 256  # on loopback all peers have the same one
    greetings_per_address_max: int = 256
    greeting_s_max: float = GREETING_S_MAX
    idle_s_max: float = 60.0
    frame_s_max: float = 10.0
    connection_s_max: float = 3600.0  # then the client must open a new one
    close_s_max: float = 5.0

    @classmethod
    def at(cls, address: Address) -> ConnectionLimits:
        """The limits for a daemon at this address. Outside loopback, a client that opens too many
        connections has its own address, so a limit per address protects the others."""
        if address.is_loopback:
            return cls()
        return cls(connections_per_address_max=128, greetings_per_address_max=32)


class ConnectionStage(enum.IntEnum):
    """What a connection is doing. Lower stages are replaced first."""

    GREETING = 0
    IDLE = 1
    RECEIVING = 2
    SENDING = 3
    HANDLING = 4
    HELD = 5  # waiting for news


class ServedChannel(Channel):
    """A connection of the answering side, which knows its stage."""

    def __init__(self, sock: socket.socket, host: str) -> None:
        super().__init__(sock)
        self.host = host
        self.caller: Caller | None = None  # not known yet
        self.accepted_at = time.monotonic()
        self.news = threading.Event()  # wakes its thread while its request is held
        self.enter(ConnectionStage.GREETING)

    def cut(self) -> None:
        """Cut the connection, and wake its thread even if that waits for news."""
        super().cut()
        self.news.set()

    def enter(self, stage: ConnectionStage) -> None:
        """Note the stage and the time, for choosing a connection to replace."""
        self.stage_since = (stage, time.monotonic())

    def frame_begins(self) -> None:
        if self.stage_since[0] is ConnectionStage.IDLE:
            self.enter(ConnectionStage.RECEIVING)


def has_left(sock: socket.socket) -> bool:
    """Whether the other end has closed or reset the connection, even behind unread bytes."""
    poller = select.poll()
    poller.register(sock, getattr(select, "POLLRDHUP", select.POLLHUP))  # only Linux has the first
    return bool(poller.poll(0))


class ConnectionServer:
    """A transport server for ``Pyro4.core.Daemon``, which calls init, loop, shutdown, close."""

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
        listener.setblocking(False)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._wake_receiver, selectors.EVENT_READ)

    def init(self, daemon: Any, host: str, port: int, unixsocket: str | None = None) -> None:
        """Pyro4 calls this while it creates the daemon; the listener is already bound."""
        self._daemon = daemon
        host, port = self.sock.getsockname()[:2]
        self.locationStr = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    @property
    def sockets(self) -> list[socket.socket]:
        return [self.sock]

    def loop(self, loopCondition: object = None) -> None:
        """Accept until :meth:`shutdown`. Pyro4's own condition is ignored, because it uses a method
        that Python will remove."""
        self._selector.register(self.sock, selectors.EVENT_READ)  # on macOS, it was just replaced
        while not self._stopping.is_set():
            self._selector.select()
            if self._stopping.is_set():
                return
            try:
                self._accept()
            except Exception:  # no connection may end the loop
                log.exception("%s: a connection could not be accepted", self.name)
                self._stopping.wait(ACCEPT_PAUSE_S)

    def shutdown(self) -> None:
        """Stop accepting and cut every connection, without waiting."""
        with self._lock:
            if self._stopping.is_set():
                return
            self._stopping.set()
            for channel in self._served.values():
                channel.cut()
        self._wake_sender.send(b"!")

    def close(self) -> None:
        """Wait until every connection's thread has ended, and free the sockets.

        The caller must have seen :meth:`loop` return after :meth:`shutdown`.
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
            self.sock.shutdown(socket.SHUT_RDWR)  # frees the port even if a fork holds the socket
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
            return  # all callers have left
        except OSError as error:
            log.warning("%s: cannot accept a connection: %s", self.name, error)
            with self._lock:
                self._evict_one(None)
            self._stopping.wait(ACCEPT_PAUSE_S)
            return
        try:
            channel = ServedChannel(sock, peer[0])
        except OSError:
            sock.close()  # reset before its options could be set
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
        """Make room for a connection and start its thread; return whether that was possible."""
        with self._lock:
            if self._stopping.is_set() or len(self._evicted) >= EVICTED_MAX:
                return False
            others = [(other.host, other.stage_since[0]) for other in self._served.values()]
            hosts = [host for host, stage in others if stage is not ConnectionStage.HELD]
            if (
                hosts.count(channel.host) >= self.limits.connections_per_address_max
                or others.count((channel.host, ConnectionStage.GREETING))
                >= self.limits.greetings_per_address_max
            ):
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
        """Cut the least important connection, of one address or of all. Needs the lock."""
        candidates = [
            (channel.stage_since, thread)
            for thread, channel in self._served.items()
            if host in (None, channel.host) and channel.stage_since[0] < ConnectionStage.HANDLING
        ]
        if not candidates:
            return False
        _, victim = min(candidates, key=lambda candidate: candidate[0])
        self._served.pop(victim).cut()
        self._evicted.add(victim)
        return True

    def _serve(self, channel: ServedChannel) -> None:
        try:
            # On a busy machine, the caller can leave while this thread starts.
            if not has_left(channel.sock) and self._daemon._handshake(channel):
                while not self._stopping.is_set():
                    self._daemon.handleRequest(channel)
        except (TimeoutError, ConnectionError) as error:
            log.debug("%s: connection from %s ended: %s", self.name, channel.host, error)
        except ProtocolError as error:
            log.info("%s: connection from %s was closed: %s", self.name, channel.host, error)
        except Exception:  # an error may end its connection, never the server
            log.exception("%s: connection from %s was closed", self.name, channel.host)
        finally:
            with self._lock:  # so that no other thread cuts a socket that reuses this number
                channel.close()
                self._served.pop(threading.current_thread(), None)
                self._evicted.discard(threading.current_thread())


def get_hold_s(request: Message) -> float:
    """How long the answer can be held, according to the request."""
    return request.hold_s if isinstance(request, HELD) else 0.0


def await_news(channel: ServedChannel, sequence: int, hold: Hold, send_s_max: float) -> None:
    """Return when it is time to answer the request, and end the hold.

    Raises:
        ConnectionLost: the caller has gone or sent unexpected data, or this end closes.
        TimeoutError: the caller did not take a sign of life within ``send_s_max``.
    """
    until_s = time.monotonic() + hold.hold_s
    channel.enter(ConnectionStage.HELD)
    channel.news.clear()
    try:
        hold.wake_by(channel.news.set)
        while not channel.was_cut and (left_s := until_s - time.monotonic()) > 0:
            if channel.news.wait(min(left_s, SIGN_OF_LIFE_S)):
                break
            if not channel.is_quiet():
                raise ConnectionLost(
                    "the caller closed the connection, or sent data too early", midway=False
                )
            deadline = time.monotonic() + send_s_max
            channel.send(message.MSG_PING, sequence, b"", b"", deadline)
    finally:
        hold.end()
    if channel.was_cut:
        raise ConnectionLost("closed by this node", midway=False)
    channel.enter(ConnectionStage.HANDLING)


class Rpc:
    """The only object that a daemon exposes; it passes requests to the handler."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler

    def rpc(self, data: memoryview, caller: Caller, wait: AwaitRequest) -> bytes:
        """The encoded reply to an encoded request (``wire.py``). Raises the errors of ``wait``."""
        return answer(self._handler, data, caller, wait)


core.expose(Rpc)


class NodeDaemon(core.Daemon):  # type: ignore[misc]
    """A Pyro4 daemon that reads only our frames.

    ``plane`` is its name in greetings, ``welcome`` its answer to accepted callers. If it
    ``compresses``, it does so for clients on other machines.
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
        self.objectsById.clear()  # removes Pyro.Daemon

    @property
    def transportServer(self) -> ConnectionServer:
        return self._connections

    @transportServer.setter
    def transportServer(self, offered: object) -> None:
        """Do nothing: Pyro4 sets its own server at the start and None at the end; ours stays."""

    def answer_with(self, handler: Handler, to_hold: ToHold | None) -> None:
        """Expose the handler. ``register`` would also tell every serializer of this process, ours
        or not, to send such objects as proxies."""
        self._to_hold = to_hold
        self.objectsById[OBJECT_ID] = Rpc(handler)

    def _handshake(self, conn: ServedChannel, denied_reason: str | None = None) -> bool:
        """Exchange greetings, first of all; return whether the connection may stay."""
        deadline = time.monotonic() + self._limits.greeting_s_max
        try:
            conn.caller = authenticate_caller(conn, self._credentials, self._plane, deadline)
        except CallerRejected as error:
            log.info("%s: refused %s: %s", self._connections.name, conn.host, error)
            if not isinstance(error.__cause__, ssl.SSLError):  # then nothing more can be sent
                send_text(conn, message.MSG_CONNECTFAIL, error.hint, deadline)
            return False
        # Noted before the peer knows it, so that a welcomed peer counts as such.
        conn.enter(ConnectionStage.IDLE)
        send_text(conn, message.MSG_CONNECTOK, self._welcome, deadline)
        if self._plane != CONTROL:
            is_far = conn.caller.role is not Role.NODE and not Address(conn.host, 0).is_loopback
            conn.enable_compression(sends=self._compresses and is_far)
        return True

    def handleRequest(self, conn: ServedChannel) -> None:
        """Wait for one call, and answer it.

        Raises:
            TimeoutError, ConnectionError: the connection was idle or slow for too long, or ended.
            ProtocolError: the frame is no call of our protocol.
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
        assert conn.caller is not None  # set by the greeting
        reply = call(argument, conn.caller, partial(self._wait, conn, frame.sequence))
        conn.enter(ConnectionStage.SENDING)
        deadline = time.monotonic() + limits.frame_s_max
        conn.send(message.MSG_RESULT, frame.sequence, RESULT_HEAD, reply, deadline)
        conn.enter(ConnectionStage.IDLE)

    def _wait(self, conn: ServedChannel, sequence: int, request: Request) -> None:
        """Wait until the request should be answered. Raises as :meth:`handleRequest`."""
        hold = request_hold(self._to_hold, request)
        if hold is not None:
            await_news(conn, sequence, hold, self._limits.frame_s_max)
