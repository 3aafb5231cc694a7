"""Sends requests to several peers concurrently, and collects the replies.

If there is an idle connection to every peer, the calling thread sends all requests and reads the
replies as they come in. Otherwise the requests run in a thread pool, with at most ``PER_PEER_MAX``
concurrent requests per peer, so that an unresponsive peer delays only its own requests. A queued
request is skipped if its deadline has passed. It is also skipped if the caller has stopped waiting,
unless the caller wants it delivered to all peers.
"""

from __future__ import annotations

import contextlib
import math
import select
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Generic, TypeVar

from map_reduce.dht.transport import Posted
from map_reduce.dht.transport.peer_queues import PeerCall, PeerQueueExecutor
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.records import Replica
from map_reduce.system import signals

P = TypeVar("P", Member, Replica)
PER_PEER_MAX = 4


def _address_of(peer: Member | Replica) -> Address:
    return peer.address


class ParallelRequester:
    """Sends requests to many peers concurrently. Thread-safe.

    Args:
        name: the name of the pool's threads.
        here: an address whose requests this process handles without blocking. These requests run
            inline, because a thread would cost more than it saves.
        address_of: returns the address at which to contact a peer. The default is ``peer.address``.
    """

    def __init__(
        self,
        peers: Peers,
        name: str,
        *,
        threads_max: int,
        here: Address | None = None,
        address_of: Callable[[Member | Replica], Address] = _address_of,
    ) -> None:
        self._resolve_address = address_of
        self._peers = peers
        self._here = here
        self._peer_queues = PeerQueueExecutor(
            name, threads_max=threads_max, per_peer_max=lambda peer: PER_PEER_MAX
        )
        self._lock = threading.Lock()
        # Requests in flight whose callers have stopped waiting for the replies.
        self._unread: list[Posted] = []
        # Requests in flight that are waiting for a thread to read their replies.
        self._queued: set[Posted] = set()

    def ask(
        self,
        messages: Mapping[P, Message],
        timeout_s: float,
        enough: Callable[[dict[P, Message]], bool],
        *,
        for_all: bool = False,
    ) -> dict[P, Message]:
        """Send each peer its message, and return the replies by peer.

        Return as soon as ``enough`` is satisfied, all peers have responded, or the timeout expires.
        Later replies are dropped. If ``for_all`` is true, every request is sent even if there are
        already enough replies.
        """
        collector = _Replies[P](len(messages), enough, timeout_s, for_all=for_all)
        inline: list[PeerCall] = []
        remote: dict[P, tuple[Address, PeerCall]] = {}
        for peer, message in messages.items():
            address = self._resolve_address(peer)
            call: PeerCall = partial(self._ask, collector, peer, address, message, timeout_s)
            if address == self._here or len(messages) == 1:
                inline.append(call)
            else:
                remote[peer] = address, call
        posted: dict[P, Posted] = {}
        try:
            if not self._post(posted, messages, remote, timeout_s):
                self._read_in_threads(collector, posted, remote)
            for call in inline:
                call()
            self._read(collector, posted, remote)
        except BaseException:
            # Do not leak connections, even on Ctrl-C.
            _drop(posted.values())
            raise
        if not collector.wait(timeout_s):
            # Report the timeout now, because the pool's threads would detect it only later.
            self._peers.record_no_response(timeout_s)
        return collector.replies

    def close(self) -> None:
        """Stop sending requests, and wait for the running requests to finish."""
        self._peer_queues.close()
        # Closing the queues has discarded the calls that would have released these connections.
        _drop(self._queued.copy())
        with self._lock:
            unread = self._unread
            self._unread = []
        _drop(unread)

    def _post(
        self,
        posted: dict[P, Posted],
        messages: Mapping[P, Message],
        remote: Mapping[P, tuple[Address, PeerCall]],
        timeout_s: float,
    ) -> bool:
        """Send each request over an idle connection to its peer.

        If a peer has no idle connection, stop and return False.
        """
        self._read_late_replies()
        for peer, (address, _) in remote.items():
            request = self._peers.post(address, messages[peer], timeout_s)
            if request is None:
                return False
            posted[peer] = request
        return True

    def _read(
        self,
        collector: _Replies[P],
        posted: dict[P, Posted],
        remote: Mapping[P, tuple[Address, PeerCall]],
    ) -> None:
        """Read replies in the calling thread until there are enough, or the timeout expires."""
        if not posted:
            return
        poller = select.poll()
        senders = {request.fileno(): peer for peer, request in posted.items()}
        for number in senders:
            poller.register(number, select.POLLIN)
        while senders and not collector.over and collector.remaining_s:
            for number, _ in poller.poll(math.ceil(1000 * collector.remaining_s)):
                poller.unregister(number)
                peer = senders.pop(number)
                if not self._take(collector, peer, posted.pop(peer)):
                    rest = {other: remote[other] for other in posted}
                    rest[peer] = remote[peer]
                    self._read_in_threads(collector, posted, rest)
                    return
        with self._lock:
            self._unread += posted.values()
        posted.clear()

    def _read_late_replies(self) -> None:
        """Drain the replies that nobody is waiting for, so that their connections can be reused."""
        with self._lock:
            unread = self._unread
            self._unread = []
        if not unread:
            return
        poller = select.poll()
        for request in unread:
            poller.register(request, select.POLLIN)
        ready = {number for number, _ in poller.poll(0)}
        late = []
        for request in unread:
            if request.fileno() in ready or request.deadline <= time.monotonic():
                with contextlib.suppress(ClusterError):
                    self._peers.read(request)
            else:
                late.append(request)
        with self._lock:
            self._unread += late

    def _take(self, collector: _Replies[P], peer: P, request: Posted) -> bool:
        """Read a reply and pass it to the collector. Return False if the connection was lost."""
        try:
            collector.take(peer, self._peers.read(request))
        except Unreachable:
            return False
        except ClusterError:
            # A reply that is invalid or comes from another cluster counts as no reply.
            collector.take(peer, None)
        return True

    def _read_in_threads(
        self,
        collector: _Replies[P],
        posted: dict[P, Posted],
        remote: Mapping[P, tuple[Address, PeerCall]],
    ) -> None:
        """Use the thread pool to read replies to sent requests, and to send the others."""
        for peer, (address, call) in remote.items():
            request = posted.pop(peer, None)
            if request is not None:
                self._queued.add(request)
                call = partial(self._read_reply_or_resend, collector, peer, request, call)
            self._peer_queues.run(address, call)

    def _read_reply_or_resend(
        self, collector: _Replies[P], peer: P, request: Posted, call: PeerCall
    ) -> bool:
        self._queued.remove(request)
        return not self._take(collector, peer, request) and call()

    def _ask(
        self,
        collector: _Replies[P],
        peer: P,
        address: Address,
        message: Message,
        timeout_s: float,
    ) -> bool:
        if not collector.open:
            return False
        try:
            reply = self._peers.send(address, message, timeout_s)
        except ClusterError:
            # The peer is unreachable, belongs to another cluster, or sent an invalid reply.
            collector.take(peer, None)
        else:
            collector.take(peer, reply)
        return False


def _drop(requests: Iterable[Posted]) -> None:
    for request in requests:
        request.drop()


class _Replies(Generic[P]):
    """Collects the replies to one call of :meth:`ParallelRequester.ask`."""

    def __init__(
        self,
        asked: int,
        enough: Callable[[dict[P, Message]], bool],
        timeout_s: float,
        *,
        for_all: bool,
    ) -> None:
        self._until_s = time.monotonic() + timeout_s
        self._for_all = for_all
        self._changed = signals.Condition()
        self._missing = asked
        self._enough: Callable[[dict[P, Message]], bool] = enough
        self.replies: dict[P, Message] = {}
        self.over = asked == 0

    @property
    def remaining_s(self) -> float:
        return max(0.0, self._until_s - time.monotonic())

    @property
    def open(self) -> bool:
        """Whether queued requests should still be sent."""
        return (self._for_all or not self.over) and time.monotonic() < self._until_s

    def take(self, peer: P, reply: Message | None) -> None:
        with self._changed:
            if self.over:
                return
            self._missing -= 1
            if reply is not None:
                self.replies[peer] = reply
            if self._missing == 0 or (reply is not None and self._enough(self.replies)):
                self.over = True
                self._changed.notify_all()

    def wait(self, timeout_s: float) -> bool:
        """Wait until there are enough replies or none are outstanding. Return False on timeout."""
        with self._changed:
            enough = self._changed.wait_for(lambda: self.over, timeout_s)
            self.over = True
            return enough
