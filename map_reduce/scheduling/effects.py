"""Defines the effects through which masters, watchers and task runners do I/O.

Their logic is written as *steps*: generators that yield an effect and then receive its result, or
have its exception thrown into them. A driver executes the effects. On a node it uses threads and
the ring (``server/driver.py``), and in the simulators it uses virtual time
(``testing/virtual_cluster/driver.py``), so the simulators run the same code as a node. Steps can
also yield the effects in ``dht/transport/effects.py`` and ``dht/records/effects.py``.

While a generator waits for a result, it must hold no locks other than those that it acquired with
:class:`AcquireLock`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from enum import Enum
from typing import Any, NamedTuple, Protocol, TypeVar

from map_reduce.dht.records.effects import RecordEffect
from map_reduce.dht.transport.effects import Ask, AskAll
from map_reduce.messages import BlockRef

T = TypeVar("T")


class FetchBlock(NamedTuple):
    """Effect that fetches a block and returns its bytes. Raises MapReduceError on failure."""

    ref: BlockRef


class StoreBlock(NamedTuple):
    """Effect that stores a block and returns its BlockRef. Raises MapReduceError on failure."""

    name: str
    data: bytes


class PutFile(NamedTuple):
    """Effect that moves a finished file into the block store. Raises MapReduceError on failure."""

    ref: BlockRef
    path: str


class StepLock(Protocol):
    """A lock, such as ``threading.Lock``, for procedures that must not run concurrently."""

    def acquire(self, blocking: bool = True) -> bool: ...

    def release(self) -> None: ...


class AcquireLock(NamedTuple):
    """Effect that blocks until a lock is acquired. The caller must release the lock."""

    lock: StepLock


StepEffect = RecordEffect | FetchBlock | StoreBlock | PutFile | Ask | AskAll | AcquireLock
Steps = Generator[StepEffect, Any, T]


def as_steps(call: Callable[[], T]) -> Steps[T]:
    """Wrap a function call in a generator that yields no effects. The call is allowed to block."""
    yield from ()
    return call()


class ThreadGroup(Enum):
    """The thread pools in which a driver runs procedures.

    Each group has its own threads, so slow work in one group cannot starve another.
    """

    # Runs the steps to become a job's master, which block on access to the job's record.
    MASTERS = "master"
    # Handles job events, which never block.
    EVENTS = "master-event"
    # Sends messages to other nodes, some of which may be unresponsive.
    SENDERS = "master-send"
    # Writes records, which can take even longer than sending a message.
    WRITERS = "master-write"
    # Fetches the input of attempts, which can be slow.
    FETCHERS = "fetching"
    # Stores the output of attempts.
    STORERS = "attempts"
    # Checks user functions on behalf of clients.
    CHECKERS = "checks"


class Driver(Protocol):
    """Runs generator-based procedures, and executes the effects that they yield."""

    def start(self, group: ThreadGroup, steps: Steps[None]) -> None:
        """Schedule a procedure to run in the background, concurrently with others."""

    def finish(self, steps: Steps[T]) -> T:
        """Run a procedure to completion in the calling thread, and propagate its exceptions."""

    def close(self) -> None:
        """Discard queued procedures, and wait for the running ones to finish."""


def to_bitmap(numbers: Iterable[int]) -> bytes:
    """Return a bitmap with one bit set for each number, as in AdoptJob."""
    bits = bytearray()
    for number in numbers:
        bits.extend(bytes(max(0, number // 8 + 1 - len(bits))))
        bits[number // 8] |= 1 << number % 8
    return bytes(bits)
