"""Defines the interface of a replica's record store, and an in-memory implementation."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from typing import Protocol

from map_reduce.dht.records.paxos import Held

IDENTITY_BITS = 63


class RecordStore(Protocol):
    """Interface for the thread-safe storage of one replica's records.

    Once any method has raised OSError, nothing more can be made durable until :meth:`renew` has
    rewritten the replica's entire state.
    """

    @property
    def identity(self) -> int:
        """The replica's random identity, which is created with the store and lost with it."""

    @property
    def incarnation(self) -> int:
        """The incarnation of the node that opened the store, which exceeds all earlier ones."""

    @property
    def waits_for_disk(self) -> bool:
        """Whether :meth:`sync` performs disk I/O, and can therefore be slow."""

    def held(self) -> tuple[Held, ...]:
        """Return the records that the store contained when it was opened."""

    def append(self, held: Held) -> int:
        """Replace a record's entry, and return the position to pass to :meth:`sync`.

        Raises:
            OSError: the write failed.
        """

    def sync(self, position: int) -> None:
        """Block until everything that was appended up to ``position`` is durable.

        Raises:
            OSError: the sync failed, so the data might or might not be durable.
        """

    def renew(self, held: Iterable[Held]) -> None:
        """Recover from a failure by durably replacing the store's contents with these records.

        Raises:
            OSError: the disk is still failing.
        """

    def close(self) -> None:
        """Release all resources. Appends that have not been synced can be lost."""


def new_identity() -> int:
    """Return a random replica identity that is unique with very high probability."""
    return int.from_bytes(os.urandom(8), "big") >> (64 - IDENTITY_BITS)


class MemoryRecordStore:
    """A RecordStore that persists nothing, and relies on the acceptor's in-memory state."""

    waits_for_disk = False

    def __init__(self) -> None:
        self.identity = new_identity()
        self.incarnation = time.time_ns()

    def held(self) -> tuple[Held, ...]:
        return ()

    def append(self, held: Held) -> int:
        return 0

    def sync(self, position: int) -> None:
        """Do nothing, because in-memory state cannot be made durable."""

    def renew(self, held: Iterable[Held]) -> None:
        """Do nothing, because writes to memory cannot fail."""

    def close(self) -> None:
        """Do nothing, because this store holds no resources."""
