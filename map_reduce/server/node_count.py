"""Counts the nodes of a cluster, and tracks how many are expected.

The expected number is the highest that this node has seen, until an operator accepts fewer.

A stopped node is expected to return, because its data folder still holds its data, and supervisors
stop nodes in order to restart them. A node without a data folder leaves permanently. Each node
assumes that the others are configured like itself in this respect.

After all nodes have stopped, for example in a reboot, one of them may not return, and another node
may take its address. So the expected number is saved in the data folder, along with each node's
address and the identity of its record store.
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

from map_reduce.errors import ConfigError
from map_reduce.messages.base import NOT_DECODABLE, json_decoder
from map_reduce.messages.identifiers import Address, Member

log = logging.getLogger(__name__)
FILE_NAME = "nodes"


class LastRing(msgspec.Struct, frozen=True):
    """The most recent ring membership in which no node was missing.

    Attributes:
        wanted: the expected number of nodes.
        identities: the identity of each node's record store by address, or 0 if it is unknown.
        missing_since_s: when each absent node was first found missing, as Unix time.
    """

    wanted: int = 0
    cluster_id: str = ""
    identities: dict[str, int] = {}
    missing_since_s: dict[str, float] = {}

    def others(self, me: Address, cluster_id: str) -> tuple[Address, ...]:
        """Return the addresses of the ring's other nodes, so that this node can rejoin them.

        The result is empty if this node is configured for another cluster, or if its address has
        changed. At a new address, the node could be a clone, which must not meet the original.
        """
        if str(me) not in self.identities or cluster_id not in ("", self.cluster_id):
            return ()
        return tuple(
            Address.parse(address_text)
            for address_text in self.identities
            if address_text != str(me)
        )


class NodeCount(NamedTuple):
    """A snapshot of which nodes are present and which are missing.

    Attributes:
        here: the number of nodes that are present.
        wanted: the expected number of nodes.
        missing: the last known addresses of the missing nodes, or empty if they are unknown.
        addresses: the addresses of the nodes that are present.
        since_s: when each node in ``missing`` was first found missing, as Unix time.
    """

    here: int
    wanted: int
    missing: tuple[Address, ...]
    addresses: frozenset[Address]
    since_s: tuple[float, ...]


class NodeCounter:
    """Compares the ring's current members with the expected members.

    One periodic thread calls :meth:`update`. The other methods can be called from any thread.

    Args:
        has_left: returns whether a member has announced its departure.
        folder: the node's data folder, or None if the node persists nothing.
        find_identities: queries members for the identities of their record stores. Members that do
            not respond are omitted.
        cluster_id: returns the ring's cluster id.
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
        self._seen: dict[Member, int] = {}  # current member -> its identity, or 0 if unknown
        self._vanished: set[Member] = set()
        self._accepted = False
        self.last = self._saved = self._read()

    def count(self) -> NodeCount:
        with self._lock:
            addresses = frozenset(member.address for member in self._seen)
            here = len(self._seen)
            wanted = self.last.wanted
            missing = self._list_missing_addresses() if here < wanted else ()
            return NodeCount(here, wanted, missing, addresses, self._missing_since_s(missing))

    def _missing_since_s(self, missing: Iterable[Address]) -> tuple[float, ...]:
        now_s = time.time()
        return tuple(self.last.missing_since_s.get(str(address), now_s) for address in missing)

    def _list_missing_addresses(self) -> tuple[Address, ...]:
        """Return the last known addresses of the missing nodes, or () if they cannot be determined.

        Present nodes are matched by identity first, because nodes may have swapped addresses, and
        otherwise by address.
        """
        unmatched = dict(self.last.identities)
        old_addresses = {known: address_text for address_text, known in unmatched.items() if known}
        new = []
        for member, identity in self._seen.items():
            address_text = str(member)
            if identity in old_addresses:
                unmatched.pop(old_addresses[identity], None)
            elif not identity and unmatched.get(address_text):
                # This member has not reported its identity yet, so it could be any of the nodes.
                return ()
            else:
                new.append(address_text)
        for address_text in new:
            unmatched.pop(address_text, None)
        is_consistent = len(unmatched) == self.last.wanted - len(self._seen)
        return tuple(map(Address.parse, unmatched)) if is_consistent else ()

    def addresses_by_identity(self) -> dict[int, Address]:
        """Return the node addresses of the last complete ring, keyed by record store identity."""
        return {
            known: Address.parse(address_text)
            for address_text, known in self.last.identities.items()
            if known
        }

    def find_earlier_holders(self, me: Member) -> list[Member]:
        """Return the members that have the same identity as ``me``, and started before it."""
        with self._lock:
            return [
                member
                for member, identity in self._seen.items()
                if identity == self._seen.get(me)
                and (member.incarnation, member) < (me.incarnation, me)
            ]

    def update(self, members: Iterable[Member]) -> None:
        """Record the ring's current members.

        If no node is missing, they are saved as the complete ring. Otherwise, the time at which
        each absent node went missing is saved.
        """
        current = sorted(members)
        known = {member: self._seen.get(member, 0) for member in current}
        if unknown := tuple(member for member, identity in known.items() if not identity):
            known |= self._identities_of(unknown)
        # A clone, or a node's former address, must not raise the expected number of nodes.
        is_distinct = len({known[member] or member for member in known}) == len(known)
        with self._lock:
            if self._path is None:
                self._vanished |= self._seen.keys() - known.keys()
                for member in [member for member in self._vanished if self._has_left(member)]:
                    self._vanished.discard(member)
                    self.last = msgspec.structs.replace(self.last, wanted=self.last.wanted - 1)
            self._seen = known
            if (is_distinct and self.last.wanted <= len(known)) or self._accepted:
                self._mark_complete()
            elif missing := self._list_missing_addresses():
                since_s = dict(zip(map(str, missing), self._missing_since_s(missing), strict=True))
                self.last = msgspec.structs.replace(self.last, missing_since_s=since_s)
            self._accepted = False
            self._write()

    def accept(self) -> None:
        """Accept the current number of nodes as the expected number.

        A node that has just died may still be counted, so the count at the next update is accepted
        too.
        """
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
            last = json_decoder(LastRing).decode(self._path.read_bytes())
            # Validate the addresses here, so that no later use of them can fail.
            for address_text in last.identities:
                Address.parse(address_text)
        except (OSError, ConfigError, *NOT_DECODABLE) as error:
            log.warning("the list of the cluster's nodes in %s is ignored: %s", self._path, error)
            return LastRing()
        return last

    def _write(self) -> None:
        """Save the last complete ring if it has changed. On failure, the next update retries."""
        if self._path is not None and self.last != self._saved:
            new = self._path.with_name(f"{FILE_NAME}.new")
            try:
                new.write_bytes(msgspec.json.encode(self.last))
                os.replace(new, self._path)
            except OSError as error:
                log.info("the list of the cluster's nodes could not be written to disk: %s", error)
                return
        self._saved = self.last
