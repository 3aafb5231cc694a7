"""Sends requests to nodes, and defines the interfaces of a transport, a clock and procedures.

Nodes and clients both run this package. Start with the interfaces in this file.

Nodes and clients communicate over Pyro4. An embedded node needs no network (``standalone.py``)::

    effects.py           the effects that procedures yield to query nodes or to wait
    peers.py             sends requests, and converts rejections into exceptions
      deadlines.py         extends timeouts under load
      batching.py          sends small requests in batches
    pyro.py              the transport between processes
      connection_pool.py   the client side's connections; ``resolver.py`` resolves host names
      pyro_server.py       the server side, with its connection limits
      handshake.py         authenticates both ends of a new connection
      protocol_version.py  the protocol version, and the detection of mismatches
      channel.py           sends frames over one socket; ``frame_body.py`` encodes their bodies
    wire.py              encodes and decodes messages; ``roles.py`` authorizes requests
    credentials.py       loads credentials; ``authority.py`` and ``certificates.py`` issue them
    threads.py           background threads; ``peer_queues.py`` limits their use per peer

Only this package imports Pyro4, and ``import map_reduce`` does not load it.
``docs/decisions/0003-pyro4-transport.md`` explains how Pyro4 is used.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from map_reduce.dht.transport.effects import (
    NOT_SHARED,
    Ask,
    Procedure,
    T,
    refusal,
    translate_effects,
)
from map_reduce.messages import Message, Request
from map_reduce.messages.identifiers import Address

__all__ = [
    "NOT_SHARED",
    "Ask",
    "Clock",
    "Handler",
    "Hold",
    "Posted",
    "Procedure",
    "T",
    "ToHold",
    "Transport",
    "refusal",
    "translate_effects",
]

Handler = Callable[[Request], Message]
"""A function that returns the reply to a request. It must never block or make a remote call."""


class Hold(Protocol):
    """A pending long poll: a request whose reply is delayed until there is an update.

    The transport does the waiting on behalf of the node. The request is handled as soon as there is
    an update, or after ``hold_s`` seconds.
    """

    hold_s: float

    def set_waker(self, wake: Callable[[], object]) -> None:
        """Register ``wake`` to be called once, as soon as there is an update.

        If there already is an update, it is called immediately. ``wake`` can be called from any
        thread, but never after :meth:`end`. It must not block.
        """

    def end(self) -> None:
        """Finish the long poll, for whatever reason. This method is idempotent."""


ToHold = Callable[[Request], Hold | None]
"""A non-blocking function that returns a Hold for a long poll, or None to reply immediately."""


class Clock(Protocol):
    """A source of time for deadlines and leases."""

    def now_s(self) -> float:
        """Return the monotonic time in seconds."""


class Posted(Protocol):
    """A request that has been sent, but whose reply has not been read yet. Not thread-safe."""

    deadline: float
    """The monotonic time by which the reply must be received."""

    @property
    def peer(self) -> Address: ...

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable on a reply or a connection failure."""

    def read(self) -> Message:
        """Wait for the reply, and return it. Raises the same errors as ``Transport.call``.

        Call either this method or :meth:`drop`, and only once.
        """

    def drop(self) -> None:
        """Discard the reply."""


class Transport(Protocol):
    """Sends requests to peers, and serves requests on a node. Thread-safe.

    Each node and each client has one transport. No call takes noticeably longer than its timeout.
    """

    def listen(self, address: Address) -> Address:
        """Bind the address, and return it with the actual port. Port 0 selects a free port.

        Until :meth:`serve` is called, the port refuses connections, and callers in the same process
        wait. Bulk requests use a separate port, which peers discover automatically.

        Raises:
            PortTakenError: another process is listening on the port.
            ConfigError: the address does not belong to this machine, or the credentials forbid it.
        """

    def serve(self, handler: Handler, to_hold: ToHold | None = None) -> None:
        """Start serving requests in background threads, which call ``handler`` concurrently.

        If ``to_hold`` returns a Hold for a request, its reply is delayed until there is an update
        or the hold expires. The wait also ends if the caller disconnects.
        """

    def call(self, peer: Address, request: Request, timeout_s: float) -> Message:
        """Send the request and return the reply.

        The requests in ``messages.HELD`` are long polls, which specify how long the reply can be
        delayed. The timeout is extended by that time, as long as the peer sends heartbeats.

        Raises:
            Unreachable: there was no reply within ``timeout_s``. The request may have been
                executed.
            NotListening: the connection was refused. The request was not executed.
            ProtocolError: the peer's reply is not a valid message, or the request is too large.
        """

    def call_series(
        self,
        peer: Address,
        requests: Sequence[Request],
        should_continue: Callable[[Message], bool],
        timeout_s: float,
    ) -> list[Message]:
        """Send pipelined requests of one type, and return their replies in order.

        The requests must not be long polls. A request can be sent before the previous reply is
        received, so either the requests or the replies must be small. Once ``should_continue``
        returns False for a reply, no more requests are sent. ``timeout_s`` applies to each request
        and each reply separately, so a slow network is not an error. Raises the same errors as
        :meth:`call`.
        """

    def post(self, peer: Address, request: Request, timeout_s: float) -> Posted | None:
        """Send a small request without waiting for the reply.

        Returns None if nothing was sent, for example because no connection is open. The caller
        should then use :meth:`call`.

        Raises:
            ProtocolError: the request is too large.
        """

    def close(self) -> None:
        """Stop serving, shut down all connections, and wait for all threads to exit."""
