"""Defines the interface of a replica's record store, with an implementation in memory."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from typing import Protocol

from map_reduce.dht.records.paxos import Held

IDENTITY_BITS = 63


class RecordStore(Protocol):
    """One replica's memory of its records (``records``). Safe to use from many threads.

    After any method has raised OSError, nothing more can be made durable until :meth:`renew` has
    written all that the replica knows.
    """

    @property
    def identity(self) -> int:
        """The identity of this memory: random, created with it and lost with it."""

    @property
    def incarnation(self) -> int:
        """The incarnation of the node that opened the store: larger than every earlier one."""

    @property
    def waits_for_disk(self) -> bool:
        """Whether :meth:`sync` can be slow."""

    def held(self) -> tuple[Held, ...]:
        """The records that the store had when it was opened."""

    def append(self, held: Held) -> int:
        """Replace the record of the same name; return the position up to which to :meth:`sync`.

        Raises:
            OSError: the write failed.
        """

    def sync(self, position: int) -> None:
        """Return once everything appended up to ``position`` is durable.

        Raises:
            OSError: it is unknown whether it is durable.
        """

    def renew(self, held: Iterable[Held]) -> None:
        """After a failure, store exactly these records, and make them durable.

        Raises:
            OSError: the disk still fails.
        """

    def close(self) -> None:
        """Release everything. Appends that were not synchronised can be lost."""


def new_identity() -> int:
    """A random identity that practically no other replica has ever had."""
    return int.from_bytes(os.urandom(8), "big") >> (64 - IDENTITY_BITS)


class MemoryRecordStore:
    """A RecordStore that stores nothing: the acceptor's own memory is enough."""

    waits_for_disk = False

    def __init__(self) -> None:
        self.identity = new_identity()
        self.incarnation = time.time_ns()

    def held(self) -> tuple[Held, ...]:
        return ()

    def append(self, held: Held) -> int:
        return 0

    def sync(self, position: int) -> None:
        """Do nothing: memory does not survive a crash."""

    def renew(self, held: Iterable[Held]) -> None:
        """Do nothing: writes to memory cannot fail."""

    def close(self) -> None:
        """Do nothing: there is nothing to release."""
