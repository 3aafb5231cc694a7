"""Send requests to other nodes, with envelope and deadline, and turn refusals into errors.

**Deadlines follow measured times.** ``request_timeout_s`` is the limit for a request if no machine
is overloaded. A process that shares its processor with a hundred others, or its interpreter with a
hundred threads, answers late, and reads answers late. That is no silence.

A node has loops that know when they wanted to continue, and each notes how late it was
(:class:`Lateness`). The node gives other nodes a multiple of this as extra time, because an answer
passes several threads. This also determines how long its masters' leases must be. A client has no
such loops, and asks nodes that can be busier than itself. So it measures its requests
(:class:`AnswerTimes`), as TCP does for its packets (RFC 6298): silences in a row double the next
deadline, and answers bring it down again. A single silence among answers changes nothing, because
one node may have frozen.

**An embedded node answers in the thread that asks.** If that is the script's main thread, Python
runs signal handlers in it, between any two instructions. Most of them raise: Ctrl-C raises
KeyboardInterrupt. In the middle of a change to data that all jobs share, that would leave half a
change. So a handler runs as soon as the answer is ready (:class:`Undisturbed`). The delay is tiny,
because an answer never waits.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Generator, Hashable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from types import FrameType
from typing import Any, Generic, NamedTuple, Protocol, TypeVar, overload

import msgspec

from map_reduce.errors import (
    ClusterError,
    NotListening,
    NotTrusted,
    ProtocolError,
    Refused,
    Unreachable,
)
from map_reduce.messages import BULK, HELD, Answer, Answers, Message, No, Request, WrongCluster
from map_reduce.messages.identifiers import Address, Member
from map_reduce.transport import NOT_SHARED, Ask, Clock, Handler, Posted, Transport, refusal
from map_reduce.transport.threads import Threads, run_guarded
from map_reduce.util.lazy import Log

A = TypeVar("A", bound=Message)
B = TypeVar("B", bound=Message)
C = TypeVar("C", bound=Message)
E = TypeVar("E")
T = TypeVar("T")

_LONG: tuple[type[Message], ...] = (*BULK, *HELD)
"""The time for their answers does not show how busy a node is."""

SILENT_MAX = 100
"""How many silent peers are remembered."""


class Peers:
    """The asking side of a node or a client.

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
        deadlines: Deadlines | None = None,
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
        self._silent: set[Address] = set()

    def of_cluster(self, cluster_id: str) -> Peers:
        """A client's Peers with the same transport, for nodes of one cluster only."""
        return Peers(
            self._transport,
            timeout_s=self.timeout_s,
            cluster_id=cluster_id,
            handler=self._handler,
            here=self._here,
            deadlines=self._deadlines,
        )

    def cut_off(self) -> None:
        """Stop asking the node in this process, which is being closed: it is then Unreachable."""

        def gone(request: Request) -> Message:
            raise Unreachable(f"{self._here}: this node was closed")

        self._handler = gone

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
            with undisturbed:
                return self._handler(request)
        timeout_s = timeout_s or self.timeout_s + self.allowance_s
        return self._heard(peer, lambda: self._call(peer, request, timeout_s))

    def _heard(self, peer: Address, read: Callable[[], Message]) -> Message:
        try:
            reply = read()
        except Unreachable:
            if len(self._silent) < SILENT_MAX:
                self._silent.add(peer)
            raise
        self._silent.discard(peer)
        if isinstance(reply, WrongCluster):
            raise Refused(
                f"{peer} belongs to another cluster ({reply.cluster_id or 'none yet'}); if it "
                "should be in this one, start it again with --join"
            )
        return reply

    def post(self, peer: Address, message: Message, timeout_s: float) -> Posted | None:
        """Send a message without waiting for the reply, which :meth:`read` returns. None if nothing
        was sent; then use :meth:`send`."""
        if self._handler is not None and peer == self._here:
            return None
        return self._transport.post(peer, Request(self.cluster_id, self.me, message), timeout_s)

    def read(self, posted: Posted) -> Message:
        """The reply to a posted message. Raises as :meth:`send`."""
        return self._heard(posted.peer, posted.read)

    def _call(self, peer: Address, request: Request, timeout_s: float) -> Message:
        if self._deadlines is None or isinstance(request.body, _LONG):
            return self._transport.call(peer, request, timeout_s)
        start_s = time.monotonic()
        try:
            reply = self._transport.call(peer, request, timeout_s)
        except (NotListening, NotTrusted):
            raise
        except Unreachable:
            self.note_silence(timeout_s)
            raise
        self._deadlines.answered(time.monotonic() - start_s)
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
            reply, error = None, None
            try:
                reply = carry_out(wanted)
            except Exception as failure:  # noqa: BLE001  # the procedure handles it
                error = failure
    except StopIteration as end:
        result: T = end.value
        return result


# ------------------------------------------------------------------ deadlines


ALLOWANCE_S_MAX = 10.0


class Deadlines(Protocol):
    """Measures answer times, and gives the extra time for the next request."""

    @property
    def allowance_s(self) -> float:
        """The extra time that a request can take."""

    def answered(self, took_s: float) -> None:
        """A request was answered after this time."""

    def silent(self, waited_s: float) -> None:
        """A request was not answered within this time."""


class Lateness:
    """Extra time on a node; see above. Safe to use from many threads."""

    TURNS = 8
    """How often threads wait for their turn, on both sides, until a request is answered."""

    LATE_S_MIN = 0.02
    """Less is no load: on any machine, threads wake some milliseconds late."""

    FADES_S = 5.0
    """A note loses its weight evenly over this time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._late_s = 0.0
        self._noted_s = clock.now_s()

    def note(self, late_s: float) -> None:
        """A thread woke this much later than it wanted to."""
        with self._lock:
            now_s = self._clock.now_s()
            if late_s >= self._left_s(now_s):
                self._late_s, self._noted_s = late_s, now_s

    @property
    def allowance_s(self) -> float:
        with self._lock:
            late_s = self._left_s(self._clock.now_s())
        return 0.0 if late_s < self.LATE_S_MIN else min(self.TURNS * late_s, ALLOWANCE_S_MAX)

    def _left_s(self, now_s: float) -> float:
        return self._late_s * max(0.0, 1 - (now_s - self._noted_s) / self.FADES_S)

    def answered(self, took_s: float) -> None:
        """Do nothing: the times of others say little about this node."""

    def silent(self, waited_s: float) -> None:
        """Do nothing: one frozen node must not slow down the rest."""


class AnswerTimes:
    """Extra time for a client; see above. Safe to use from many threads."""

    TIMES_USUAL = 4
    """A client waits this many times as long as answers usually take."""

    WEIGHT = 0.25
    """The weight of the latest answer in the average."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._usual_s = 0.0
        self._silences = 0  # since the last answer

    @property
    def allowance_s(self) -> float:
        return min(max(0.0, self.TIMES_USUAL * self._usual_s - self._timeout_s), ALLOWANCE_S_MAX)

    def answered(self, took_s: float) -> None:
        self._usual_s += self.WEIGHT * (took_s - self._usual_s)
        self._silences = 0

    def silent(self, waited_s: float) -> None:
        self._silences += 1
        if self._silences > 1:
            self._usual_s = max(self._usual_s, 2 * waited_s / self.TIMES_USUAL)


# ------------------------------------------------------------------ signals


SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGALRM, signal.SIGHUP)
"""Signals by which scripts are ended or interrupted."""

SignalHandler = Callable[[int, FrameType | None], object]


class Undisturbed:
    """A context manager; see above. It can be nested, and does nothing in threads that run no
    signal handlers."""

    def __init__(self) -> None:
        self._depth = 0  # in the main thread
        self._handlers: dict[int, SignalHandler] = {}
        self._arrived: list[tuple[int, FrameType | None]] = []

    def __enter__(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        if self._depth:
            self._depth += 1
            return
        try:
            for number in SIGNALS:
                handler = signal.getsignal(number)
                # Not the system's handlers or a C library's; nor ours, if a finalizer enters again.
                if callable(handler) and handler != self._note:
                    self._handlers[number] = handler
                    signal.signal(number, self._note)
            self._depth = 1
        except BaseException:  # from a handler that was not replaced yet
            self._restore()
            raise

    def __exit__(self, *_: object) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        if self._depth > 1:
            self._depth -= 1
            return
        try:
            self._restore()  # before _depth is 0: a finalizer that enters now replaces nothing
        finally:
            self._depth = 0

    def _note(self, number: int, frame: FrameType | None) -> None:
        self._arrived.append((number, frame))

    def _restore(self) -> None:
        """Restore all handlers, and call those whose signals have arrived. Then raise any error."""
        raised: BaseException | None = None
        while self._handlers or self._arrived:
            try:
                for number, handler in tuple(self._handlers.items()):
                    signal.signal(number, handler)
                    self._handlers.pop(number, None)
                while self._arrived:
                    number, frame = self._arrived.pop(0)
                    restored = signal.getsignal(number)
                    if callable(restored):
                        restored(number, frame)
            except BaseException as error:  # noqa: BLE001  it is raised below
                raised = error
        if raised is not None:
            raise raised


undisturbed = Undisturbed()
"""The only instance, because a process has one main thread."""

# ----------------------------------------------------------------------
# Send small requests to peers in batches: orders to nodes, and reports to masters.
#
# :class:`Outbox` decides which items go together, and when. :class:`Post` has the threads that
# send them, and gives each item its answer.
#
# For each peer, at most one batch is *under way*: sent, but not answered. Later messages for the
# peer wait, and go together in the next batch::
#
#     put ──▶ waits ──▶ under way ──▶ answered
#               ▲            │
#               │            └─ done(peer): the next batch may go
#               └─ withdrawn, as if it had never been put
#
# So a message to an idle peer goes at once and alone; there is no timer. The longer answers take,
# the larger batches are, so a busy peer gets fewer requests. (Databases call this group commit.)
#
# - **Order.** Items for a peer are taken in the order in which they were put. A later item can
#   arrive first only if the batch of an earlier one was not answered and is still on its way.
# - **Limits.** A batch has at most ``items_max`` items and ``bytes_max`` bytes; a larger item goes
#   alone. At most ``senders_max`` batches are under way in total.
# - **Peers do not delay each other.** They take turns, one batch each. A peer that does not answer
#   keeps only one sender busy.
# - **Keys.** An item can be withdrawn by its key while it waits. A new item with the key of a
#   waiting one replaces it.
# - **Answers.** A batch gets one answer per item, in order (:class:`~map_reduce.messages.Answers`).
#   If a peer does not answer a batch item by item, for example because it cannot read it, each item
#   is sent again alone. So a bad item does not affect others, but an item can be carried out twice,
#   as after a broken connection. All items of this module allow that.
# - **A node's messages to itself** do not wait: its own handler answers them at once, in the
#   caller's thread.


log = Log(__name__)
P = TypeVar("P", bound=Hashable)


class _Put(msgspec.Struct, Generic[T], frozen=True):
    item: T
    size_bytes: int


class PeerBatch(msgspec.Struct, Generic[P, T], frozen=True):
    """Items that go to a peer together, in the order in which they were put."""

    peer: P
    items: tuple[T, ...]


class Outbox(Generic[P, T]):
    """Waiting messages by peer; see above.

    Args:
        items_max: items in a batch.
        bytes_max: bytes in a batch of several items.
        senders_max: batches that are sent at a time.
    """

    def __init__(self, *, items_max: int, bytes_max: int, senders_max: int) -> None:
        self._items_max = items_max
        self._bytes_max = bytes_max
        self._senders_max = senders_max
        self._waiting: dict[P, dict[Hashable, _Put[T]]] = {}
        self._turns: dict[P, None] = {}  # peers with waiting items and no batch under way
        self._under_way: dict[P, frozenset[Hashable]] = {}
        self._taking = 0  # senders that are about to take a batch

    def put(self, peer: P, key: Hashable, item: T, size_bytes: int) -> None:
        self._waiting.setdefault(peer, {})[key] = _Put(item, size_bytes)
        if peer not in self._under_way:
            self._turns[peer] = None

    def has(self, peer: P, key: Hashable) -> bool:
        """Whether an item with this key waits or is under way."""
        return key in self._waiting.get(peer, ()) or key in self._under_way.get(peer, ())

    def withdraw(self, peer: P, key: Hashable) -> bool:
        """Forget a waiting item. False if none waits: it is under way, answered or unknown."""
        waiting = self._waiting.get(peer)
        if waiting is None or waiting.pop(key, None) is None:
            return False
        if not waiting:
            del self._waiting[peer]
            self._turns.pop(peer, None)
        return True

    def wants_sender(self) -> bool:
        """Whether to start one more sender, which then takes a batch. Ask until this is False."""
        wanted = len(self._turns) > self._taking
        if wanted and self._taking + len(self._under_way) < self._senders_max:
            self._taking += 1
            return True
        return False

    def take(self) -> PeerBatch[P, T] | None:
        """A sender's next batch, to be followed by ``done``; None if the sender should end."""
        self._taking -= 1
        peer = next(iter(self._turns), None)
        if peer is None:
            return None
        del self._turns[peer]
        waiting, room_bytes = self._waiting[peer], self._bytes_max
        keys: list[Hashable] = []
        for key, put in waiting.items():
            room_bytes -= put.size_bytes
            if len(keys) == self._items_max or (keys and room_bytes < 0):
                break
            keys.append(key)
        items = tuple(waiting.pop(key).item for key in keys)
        if not waiting:
            del self._waiting[peer]
        self._under_way[peer] = frozenset(keys)
        return PeerBatch(peer, items)

    def done(self, peer: P) -> None:
        """The peer has answered, or will not; the sender takes the next batch."""
        del self._under_way[peer]
        self._taking += 1
        if peer in self._waiting:
            self._turns[peer] = None

    def clear(self) -> None:
        """Forget all waiting items."""
        self._waiting.clear()
        self._turns.clear()


ITEMS_MAX = 128
"""Items in a batch: a node takes about 0.1 ms for each, and its thread is busy meanwhile."""

BYTES_MAX = 1 << 20
"""Encoded bytes in a batch of several items; a message can have four times as many."""

SENDERS_MAX = 16
"""Peers that can each keep a thread waiting. Threads are started as needed."""

Item = TypeVar("Item")
AnswerHeard = Callable[[Answer | ClusterError], None]
"""Called with an item's answer or error, from a thread of the post or the caller's thread."""


class _Letter(NamedTuple):
    item: Any  # encoded if it goes to another node
    heard: AnswerHeard


class Post(Generic[Item]):
    """Sends items of one kind. Safe to use from many threads.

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
        self._threads = Threads(name, threads_max=SENDERS_MAX)
        self._lock = threading.Lock()
        self._closed = False
        self._outbox: Outbox[Address, _Letter] = Outbox(
            items_max=ITEMS_MAX, bytes_max=BYTES_MAX, senders_max=SENDERS_MAX
        )

    def put(self, peer: Address, key: Hashable, item: Item, heard: AnswerHeard) -> None:
        """Send the item with the next :meth:`flush`, or at once if the peer is this node."""
        if peer == self._peers.member.address:
            self._deliver(peer, (_Letter(item, heard),))
            return
        try:
            encoded = msgspec.msgpack.encode(item)  # once, which also gives its length
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            heard(ProtocolError(f"a {type(item).__name__} cannot be encoded: {error}"))
            return
        letter = _Letter(msgspec.Raw(encoded), heard)
        with self._lock:
            if not self._closed:
                self._outbox.put(peer, key, letter, len(encoded))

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

    # ------------------------------------------------------------------ a sender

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

    def _deliver(self, peer: Address, letters: Sequence[_Letter]) -> None:
        """Send the letters, and give each its answer."""
        answers = self._ask(peer, letters)
        for letter, answer in zip(letters, answers, strict=True):
            run_guarded(partial(letter.heard, answer), self._name)

    def _ask_one_by_one(
        self, peer: Address, letters: Sequence[_Letter]
    ) -> Sequence[Answer | ClusterError]:
        answers: list[Answer | ClusterError] = []
        for letter in letters:
            if answers and isinstance(answers[-1], Unreachable):
                answers.append(answers[-1])  # each one would wait as long as the last
            else:
                answers += self._ask(peer, (letter,))
        return answers

    def _ask(self, peer: Address, letters: Sequence[_Letter]) -> Sequence[Answer | ClusterError]:
        """The answer or error for each letter."""
        request = self._envelope(tuple(letter.item for letter in letters))
        try:
            reply = self._peers.request(peer, request, Answers)
            if len(reply.answers) == len(letters):
                return reply.answers
            raise ProtocolError(f"{peer} gave {len(reply.answers)} answers to {len(letters)} items")
        except (ProtocolError, Refused) as error:
            if len(letters) > 1:
                log.info("sending the requests one by one, because the batch failed: %s", error)
                return self._ask_one_by_one(peer, letters)
            return (error,)
        except ClusterError as error:
            return (error,) * len(letters)
        except Exception as error:  # our fault: the callers that wait must know it
            log.exception("%s: could not ask %s", self._name, peer)
            problem = f"{peer} was not asked: {type(error).__name__}: {error}"
            return (ClusterError(problem),) * len(letters)


def answer_each(items: Sequence[Item], answer: Callable[[Item], Answer]) -> Answers:
    """A handler's answer to a batch: a fault in one item does not affect the others."""
    return Answers(tuple(_answer(item, answer) for item in items))


def _answer(item: Item, answer: Callable[[Item], Answer]) -> Answer:
    try:
        return answer(item)
    except Exception as error:  # our fault: the other items still get answers
        log.exception("could not answer a %s", type(item).__name__)
        return No(f"internal error ({type(error).__name__})")
