"""Send small requests to peers in batches: orders to nodes, and reports to masters.

:class:`Outbox` decides which items go together, and when. :class:`BatchSender` has the threads that
send them, and gives each item its answer.

For each peer, at most one batch is *in flight*: sent, but not answered. Later messages for the
peer wait, and go together in the next batch::

    put ──▶ waits ──▶ in flight ──▶ answered
              ▲            │
              │            └─ done(peer): the next batch may go
              └─ withdrawn, as if it had never been put

So a message to an idle peer goes at once and alone; there is no timer. The longer answers take,
the larger batches are, so a busy peer gets fewer requests. (Databases call this group commit.)

- **Order.** Items for a peer are taken in the order in which they were put. A later item can
  arrive first only if the batch of an earlier one was not answered and is still on its way.
- **Limits.** A batch has at most ``items_max`` items and ``bytes_max`` bytes; a larger item goes
  alone. At most ``senders_max`` batches are in flight in total.
- **Peers do not delay each other.** They take turns, one batch each. A peer that does not answer
  keeps only one sender busy.
- **Keys.** An item can be withdrawn by its key while it waits. A new item with the key of a
  waiting one replaces it.
- **Answers.** A batch gets one answer per item, in order (:class:`~map_reduce.messages.Answers`).
  If a peer does not answer a batch item by item, for example because it cannot read it, each item
  is sent again alone. So a bad item does not affect others, but an item can be carried out twice,
  as after a broken connection. All items of this module allow that.
- **A node's messages to itself** do not wait: its own handler answers them at once, in the
  caller's thread.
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
from map_reduce.messages import Answer, Answers, Message, No
from map_reduce.messages.identifiers import Address

T = TypeVar("T")

log = logging.getLogger("map_reduce.transport.batching")

Item = TypeVar("Item")

P = TypeVar("P", bound=Hashable)

ITEMS_MAX = 128
"""Items in a batch: a node takes about 0.1 ms for each, and its thread is busy meanwhile."""

BYTES_MAX = 1 << 20
"""Encoded bytes in a batch of several items; a message can have four times as many."""

SENDERS_MAX = 16
"""Peers that can each keep a thread waiting. Threads are started as needed."""


class _WaitingItem(msgspec.Struct, Generic[T], frozen=True):
    item: T
    size_bytes: int


class PeerBatch(msgspec.Struct, Generic[P, T], frozen=True):
    """Items that go to a peer together, in the order in which they were put."""

    peer: P
    items: tuple[T, ...]


class Outbox(Generic[P, T]):
    """Queues items by peer, and decides which of them form the next batch. It has no threads.

    Args:
        items_max: items in a batch.
        bytes_max: bytes in a batch of several items.
        senders_max: batches that are sent at a time.
    """

    def __init__(self, *, items_max: int, bytes_max: int, senders_max: int) -> None:
        self._items_max = items_max
        self._bytes_max = bytes_max
        self._senders_max = senders_max
        self._waiting: dict[P, dict[Hashable, _WaitingItem[T]]] = {}
        self._ready: dict[P, None] = {}  # peers with waiting items and no batch in flight
        self._in_flight: dict[P, frozenset[Hashable]] = {}
        self._starting_senders = 0  # senders that are about to take a batch

    def put(self, peer: P, key: Hashable, item: T, size_bytes: int) -> None:
        self._waiting.setdefault(peer, {})[key] = _WaitingItem(item, size_bytes)
        if peer not in self._in_flight:
            self._ready[peer] = None

    def has(self, peer: P, key: Hashable) -> bool:
        """Whether an item with this key waits or is in flight."""
        return key in self._waiting.get(peer, ()) or key in self._in_flight.get(peer, ())

    def withdraw(self, peer: P, key: Hashable) -> bool:
        """Forget a waiting item. False if none waits: it is in flight, answered or unknown."""
        waiting = self._waiting.get(peer)
        if waiting is None or waiting.pop(key, None) is None:
            return False
        if not waiting:
            del self._waiting[peer]
            self._ready.pop(peer, None)
        return True

    def wants_sender(self) -> bool:
        """Whether to start one more sender, which then takes a batch. Ask until this is False."""
        wanted = len(self._ready) > self._starting_senders
        if wanted and self._starting_senders + len(self._in_flight) < self._senders_max:
            self._starting_senders += 1
            return True
        return False

    def take(self) -> PeerBatch[P, T] | None:
        """A sender's next batch, to be followed by ``done``; None if the sender should end."""
        self._starting_senders -= 1
        peer = next(iter(self._ready), None)
        if peer is None:
            return None
        del self._ready[peer]
        waiting = self._waiting[peer]
        room_bytes = self._bytes_max
        keys: list[Hashable] = []
        for key, put in waiting.items():
            room_bytes -= put.size_bytes
            if len(keys) == self._items_max or (keys and room_bytes < 0):
                break
            keys.append(key)
        items = tuple(waiting.pop(key).item for key in keys)
        if not waiting:
            del self._waiting[peer]
        self._in_flight[peer] = frozenset(keys)
        return PeerBatch(peer, items)

    def done(self, peer: P) -> None:
        """The peer has answered, or will not; the sender takes the next batch."""
        del self._in_flight[peer]
        self._starting_senders += 1
        if peer in self._waiting:
            self._ready[peer] = None

    def clear(self) -> None:
        """Forget all waiting items."""
        self._waiting.clear()
        self._ready.clear()


AnswerCallback = Callable[[Answer | ClusterError], None]
"""Called with an item's answer or error, from a sender thread or the caller's thread."""


class _QueuedRequest(NamedTuple):
    item: Any  # encoded if it goes to another node
    on_answer: AnswerCallback


class BatchSender(Generic[Item]):
    """Sends items of one kind in batches. Safe to use from many threads.

    Args:
        envelope: makes the request that contains the items.
        name: of the threads.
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

    def put(self, peer: Address, key: Hashable, item: Item, on_answer: AnswerCallback) -> None:
        """Send the item with the next :meth:`flush`, or at once if the peer is this node."""
        if peer == self._peers.member.address:
            self._deliver(peer, (_QueuedRequest(item, on_answer),))
            return
        try:
            encoded = msgspec.msgpack.encode(item)  # once, which also gives its length
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            on_answer(ProtocolError(f"a {type(item).__name__} cannot be encoded: {error}"))
            return
        submission = _QueuedRequest(msgspec.Raw(encoded), on_answer)
        with self._lock:
            if not self._closed:
                self._outbox.put(peer, key, submission, len(encoded))

    def flush(self) -> None:
        """Send the waiting items as soon as their peers have answered earlier batches."""
        with self._lock:
            senders = 0
            while self._outbox.wants_sender():
                senders += 1
        for _ in range(senders):
            self._threads.run(self._send)

    def has(self, peer: Address, key: Hashable) -> bool:
        """Whether an item with this key waits to be sent or answered."""
        with self._lock:
            return self._outbox.has(peer, key)

    def withdraw(self, peer: Address, key: Hashable) -> bool:
        """Cancel a waiting item, which then gets no answer. False if it was sent already."""
        with self._lock:
            return self._outbox.withdraw(peer, key)

    def close(self) -> None:
        """Drop waiting items, and return when all sent ones have been answered."""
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
        """Send the items, and give each its answer."""
        answers = self._ask(peer, submissions)
        for submission, answer in zip(submissions, answers, strict=True):
            run_logging_errors(partial(submission.on_answer, answer), self._name)

    def _ask_one_by_one(
        self, peer: Address, submissions: Sequence[_QueuedRequest]
    ) -> Sequence[Answer | ClusterError]:
        answers: list[Answer | ClusterError] = []
        for submission in submissions:
            if answers and isinstance(answers[-1], Unreachable):
                answers.append(answers[-1])  # each one would wait as long as the last
            else:
                answers += self._ask(peer, (submission,))
        return answers

    def _ask(
        self, peer: Address, submissions: Sequence[_QueuedRequest]
    ) -> Sequence[Answer | ClusterError]:
        """The answer or error for each item."""
        request = self._envelope(tuple(submission.item for submission in submissions))
        try:
            reply = self._peers.request(peer, request, Answers)
            if len(reply.answers) == len(submissions):
                return reply.answers
            raise ProtocolError(
                f"{peer} gave {len(reply.answers)} answers to {len(submissions)} items"
            )
        except (ProtocolError, Refused) as error:
            if len(submissions) > 1:
                log.info("sending the requests one by one, because the batch failed: %s", error)
                return self._ask_one_by_one(peer, submissions)
            return (error,)
        except ClusterError as error:
            return (error,) * len(submissions)
        except Exception as error:  # our fault: the callers that wait must know it
            log.exception("%s: could not ask %s", self._name, peer)
            problem = f"{peer} was not asked: {type(error).__name__}: {error}"
            return (ClusterError(problem),) * len(submissions)


def answer_each(items: Sequence[Item], answer: Callable[[Item], Answer]) -> Answers:
    """A handler's answer to a batch: a fault in one item does not affect the others."""
    return Answers(tuple(_answer_safely(item, answer) for item in items))


def _answer_safely(item: Item, answer: Callable[[Item], Answer]) -> Answer:
    try:
        return answer(item)
    except Exception as error:  # our fault: the other items still get answers
        log.exception("could not answer a %s", type(item).__name__)
        return No(f"internal error ({type(error).__name__})")
