"""Defines the effects by which masters, watchers and executors use their node.

Their work is written once, as *steps*: generators that yield an effect and are sent its result, or
are thrown its error. A driver executes the effects: on a node with threads and the ring
(``server/driver.py``), in the simulators in virtual time (``testing/virtual_cluster/driver.py``).
So the simulators run the same code as a node. Steps can also yield the effects of
``dht/transport/effects.py`` and ``dht/records/effects.py``.

While a step waits for a result, it holds no lock except one taken with :class:`AcquireLock`.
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
    """Fetch a block. The result is its bytes. Raises MapReduceError."""

    ref: BlockRef


class StoreBlock(NamedTuple):
    """Store a block. The result is its BlockRef. Raises MapReduceError."""

    name: str
    data: bytes


class PutFile(NamedTuple):
    """Store a finished file, which is moved. Raises MapReduceError."""

    ref: BlockRef
    path: str


class StepLock(Protocol):
    """A lock for steps that must not run at the same time, such as a ``threading.Lock``."""

    def acquire(self, blocking: bool = True) -> bool: ...

    def release(self) -> None: ...


class AcquireLock(NamedTuple):
    """Wait for the lock. The steps that take it must release it."""

    lock: StepLock


StepEffect = RecordEffect | FetchBlock | StoreBlock | PutFile | Ask | AskAll | AcquireLock
Steps = Generator[StepEffect, Any, T]


def as_steps(call: Callable[[], T]) -> Steps[T]:
    """Wrap a call as steps that yield no effect. The call can keep its thread for long."""
    yield from ()
    return call()


class ThreadGroup(Enum):
    """The groups of threads that execute steps. Each has its own threads, so none waits for the
    work of another."""

    MASTERS = "master"  # becoming a job's master, which waits for its record
    EVENTS = "master-event"  # events of jobs, which wait for nothing
    SENDERS = "master-send"  # messages to other nodes, some of which may be silent
    WRITERS = "master-write"  # writes of records, which can take longer still
    FETCHERS = "fetching"  # fetching the input of attempts, which can be slow
    STORERS = "attempts"  # storing the output of attempts
    CHECKERS = "checks"  # checks of functions for clients


class Driver(Protocol):
    """Executes steps."""

    def start(self, group: ThreadGroup, steps: Steps[None]) -> None:
        """Execute steps soon, in parallel with others."""

    def finish(self, steps: Steps[T]) -> T:
        """Execute steps in this thread. Raises what they raise."""

    def close(self) -> None:
        """Drop waiting steps, and return when the running ones have ended."""


def to_bitmap(numbers: Iterable[int]) -> bytes:
    """Return a bitmap with one bit set for each number, as in AdoptJob."""
    bits = bytearray()
    for number in numbers:
        bits.extend(bytes(max(0, number // 8 + 1 - len(bits))))
        bits[number // 8] |= 1 << number % 8
    return bytes(bits)
