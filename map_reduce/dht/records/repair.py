"""Runs the periodic rounds in which a node repairs its records.

Each round checks which other members are present, moves records away from lost members, and buries
records that were deleted a day ago. An unresponsive node does not count as gone while it is in the
ring, because others might still be able to reach it. Each round is limited in work and time, so
that every record gets a turn, and so that a node that shares many records with a dead peer does not
flood the others. A round is written as a procedure (``dht/records/effects.py``), which the record
simulator also runs.

A single thread runs the rounds. ``repair_plan.py`` and ``tombstones.py`` make the decisions.
"""

from __future__ import annotations

import logging
import math
import random
import threading
import time
from collections.abc import Callable, Iterable
from typing import Protocol

from map_reduce.dht.records.effects import (
    FindOwners,
    FindReplicas,
    ForgetRecord,
    MoveRecord,
    ProbeReplicas,
    ReadRecord,
    RecordEffect,
    RecordSteps,
)
from map_reduce.dht.records.paxos import FORGET_INTERVAL_S, Held
from map_reduce.dht.records.quorums import distinct_members, next_config
from map_reduce.dht.records.record import Record
from map_reduce.dht.records.repair_plan import ReconfigurationPlanner, ReplicaTracker
from map_reduce.dht.records.tombstones import NAMES_MAX, TombstoneChecks, find_expired_names
from map_reduce.dht.ring.placement import replica_group
from map_reduce.dht.transport import Clock
from map_reduce.dht.transport.effects import Sleep
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import ClusterError
from map_reduce.messages import names
from map_reduce.messages.identifiers import Address, Member, identifier_of
from map_reduce.messages.records import Config, RecordState, Replica
from map_reduce.messages.timeouts import RECORD_PAUSE_S_MAX

log = logging.getLogger(__name__)

STEP_S_MAX = 2.0

PAUSE_S = 0.02
"""Delay after each record that is moved or read, which limits repair to 50 records per second."""

WITHIN_S = 4.0
LEAVE_TIMEOUT_S = 1.0

PROBE_AGE_S_MAX = 30.0
"""Seconds after which a node in the ring is probed again, to confirm its replica's identity."""

PROBES_MAX = 64


def forget_expired_names(own: RepairableReplica, names_max: int) -> None:
    """Purge the names of buried records that are too old, or that exceed ``names_max``."""
    for name in find_expired_names(own.all_entries(), int(time.time()), names_max):
        own.forget(name)


class RepairableReplica(Protocol):
    """The subset of the ``LocalReplica`` interface that record repair uses."""

    me: Replica
    leaving: bool

    def all_entries(self) -> tuple[Held, ...]: ...

    def bury(self, name: str, now_s: int) -> None: ...

    def forget(self, name: str) -> None: ...


class RecordRepair:
    """Replaces the lost members of a node's records, and buries deleted records.

    Args:
        carry_out: executes an effect in the calling thread.
        ring: returns the last known members of the ring.
        members_max: the number of members that a record should have.
        gone_after_s: how long a replica must be absent before it is replaced.
        address_of: returns a replica's last known address, which FindReplicas updates.
        nodes_expected: returns how many nodes the ring should have. While it has fewer, no record's
            configuration shrinks.
    """

    def __init__(
        self,
        *,
        carry_out: Callable[[RecordEffect], object],
        own: RepairableReplica,
        ring: Callable[[], Iterable[Member]],
        clock: Clock,
        members_max: int,
        gone_after_s: float,
        rng: random.Random,
        buried_max: int = NAMES_MAX,
        pause_s_max: float = RECORD_PAUSE_S_MAX,
        address_of: Callable[[Replica], Address] = lambda replica: replica.address,
        nodes_expected: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self._nodes_expected = nodes_expected
        self._resolve_address = address_of
        self._execute = carry_out
        self._own = own
        self._ring = ring
        self._clock = clock
        self._members_max = members_max
        self._rng = rng
        self._buried_max = buried_max
        self._tracker = ReplicaTracker(
            clock.now_s, gone_after_s=gone_after_s, pause_s_max=pause_s_max
        )
        turn_s = min(5.0, gone_after_s / 6)
        self._planner = ReconfigurationPlanner(
            own.me, clock.now_s, rng.random, members_max=members_max, turn_s=turn_s
        )
        self._tombstones = TombstoneChecks(clock.now_s, rng.random)
        # For each replica whose node is in the ring: that node, and when it last responded.
        self._last_probes: dict[Replica, tuple[Member, float]] = {}
        self._stop = threading.Event()
        self._next_forget_s = clock.now_s() + FORGET_INTERVAL_S
        self.interval_s = min(2.0, gone_after_s / 6)

    def step(self) -> None:
        """Run one round of record repair. Only one thread may call this method."""
        perform(self.steps(), self._execute)

    def steps(self) -> RecordSteps[None]:
        until_s = self._clock.now_s() + STEP_S_MAX
        entries = [entry for entry in self._own.all_entries() if entry.state is not None]
        self._rng.shuffle(entries)
        ring = {member.address: member for member in self._ring()}
        yield from self._probe_members(entries, ring)
        self._tombstones.keep(entry.name for entry in entries)
        # Cache the decision by configuration, because many records have the same members.
        needed: dict[tuple[Config, ...], bool] = {}
        for entry in entries:
            if self._stop.is_set() or self._clock.now_s() >= until_s:
                break
            configs = () if entry.state is None else entry.state.configs
            if configs not in needed:
                needed[configs] = self._planner.may_need_change(
                    entry, self._tracker.gone, len(ring)
                )
            if needed[configs]:
                yield from self._move(entry, ring)
            elif self._tombstones.is_check_due(entry):
                yield from self._write_tombstone(entry)
        if self._clock.now_s() >= self._next_forget_s:
            self._next_forget_s = self._clock.now_s() + FORGET_INTERVAL_S
            forget_expired_names(self._own, self._buried_max)

    def stop(self) -> None:
        """Ask the running repair round to stop as soon as possible."""
        self._stop.set()

    def _probe_members(
        self, entries: Iterable[Held], ring: dict[Address, Member]
    ) -> RecordSteps[None]:
        self._tracker.start_round()
        me = self._own.me
        now_s = self._clock.now_s()
        # A dict serves as a set with a deterministic order.
        co_members: dict[Replica, None] = {}
        for configs in dict.fromkeys(
            entry.state.configs for entry in entries if entry.state is not None
        ):
            members = distinct_members(configs)
            if me in members:
                co_members.update(dict.fromkeys(members))
        co_members.pop(me, None)
        self._tracker.keep([*(replica.address for replica in co_members), me.address])
        self._tracker.record_response(me, away=self._resolve_address(me) != me.address)
        unsure = [replica for replica in co_members if not self._is_fresh(replica, ring, now_s)]
        self._rng.shuffle(unsure)
        responders = yield ProbeReplicas(unsure[:PROBES_MAX])
        displaced = False
        for replica in unsure[:PROBES_MAX]:
            address = self._resolve_address(replica)
            responder = responders.get(replica)
            if responder is not None and responder.identity == replica.identity:
                self._tracker.record_response(replica, away=address != replica.address)
            elif responder is not None and responder.address == replica.address:
                # A new replica has started at this address, so the old replica has either lost its
                # state or moved.
                self._tracker.record_response(responder)
                displaced = True
            elif responder is not None:
                # Another node has taken over the replica's address.
                self._tracker.record_absence(replica.address)
                displaced = True
            elif address not in ring or replica in responders:
                # The replica's node has left the ring, or reports that it stores no records.
                self._tracker.record_absence(replica.address)
                displaced = displaced or address not in ring
            if responder is not None and address in ring:
                self._last_probes[replica] = ring[address], now_s
        self._last_probes = {
            entry: probe for entry, probe in self._last_probes.items() if entry in co_members
        }
        if displaced:
            # The missing replicas might have restarted at other addresses.
            yield FindReplicas(tuple(ring.values()))

    def _is_fresh(self, replica: Replica, ring: dict[Address, Member], now_s: float) -> bool:
        member, seen_s = self._last_probes.get(replica, (None, 0.0))
        return (
            member is not None
            and ring.get(self._resolve_address(replica)) == member
            and now_s - seen_s < PROBE_AGE_S_MAX
        )

    def _move(self, held: Held, ring: dict[Address, Member]) -> RecordSteps[None]:
        try:
            candidates = yield from self._candidates(held, ring)
        except ClusterError as error:
            log.info("the members for record %s could not be found: %s", held.name, error)
            return
        whole_ring = len(ring) if len(ring) >= self._nodes_expected() else None
        members = self._planner.wanted(held, self._tracker.gone, candidates, whole_ring)
        if members is None:
            return
        if (yield from self._reconfigure(held, members)):
            self._planner.record_success(held.name)
        else:
            self._planner.failed(held.name)

    def _candidates(self, held: Held, ring: dict[Address, Member]) -> RecordSteps[Config]:
        """Return live replicas that could become members, clockwise from the record's position."""
        assert held.state is not None
        route = yield FindOwners(identifier_of(names.get_job_id(held.name)))
        count = self._members_max + len(distinct_members(held.state.configs))
        own_address = self._resolve_address(self._own.me)
        members = tuple(
            member
            for member in replica_group(route, count)
            if ring.get(member.address) == member and member.address != own_address
        )
        replicas = yield FindReplicas(members)
        candidates = [replicas[member] for member in members if member in replicas]
        # Probe the candidates to filter out replicas that are about to leave.
        responders = yield ProbeReplicas(candidates)
        return tuple(replica for replica in candidates if responders.get(replica) == replica)

    def _reconfigure(self, held: Held, members: Config) -> RecordSteps[bool]:
        assert held.state is not None
        record = Record(held.name, held.state.born)
        within_s = LEAVE_TIMEOUT_S if self._own.leaving else WITHIN_S
        try:
            yield MoveRecord(record, members, within_s)
        except ClusterError as error:
            log.info("record %s could not be moved: %s", held.name, error)
            yield Sleep(PAUSE_S, self._stop)
            return False
        yield Sleep(PAUSE_S, self._stop)
        log.info("record %s is now stored on %s", held.name, ", ".join(map(str, members)))
        return True

    def leave(self, within_s: float) -> None:
        """Move this node's records to other nodes, as far as time and the available nodes allow.

        Call this after the last repair round. From then on, other nodes do not choose this node as
        a member.
        """
        perform(self._leave(within_s), self._execute)

    def _leave(self, within_s: float) -> RecordSteps[None]:
        self._own.leaving = True
        # A limit of 0 turns the handover off, as under Slurm, where all nodes stop together.
        if not within_s:
            return
        until_s = self._clock.now_s() + within_s
        ring = {member.address: member for member in self._ring()}
        for held in self._own.all_entries():
            state = held.state
            me = self._own.me
            if state is None or state.deleted or me not in state.configs[-1]:
                continue
            if self._clock.now_s() >= until_s:
                log.warning(
                    "this node is leaving, but some of its records were not moved to other nodes"
                )
                return
            try:
                candidates = yield from self._candidates(held, ring)
            except ClusterError as error:
                log.info("the members for record %s could not be found: %s", held.name, error)
                continue
            members = next_config(state.configs[-1], [me], candidates, self._members_max)
            if me not in members and not (yield from self._reconfigure(held, members)):
                # The other nodes are leaving too, or there is no majority.
                return

    def _write_tombstone(self, held: Held) -> RecordSteps[None]:
        assert held.state is not None
        try:
            record = Record(held.name, held.state.born)
            state: RecordState = yield ReadRecord(record, WITHIN_S)
        except ClusterError as error:
            log.info("record %s could not be checked: %s", held.name, error)
        else:
            if state.deleted:
                self._own.bury(held.name, int(time.time()))
                yield ForgetRecord(record)
        yield Sleep(PAUSE_S, self._stop)
