"""Sends requests to other nodes, and converts their rejections into exceptions."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager
from typing import Any, TypeVar, overload

from map_reduce.dht.transport import NOT_SHARED, Ask, Handler, Posted, Transport, refusal
from map_reduce.dht.transport.deadlines import SlowPeerExtension, TimeoutExtension
from map_reduce.errors import NotListening, NotTrusted, Refused, Unreachable
from map_reduce.messages import (
    BULK,
    HELD,
    AttemptsRunning,
    Message,
    ReportBatch,
    Request,
    WrongCluster,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.util.deferred_signals import deferred_signals

E = TypeVar("E")

T = TypeVar("T")
A = TypeVar("A", bound=Message)
B = TypeVar("B", bound=Message)
C = TypeVar("C", bound=Message)

_SLOW_REQUESTS: tuple[type[Message], ...] = (*BULK, *HELD)
"""Bulk requests and long polls, whose response times do not reflect a node's load."""

_TO_MASTERS = (ReportBatch, AttemptsRunning)
"""The request types that nodes send to a job's master, and retry until the master responds."""

SLOW_RESPONSE_S = 1.0
"""Response time above which network latency cannot explain the delay."""

UNRESPONSIVE_PEERS_MAX = 100
"""Maximum number of unresponsive peers to track."""


class Peers:
    """Sends the requests of a node or a client, and tracks which peers are unresponsive.

    Args:
        cluster_id: the cluster's id, or "" for a client or a node that has not joined yet.
        me: the local node, or None for a client.
        handler: handles a node's requests to itself, or a client's requests to its embedded node.
            It runs in the calling thread and bypasses the transport, so it needs no deadline.
        here: the address that ``handler`` serves. Defaults to the address of ``me``.
        timeout_s: the default request timeout when no node is overloaded.
        deadlines: the policy that extends timeouts under load.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        timeout_s: float,
        cluster_id: str = "",
        me: Member | None = None,
        handler: Handler | None = None,
        here: Address | None = None,
        deadlines: TimeoutExtension | None = None,
    ) -> None:
        self._transport = transport
        self.timeout_s = timeout_s
        self._deadlines = deadlines
        self._handler = handler
        self._here = me.address if here is None and me is not None else here
        self.cluster_id = cluster_id
        self.me = me
        self.silences = 0
        """Number of requests that got no reply in time from a peer that may still be running."""
        self.overdue_at_s = -math.inf
        """Monotonic time of the last timeout on a connection that the peer had accepted."""
        self.slow_reply_at_s = -math.inf
        """Monotonic time at which a control request last took longer than ``SLOW_RESPONSE_S``."""
        self._silent: set[Address] = set()
        self._slow_masters = SlowPeerExtension()

    def for_cluster(self, cluster_id: str) -> Peers:
        """Return a copy for a client, which shares the transport and is bound to one cluster."""
        return Peers(
            self._transport,
            timeout_s=self.timeout_s,
            cluster_id=cluster_id,
            handler=self._handler,
            here=self._here,
            deadlines=self._deadlines,
        )

    def with_timeout(self, timeout_s: float) -> Peers:
        """Return a copy for a client, which shares the transport and uses a fixed timeout."""
        return Peers(
            self._transport,
            timeout_s=timeout_s,
            cluster_id=self.cluster_id,
            handler=self._handler,
            here=self._here,
        )

    def cut_off(self) -> None:
        """Make all further requests to the embedded node raise Unreachable. Used when it closes."""

        def reject(request: Request) -> Message:
            raise Unreachable(f"{self._here}: this node was closed")

        self._handler = reject

    @property
    def allowance_s(self) -> float:
        """The number of seconds added to timeouts, which is 0 unless nodes are overloaded."""
        return 0.0 if self._deadlines is None else self._deadlines.allowance_s

    def is_silent(self, peer: Address) -> bool:
        """Return whether a peer missed its last reply. It may be frozen or partitioned."""
        return peer in self._silent

    @property
    def member(self) -> Member:
        """The local node's identity in the ring."""
        assert self.me is not None, "only a node can be a member of the ring"
        return self.me

    def send(self, peer: Address, message: Message, timeout_s: float | None = None) -> Message:
        """Send a message and return the peer's reply of any type, including Busy and Rejected.

        Raises:
            Unreachable: no reply was received in time.
            Refused: the peer belongs to another cluster.
        """
        request = Request(self.cluster_id, self.me, message)
        if self._handler is not None and peer == self._here:
            with deferred_signals:
                return self._handler(request)
        timeout_s = timeout_s or self.timeout_s + self.allowance_s
        call = self._call_master if isinstance(message, _TO_MASTERS) else self._call
        return self._receive_reply(peer, lambda: call(peer, request, timeout_s))

    def send_series(
        self,
        peer: Address,
        messages: Sequence[Message],
        should_continue: Callable[[Message], bool],
        timeout_s: float,
    ) -> list[Message]:
        """Send pipelined requests to a peer in another process, and return the replies.

        See ``Transport.call_series``. Raises the same errors as :meth:`send`.
        """
        requests = [Request(self.cluster_id, self.me, message) for message in messages]
        return self._receive_replies(
            peer, lambda: self._transport.call_series(peer, requests, should_continue, timeout_s)
        )

    def _receive_reply(self, peer: Address, read: Callable[[], Message]) -> Message:
        return self._receive_replies(peer, lambda: [read()])[0]

    def _receive_replies(self, peer: Address, read: Callable[[], list[Message]]) -> list[Message]:
        try:
            replies = read()
        except Unreachable as error:
            if error.is_overdue:
                self.overdue_at_s = time.monotonic()
            if len(self._silent) < UNRESPONSIVE_PEERS_MAX:
                self._silent.add(peer)
            raise
        self._silent.discard(peer)
        if isinstance(reply := replies[0], WrongCluster):
            raise Refused(
                f"{peer} belongs to another cluster ({reply.cluster_id or 'none yet'}); if it "
                "should be in this one, start it again with --join"
            )
        return replies

    def post(self, peer: Address, message: Message, timeout_s: float) -> Posted | None:
        """Send a message without waiting for the reply, which :meth:`read` returns later.

        Returns None if nothing was sent, in which case the caller should use :meth:`send`.
        """
        if self._handler is not None and peer == self._here:
            return None
        return self._transport.post(peer, Request(self.cluster_id, self.me, message), timeout_s)

    def read(self, posted: Posted) -> Message:
        """Wait for the reply to a posted message. Raises the same errors as :meth:`send`."""
        return self._receive_reply(posted.peer, posted.read)

    def _call_master(self, peer: Address, request: Request, timeout_s: float) -> Message:
        timeout_s += self._slow_masters.allowance_s(peer)
        start_s = time.monotonic()
        try:
            reply = self._call(peer, request, timeout_s)
        except Unreachable as error:
            if error.is_overdue:
                self._slow_masters.record_timeout(peer, timeout_s)
            raise
        self._slow_masters.record_response(peer, time.monotonic() - start_s)
        return reply

    def _call(self, peer: Address, request: Request, timeout_s: float) -> Message:
        if self._deadlines is None or isinstance(request.body, _SLOW_REQUESTS):
            return self._transport.call(peer, request, timeout_s)
        start_s = time.monotonic()
        try:
            reply = self._transport.call(peer, request, timeout_s)
        except (NotListening, NotTrusted):
            raise
        except Unreachable:
            self.record_no_response(timeout_s)
            raise
        end_s = time.monotonic()
        self._deadlines.record_response(end_s - start_s)
        if end_s - start_s > SLOW_RESPONSE_S:
            self.slow_reply_at_s = end_s
        return reply

    def record_no_response(self, waited_s: float) -> None:
        """Record a timeout after ``waited_s`` seconds from a peer that may still be running."""
        self.silences += 1
        if self._deadlines is not None:
            self._deadlines.record_timeout(waited_s)

    def ask(self, ask: Ask, timeout_s: float | None = None) -> Message:
        """Execute a procedure's :class:`Ask` effect, and return the reply."""
        reply = self.send(ask.address, ask.message, timeout_s)
        if not ask.accepts(reply):
            raise refusal(ask, reply)
        return reply

    @overload
    def request(
        self, peer: Address, message: Message, kind: type[A], /, *, timeout_s: float | None = None
    ) -> A: ...

    @overload
    def request(
        self,
        peer: Address,
        message: Message,
        kind: type[A],
        other: type[B],
        /,
        *,
        timeout_s: float | None = None,
    ) -> A | B: ...

    @overload
    def request(
        self,
        peer: Address,
        message: Message,
        kind: type[A],
        other: type[B],
        third: type[C],
        /,
        *,
        timeout_s: float | None = None,
    ) -> A | B | C: ...

    def request(
        self,
        peer: Address,
        message: Message,
        *kinds: type[Message],
        timeout_s: float | None = None,
    ) -> Message:
        """Send a message and return the reply, which must have one of the types in ``kinds``.

        Raises:
            Unreachable: no reply was received in time.
            Refused: the reply was Rejected or Busy, or the peer belongs to another cluster.
            ProtocolError: the reply has an unexpected type.
        """
        reply = self.send(peer, message, timeout_s)
        if isinstance(reply, kinds):
            return reply
        raise refusal(Ask(peer, message), reply)


def perform(
    procedure: Generator[E, Any, T],
    carry_out: Callable[[E], object],
    atomically: AbstractContextManager[object] = NOT_SHARED,
) -> T:
    """Run a procedure to completion, executing each effect and sending the result back in.

    ``carry_out`` executes an effect, usually an Ask, and can block. Its exceptions are thrown into
    the procedure. ``atomically`` is held during each step of the procedure, and released while an
    effect is executed. If the procedure's state is shared, pass the lock that protects it.
    """
    reply: object = None
    error: Exception | None = None
    try:
        while True:
            with atomically:
                effect = procedure.send(reply) if error is None else procedure.throw(error)
            reply = None
            error = None
            try:
                reply = carry_out(effect)
            except Exception as failure:  # noqa: BLE001
                # The exception is thrown into the procedure on the next iteration.
                error = failure
    except StopIteration as end:
        result: T = end.value
        return result
