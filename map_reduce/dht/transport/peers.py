"""Send requests to other nodes, and turn their refusals into errors."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager
from typing import Any, TypeVar, overload

from map_reduce.dht.transport import NOT_SHARED, Ask, Handler, Posted, Transport, refusal
from map_reduce.dht.transport.deadlines import SlowPeerAllowance, TimeoutAllowance
from map_reduce.errors import NotListening, NotTrusted, Refused, Unreachable
from map_reduce.messages import (
    BULK,
    HELD,
    AttemptsRunning,
    Message,
    ReportAttempts,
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
"""The time for their answers does not show how busy a node is."""

_TO_MASTERS = (ReportAttempts, AttemptsRunning)
"""All nodes of a job send these to its master, and repeat them until it answers."""

SLOW_ANSWER_S = 1.0
"""No network explains an answer that takes longer."""

SILENT_MAX = 100
"""How many silent peers are remembered."""


class Peers:
    """Sends the requests of a node or a client, and remembers which peers did not answer.

    Args:
        cluster_id: "" for a client and for a node that has not joined yet.
        me: the node itself; None for a client.
        handler: answers a node's requests to itself, or a client's requests to the node in its own
            process. It runs in the asking thread without the transport, so it needs no deadline.
        here: the address for which ``handler`` answers; by default that of ``me``.
        timeout_s: default timeout of a request if no node is busy.
        deadlines: gives extra time if nodes are busy.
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
        deadlines: TimeoutAllowance | None = None,
    ) -> None:
        self._transport = transport
        self.timeout_s = timeout_s
        self._deadlines = deadlines
        self._handler = handler
        self._here = me.address if here is None and me is not None else here
        self.cluster_id = cluster_id
        self.me = me
        self.silences = 0
        """Requests that a peer did not answer in time although it may be running."""
        self.overdue_at_s = -math.inf
        """When a peer that had accepted the connection last failed to answer in time."""
        self.slow_answer_at_s = -math.inf
        """When a simple request was last answered after more than ``SLOW_ANSWER_S``."""
        self._silent: set[Address] = set()
        self._slow_masters = SlowPeerAllowance()

    def for_cluster(self, cluster_id: str) -> Peers:
        """A client's Peers with the same transport, for nodes of one cluster only."""
        return Peers(
            self._transport,
            timeout_s=self.timeout_s,
            cluster_id=cluster_id,
            handler=self._handler,
            here=self._here,
            deadlines=self._deadlines,
        )

    def with_timeout(self, timeout_s: float) -> Peers:
        """A client's Peers with the same transport, which wait this long for every answer."""
        return Peers(
            self._transport,
            timeout_s=timeout_s,
            cluster_id=self.cluster_id,
            handler=self._handler,
            here=self._here,
        )

    def cut_off(self) -> None:
        """Stop asking the node in this process, which is being closed: it is then Unreachable."""

        def refuse(request: Request) -> Message:
            raise Unreachable(f"{self._here}: this node was closed")

        self._handler = refuse

    @property
    def allowance_s(self) -> float:
        """Extra time for answers while nodes are busy; otherwise 0."""
        return 0.0 if self._deadlines is None else self._deadlines.allowance_s

    def is_silent(self, peer: Address) -> bool:
        """Whether a peer did not answer the latest request. It can be frozen, or cut off."""
        return peer in self._silent

    @property
    def member(self) -> Member:
        """The node itself."""
        assert self.me is not None, "only a node can be a member of the ring"
        return self.me

    def send(self, peer: Address, message: Message, timeout_s: float | None = None) -> Message:
        """The peer's reply of any kind, even Busy and No.

        Raises:
            Unreachable: no reply came in time.
            Refused: the peer is of another cluster.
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
        goes_on: Callable[[Message], bool],
        timeout_s: float,
    ) -> list[Message]:
        """Another process's replies, as by ``Transport.call_series``. Raises as :meth:`send`."""
        requests = [Request(self.cluster_id, self.me, message) for message in messages]
        return self._receive_replies(
            peer, lambda: self._transport.call_series(peer, requests, goes_on, timeout_s)
        )

    def _receive_reply(self, peer: Address, read: Callable[[], Message]) -> Message:
        return self._receive_replies(peer, lambda: [read()])[0]

    def _receive_replies(self, peer: Address, read: Callable[[], list[Message]]) -> list[Message]:
        try:
            replies = read()
        except Unreachable as error:
            if error.is_overdue:
                self.overdue_at_s = time.monotonic()
            if len(self._silent) < SILENT_MAX:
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
        """Send a message without waiting for the reply, which :meth:`read` returns. None if nothing
        was sent; then use :meth:`send`."""
        if self._handler is not None and peer == self._here:
            return None
        return self._transport.post(peer, Request(self.cluster_id, self.me, message), timeout_s)

    def read(self, posted: Posted) -> Message:
        """The reply to a posted message. Raises as :meth:`send`."""
        return self._receive_reply(posted.peer, posted.read)

    def _call_master(self, peer: Address, request: Request, timeout_s: float) -> Message:
        timeout_s, start_s = timeout_s + self._slow_masters.allowance_s(peer), time.monotonic()
        try:
            reply = self._call(peer, request, timeout_s)
        except Unreachable as error:
            if error.is_overdue:
                self._slow_masters.silent(peer, timeout_s)
            raise
        self._slow_masters.answered(peer, time.monotonic() - start_s)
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
            self.note_silence(timeout_s)
            raise
        end_s = time.monotonic()
        self._deadlines.answered(end_s - start_s)
        if end_s - start_s > SLOW_ANSWER_S:
            self.slow_answer_at_s = end_s
        return reply

    def note_silence(self, waited_s: float) -> None:
        """A peer that may be running has not answered for this time."""
        self.silences += 1
        if self._deadlines is not None:
            self._deadlines.silent(waited_s)

    def ask(self, ask: Ask, timeout_s: float | None = None) -> Message:
        """Carry out the Ask of a procedure."""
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
        """A reply of one of ``kinds``.

        Raises:
            Unreachable: no reply came in time.
            Refused: the answer was No or Busy, or the peer is of another cluster.
            ProtocolError: the answer is of a kind that makes no sense here.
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
    """Run a procedure to its end: carry out each request, usually an Ask, and send it the answer.

    ``carry_out`` blocks; its errors are thrown into the procedure. ``atomically`` is entered for
    each step and left while a request is carried out. It is the lock of the state's owner if the
    state is shared.
    """
    reply: object = None
    error: Exception | None = None
    try:
        while True:
            with atomically:
                wanted = procedure.send(reply) if error is None else procedure.throw(error)
            reply = None
            error = None
            try:
                reply = carry_out(wanted)
            except Exception as failure:  # noqa: BLE001  # the procedure handles it
                error = failure
    except StopIteration as end:
        result: T = end.value
        return result
