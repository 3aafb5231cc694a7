"""Sends small requests to peers in batches: orders to nodes, and reports to masters.

:class:`Outbox` decides which items form a batch, and when. :class:`BatchSender` owns the sender
threads, and passes each item's response to its callback.

At most one batch per peer is *in flight*, which means sent but still awaiting its response. Further
items for that peer are queued, and form the next batch::

    put ──▶ queued ──▶ in flight ──▶ completed
              ▲            │
              │            └─ done(peer): the next batch can be sent
              └─ withdrawn, as if it had never been queued

There is no timer, so an item for an idle peer is sent immediately, on its own. The slower a peer
responds, the larger the batches become, so a busy peer receives fewer requests. Databases call this
group commit.

- **Order.** A peer's items are sent in the order in which they were queued. A later item can only
  overtake an earlier one whose batch got no response and is still in transit.
- **Limits.** A batch has at most ``items_max`` items and ``bytes_max`` bytes. A larger item is
  sent on its own. At most ``senders_max`` batches are in flight in total.
- **Fairness.** Peers are served round-robin, one batch each. An unresponsive peer blocks only one
  sender.
- **Keys.** A queued item can be withdrawn by its key. A new item replaces a queued item with the
  same key.
- **Responses.** The reply to a batch (:class:`~map_reduce.messages.ResponseBatch`) has one response
  per item, in order. If a peer rejects the batch as a whole, for example because it cannot decode
  it, each item is resent on its own. A bad item therefore does not affect the others, but an item
  can be executed twice, just as after a broken connection. All items must be idempotent.
- **Local delivery.** A node's items for itself are not queued. Its own handler processes them
  immediately, in the caller's thread.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from map_reduce.dht.transport.peers import Peers
from map_reduce.dht.transport.threads import DaemonThreadPool, run_logging_errors
from map_reduce.errors import ClusterError, ProtocolError, Refused, Unreachable
from map_reduce.messages import ItemResponse, Message, Rejected, ResponseBatch
from map_reduce.messages.identifiers import Address

T = TypeVar("T")

log = logging.getLogger(__name__)

Item = TypeVar("Item")

P = TypeVar("P", bound=Hashable)

ITEMS_MAX = 128
"""Maximum number of items per batch. Each item occupies the receiver's thread for about 0.1 ms."""

BYTES_MAX = 1 << 20
"""Maximum encoded size of a batch with several items. This is a quarter of the message limit."""

SENDERS_MAX = 16
"""Maximum number of sender threads. They start on demand, and each waits for one peer."""


class _WaitingItem(msgspec.Struct, Generic[T], frozen=True):
    item: T
    size_bytes: int


class PeerBatch(msgspec.Struct, Generic[P, T], frozen=True):
    """Items that are sent to a peer in one request, in the order in which they were queued."""

    peer: P
    items: tuple[T, ...]


class Outbox(Generic[P, T]):
    """Queues items per peer and groups them into batches. It does not use any threads itself.

    Args:
        items_max: maximum number of items per batch.
        bytes_max: maximum size of a batch with several items.
        senders_max: maximum number of batches in flight.
    """

    def __init__(self, *, items_max: int, bytes_max: int, senders_max: int) -> None:
        self._items_max = items_max
        self._bytes_max = bytes_max
        self._senders_max = senders_max
        self._waiting: dict[P, dict[Hashable, _WaitingItem[T]]] = {}
        # The peers that have queued items and no batch in flight, as an ordered set.
        self._ready: dict[P, None] = {}
        self._in_flight: dict[P, frozenset[Hashable]] = {}
        # The number of senders that are about to call take().
        self._starting_senders = 0

    def put(self, peer: P, key: Hashable, item: T, size_bytes: int) -> None:
        self._waiting.setdefault(peer, {})[key] = _WaitingItem(item, size_bytes)
        if peer not in self._in_flight:
            self._ready[peer] = None

    def has(self, peer: P, key: Hashable) -> bool:
        """Return whether an item with this key is queued or in flight."""
        return key in self._waiting.get(peer, ()) or key in self._in_flight.get(peer, ())

    def withdraw(self, peer: P, key: Hashable) -> bool:
        """Remove a queued item. Return False if it is in flight, completed or unknown."""
        waiting = self._waiting.get(peer)
        if waiting is None or waiting.pop(key, None) is None:
            return False
        if not waiting:
            del self._waiting[peer]
            self._ready.pop(peer, None)
        return True

    def needs_sender(self) -> bool:
        """Return whether the caller should start another sender, which must then call :meth:`take`.

        Call this repeatedly until it returns False.
        """
        wanted = len(self._ready) > self._starting_senders
        if wanted and self._starting_senders + len(self._in_flight) < self._senders_max:
            self._starting_senders += 1
            return True
        return False

    def take(self) -> PeerBatch[P, T] | None:
        """Return the next batch for a sender, or None if the sender should exit.

        After sending a batch, the sender must call :meth:`done`.
        """
        self._starting_senders -= 1
        peer = next(iter(self._ready), None)
        if peer is None:
            return None
        del self._ready[peer]
        waiting = self._waiting[peer]
        remaining_bytes = self._bytes_max
        keys: list[Hashable] = []
        for key, queued in waiting.items():
            remaining_bytes -= queued.size_bytes
            if len(keys) == self._items_max or (keys and remaining_bytes < 0):
                break
            keys.append(key)
        items = tuple(waiting.pop(key).item for key in keys)
        if not waiting:
            del self._waiting[peer]
        self._in_flight[peer] = frozenset(keys)
        return PeerBatch(peer, items)

    def done(self, peer: P) -> None:
        """Mark the peer's batch as completed or failed. The sender must then call :meth:`take`."""
        del self._in_flight[peer]
        self._starting_senders += 1
        if peer in self._waiting:
            self._ready[peer] = None

    def clear(self) -> None:
        """Discard all queued items."""
        self._waiting.clear()
        self._ready.clear()


ResponseCallback = Callable[[ItemResponse | ClusterError], None]
"""Callback for an item's response or error. It runs in a sender thread or the caller's thread."""


class _QueuedRequest(NamedTuple):
    # Items for other nodes are already encoded.
    item: Any
    on_answer: ResponseCallback


class BatchSender(Generic[Item]):
    """Sends items of one type to peers in batches. Thread-safe.

    Args:
        envelope: wraps a batch of items in a request message.
        name: prefix for the names of the sender threads.
    """

    def __init__(
        self, peers: Peers, envelope: Callable[[tuple[Item, ...]], Message], name: str
    ) -> None:
        self._peers = peers
        self._envelope = envelope
        self._name = name
        self._threads = DaemonThreadPool(name, threads_max=SENDERS_MAX)
        self._lock = threading.Lock()
        self._closed = False
        self._outbox: Outbox[Address, _QueuedRequest] = Outbox(
            items_max=ITEMS_MAX, bytes_max=BYTES_MAX, senders_max=SENDERS_MAX
        )

    def put(self, peer: Address, key: Hashable, item: Item, on_answer: ResponseCallback) -> None:
        """Queue an item for the next :meth:`flush`. An item for this node is delivered directly."""
        if peer == self._peers.member.address:
            self._deliver(peer, (_QueuedRequest(item, on_answer),))
            return
        try:
            # Encode the item now, to learn its size. The batch reuses these bytes.
            encoded = msgspec.msgpack.encode(item)
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            on_answer(ProtocolError(f"a {type(item).__name__} cannot be encoded: {error}"))
            return
        submission = _QueuedRequest(msgspec.Raw(encoded), on_answer)
        with self._lock:
            if not self._closed:
                self._outbox.put(peer, key, submission, len(encoded))

    def flush(self) -> None:
        """Start sending the queued items. At most one batch per peer is in flight at a time."""
        with self._lock:
            senders = 0
            while self._outbox.needs_sender():
                senders += 1
        for _ in range(senders):
            self._threads.run(self._send)

    def has(self, peer: Address, key: Hashable) -> bool:
        """Return whether an item with this key is queued or in flight."""
        with self._lock:
            return self._outbox.has(peer, key)

    def withdraw(self, peer: Address, key: Hashable) -> bool:
        """Cancel a queued item without calling its callback. Return False if it is not queued."""
        with self._lock:
            return self._outbox.withdraw(peer, key)

    def close(self) -> None:
        """Discard the queued items, and wait for the batches in flight to complete."""
        with self._lock:
            self._closed = True
            self._outbox.clear()
        self._threads.close()

    def _send(self) -> None:
        while True:
            with self._lock:
                batch = self._outbox.take()
            if batch is None:
                return
            try:
                self._deliver(batch.peer, batch.items)
            finally:
                with self._lock:
                    self._outbox.done(batch.peer)

    def _deliver(self, peer: Address, submissions: Sequence[_QueuedRequest]) -> None:
        """Send a batch, and pass each item's response to its callback."""
        answers = self._request(peer, submissions)
        for submission, answer in zip(submissions, answers, strict=True):
            run_logging_errors(partial(submission.on_answer, answer), self._name)

    def _request_individually(
        self, peer: Address, submissions: Sequence[_QueuedRequest]
    ) -> Sequence[ItemResponse | ClusterError]:
        answers: list[ItemResponse | ClusterError] = []
        for submission in submissions:
            if answers and isinstance(answers[-1], Unreachable):
                # Do not contact an unreachable peer again, since each item would wait for the full
                # timeout.
                answers.append(answers[-1])
            else:
                answers += self._request(peer, (submission,))
        return answers

    def _request(
        self, peer: Address, submissions: Sequence[_QueuedRequest]
    ) -> Sequence[ItemResponse | ClusterError]:
        """Send the items in one request, and return a response or an error for each item."""
        request = self._envelope(tuple(submission.item for submission in submissions))
        try:
            reply = self._peers.request(peer, request, ResponseBatch)
            if len(reply.responses) == len(submissions):
                return reply.responses
            raise ProtocolError(
                f"{peer} gave {len(reply.responses)} answers to {len(submissions)} items"
            )
        except (ProtocolError, Refused) as error:
            if len(submissions) > 1:
                log.info("sending the requests one by one, because the batch failed: %s", error)
                return self._request_individually(peer, submissions)
            return (error,)
        except ClusterError as error:
            return (error,) * len(submissions)
        except Exception as error:
            # This is a bug in the library, but the waiting callers must still be notified.
            log.exception("%s: could not ask %s", self._name, peer)
            problem = f"{peer} was not asked: {type(error).__name__}: {error}"
            return (ClusterError(problem),) * len(submissions)


def handle_each(items: Sequence[Item], answer: Callable[[Item], ItemResponse]) -> ResponseBatch:
    """Handle each item of a batch separately, so that one exception does not fail the others."""
    return ResponseBatch(tuple(_handle_safely(item, answer) for item in items))


def _handle_safely(item: Item, answer: Callable[[Item], ItemResponse]) -> ItemResponse:
    try:
        return answer(item)
    except Exception as error:
        # This is a bug in the library, but the other items must still get their responses.
        log.exception("could not answer a %s", type(item).__name__)
        return Rejected(f"internal error ({type(error).__name__})")
