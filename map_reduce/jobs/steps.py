"""What masters, watchers and attempts ask of their node, and what the masters of a node share.

Their work is written once, as *steps*: generators that yield a request to the outside and are sent
the answer, or are thrown the error. A driver carries the steps out: in a node with threads and the
ring (``server/node.py``), in the simulators in virtual time (``testing/simulator/node.py``). So the
simulators run the same code as a node. The requests about records are in ``records/paxos.py``.

While a step waits for an answer, it holds no lock except one taken with :class:`TakeTurn`.

**Leases.** Each renewal is a write to a record: two messages to each of its members. A master
renews its lease three times within its length. If a hundred masters did that with short leases, the
ring would do nothing else; renewals would come late, watchers would take over the jobs, and that is
even more work. So all masters of a node together renew ``RENEWALS_PER_S_MAX`` leases a second. With
many masters, leases are longer; the record contains the length, and watchers read it there. Leases
are also longer if the node runs late.

If a master's process has ended, its address refuses connections. Other nodes notice that at once,
whatever the lease.

**The nodes that can be given work** (:class:`Directory`). One loop reads the ring's membership
view, and asks each new member for its slots once. In rings that are larger than a view it walks the
successor lists. Masters are told of each change.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from enum import Enum
from typing import Any, NamedTuple, Protocol, TypeVar

from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import (
    BlockRef,
    Done,
    EndJob,
)
from map_reduce.messages.identifiers import Member
from map_reduce.records.steps import RecordWish
from map_reduce.transport.effects import Ask, AskAll
from map_reduce.util.lazy import Log

log = Log(__name__)

T = TypeVar("T")


class FetchBlock(NamedTuple):
    """Fetch a block. The answer is its bytes. Raises MapReduceError."""

    ref: BlockRef


class StoreBlock(NamedTuple):
    """Store a block. The answer is its BlockRef. Raises MapReduceError."""

    name: str
    data: bytes


class PutFile(NamedTuple):
    """Store a finished file, which is moved. Raises MapReduceError."""

    ref: BlockRef
    path: str


class Turn(Protocol):
    """A lock for steps that must not run at the same time, such as a ``threading.Lock``."""

    def acquire(self, blocking: bool = True) -> bool: ...

    def release(self) -> None: ...


class TakeTurn(NamedTuple):
    """Wait for the lock. The steps that take it must release it."""

    turn: Turn


Wish = RecordWish | FetchBlock | StoreBlock | PutFile | Ask | AskAll | TakeTurn
Steps = Generator[Wish, Any, T]


def in_one(call: Callable[[], T]) -> Steps[T]:
    """Wrap a call as steps without requests. It can keep its thread for long."""
    yield from ()
    return call()


class Crew(Enum):
    """The threads that carry steps out. Each crew has its own, so none waits for another's work."""

    MASTERS = "master"  # becoming a job's master, which waits for its record
    EVENTS = "master-event"  # events of jobs, which wait for nothing
    SENDERS = "master-send"  # messages to other nodes, some of which may be silent
    WRITERS = "master-write"  # writes of records, which can take longer still
    FETCHERS = "fetching"  # fetching the input of attempts, which can be slow
    KEEPERS = "attempts"  # storing the output of attempts
    CHECKERS = "checks"  # checks of functions for clients


class Driver(Protocol):
    """Carries steps out."""

    def start(self, crew: Crew, steps: Steps[None]) -> None:
        """Carry steps out soon, in parallel with others."""

    def finish(self, steps: Steps[T]) -> T:
        """Carry steps out in this thread. Raises what they raise."""

    def close(self) -> None:
        """Drop waiting steps, and return when the running ones have ended."""


TELL_TRIES = 4
"""How often to repeat a message to a busy node. If it misses all, its next repair finds out."""


def tell(member: Member, message: EndJob) -> Steps[None]:
    """Send a message that can be lost. Repeat it a few times if the node is only busy."""
    for tries_left in reversed(range(TELL_TRIES)):
        try:
            yield Ask(member.address, message, (Done,))
            return
        except ClusterError as error:
            busy = isinstance(error, Unreachable) and error.connected
            if not busy or not tries_left:
                log.info("%s did not take %s: %s", member, type(message).__name__, error)
                return


def bits_of(numbers: Iterable[int]) -> bytes:
    """Set a bit for each number, as in AdoptJob."""
    bits = bytearray()
    for number in numbers:
        bits.extend(bytes(max(0, number // 8 + 1 - len(bits))))
        bits[number // 8] |= 1 << number % 8
    return bytes(bits)
