"""Runs a node's acceptor, and makes its state durable before it responds.

Requests are handled one at a time, and their changes are appended to the store in the same order. A
response is sent only once all appends up to that point are durable. Many threads can wait for the
disk concurrently, and none of them holds a lock while it waits.

If the disk fails, the replica's in-memory state is ahead of its disk, so its responses would be
unreliable. The replica then stops serving records, and replies Rejected to every request, including
those that are already waiting. Once the entire state has been written to disk again, the failure is
indistinguishable from lost responses, and the replica resumes (:meth:`LocalReplica.renew`).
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
from map_reduce.messages import Message, Rejected
from map_reduce.messages.identifiers import Address
from map_reduce.messages.records import GetReplica, ListRecords, Replica, ReplicaInfo

log = logging.getLogger(__name__)


class LocalReplica:
    """This node's replica: a thread-safe wrapper around its Paxos acceptor and record store.

    Args:
        store: a store that only this replica uses. The caller is responsible for closing it.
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
        # The store's position after the most recent append.
        self._position = 0
        self._failure: OSError | None = None
        self.leaving = False
        """Whether the node is leaving the ring.

        A leaving replica still responds, but does not become a member of new records.
        """

    def handle(self, message: Message) -> Message | None:
        """Persist a record request and return its response, or None for other messages."""
        if isinstance(message, GetReplica):
            if self.leaving:
                return Rejected(f"{self.me} is leaving the ring")
            return self._rejection() or ReplicaInfo(self.me)
        if isinstance(message, ListRecords):
            # Import lazily, because this module is needed only when someone inspects the ring.
            from map_reduce.dht.records.health import handle_list_records

            return handle_list_records(self.me, self.all_entries(), message)
        replies: list[Message] = []
        if not self._execute(lambda: self._acceptor.handle(message) or (), replies):
            return self._rejection()
        return replies[0] if replies else None

    @property
    def failure(self) -> str:
        """The error that prevents the replica from storing records, or "" if there is none."""
        return "" if self._failure is None else str(self._failure)

    def all_entries(self) -> tuple[Held, ...]:
        """Return the current entries for all records, which might not be durable yet."""
        with self._lock:
            return self._acceptor.all_entries()

    def count(self) -> int:
        """Return the number of records on this replica, excluding buried ones."""
        return sum(not held.buried_s for held in self.all_entries())

    def value_of(self, name: str) -> bytes | None:
        """Return the last value that this replica accepted, which can be stale or uncommitted."""
        with self._lock:
            state = self._acceptor.held(name).state
        return None if state is None else state.value

    def bury(self, name: str, now_s: int) -> None:
        """Discard a deleted record's state, keeping only its name. See ``Acceptor.bury``."""
        self._execute(lambda: self._acceptor.bury(name, now_s), [])

    def bury_job(self, job_id: str, now_s: int) -> None:
        """Discard the state of all of a job's records, keeping only their names."""
        self._execute(lambda: self._acceptor.bury_job(job_id, now_s), [])

    def forget(self, name: str) -> None:
        self._execute(lambda: self._acceptor.forget(name), [])

    def _execute(
        self, step: Callable[[], tuple[ReplicaEffect, ...]], replies: list[Message]
    ) -> bool:
        """Run an acceptor step and persist its changes. Return whether ``replies`` may be sent."""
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
        # Errors are expected while leaving, because the store can be closed before the last
        # request.
        if first and not self.leaving:
            log.error("%s cannot store records until its disk works again: %s", self.me, error)

    def renew(self) -> bool:
        """Rewrite all records to disk after a failure, and return whether the replica recovered."""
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

    def _rejection(self) -> Rejected | None:
        if self._failure is None:
            return None
        return Rejected(f"{self.me} cannot store records at the moment: {self._failure}")
