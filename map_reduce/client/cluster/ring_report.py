"""Collects the state of a ring from a client's point of view.

The reachable nodes are queried one after another. If the ring changes in the meantime, the report
can look less consistent than the ring ever was, but never more.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from map_reduce.client.cluster.cache_failures import check_shared_cache
from map_reduce.client.cluster.connect import open_cluster
from map_reduce.dht.blocks.health import ArcHealth, BlocksHealth, count_block_copies
from map_reduce.dht.blocks.transfer import is_acknowledged
from map_reduce.dht.records.health import RecordsHealth, records_health
from map_reduce.dht.ring.census import Census, census
from map_reduce.dht.ring.invariants import (
    compare_with_ideal,
    find_violations,
    principals,
)
from map_reduce.dht.transport.peers import perform
from map_reduce.dht.transport.threads import map_concurrently
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import GetChunk, GetNode, NodeStatus
from map_reduce.messages.identifiers import RING_SIZE, Address, Member, distance
from map_reduce.server.discovery import find_cluster
from map_reduce.session.cluster import Session

CLOCK_OFFSET_S_MAX = 60.0


@dataclass(frozen=True)
class RingReport:
    """A snapshot of a ring's state.

    Attributes:
        census: each node's own view of its position and neighbours, in ring order.
        nodes: the status of each node. A node that stopped responding during the survey is omitted.
        health: the replication state of the blocks, according to the members that responded.
        records: the replication state of the records, according to the members that responded.
        wrong: descriptions of the violated ring invariants, R1 to R5.
        flaws: other ways in which the ring is not ideal.
        warnings: faults that need attention, but do not change the exit status.
        is_client_blocked: whether this machine reaches too few bulk ports to submit a job. The
            cluster can still be healthy, because a monitoring host does not need those ports.
    """

    cluster_id: str
    replicas: int
    census: Census
    nodes: dict[Member, NodeStatus]
    health: BlocksHealth
    records: RecordsHealth
    wrong: tuple[str, ...]
    flaws: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    is_client_blocked: bool = False

    @property
    def whole(self) -> bool:
        """Whether all successors and predecessors are correct, and all of them respond."""
        return not (self.wrong or self.flaws)

    def arc_share(self, member: Member) -> float:
        """Return the fraction of the ring that the member owns, or 0 if it did not respond."""
        members = [arc.owner for arc in self.health.arcs]
        if member not in members:
            return 0.0
        before = members[members.index(member) - 1]
        return (distance(before.identifier, member.identifier) or RING_SIZE) / RING_SIZE

    def arc(self, member: Member) -> ArcHealth | None:
        """Return statistics on the member's own blocks, or None if it is not in the ring."""
        return next((arc for arc in self.health.arcs if arc.owner == member), None)


def ring_report(address: str | None, certs: Path | None = None) -> RingReport:
    """Connect to a cluster and survey its ring, starting at ``address`` or the discovered nodes.

    Raises:
        NoNodeError: none of the initial nodes responds.
    """
    with open_cluster(address, certs) as session:
        discovered = find_cluster(address)
        start = discovered.addresses if discovered is not None else ()
        report = _probe_bulk_ports(session, collect_ring_report(session, start))
        return replace(report, warnings=(*report.warnings, *check_shared_cache(session)))


def _probe_bulk_ports(session: Session, report: RingReport) -> RingReport:
    """Send a request to each node's bulk port, and return the report with the failures added."""
    failures: dict[Member, str] = {}
    slow: set[Member] = set()

    def probe(member: Member) -> None:
        try:
            session.long_timeout_peers.send(member.address, GetChunk("probe", 0, 0))
        except ClusterError as error:
            failures[member] = (
                f"{error}; to run jobs from this machine, set MR_BULK_PORT on the nodes, and allow "
                "that port in the firewall"
            )
            if isinstance(error, Unreachable) and error.is_overdue:
                slow.add(member)

    members = [*report.nodes]
    map_concurrently(probe, members)
    # A job waits for slow nodes, and runs as long as every replica group can store its blocks.
    blocked = failures.keys() - slow
    for start in range(len(members)):
        group = (members[start:] + members[:start])[: report.replicas]
        if not is_acknowledged(group, [member for member in group if member not in blocked]):
            report = replace(report, is_client_blocked=True)
    return replace(report, warnings=(*report.warnings, *sorted(failures.values())))


def survey_ring(session: Session) -> RingReport:
    """Survey the session's ring, starting at the nodes that the session already knows."""
    return collect_ring_report(session, session.entries)


def collect_ring_report(session: Session, start: Sequence[Address]) -> RingReport:
    """Survey the session's ring, starting at the addresses in ``start``.

    If a node of another cluster now listens at a former member's address, it counts as
    unresponsive.
    """
    peers = session.long_timeout_peers
    # The census also queries nodes that the ring considers dead, so use the longer timeout only for
    # a second attempt.
    ring_census = perform(census(start), session.peers.for_cluster(session.cluster_id).ask)
    if ring_census.silent or not ring_census.places:
        ring_census = perform(census(start), peers.ask)
    nodes: dict[Member, NodeStatus] = {}
    problems: list[str] = []
    warnings = []
    for place in ring_census.places:
        try:
            nodes[place.member] = peers.request(place.member.address, GetNode(), NodeStatus)
        except ClusterError as error:
            problems.append(f"{place.member} stopped answering: {error}")
            continue
        offset_s = nodes[place.member].clock_s - time.time()
        if abs(offset_s) > CLOCK_OFFSET_S_MAX:
            warnings.append(
                f"the clock of {place.member} differs from this machine's by {offset_s:+,.0f} s; "
                "synchronize both clocks, for example with NTP"
            )
    ring = ring_census.ring()
    wrong = find_violations(ring)
    if ring and not principals(ring):
        wrong.append("R5: every member is missing in some list of successors")
    not_ideal = [f"{silent.member} does not answer: {silent.why}" for silent in ring_census.silent]
    not_ideal += [
        f"{member} is cut off: it owns no keys and answers no requests for them"
        for member in ring_census.cut_off()
    ]
    if not ring:
        not_ideal.append("no node is a member of the ring" if nodes else "no node answers")
    not_ideal += compare_with_ideal(ring, session.cluster.successors) + problems
    serving = [member for member in ring if member not in ring_census.cut_off()]
    unwritten = [
        (line.job_id, line.unwritten_on)
        for node in nodes.values()
        for line in node.jobs
        if line.unwritten_on
    ]
    return RingReport(
        session.cluster_id,
        session.cluster.replicas,
        ring_census,
        nodes,
        perform(count_block_copies(serving, replicas=session.cluster.replicas), peers.ask),
        perform(records_health(serving, session.cluster.replicas, unwritten), peers.ask),
        tuple(wrong),
        tuple(not_ideal),
        tuple(warnings),
    )
