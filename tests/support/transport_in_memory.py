"""An in-process transport that gives the same guarantees as the real one, without sockets.

Each message is encoded and decoded as if it were sent. Two nodes therefore never share a mutable
object by accident, and an oversized or wrongly typed message fails here too.

A handler runs in a thread of the receiving transport, because a call must meet its deadline even if
the handler does not. Threads are started on demand, reused for later requests, and stopped on
close. While a request is held, the caller's thread waits.
"""

from __future__ import annotations

import threading
import time
from functools import partial

from map_reduce.dht.transport import Handler, ToHold, wire
from map_reduce.dht.transport.roles import Caller, Role
from map_reduce.dht.transport.threads import DaemonThreadPool
from map_reduce.dht.transport.wire import answer, get_pending_long_poll
from map_reduce.errors import ConfigError, NotListening, PortTakenError, Unreachable
from map_reduce.messages import Message, Request
from map_reduce.messages.identifiers import Address

THIS_PROCESS = Caller(Role.NODE, "in this process")
"""The caller identity for in-process requests."""

EMBEDDED = Address("embedded", 0)
"""A listening address that selects the next free port."""

HANDLERS_MAX = 64


class MemoryNetwork:
    """A registry of this process's listening transports, by address."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._listening: dict[Address, MemoryTransport] = {}
        self._last_port = 0

    def bind(self, address: Address, transport: MemoryTransport) -> Address:
        """Register a transport, and return its address. Port 0 selects a free port.

        Raises:
            PortTakenError: the address is in use.
        """
        with self._changed:
            if address.port == 0:
                self._last_port += 1
                while Address(address.host, self._last_port) in self._listening:
                    self._last_port += 1
                address = Address(address.host, self._last_port)
            elif address in self._listening:
                raise PortTakenError(f"{address} is in use by another node of this process")
            self._listening[address] = transport
            return address

    def release(self, address: Address) -> None:
        """Remove a transport."""
        with self._changed:
            self._listening.pop(address, None)

    def changed(self) -> None:
        """Wake the threads blocked in :meth:`find` after a transport starts serving or closes."""
        with self._changed:
            self._changed.notify_all()

    def find(self, peer: Address, deadline: float, asker: MemoryTransport) -> MemoryTransport:
        """Return the transport at ``peer``, waiting until it serves requests.

        Raises:
            Unreachable: nothing listens there, the deadline expires, or the caller is closed.
        """
        with self._changed:
            while True:
                if asker.closed:
                    raise Unreachable(f"{peer}: this node's own transport is closed")
                transport = self._listening.get(peer)
                if transport is None:
                    raise NotListening(f"{peer}: no node of this process listens there")
                if transport.answers:
                    return transport
                if not self._changed.wait(max(0.0, deadline - time.monotonic())):
                    raise Unreachable(
                        f"{peer}: no reply in time; it listens, but does not answer requests yet"
                    )


class _Exchange:
    """An in-flight request and its reply."""

    def __init__(self, request: bytes) -> None:
        self.request = request
        self.reply: bytes | None = None
        self.ended = threading.Event()


class MemoryTransport:
    """An implementation of ``Transport`` over a :class:`MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork) -> None:
        self._network = network
        self._address: Address | None = None
        self._handler: Handler | None = None
        self._to_hold: ToHold | None = None
        self._lock = threading.Lock()
        self.closed = False
        self._threads = DaemonThreadPool("map-reduce-handler", threads_max=HANDLERS_MAX)
        self._open: set[_Exchange] = set()  # incoming requests
        self._asked: set[_Exchange] = set()  # outgoing requests

    @property
    def answers(self) -> bool:
        """Whether :meth:`serve` was called and :meth:`close` was not."""
        return self._handler is not None and not self.closed

    def listen(self, address: Address) -> Address:
        """Bind to ``address``. Any host name works, such as the one in :data:`EMBEDDED`."""
        if self._address is not None or self.closed:
            raise ConfigError(f"this transport is closed or already listens at {self._address}")
        self._address = self._network.bind(address, self)
        return self._address

    def serve(self, handler: Handler, to_hold: ToHold | None = None) -> None:
        """Start handling requests.

        Raises:
            ConfigError: :meth:`listen` has not been called.
        """
        if self._address is None:
            raise ConfigError("serve() before listen(): there is no address to answer at")
        self._to_hold = to_hold
        self._handler = handler
        self._network.changed()

    def call(self, peer: Address, request: Request, timeout_s: float) -> Message:
        """Send a request, and wait for the reply."""
        deadline = time.monotonic() + timeout_s
        exchange = _Exchange(wire.encode_request(request))
        answering = self._network.find(peer, deadline, self)
        with self._lock:
            self._asked.add(exchange)
            if self.closed:
                exchange.ended.set()
        try:
            deadline += answering.await_long_poll(request, exchange)
            if not self.closed:
                answering.take(exchange)
                exchange.ended.wait(max(0.0, deadline - time.monotonic()))
        finally:
            with self._lock:
                self._asked.discard(exchange)
            answering.leave(exchange)
        if exchange.reply is not None:
            return wire.decode_reply(exchange.reply)
        if self.closed:
            raise Unreachable(f"{peer}: this node's own transport was closed")
        if answering.closed:
            raise Unreachable(f"{peer}: the node was closed during the request")
        silence = Unreachable(
            f"{peer}: no reply to {type(request.body).__name__} within {timeout_s:g} s; the node "
            "may still carry out the request"
        )
        silence.connected = True
        raise silence

    def call_series(
        self, peer: Address, requests, should_continue, timeout_s: float
    ) -> list[Message]:
        """Send requests in order, until ``should_continue`` returns False for a reply."""
        replies = []
        for request in requests:
            replies.append(self.call(peer, request, timeout_s))
            if not should_continue(replies[-1]):
                break
        return replies

    def post(self, peer: Address, request: Request, timeout_s: float) -> None:
        """Do nothing. Posting needs an open connection, and this transport has none."""

    def await_long_poll(self, request: Request, exchange: _Exchange) -> float:
        """Block until a long poll completes or either transport closes. Return the seconds waited.

        Called by the requesting transport.
        """
        hold = get_pending_long_poll(self._to_hold, request)
        if hold is None:
            return 0.0
        start_s = time.monotonic()
        with self._lock:
            self._open.add(exchange)
            if self.closed:
                exchange.ended.set()
        try:
            hold.set_waker(exchange.ended.set)
            exchange.ended.wait(hold.hold_s)
        finally:
            hold.end()
        # Reset the event for the actual request. If a transport was closed, it reports that itself.
        exchange.ended.clear()
        return time.monotonic() - start_s

    def take(self, exchange: _Exchange) -> None:
        """Dispatch a request to a handler thread. Called by the requesting transport.

        Raises:
            Unreachable: this transport is closed.
        """
        with self._lock:
            if self.closed:
                raise Unreachable(f"{self._address}: the node was closed")
            self._open.add(exchange)
        self._threads.run(partial(self._answer, exchange))

    def leave(self, exchange: _Exchange) -> None:
        """Stop tracking an exchange whose caller is no longer waiting."""
        with self._lock:
            self._open.discard(exchange)

    def close(self) -> None:
        """Abort all in-flight requests, release the address, and stop the handler threads."""
        with self._lock:
            if self.closed:
                return
            self.closed = True
            for exchange in (*self._open, *self._asked):
                exchange.ended.set()
        if self._address is not None:
            self._network.release(self._address)
        self._network.changed()
        self._threads.close()

    def _answer(self, exchange: _Exchange) -> None:
        assert self._handler is not None
        reply = answer(self._handler, exchange.request, THIS_PROCESS)
        with self._lock:
            # If the transport was closed, the caller has already been notified.
            if not self.closed:
                exchange.reply = reply
        exchange.ended.set()
