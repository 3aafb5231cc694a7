"""Connect processes over Pyro4: the answering side, and the calling side.

    calling side                                        answering side
    PyroTransport.call                                  two NodeDaemons, each with a loop thread
      ConnectionPool ── greeting, frames ──▶ control      ConnectionServer: a thread a connection
                     ── greeting, frames ──▶ bulk           answer(handler, request)

**The answering side** accepts connections, and reads from each only the few requests that we allow.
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
- Each connection has its own thread, and an error in it affects only that connection.
- There are at most ``connections_max`` connections, ``connections_per_address_max`` from one
  address, and ``greetings_per_address_max`` from one address that have not identified themselves
  yet. At a limit, a new connection replaces the least important one (of the same address, if that
  is at its limit): first those that have not greeted, then those without a request, then those in
  the middle of sending one, then those that do not read their reply; among equals, the one that has
  been in its stage longest. So a client that fills the server with silent, slow or idle connections
  loses its own ones. A connection whose request is being handled is never replaced. If all are, the
  new connection is closed unread, and its caller gets no answer.
- A connection whose request is held (see below) is never replaced either, and does not count
  for the limits, so waiting clients do not block others. The node limits their number.
- A client whose connection was replaced sees it closed before any byte of a reply, and asks once
  more over a new one, which all our messages allow.
- Each stage has a time limit: to greet, to begin a request, to send it, to read the reply.

**The calling side:**

- A call has one deadline for all its steps: connect, greet, find the bulk daemon, send, receive,
  and a second try.
- A call is tried again if a kept connection turns out to have ended before any byte of the reply
  came. Then the peer has restarted, or has dropped the connection as idle or for another one. The
  second try uses a new connection and is the last. The first request may have been carried out; all
  messages can be repeated without harm.
- A held reply can be later than the deadline, as long as the peer shows signs of life. If such a
  connection ends after the deadline, there is no second try.
- Requests of ``messages.BULK`` go to the peer's bulk daemon. The control daemon's greeting names
  its port, which is remembered until it refuses a connection or does not know the token.
- Before any request, both ends of a connection prove that they belong to the cluster
  (credentials.py): by certificates, or on loopback by a token. So an address from a peer is never
  trusted: the process there must prove that it is a node, and with certificates, that it may use
  that address.

One caller uses a connection at a time, and then it is kept for the next one. At most
``idle_connections_max`` are kept, the most recently used ones, and none longer than ``idle_s_max``,
which is shorter than the answering side waits. A kept connection is checked before it is used
again: one system call shows whether the peer has ended it.

A connection belongs to the process that made it. After a fork, the child closes its copies without
ending the connections, because the parent still uses them.
"""

from __future__ import annotations

import dataclasses
import errno
import itertools
import logging
import os
import secrets
import socket
import threading
import time
from collections import OrderedDict

from Pyro4 import message

from map_reduce.errors import (
    ConfigError,
    NotListening,
    NotTrusted,
    PortTakenError,
    ProtocolError,
    Unreachable,
)
from map_reduce.messages import BULK, Message, Request
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import SIGN_OF_LIFE_S
from map_reduce.transport import Handler, ToHold, wire
from map_reduce.transport.channel import (
    METHOD,
    OBJECT_ID,
    Channel,
    ConnectionLost,
    Frame,
    Paces,
    call_head,
    read_result,
)
from map_reduce.transport.credentials import (
    CONTROL,
    PROTOCOL,
    BulkPlane,
    Credentials,
    GreetingRefused,
    Token,
    introduce,
)
from map_reduce.transport.pyro_server import ConnectionLimits, NodeDaemon, hold_s_of
from map_reduce.transport.threads import Resolver, is_own_address

log = logging.getLogger("map_reduce.transport")

# ------------------------------------------------------------------ connections


_REPLY_OR_SIGN = (message.MSG_RESULT, message.MSG_PING)
_CALL_HEAD = call_head(OBJECT_ID, METHOD)
PEERS_REMEMBERED_MAX = 4096
CONNECTION_S_MAX = 3600.0  # then it is replaced, so that current certificates are used


class Connection(Channel):
    """A connection to a daemon. ``welcome`` is the daemon's answer to the greeting."""

    def __init__(self, address: Address, sock: socket.socket) -> None:
        super().__init__(sock)
        self.address = address
        self.opened_at = self.used_at = time.monotonic()
        self._sequence = 0
        self.welcome = ""

    def ask(self, data: bytes, deadline: float, hold_s: float = 0.0) -> memoryview:
        """Send an encoded request and return the encoded reply.

        Args:
            hold_s: how much longer the peer may hold the answer, while it sends signs of life.

        Raises:
            TimeoutError, ConnectionLost: as the channel does. The connection cannot be used again.
            ProtocolError: the answer is no reply.
        """
        silence_s_max = deadline - time.monotonic() + SIGN_OF_LIFE_S
        self.post(data, deadline)
        return self.read_reply(deadline, hold_s, silence_s_max)

    def post(self, data: bytes, deadline: float) -> None:
        """Send an encoded request; :meth:`read_reply` must follow. Raises as :meth:`ask`."""
        self._sequence = (self._sequence + 1) & 0xFFFF
        self.send(message.MSG_INVOKE, self._sequence, _CALL_HEAD, data, deadline)

    def read_reply(
        self, deadline: float, hold_s: float = 0.0, silence_s_max: float = 0.0
    ) -> memoryview:
        """Return the encoded reply to the posted request. Raises as :meth:`ask`."""
        if hold_s:
            frame = self._receive_held(deadline + hold_s, silence_s_max)
        else:
            frame = self.receive((message.MSG_RESULT,), deadline)
        if frame.sequence != self._sequence:
            raise ProtocolError(f"reply {frame.sequence} to request {self._sequence}")
        reply = read_result(frame.body)
        self.used_at = time.monotonic()
        return reply

    def _receive_held(self, deadline: float, silence_s_max: float) -> Frame:
        while True:
            heard_by = time.monotonic() + silence_s_max
            frame = self.receive(_REPLY_OR_SIGN, min(deadline, heard_by))
            if frame.kind != message.MSG_PING:
                return frame


class ConnectionPool:
    """Connections by peer address. Safe to use from many threads."""

    def __init__(
        self,
        credentials: Credentials,
        idle_connections_max: int,
        idle_s_max: float,
        paces: Paces,
    ) -> None:
        self._paces = paces
        self._credentials = credentials
        self._resolver = Resolver()
        self._idle_max = idle_connections_max
        self._idle_s_max = idle_s_max
        self._start_empty()

    def _start_empty(self) -> None:
        self._process = os.getpid()
        self._lock = threading.Lock()
        self._serial = itertools.count()
        self._idle: OrderedDict[int, Connection] = OrderedDict()  # least recently used first
        self._busy: set[Connection] = set()
        self._planes: dict[Address, BulkPlane] = {}
        self._closed = False

    def take(self, address: Address) -> Connection | None:
        """An open idle connection to the address, or None. Return it by ``give`` or ``drop``."""
        self._check_process()
        while True:
            with self._lock:
                self._forget_the_old()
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
        """A new connection to the daemon called ``plane``. Return it by ``give`` or ``drop``.

        Raises:
            TimeoutError: not connected and greeted before the deadline.
            OSError: no process listens there, or the connection ended.
            NotTrusted, GreetingRefused: see there.
            ProtocolError: the process that listens there does not use our protocol.
        """
        self._check_process()
        connection = Connection(address, _connect(address, self._resolver, deadline))
        try:
            with self._lock:
                self._busy.add(connection)
                if self._closed:
                    raise ConnectionLost("this node's own transport was closed", midway=False)
            connection.welcome = introduce(connection, self._credentials, address, plane, deadline)
            if plane != CONTROL:
                connection.pack_by(self._paces.packer(address.host))
        except BaseException:  # this is the only place that can free the socket
            self.drop(connection)
            raise
        return connection

    def give(self, connection: Connection) -> None:
        """Keep a connection that can be used again."""
        with self._lock:
            self._busy.discard(connection)
            if not self._closed:
                self._idle[next(self._serial)] = connection
                self._forget_the_old()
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
        """Note the place of a peer's bulk daemon; only the latest notes are kept."""
        with self._lock:
            self._planes.pop(peer, None)
            self._planes[peer] = plane
            if len(self._planes) > PEERS_REMEMBERED_MAX:
                del self._planes[next(iter(self._planes))]

    def forget(self, peer: Address) -> None:
        """Undo :meth:`remember`."""
        with self._lock:
            self._planes.pop(peer, None)

    def bulk_plane(self, peer: Address) -> BulkPlane | None:
        """The place of a peer's bulk daemon, as its control daemon last reported it."""
        self._check_process()
        with self._lock:
            return self._planes.get(peer)

    def close(self) -> None:
        """Close idle connections, cut those in use, and open no new ones."""
        self._check_process()
        with self._lock:
            self._closed = True
            while self._idle:
                self._idle.popitem()[1].close()
            for connection in self._busy:
                connection.cut()

    def _forget_the_old(self) -> None:
        expired_before = time.monotonic() - self._idle_s_max
        while self._idle:
            oldest = next(iter(self._idle))
            if len(self._idle) <= self._idle_max and self._idle[oldest].used_at > expired_before:
                return
            self._idle.pop(oldest).close()

    def _check_process(self) -> None:
        if self._process == os.getpid():
            return
        inherited = [*self._idle.values(), *self._busy]
        self._paces = Paces(packing=self._paces.packing)  # its lock may be held for ever
        self._start_empty()
        for connection in inherited:
            connection.sock.close()  # not cut: the parent uses it


class NotConnected(TimeoutError):
    """No process accepted the connection before the deadline."""


def _connect(address: Address, resolver: Resolver, deadline: float) -> socket.socket:
    """A connected socket. Raises OSError, and NotConnected if the time is up."""
    failed: OSError | None = None
    for host in resolver.addresses(address.host, deadline):
        sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        try:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                raise TimeoutError("time limit reached")
            sock.settimeout(left_s)
            sock.connect((host, address.port))
            if sock.getsockname() == sock.getpeername():
                raise ConnectionRefusedError("no program listens there")  # it connected to itself
        except OSError as error:
            sock.close()
            if isinstance(error, TimeoutError):
                raise NotConnected(f"connecting: {error}") from error
            failed = error
        else:
            return sock
    raise failed or ConnectionRefusedError(f"the name {address.host} has no address")


class Letter:
    """The ``Posted`` port: a request on a kept connection."""

    def __init__(
        self, pool: ConnectionPool, connection: Connection, peer: Address, deadline: float
    ) -> None:
        self.peer = peer
        self.deadline = deadline
        self._pool = pool
        self._connection = connection

    def send(self, data: bytes) -> bool:
        """Send the encoded request. False if the connection has ended."""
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
        """See the port."""
        try:
            reply = wire.decode_reply(self._connection.read_reply(self.deadline))
        except OSError as error:
            self.drop()
            raise Unreachable(f"{self.peer}: no reply: {error}") from error
        except BaseException:
            self.drop()
            raise
        self._pool.give(self._connection)
        return reply

    def drop(self) -> None:
        """See the port."""
        self._pool.drop(self._connection)


# ------------------------------------------------------------------ the transport


BACKLOG = 1024

POSTED_BYTES_MAX = 32 << 10
"""Requests up to this length fit into the buffers of a quiet connection, so sending never waits."""

LOOKUP_S_MAX = 5.0  # for the own host's name


class PyroTransport:
    """The ``Transport`` port over Pyro4.

    Args:
        credentials: prove this process's identity. With a token, it listens on and calls loopback
            only.
        request_handlers_max: connections, and so simultaneous requests, on the control plane.
        bulk_handlers_max: the same on the bulk plane. Each can hold a message of up to
            ``wire.MESSAGE_BYTES_MAX`` bytes, and its reply.
        idle_connections_max: connections to peers that are kept for later calls.
        idle_s_max: seconds for which they are kept; less than ``limits.idle_s_max``.
        limits: times, and limits per address, of the answering side; by default those of
            ``ConnectionLimits.at`` the address that is listened on.
        packing: whether bulk data is compressed if that saves time (channel.py).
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
    ) -> None:
        self._limits = limits
        self._handlers_max = (request_handlers_max, bulk_handlers_max)
        self._credentials = credentials
        self._paces = Paces(packing=packing)
        self._pool = ConnectionPool(credentials, idle_connections_max, idle_s_max, self._paces)
        self._lock = threading.Lock()
        self._address: Address | None = None
        self._daemons: list[NodeDaemon] = []
        self._loops: list[threading.Thread] = []
        self._closed = False
        self._process = os.getpid()

    # ---- the answering side

    def listen(self, address: Address) -> Address:
        """See the port. If the host is a name, listen on the first of its addresses."""
        self._credentials.check_listening(address)
        host = _own_address(address)
        with self._lock:
            if self._address is not None or self._closed:
                raise ConfigError(f"this transport is closed or already listens at {self._address}")
            control = _bound_socket(host, address.port, address)
            try:
                bulk = _bound_socket(host, 0, Address(host, 0))
            except BaseException:
                control.close()
                raise
            self._address = Address(address.host, control.getsockname()[1])
            plane = BulkPlane(bulk.getsockname()[1], secrets.token_hex(16))
            name = f"map-reduce {self._address}"
            limits = self._limits or ConnectionLimits.at(address)
            for_control, for_bulk = (
                dataclasses.replace(limits, connections_max=most) for most in self._handlers_max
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
                    paces=self._paces,
                ),
            ]
            return self._address

    def serve(self, handler: Handler, to_hold: ToHold | None = None) -> None:
        """See the port.

        Raises:
            ConfigError: nothing listens, or it serves already.
        """
        with self._lock:
            if not self._daemons or self._loops or self._closed:
                raise ConfigError("call serve() once, after listen() and before close()")
            for daemon in self._daemons:
                _accept_connections(daemon.transportServer.sock, self._address)
                daemon.answer_with(handler, to_hold)
                name = f"{daemon.transportServer.name} loop"
                loop = threading.Thread(target=daemon.requestLoop, name=name, daemon=True)
                loop.start()
                self._loops.append(loop)

    def close(self) -> None:
        """See the port. A thread that does not end in time is logged."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
        self._pool.close()
        if self._process != os.getpid():
            return  # in a fork, the answering side is the parent's
        for daemon in self._daemons:
            daemon.transportServer.shutdown()
        for daemon, loop in zip(self._daemons, self._loops, strict=False):  # empty without serve()
            loop.join(daemon.transportServer.limits.close_s_max)
            if loop.is_alive():
                log.error("%s: did not end when the transport was closed", loop.name)
        for daemon in self._daemons:
            daemon.close()

    # ---- the calling side

    def call(self, peer: Address, request: Request, timeout_s: float) -> Message:
        """See the port."""
        deadline = time.monotonic() + timeout_s
        data = wire.encode_request(request)
        name = type(request.body).__name__
        hold_s = hold_s_of(request.body)
        if self._closed:
            raise Unreachable(f"{peer}: this node's own transport is closed")
        if isinstance(self._credentials, Token) and not peer.is_loopback:
            raise Unreachable(
                f"{peer} was not called: without certificates, only nodes on this machine can be "
                "called; set MR_CERTS_FOLDER to the folder of your certificates"
            )
        try:
            if isinstance(request.body, BULK):
                reply = self._ask_bulk(peer, data, deadline)
            else:
                reply = self._ask(peer, CONTROL, data, deadline, hold_s)
        except TimeoutError as error:
            within = f"within {timeout_s:.2g} s"
            if hold_s:
                within = f"and no sign of life for {timeout_s + SIGN_OF_LIFE_S:g} s"
            silence = Unreachable(f"{peer}: no reply to {name} {within} ({error})")
            silence.connected = not isinstance(error, NotConnected)
            raise silence from error
        except ConnectionRefusedError as error:
            raise NotListening(f"{peer}: no program listens there (connection refused)") from error
        except OSError as error:
            ended = Unreachable(f"{peer}: no reply to {name}: {error}")
            ended.connected = isinstance(error, ConnectionLost)
            raise ended from error
        except ProtocolError as error:
            raise ProtocolError(f"{peer}: the reply to {name} is invalid: {error}") from error
        try:
            return wire.decode_reply(reply)
        except ProtocolError as error:
            raise ProtocolError(f"{peer}, asked for {name}: {error}") from error

    def post(self, peer: Address, request: Request, timeout_s: float) -> Letter | None:
        """See the port."""
        data = wire.encode_request(request)
        if self._closed or len(data) > POSTED_BYTES_MAX:
            return None
        kept = self._pool.take(peer)
        if kept is None:
            return None
        letter = Letter(self._pool, kept, peer, time.monotonic() + timeout_s)
        return letter if letter.send(data) else None

    def _ask(
        self, address: Address, plane: str, data: bytes, deadline: float, hold_s: float = 0.0
    ) -> memoryview:
        """Ask over a kept connection; if there is none or it has ended, over a new one."""
        kept = self._pool.take(address)
        if kept is not None:
            try:
                return self._ask_over(kept, data, deadline, hold_s)
            except ConnectionLost as error:
                if error.midway or self._closed or time.monotonic() >= deadline:
                    raise
                self._pool.drop_idle(address)
        return self._ask_over(self._open(address, plane, deadline), data, deadline, hold_s)

    def _ask_over(
        self, connection: Connection, data: bytes, deadline: float, hold_s: float
    ) -> memoryview:
        try:
            reply = connection.ask(data, deadline, hold_s)
        except BaseException:  # even after KeyboardInterrupt, an unread reply is left in it
            self._pool.drop(connection)
            raise
        self._pool.give(connection)
        return reply

    def _ask_bulk(self, peer: Address, data: bytes, deadline: float) -> memoryview:
        plane = self._pool.bulk_plane(peer)
        if plane is not None:
            try:
                return self._ask(plane.at(peer), plane.instance, data, deadline)
            except (ConnectionRefusedError, GreetingRefused, NotTrusted, ProtocolError) as error:
                log.debug("%s: its port for bulk data is no longer %d: %s", peer, plane.port, error)
            except TimeoutError:
                self._pool.forget(peer)  # another process may have the port and not answer
                raise
        self._pool.give(self._open(peer, CONTROL, deadline))
        plane = self._pool.bulk_plane(peer)
        assert plane is not None
        return self._ask(plane.at(peer), plane.instance, data, deadline)

    def _open(self, address: Address, plane: str, deadline: float) -> Connection:
        """Open a connection; a control daemon also says where its bulk daemon is."""
        connection = self._pool.open(address, plane, deadline)
        if plane == CONTROL:
            try:
                self._pool.remember(address, BulkPlane.parse(connection.welcome))
            except ProtocolError:
                self._pool.drop(connection)
                raise
        return connection


def _own_address(address: Address) -> str:
    """The address to bind: of a name, the first that this machine has. Raises ConfigError if it has
    none."""
    try:
        found = Resolver().addresses(address.host, time.monotonic() + LOOKUP_S_MAX)
    except OSError as error:
        raise ConfigError(f"cannot listen on {address}: {error}") from error
    return next(filter(is_own_address, found), found[0])


def _bound_socket(host: str, port: int, asked: Address) -> socket.socket:
    """A socket that has its port, but refuses connections until `_accept_connections`.

    Nodes that start together ask each other for a ring. If connections waited until a node can
    answer, all would wait for one another.
    """
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        if port == 0:  # with the option, two programs could get the same free port
            sock.bind((host, port))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # for a restart at this port
        if port != 0:
            sock.bind((host, port))
    except OSError as error:
        sock.close()
        raise _cannot_listen(asked, error) from error
    return sock


def _accept_connections(sock: socket.socket, asked: Address | None) -> None:
    try:
        sock.listen(BACKLOG)
    except OSError as error:  # another program was faster
        raise _cannot_listen(asked, error) from error


def _cannot_listen(asked: Address | None, error: OSError) -> ConfigError:
    if error.errno == errno.EADDRINUSE:
        return PortTakenError(
            f"{asked} is in use by another program; stop it, or choose another port "
            "(port 0 takes a free one)"
        )
    return ConfigError(f"cannot listen on {asked}: {error.strerror}")
