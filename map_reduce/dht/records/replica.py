"""Runs a node's acceptor, and makes its state durable before it answers.

Requests are handled one after the other, and their changes are appended to the store in the same
order. A request is answered once everything appended until then is durable. Many threads can wait
for the disk at the same time; no lock is held meanwhile.

If the disk fails, the replica's memory is ahead of its disk, so its answers cannot be relied on.
It keeps no records, and answers No to every request, even to those that are waiting. Once the
disk has taken all of that memory, the failure looks like lost answers, and the replica continues
(:meth:`LocalReplica.renew`).
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from map_reduce.dht.records.paxos import (
    Acceptor,
    Held,
    Persist,
    ReplicaEffect,
    find_recorded_address,
)
from map_reduce.dht.records.store import RecordStore
from map_reduce.messages import Message, No
from map_reduce.messages.identifiers import Address
from map_reduce.messages.records import GetReplica, ListRecords, Replica, ReplicaIs

log = logging.getLogger("map_reduce.records.replica")


class LocalReplica:
    """The replica of this node: its acceptor, with a lock and a store. Safe to use from many
    threads.

    Args:
        store: for this replica alone; the creator closes it.
    """

    def __init__(self, address: Address, store: RecordStore) -> None:
        self.address = address
        self.me = Replica(
            find_recorded_address(store.identity, store.held()) or address, store.identity
        )
        self.waits_for_disk = store.waits_for_disk
        self._store = store
        self._lock = threading.Lock()
        self._acceptor = Acceptor(self.me, store.held())
        self._position = 0  # of the last append
        self._failure: OSError | None = None
        self.leaving = False
        """If true, the replica still answers, but refuses to become a member of records."""

    def handle(self, message: Message) -> Message | None:
        """The answer to a request about records, once it is durable; None for other messages."""
        if isinstance(message, GetReplica):
            if self.leaving:
                return No(f"{self.me} is leaving the ring")
            return self._refusal() or ReplicaIs(self.me)
        if isinstance(message, ListRecords):
            from map_reduce.dht.records.health import answer_list  # late: only to inspect a ring

            return answer_list(self.me, self.all_entries(), message)
        replies: list[Message] = []
        if not self._execute(lambda: self._acceptor.handle(message) or (), replies):
            return self._refusal()
        return replies[0] if replies else None

    @property
    def failure(self) -> str:
        """Why the replica keeps no records; "" if it does."""
        return "" if self._failure is None else str(self._failure)

    def all_entries(self) -> tuple[Held, ...]:
        """The current knowledge of every record, durable or not."""
        with self._lock:
            return self._acceptor.all_entries()

    def count(self) -> int:
        """Number of records that are kept here, without deleted ones."""
        return sum(not held.buried_s for held in self.all_entries())

    def value_of(self, name: str) -> bytes | None:
        """The last value that this replica accepted; the record's value can differ."""
        with self._lock:
            state = self._acceptor.held(name).state
        return None if state is None else state.value

    def bury(self, name: str, now_s: int) -> None:
        """Remember only that the record was deleted; see ``Acceptor.bury``."""
        self._execute(lambda: self._acceptor.bury(name, now_s), [])

    def bury_job(self, job_id: str, now_s: int) -> None:
        """Bury all records of a job."""
        self._execute(lambda: self._acceptor.bury_job(job_id, now_s), [])

    def forget(self, name: str) -> None:
        self._execute(lambda: self._acceptor.forget(name), [])

    def _execute(
        self, step: Callable[[], tuple[ReplicaEffect, ...]], replies: list[Message]
    ) -> bool:
        """Run a step of the acceptor. Only if this returns True may the replies be sent."""
        try:
            with self._lock:
                if self._failure is not None:
                    return False
                for effect in step():
                    if isinstance(effect, Persist):
                        self._position = self._store.append(effect.held)
                    else:
                        replies.append(effect.message)
                position = self._position
            self._store.sync(position)
        except OSError as error:
            self._fail(error)
            return False
        return True

    def _fail(self, error: OSError) -> None:
        first = self._failure is None
        self._failure = error
        if first and not self.leaving:  # otherwise, the store was closed before the last request
            log.error("%s cannot store records until its disk works again: %s", self.me, error)

    def renew(self) -> bool:
        """After a failure, write all records to the disk again; return whether that worked."""
        with self._lock:
            if self._failure is None or self.leaving:
                return False
            try:
                self._store.renew(self._acceptor.all_entries())
            except OSError as error:
                self._failure = error
                return False
            self._failure = None
        log.warning("%s can store records again", self.me)
        return True

    def _refusal(self) -> No | None:
        if self._failure is None:
            return None
        return No(f"{self.me} cannot store records at the moment: {self._failure}")
