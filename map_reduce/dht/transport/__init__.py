"""Sends requests to nodes, and defines the interfaces of a transport, a clock and procedures.

Nodes and clients both run this package. Start with the interfaces in this file.

Nodes and clients talk over Pyro4. A node in a script needs no network (``standalone.py``)::

    effects.py           what procedures yield to query nodes or to wait
    peers.py             sends requests, and turns rejections into errors
      deadlines.py         longer timeouts under load
      batching.py          small requests in batches
    pyro.py              the transport between processes
      connection_pool.py   the calling side's connections; ``resolver.py`` looks up host names
      pyro_server.py       the serving side, with its limits
      handshake.py         the first messages on a connection, which prove who is calling
      protocol_version.py  the protocol's number, and which versions work together
      channel.py           frames over one socket; see ``frame_body.py``
    wire.py              messages as bytes; ``roles.py`` says who may send which
    credentials.py       tokens and certificates; ``authority.py`` and ``certificates.py`` make them
    threads.py           background threads; ``peer_queues.py`` limits them for each peer

Only this package imports Pyro4, and ``import map_reduce`` does not load it.
``docs/decisions/0003-pyro4-transport.md`` explains how Pyro4 is used.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from map_reduce.dht.transport.effects import NOT_SHARED, Ask, Procedure, T, refusal, translated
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
    "translated",
]

Handler = Callable[[Request], Message]
"""Answers a request at once: it never waits and never makes a remote call."""


class Hold(Protocol):
    """A request whose answer has no news yet. The transport waits for the node, and the request is
    answered once there is news or ``hold_s`` seconds are over."""

    hold_s: float

    def wake_by(self, wake: Callable[[], object]) -> None:
        """Call ``wake`` once when there is news, or at once if there is some already.

        From any thread, but not after :meth:`end`. ``wake`` must not wait.
        """

    def end(self) -> None:
        """The wait is over for any reason. Can be called again."""


ToHold = Callable[[Request], Hold | None]
"""Returns at once whether to hold a request before it is answered; None means no."""


class Clock(Protocol):
    """The time for deadlines and leases."""

    def now_s(self) -> float:
        """Monotonic seconds."""


class Posted(Protocol):
    """A request that was sent, and whose reply was not read. One thread at a time uses it."""

    deadline: float
    """The monotonic time by which the reply must be there."""

    @property
    def peer(self) -> Address: ...

    def fileno(self) -> int:
        """A descriptor that is readable when the reply has come, or will not."""

    def read(self) -> Message:
        """Wait for the reply. Called once, or not if :meth:`drop` is. Raises as ``call``."""

    def drop(self) -> None:
        """Give the reply up."""


class Transport(Protocol):
    """Sends requests to peers. One per node or client; a client serves nothing.

    Safe to use from many threads. No call takes noticeably longer than its timeout.
    """

    def listen(self, address: Address) -> Address:
        """Bind, and return the address with its real port (port 0 asks for a free one).

        Until :meth:`serve`, the port refuses connections; callers in the same process wait. Bulk
        requests have their own port, which peers find by themselves.

        Raises:
            PortTakenError: another process listens there.
            ConfigError: the address is not this machine's, or the credentials do not allow it.
        """

    def serve(self, handler: Handler, to_hold: ToHold | None = None) -> None:
        """Start answering in background threads with ``handler``, which is called concurrently.

        Requests that ``to_hold`` holds are answered when there is news, or their time is over. If
        the asker goes away, the wait ends.
        """

    def call(self, peer: Address, request: Request, timeout_s: float) -> Message:
        """Send the request and return the reply.

        A request of ``messages.HELD`` says how long its answer can be held. The reply can be that
        much later, if the peer shows signs of life.

        Raises:
            Unreachable: no reply within ``timeout_s``; the request may have been carried out.
            NotListening: the connection was refused; the request was not carried out.
            ProtocolError: the peer's reply is not a message, or the request is too large.
        """

    def call_series(
        self,
        peer: Address,
        requests: Sequence[Request],
        goes_on: Callable[[Message], bool],
        timeout_s: float,
    ) -> list[Message]:
        """Send requests of one kind, whose replies are not held; return these in order.

        A request can be sent before the previous one is answered, so either the requests or the
        replies must be small. After a reply for which ``goes_on`` is false, no more are sent.
        ``timeout_s`` applies to each request and to each reply, so a slow network is no error.
        Raises as :meth:`call`.
        """

    def post(self, peer: Address, request: Request, timeout_s: float) -> Posted | None:
        """Send a small request that need not be held, without waiting for the reply.

        None if nothing was sent, for example because no connection is open. Then use :meth:`call`.

        Raises:
            ProtocolError: the request is too large.
        """

    def close(self) -> None:
        """Stop answering, cut open connections, and return when all threads have ended."""
