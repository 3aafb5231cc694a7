"""Collect a node's problems and figures, for those who monitor it.

Problems are of the node itself, its data and its cluster. The node reports them in its status and
in its log: when a problem has lasted for some seconds, once a day while it lasts, and when it is
over.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from map_reduce.blocks.repair import Repair
from map_reduce.blocks.store import DiskRoom
from map_reduce.jobs.executor.output import WorkSoFar
from map_reduce.messages import HealthProblem
from map_reduce.messages.base import json_decoder
from map_reduce.messages.identifiers import Address, Member
from map_reduce.records.service import OwnReplica
from map_reduce.transport.roles import WARN_DAYS
from map_reduce.transport.threads import Loop

log = logging.getLogger(__name__)

INTERVAL_S = 2.0
TOLD_AFTER_S = 10.0
"""A node that only restarts is back by then."""

ASKED_MAX = 2
"""Missing nodes that are asked in one step."""

STUCK_AFTER_S = 60.0
"""A round of a loop takes seconds, even if the node is busy and others are silent."""

TOLD_AGAIN_S = 24 * 3600.0
DAY_S = 86400.0

ADVICE = {
    "records": "free space on full disks, and start the nodes that are missing; if these are lost "
    "for good, delete the jobs that wait for them with map-reduce release ID",
    "copies": "free space on full disks, and start the nodes that are missing",
    "disk": "map-reduce jobs lists all jobs; map-reduce release ID deletes one with its data",
    "nodes": "restart frozen nodes; start missing ones, with --join and the address of one that is "
    "here; if they will not return, run map-reduce ring --accept",
    "certificates": "run map-reduce certs renew, and replace the old files with the files that it "
    "lists",
}
"""What to do about a problem; the text of a problem with the ring says this itself."""


class NodeHealth:
    """See the module's docstring.

    Args:
        why_cut_off: see :class:`~map_reduce.ring.service.Ring`.
        expires_at_s: when the node's certificates end, in seconds since 1970; None if it has none.
        now_s: monotonic seconds.
        loops: the node's loops, none of which should stop.
        is_frozen: asks whether a node accepts connections, but does not answer.
    """

    def __init__(
        self,
        *,
        own: OwnReplica,
        repair: Repair,
        room: DiskRoom,
        headcount: Headcount,
        why_cut_off: Callable[[], str],
        expires_at_s: Callable[[], float | None],
        now_s: Callable[[], float],
        loops: Sequence[Loop] = (),
        is_frozen: Callable[[Address], bool] = lambda address: False,
    ) -> None:
        self._own = own
        self._repair = repair
        self._room = room
        self._headcount = headcount
        self._why_cut_off = why_cut_off
        self._expires_at_s = expires_at_s
        self._now_s = now_s
        self._loops = loops
        self._is_frozen = is_frozen
        self._frozen: frozenset[Address] = frozenset()
        self._turn = 0
        self._next_s: dict[str, float] = {}  # when to log each problem next
        self._have_ended = False
        self._told: set[str] = set()

    def problems(self) -> tuple[HealthProblem, ...]:
        """Return all present problems."""
        found = {
            "ring": self._stuck() or self._why_cut_off(),
            "records": self._records(),
            "copies": self._repair.lateness(),
            "disk": self._room.shortage(),
            "nodes": self._nodes(),
            "certificates": self._certificates(),
        }
        return tuple(HealthProblem(word, text) for word, text in found.items() if text)

    def step(self) -> None:
        """Store records again if that is possible, and log changes. Called by one thread."""
        if self._own.failure and not self._room.refusal():
            self._own.renew()
        self._look_for_frozen()
        now_s, problems = self._now_s(), self.problems()
        if (ended := have_ended(self._expires_at_s())) and not self._have_ended:
            self._next_s.pop("certificates", None)  # only their coming end was logged
        self._have_ended = ended
        for problem in problems:
            if now_s >= self._next_s.setdefault(problem.word, now_s + TOLD_AFTER_S):
                self._next_s[problem.word] = now_s + TOLD_AGAIN_S
                self._told.add(problem.word)
                advice = f". To do: {ADVICE[problem.word]}" if problem.word in ADVICE else ""
                log.warning("problem with %s: %s%s", problem.word, problem.text, advice)
        for word in self._next_s.keys() - {problem.word for problem in problems}:
            del self._next_s[word]
            if word in self._told:
                self._told.discard(word)
                log.warning("solved: problem with %s", word)

    def _stuck(self) -> str:
        for loop in self._loops:
            if (for_s := loop.in_step_s) > STUCK_AFTER_S:
                return f"the thread {loop.name} has been stuck for {for_s:.0f} s; restart this node"
        return ""

    def _records(self) -> str:
        failure = self._own.failure
        return f"this node cannot store records: {failure}" if failure else ""

    def _look_for_frozen(self) -> None:
        """Ask the missing nodes, a few in each step, since a frozen one cannot be started again."""
        count = self._headcount.count()
        missing = [address for address in count.missing if address not in count.addresses]
        frozen = {*self._frozen}.intersection(missing)
        for _ in missing[:ASKED_MAX]:
            self._turn += 1
            address = missing[self._turn % len(missing)]
            (frozen.add if self._is_frozen(address) else frozen.discard)(address)
        self._frozen = frozenset(frozen)

    def _nodes(self) -> str:
        count = self._headcount.count()
        if not 0 < count.here < count.wanted:
            return ""
        text = f"{count.here} of {count.wanted} nodes are in the ring"
        frozen = [str(address) for address in count.missing if address in self._frozen]
        missing = [
            f"the node that was at {address}" if address in count.addresses else str(address)
            for address in count.missing
            if address not in self._frozen
        ]
        text += f"; missing: {', '.join(missing)}" if missing else ""
        return text + (f"; frozen or overloaded: {', '.join(frozen)}" if frozen else "")

    def _certificates(self) -> str:
        expires_at_s = self._expires_at_s()
        if expires_at_s is None or (days := (expires_at_s - time.time()) / DAY_S) >= WARN_DAYS:
            return ""
        return f"the certificates {'end' if days >= 0 else 'ended'} {in_days(days)}"


def have_ended(expires_at_s: float | None) -> bool:
    """Whether certificates are no longer valid, so that nobody can talk to the node."""
    return expires_at_s is not None and expires_at_s <= time.time()


def in_days(days: float) -> str:
    """Return a time as text: ``in 3 days``, ``5 hours ago``."""
    amount, unit = (abs(days), "day") if abs(days) >= 1 else (abs(days) * 24, "hour")
    span = f"{amount:.0f} {unit}{'' if round(amount) == 1 else 's'}"
    if not round(amount):
        span = "less than an hour"
    return f"in {span}" if days >= 0 else f"{span} ago"


# ----------------------------------------------------------------------
# How many nodes the cluster should have: as many as this node has seen, until people accept fewer.
#
# A node that was stopped is expected back, since its data folder still has its data: supervisors
# stop nodes to start them again. Without a data folder a node leaves for good. A node assumes that
# the others are like itself.
#
# After a stop of all nodes, as by a reboot, one of them may not come back, and others can have its
# address. So the number is kept in the data folder, with each node's address and the identity of
# its records.


FILE_NAME = "nodes"


class LastRing(msgspec.Struct, frozen=True):
    """A node's ring when it was last complete.

    Attributes:
        wanted: how many nodes there should be.
        identities: those of the nodes' records, by address; 0 if unknown.
    """

    wanted: int = 0
    cluster_id: str = ""
    identities: dict[str, int] = {}

    def others(self, me: Address, cluster_id: str) -> tuple[Address, ...]:
        """The other nodes, if this one is still at its address, and not told to be in another
        cluster. Elsewhere it can be a copy, which must not meet the original."""
        if str(me) not in self.identities or cluster_id not in ("", self.cluster_id):
            return ()
        return tuple(Address.parse(at) for at in self.identities if at != str(me))


class NodeCount(NamedTuple):
    """The nodes at one moment.

    Attributes:
        here: how many there are.
        wanted: how many there should be.
        missing: the last addresses of the others; empty if these are unknown.
        addresses: of those that are here.
    """

    here: int
    wanted: int
    missing: tuple[Address, ...]
    addresses: frozenset[Address]


class Headcount:
    """Counts nodes; see above. A loop calls ``look``; any thread can call the rest.

    Args:
        has_left: returns whether a member said that it leaves.
        folder: the node's data folder; None if the node keeps nothing.
        identities_of: asks members for the identities of their records; those that do not answer
            are left out.
        cluster_id: returns the ring's.
    """

    def __init__(
        self,
        has_left: Callable[[Member], bool],
        folder: Path | None = None,
        identities_of: Callable[[tuple[Member, ...]], Mapping[Member, int]] = lambda members: {},
        cluster_id: Callable[[], str] = lambda: "",
    ) -> None:
        self._has_left = has_left
        self._identities_of = identities_of
        self._cluster_id = cluster_id
        self._path = None if folder is None else folder / FILE_NAME
        self._lock = threading.Lock()
        self._seen: dict[Member, int] = {}  # and their identities; 0 if unknown
        self._vanished: set[Member] = set()
        self._accepted = False
        self.last = self._kept = self._read()

    def count(self) -> NodeCount:
        with self._lock:
            addresses = frozenset(member.address for member in self._seen)
            here, wanted = len(self._seen), self.last.wanted
            missing = self._missing() if here < wanted else ()
            return NodeCount(here, wanted, missing, addresses)

    def _missing(self) -> tuple[Address, ...]:
        """The last addresses of the missing nodes. A node that is here is known by its identity,
        as nodes can have exchanged their addresses, or else by its address."""
        last = dict(self.last.identities)
        moved = {known: at for at, known in last.items() if known}
        new = []
        for member, identity in self._seen.items():
            at = str(member)
            if identity in moved:
                last.pop(moved[identity], None)
            elif not identity and last.get(at):
                return ()  # it has not told yet which one it is
            else:
                new.append(at)
        for at in new:
            last.pop(at, None)
        right = len(last) == self.last.wanted - len(self._seen)
        return tuple(map(Address.parse, last)) if right else ()

    def places(self) -> dict[int, Address]:
        """Where the records of each identity were when no node was missing."""
        return {known: Address.parse(at) for at, known in self.last.identities.items() if known}

    def look(self, members: Iterable[Member]) -> None:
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
                self._complete()
            self._accepted = False
            self._write()

    def accept(self) -> None:
        """Accept the present number of nodes as complete. One that has just died can still be among
        them, so the number at the next look is accepted too."""
        with self._lock:
            self._accepted = True
            self._complete()
            self._write()

    def _complete(self) -> None:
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
            log.warning("the nodes that the cluster had cannot be read: %s", error)
            return LastRing()

    def _write(self) -> None:
        """Write the last ring if it has changed. If that fails, the next look tries again."""
        if self._path is not None and self.last != self._kept:
            new = self._path.with_name(f"{FILE_NAME}.new")
            try:
                new.write_bytes(msgspec.json.encode(self.last))
                os.replace(new, self._path)
            except OSError as error:
                log.info("the nodes of the cluster could not be written to disk: %s", error)
                return
        self._kept = self.last


class Vitals(NamedTuple):
    """A node's state at one moment. It contains no data of users, and no addresses or paths.

    Attributes:
        problems: the kinds of problems, as in ``map-reduce ping``.
        nodes_wanted: how many nodes there should be.
        blocks_short: blocks in this node's arc that lacked a copy at the last check.
        disk_free_bytes: of the disk with the least free space.
        certificates_end_at_s: since 1970; None if the node has no certificates.
        jobs: the number of jobs of which this node is the master, by phase.
    """

    problems: tuple[str, ...]
    nodes: int
    nodes_wanted: int
    slots: int
    slots_busy: int
    worker_memory_bytes: int
    blocks: int
    block_bytes: int
    blocks_short: int
    repair_bytes: int
    records: int
    disk_free_bytes: int
    certificates_end_at_s: float | None
    jobs: Mapping[str, int]
    done: WorkSoFar
