"""Counts the nodes of a cluster, and remembers how many there should be.

There should be as many as this node has seen, until an operator accepts fewer.

A node that was stopped is expected back, since its data folder still has its data: supervisors
stop nodes to start them again. Without a data folder a node leaves for good. A node assumes that
the others are like itself.

After a stop of all nodes, as by a reboot, one of them may not come back, and others can have its
address. So the number is kept in the data folder, with each node's address and the identity of
its records.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from map_reduce.messages.base import json_decoder
from map_reduce.messages.identifiers import Address, Member

log = logging.getLogger(__name__)
FILE_NAME = "nodes"


class LastRing(msgspec.Struct, frozen=True):
    """A node's ring when it was last complete.

    Attributes:
        wanted: how many nodes there should be.
        identities: those of the nodes' records, by address; 0 if unknown.
        missing_since_s: when each absent node was first missed, in seconds since 1970.
    """

    wanted: int = 0
    cluster_id: str = ""
    identities: dict[str, int] = {}
    missing_since_s: dict[str, float] = {}

    def others(self, me: Address, cluster_id: str) -> tuple[Address, ...]:
        """Return the other nodes, if this one is still at its address and is not configured for
        another cluster. At another address it can be a copy, which must not meet the original."""
        if str(me) not in self.identities or cluster_id not in ("", self.cluster_id):
            return ()
        return tuple(
            Address.parse(address_text)
            for address_text in self.identities
            if address_text != str(me)
        )


class NodeCount(NamedTuple):
    """The nodes at one moment.

    Attributes:
        here: how many there are.
        wanted: how many there should be.
        missing: the last addresses of the others; empty if these are unknown.
        addresses: of those that are here.
        since_s: when each of ``missing`` was first missed, in seconds since 1970.
    """

    here: int
    wanted: int
    missing: tuple[Address, ...]
    addresses: frozenset[Address]
    since_s: tuple[float, ...]


class NodeCounter:
    """Compares the members of the ring with the expected ones. A loop calls :meth:`update`; any
    thread can call the other methods.

    Args:
        has_left: returns whether a member has announced that it leaves.
        folder: the node's data folder; None if the node keeps nothing.
        find_identities: asks members for the identities of their records; those that do not answer
            are left out.
        cluster_id: returns the id of the ring.
    """

    def __init__(
        self,
        has_left: Callable[[Member], bool],
        folder: Path | None = None,
        find_identities: Callable[[tuple[Member, ...]], Mapping[Member, int]] = lambda members: {},
        cluster_id: Callable[[], str] = lambda: "",
    ) -> None:
        self._has_left = has_left
        self._identities_of = find_identities
        self._cluster_id = cluster_id
        self._path = None if folder is None else folder / FILE_NAME
        self._lock = threading.Lock()
        self._seen: dict[Member, int] = {}  # and their identities; 0 if unknown
        self._vanished: set[Member] = set()
        self._accepted = False
        self.last = self._saved = self._read()

    def count(self) -> NodeCount:
        with self._lock:
            addresses = frozenset(member.address for member in self._seen)
            here = len(self._seen)
            wanted = self.last.wanted
            missing = self._missing() if here < wanted else ()
            return NodeCount(here, wanted, missing, addresses, self._since_s(missing))

    def _since_s(self, missing: Iterable[Address]) -> tuple[float, ...]:
        now_s = time.time()
        return tuple(self.last.missing_since_s.get(str(address), now_s) for address in missing)

    def _missing(self) -> tuple[Address, ...]:
        """The last addresses of the missing nodes. A node that is here is known by its identity,
        as nodes can have exchanged their addresses, or else by its address."""
        last = dict(self.last.identities)
        moved = {known: address_text for address_text, known in last.items() if known}
        new = []
        for member, identity in self._seen.items():
            address_text = str(member)
            if identity in moved:
                last.pop(moved[identity], None)
            elif not identity and last.get(address_text):
                return ()  # it has not reported its identity yet
            else:
                new.append(address_text)
        for address_text in new:
            last.pop(address_text, None)
        right = len(last) == self.last.wanted - len(self._seen)
        return tuple(map(Address.parse, last)) if right else ()

    def places(self) -> dict[int, Address]:
        """Where the records of each identity were when no node was missing."""
        return {
            known: Address.parse(address_text)
            for address_text, known in self.last.identities.items()
            if known
        }

    def update(self, members: Iterable[Member]) -> None:
        """Note the present members. Save them if no node is missing, or else since when."""
        now = sorted(members)
        known = {member: self._seen.get(member, 0) for member in now}
        if unknown := tuple(member for member, identity in known.items() if not identity):
            known |= self._identities_of(unknown)
        with self._lock:
            if self._path is None:
                self._vanished |= self._seen.keys() - known.keys()
                for member in [member for member in self._vanished if self._has_left(member)]:
                    self._vanished.discard(member)
                    self.last = msgspec.structs.replace(self.last, wanted=self.last.wanted - 1)
            self._seen = known
            if self.last.wanted <= len(known) or self._accepted:
                self._mark_complete()
            elif missing := self._missing():
                since_s = dict(zip(map(str, missing), self._since_s(missing), strict=True))
                self.last = msgspec.structs.replace(self.last, missing_since_s=since_s)
            self._accepted = False
            self._write()

    def accept(self) -> None:
        """Accept the present number of nodes as complete. One that has just died can still be among
        them, so the number at the next update is accepted too."""
        with self._lock:
            self._accepted = True
            self._mark_complete()
            self._write()

    def _mark_complete(self) -> None:
        identities = {str(member): identity for member, identity in self._seen.items()}
        self.last = LastRing(len(self._seen), self._cluster_id(), identities)
        self._vanished.clear()

    def _read(self) -> LastRing:
        if self._path is None or not self._path.exists():
            return LastRing()
        try:
            text = self._path.read_bytes()
            if text.strip().isdigit():  # of an earlier version
                return LastRing(int(text))
            return json_decoder(LastRing).decode(text)
        except (OSError, msgspec.MsgspecError) as error:
            log.warning("the saved list of the cluster's nodes cannot be read: %s", error)
            return LastRing()

    def _write(self) -> None:
        """Write the last ring if it has changed. If that fails, the next update tries again."""
        if self._path is not None and self.last != self._saved:
            new = self._path.with_name(f"{FILE_NAME}.new")
            try:
                new.write_bytes(msgspec.json.encode(self.last))
                os.replace(new, self._path)
            except OSError as error:
                log.info("the list of the cluster's nodes could not be written to disk: %s", error)
                return
        self._saved = self.last
