"""Simulates hosts on a network in virtual time. All simulators are built on this module.

**Time.** A step of a process, or the handling of one message, is atomic and takes no time. In an
overloaded world, it first waits for a CPU. All events are in one queue, ordered by time and then by
insertion, so a run depends only on its seed.

**Randomness.** Each purpose (workload, faults, network, a node) has its own random stream, so that
removing one fault from a plan does not affect the other streams. Only ``Random.random`` is used,
because its sequence is the same in every Python version.

**The network** decides when each message is delivered, and whether it is lost or duplicated. Each
message has its own delay, so messages can be reordered.

**Hosts.** A host is one incarnation of a node, or a client. Its work is written as *processes*,
which are generators. A process yields an effect, and is resumed with the result or with a
ClusterError::

    Ask        send a request to one node; fails if the node is down or does not respond
    AskAll     send requests to several nodes concurrently; returns the timely replies, by peer
    Sleep      let time pass

These effects are defined in ``dht/transport/effects.py``. If a procedure also yields other effects,
``translate_effects`` turns it into a process, with a driver (such as ``driver.py``) that implements
them in terms of these three. A process terminates with its host, and all its events are delayed
while the host is paused. This module knows nothing about the protocols that the hosts run, such as
the ring, blocks, records or jobs.
"""

from __future__ import annotations

import hashlib
import heapq
import logging
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from random import Random
from types import GeneratorType
from typing import Any, Protocol, TypeVar

from map_reduce.dht.transport.effects import Ask, AskAll, Sleep, refusal
from map_reduce.errors import ClusterError, NotListening, Unreachable
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Address, Member

T = TypeVar("T")

SECOND_US = 1_000_000

DELAY_US = (200, 3_000)

TIMEOUT_S = 0.5

REQUESTED, REPLIED, TIMED_OUT, WRITTEN, ACTED = range(5)
"""Kinds of events in a trace."""

HASH_BATCH_SIZE = 4096
"""How many numbers (four per event) are hashed at a time. Hashing in batches is faster."""


class RandomStream:
    """A stream of random numbers that depends only on ``purpose`` and ``seed``."""

    def __init__(self, seed: int, purpose: str) -> None:
        digest = hashlib.sha256(f"{seed}/{purpose}".encode()).digest()
        self.uniform = Random(int.from_bytes(digest, "big")).random
        """Return a random float in the range [0, 1)."""

    def chance(self, probability: float) -> bool:
        return self.uniform() < probability

    def below(self, bound: int) -> int:
        """Return a random integer from 0 to ``bound - 1``."""
        return int(self.uniform() * bound)

    def within(self, low: int, high: int) -> int:
        """Return a random integer from ``low`` to ``high``, inclusive."""
        return low + int(self.uniform() * (high - low + 1))

    def heavy_tailed_int(self, low: int, high: int) -> int:
        """Return a random integer from ``low`` to ``high``. About half are in the lowest tenth."""
        reach = self.uniform() * self.uniform() * self.uniform()
        return low + int(reach * (high - low))

    def one_of(self, choices: Sequence[T]) -> T:
        return choices[self.below(len(choices))]


class EventOwner(Protocol):
    """The owner of events. They are dropped if the owner is down, and delayed while it is
    paused."""

    up: bool
    paused_until_us: int


class VirtualTime:
    """A clock that jumps from one queued event to the next."""

    def __init__(self) -> None:
        self.now_us = 0
        self._queue: list[
            tuple[int, int, EventOwner | None, Callable[..., object], tuple[Any, ...]]
        ] = []
        self._age = count(1)

    def now_s(self) -> float:
        return self.now_us / SECOND_US

    def at(
        self,
        delay_us: int,
        owner: EventOwner | None,
        action: Callable[..., object],
        *arguments: Any,
    ) -> None:
        """Schedule a call of ``action`` after ``delay_us``.

        If there is an ``owner``, the call is dropped if the owner is down, and delayed while it is
        paused.
        """
        entry = (self.now_us + delay_us, next(self._age), owner, action, arguments)
        heapq.heappush(self._queue, entry)

    def after(self, seconds: float, action: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call of ``action`` after ``seconds``, regardless of which hosts are up."""
        self.at(int(seconds * SECOND_US), None, action, *arguments)

    def run_until(self, end_us: int) -> None:
        self.run(end_us)
        self.now_us = end_us

    def run(self, end_us: float = float("inf"), done: Callable[[], bool] | None = None) -> None:
        """Run the queued events up to ``end_us``, or until ``done`` returns true."""
        queue = self._queue
        while queue and queue[0][0] <= end_us and not (done and done()):
            at_us, _, owner, action, arguments = heapq.heappop(queue)
            self.now_us = at_us
            if owner is None:
                action(*arguments)
            elif not owner.up:
                continue
            elif owner.paused_until_us > at_us:
                self.at(owner.paused_until_us - at_us, owner, action, *arguments)
            else:
                action(*arguments)


@contextmanager
def silenced_log() -> Iterator[None]:
    """Silence the nodes' log, because faults are normal in a simulator."""
    log = logging.getLogger("map_reduce")
    level = log.level
    log.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        log.setLevel(level)


class Network:
    """A simulated network between numbered nodes, with delays, loss, duplication and partitions.

    Clients have number -1 and are never partitioned. A node's messages to itself have no delay.

    Args:
        delay_us: the minimum and maximum delay of a message.
        loss, doubling: the probabilities that a message is lost, and that it is duplicated.
    """

    def __init__(
        self,
        draws: RandomStream,
        *,
        delay_us: tuple[int, int] = DELAY_US,
        loss: float = 0.0,
        doubling: float = 0.0,
    ) -> None:
        self._draws = draws
        self._uniform = draws.uniform
        self._shortest_us = delay_us[0]
        self._delays_us = delay_us[1] - delay_us[0] + 1
        self._loss = loss
        self._doubling = doubling
        self._cut_links: list[tuple[int, int]] = []

    def part(self, first: int, other: int) -> None:
        """Break the link between two nodes, in both directions."""
        self._cut_links += [(first, other), (other, first)]

    def join(self, first: int, other: int) -> None:
        """Restore the link that :meth:`part` broke. Do nothing if the link already works."""
        self._cut_links = [
            pair for pair in self._cut_links if pair not in ((first, other), (other, first))
        ]

    def heal(self) -> None:
        """Remove all network faults, so that every later message is delivered exactly once."""
        self._cut_links.clear()
        self._loss = self._doubling = 0.0

    def draw_delays(self, sender: int, receiver: int) -> tuple[int, ...]:
        """Return a delay in microseconds for each delivered copy of a message (none if it is
        lost)."""
        if sender == receiver:
            return (0,)
        if self._cut_links and (sender, receiver) in self._cut_links:
            return ()
        delay_us = self._shortest_us + int(self._uniform() * self._delays_us)
        if self._loss and self._draws.chance(self._loss):
            return ()
        if self._doubling and self._draws.chance(self._doubling):
            return delay_us, 10 * delay_us
        return (delay_us,)


VirtualProcess = Generator[Ask | AskAll | Sleep, Any, T]
ResultCallback = Callable[[Any, ClusterError | None], None]


class Host:
    """One incarnation of a simulated node, or a client.

    Clients have number -1, and receive no requests.

    Args:
        sender: the member that appears as the sender of this host's requests.
    """

    def __init__(self, world: World, number: int = -1, sender: Member | None = None) -> None:
        self.world = world
        self.number = number
        self.sender = sender
        self.up = True
        # Whether the machine is down too, so that connections time out instead of being refused.
        self.vanished = False
        self.paused_until_us = 0

    def run(self, process: VirtualProcess[T], callback: ResultCallback) -> None:
        """Start a process immediately, and pass its result or error to ``callback``."""
        self.world.resume(self, _run_with_callback(process, callback))

    def handle(
        self, message: Message, sender: Member | None
    ) -> Message | VirtualProcess[Any] | None:
        """Handle a request. Return the response, a process that produces it later, or None."""
        raise AssertionError(f"host {self.number} is not asked {message}")

    def stepped(self, message: object) -> None:
        """A hook that runs after each step if ``World.watched`` is set, with the step's message."""

    def pause(self, duration_us: int) -> None:
        """Pause the host, which delays its incoming messages and its processes."""
        self.paused_until_us = max(self.paused_until_us, self.world.now_us + duration_us)


def _run_with_callback(
    process: VirtualProcess[T], callback: ResultCallback
) -> VirtualProcess[None]:
    try:
        result = yield from process
    except ClusterError as error:
        callback(None, error)
    else:
        callback(result, None)


class TrafficObserver(Protocol):
    """An observer of all simulated requests and replies, for counting traffic."""

    def request(self, sender: Member | None, message: Message) -> None: ...

    def reply(self, message: Message) -> None: ...


class OpenRequest:
    """A pending request. For an ``AskAll``, ``replies`` holds the replies received so far."""

    __slots__ = ("ask", "enough", "host", "missing", "open", "peer", "process", "replies")

    def __init__(self, host: Host, process: VirtualProcess[Any], peer: int) -> None:
        self.host = host
        self.process = process
        self.peer = peer
        self.open = True
        self.replies: dict[Any, Message] | None = None
        self.ask: Ask | None = None
        self.missing: set[Any]
        self.enough: Callable[[dict[Any, Any]], bool]


class World(VirtualTime):
    """Delivers messages between simulated hosts, and resumes their processes.

    Args:
        addresses: the nodes' addresses, indexed by node number.
        timeout_s: the timeout for an ``Ask``.
        overload: returns the number of microseconds that a step waits for a CPU. If None, steps do
            not wait.
    """

    def __init__(
        self,
        addresses: Sequence[Address],
        network: Network,
        *,
        timeout_s: float = TIMEOUT_S,
        readable: bool = False,
        overload: Callable[[], int] | None = None,
    ) -> None:
        super().__init__()
        self.overload = overload
        self.addresses = addresses
        self.network = network
        self.trace = Trace(readable)
        self.meter: TrafficObserver | None = None
        self.watched = readable
        """Whether hosts are notified of every step (:meth:`Host.stepped`)."""
        self.follows: type[Message] | None = None
        self.replies_in_flight: dict[int, tuple[OpenRequest, Message]] = {}
        """The replies in flight. Only replies of the type in ``follows`` are tracked."""
        self._hosts: list[Host | None] = [None] * len(addresses)
        self._number = {address: number for number, address in enumerate(addresses)}
        self._timeout_us = int(timeout_s * SECOND_US)
        # The pending timeouts of ``Ask`` requests, earliest first.
        self._timeouts: deque[tuple[int, int, OpenRequest]] = deque()

    def add_host(self, host: Host) -> None:
        """Register a host at the address that corresponds to its number."""
        self._hosts[host.number] = host

    def host(self, number: int) -> Host | None:
        """Return the host with the given number, or None if it is down."""
        host = self._hosts[number]
        return host if host is not None and host.up else None

    def hosts(self) -> Iterator[Host]:
        return (host for host in self._hosts if host is not None and host.up)

    def number_of(self, address: Address) -> int:
        return self._number[address]

    def start_process(self, host: Host, process: VirtualProcess[Any]) -> None:
        """Schedule a process to start after the current step."""
        self._step_after(0, host, self.resume, host, process)

    def _step_after(
        self, delay_us: int, host: Host | None, step: Callable[..., object], *arguments: Any
    ) -> None:
        self.at(delay_us + (self.overload() if self.overload else 0), host, step, *arguments)

    def resume(self, host: Host, process: VirtualProcess[Any], answer: object = None) -> None:
        """Run a process until it yields its next effect, and start that effect."""
        try:
            if isinstance(answer, ClusterError):
                effect = process.throw(answer)
                answer = None
            else:
                effect = process.send(answer)
        except StopIteration:
            effect = None
        if self.watched:
            host.stepped(answer)
        if effect is None:
            return
        if isinstance(effect, Ask):
            self._send_request(host, process, effect)
        elif isinstance(effect, Sleep):
            delay_us = round(effect.seconds * SECOND_US)
            self._step_after(delay_us, host, self.resume, host, process)
        else:
            self._send_requests(host, process, effect)

    def _send_request(self, host: Host, process: VirtualProcess[Any], ask: Ask) -> None:
        number = self._number[ask.address]
        request = OpenRequest(host, process, number)
        request.ask = ask
        self._start_timeout(request)
        self._send(request, number, ask.message, None)

    def _send_requests(self, host: Host, process: VirtualProcess[Any], effect: AskAll) -> None:
        request = OpenRequest(host, process, -1)
        request.replies = {}
        request.missing = set(effect.messages)
        request.enough = effect.enough
        for peer, message in effect.messages.items():
            self._send(request, self._number[peer.address], message, peer)
        timeout_s = TIMEOUT_S if effect.timeout_s is None else effect.timeout_s
        timeout_us = int(timeout_s * SECOND_US) if effect.messages else 0
        self.at(timeout_us, host, self._time_out, request)

    def _send(self, request: OpenRequest, number: int, message: Message, key: Any) -> None:
        if self.meter is not None:
            self.meter.request(request.host.sender, message)
        for delay_us in self.network.draw_delays(request.host.number, number):
            self._step_after(delay_us, None, self._deliver, request, number, message, key)

    def _deliver(self, request: OpenRequest, number: int, message: Message, key: Any) -> None:
        target = self._hosts[number]
        asker = request.host
        if target is None or not target.up:
            if target is None or not target.vanished:
                error = NotListening(f"{self.addresses[number]} refuses connections")
                self._reply(request, number, error, key)
            return
        if target.paused_until_us > self.now_us:
            wait_us = target.paused_until_us - self.now_us
            self.at(wait_us, None, self._deliver, request, number, message, key)
            return
        self.trace.record(self.now_us, REQUESTED, asker.number, number)
        answer = target.handle(message, asker.sender)
        if self.trace.lines is not None:
            self._trace_request(asker, number, message, answer)
        if self.watched:
            target.stepped(message)
        if isinstance(answer, GeneratorType):
            self.resume(target, self._reply_later(request, number, answer, key))
        elif answer is not None:
            self._reply(request, number, answer, key)  # type: ignore[arg-type]

    def _reply_later(
        self, request: OpenRequest, number: int, answering: VirtualProcess[Any], key: Any
    ) -> VirtualProcess[None]:
        answer = yield from answering
        if answer is not None:
            if self.trace.lines is not None:
                line = self.describe_message(answer)
                self.log(f"{self.name(number)} → {self.name(request.host.number)}  {line}")
            self._reply(request, number, answer, key)

    def _reply(
        self, request: OpenRequest, number: int, reply: Message | ClusterError, key: Any
    ) -> None:
        if self.meter is not None and not isinstance(reply, ClusterError):
            self.meter.reply(reply)
        for delay_us in self.network.draw_delays(number, request.host.number):
            token = 0
            if self.follows is not None and isinstance(reply, self.follows):
                token = next(self._age)
                self.replies_in_flight[token] = request, reply
            self._step_after(
                delay_us, request.host, self._receive_reply, request, reply, key, token
            )

    def _receive_reply(
        self, request: OpenRequest, reply: Message | ClusterError, key: Any, token: int
    ) -> None:
        if token:
            del self.replies_in_flight[token]
        if not request.open:
            return
        replies = request.replies
        if replies is None:
            self.trace.record(self.now_us, REPLIED, request.host.number, request.peer)
            self._resume_requester(request, reply)
        elif key in request.missing:
            request.missing.remove(key)
            if not isinstance(reply, ClusterError):
                replies[key] = reply
            if not request.missing or request.enough(replies):
                self.trace.record(self.now_us, REPLIED, request.host.number, len(replies))
                self._resume_requester(request, replies)

    def _resume_requester(self, request: OpenRequest, answer: Any) -> None:
        request.open = False
        if self.trace.lines is not None and isinstance(answer, ClusterError):
            who = f"{self.name(request.host.number)} → {self.name(request.peer)}"
            self.trace.log(self.now_us, f"{who}  no answer")
        ask = request.ask
        if ask is not None and not ask.accepts(answer) and not isinstance(answer, ClusterError):
            answer = refusal(ask, answer)
        self.resume(request.host, request.process, answer)

    def _start_timeout(self, request: OpenRequest) -> None:
        """Start the timeout of an ``Ask``.

        Almost all requests are answered in time, and all timeouts have the same length. To keep the
        event queue small, only the earliest timeout is in it. The others wait in a FIFO queue, and
        are dropped if their request has completed in the meantime.
        """
        at_us = self.now_us + self._timeout_us
        age = next(self._age)
        if not self._timeouts:
            heapq.heappush(self._queue, (at_us, age, None, self._first_timeout, ()))
        self._timeouts.append((at_us, age, request))

    def _first_timeout(self) -> None:
        timeouts = self._timeouts
        _, _, request = timeouts.popleft()
        while timeouts and not timeouts[0][2].open:
            timeouts.popleft()
        if timeouts:
            at_us, age, _ = timeouts[0]
            heapq.heappush(self._queue, (at_us, age, None, self._first_timeout, ()))
        host = request.host
        if not (request.open and host.up):
            return
        if (wait_us := host.paused_until_us - self.now_us) > 0:
            self.at(wait_us, host, self._time_out, request)
        else:
            self._time_out(request)

    def _time_out(self, request: OpenRequest) -> None:
        if not request.open:
            return
        self.trace.record(self.now_us, TIMED_OUT, request.host.number, request.peer)
        if request.replies is None:
            address = self.addresses[request.peer]
            error = Unreachable(f"{address} gave no answer in time")
            error.is_overdue = bool(self.overload and self.host(request.peer))
            self._resume_requester(request, error)
        else:
            self._resume_requester(request, request.replies)

    def log(self, text: str) -> None:
        """Add a line to the human-readable trace, if that is enabled."""
        self.trace.log(self.now_us, text)

    def name(self, number: int) -> str:
        return self.addresses[number].host if number >= 0 else "client"

    def describe_message(self, message: object) -> str:
        """Describe a message on one line, for the trace."""
        return type(message).__name__

    def _trace_request(self, asker: Host, number: int, message: Message, answer: object) -> None:
        later = isinstance(answer, GeneratorType)
        line = f"{self.name(asker.number)} → {self.name(number)}  {self.describe_message(message)}"
        self.log(line if later else f"{line};  {self.describe_message(answer)}")


class Trace:
    """A hash of a run's events, and optionally a text log. Equal seeds produce equal hashes."""

    def __init__(self, readable: bool) -> None:
        self._hash = hashlib.blake2b(digest_size=16)
        # The events that have not been hashed yet, as four numbers each.
        self._unhashed: list[int] = []
        self.lines: list[str] | None = [] if readable else None
        self.events = 0

    def record(self, at_us: int, kind: int, node: int, other: int) -> None:
        """Count and hash one event. ``kind`` is a numeric event type, such as ``REQUESTED``."""
        self.events += 1
        self._unhashed += (at_us, kind, node, other)
        if len(self._unhashed) >= HASH_BATCH_SIZE:
            self._hash_pending()

    def _hash_pending(self) -> None:
        text = "%d %d %d %d;" * (len(self._unhashed) // 4) % tuple(self._unhashed)
        self._hash.update(text.encode())
        self._unhashed.clear()

    def log(self, at_us: int, text: str) -> None:
        """Add a line of text to the trace, if the human-readable log is enabled."""
        if self.lines is not None:
            self.lines.append(f"{at_us / 1000:10.1f} ms  {text}")

    def seal(self, text: str) -> None:
        """Add ``text``, such as a dump of the final states, to the trace's hash."""
        self._hash_pending()
        self._hash.update(text.encode())

    def digest(self) -> str:
        self._hash_pending()
        return self._hash.hexdigest()
