"""Checks that concurrently starting nodes never form two rings if their seed node dies.

Many nodes start at the same time and join through one *seed* node, which is then killed.

Usually, all nodes that started form one ideal ring. However, a node that has only contacted the
seed cannot find the others, and cannot distinguish a crash from a network failure. Such a node is
*cut off*: it serves no requests, and reports its state. Nodes that could not join exit with an
error message. There must never be two rings.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from map_reduce.client.cluster.ring_formatting import format_ring_report
from map_reduce.dht.ring.census import Census
from map_reduce.dht.ring.invariants import is_ideal
from map_reduce.errors import ClusterError
from map_reduce.messages import GetRingView, RingView
from map_reduce.testing.cluster import ChaosCluster

POLL_S = 0.002
START_S_MAX = 60.0


class BootstrapResult(NamedTuple):
    """The outcome of a bootstrap test. ``refusals`` has the last log line of each failed join."""

    joined: int
    refusals: tuple[str, ...]
    ideal: bool
    cut_off: int = 0

    def __str__(self) -> str:
        if not self.joined:
            return f"{len(self.refusals)} were refused"
        state = "one ideal ring" if self.ideal else f"{self.cut_off} cut off, serving nothing"
        return f"{self.joined} joined: {state}; {len(self.refusals)} were refused"


def run_seed_failure_test(
    cluster: ChaosCluster, nodes: int, known: int, timeout_s: float = 60.0
) -> BootstrapResult:
    """Start ``nodes`` nodes, and kill their seed node once it knows ``known`` of them.

    The seed must be the only running node of ``cluster``.

    Raises:
        ClusterError: the outcome is invalid. The message explains why.
    """
    (seed,) = cluster.running
    session = cluster.access()

    def kill_seed_midway() -> None:
        deadline_s = time.monotonic() + START_S_MAX
        while time.monotonic() < deadline_s:
            place = session.peers.request(seed.address, GetRingView(), RingView)
            if len({*place.successors, place.predecessor} - {place.member, None}) >= known:
                break
            time.sleep(POLL_S)
        cluster.kill(seed)

    try:
        successors_max = session.cluster.successors
        added, refused = cluster.try_to_add(nodes, kill_seed_midway)
    finally:
        session.close()
    refusals = tuple(str(error).splitlines()[-1] for error in refused)
    if any("map-reduce: " not in line for line in refusals):
        raise ClusterError("a node ended without saying why:\n" + "\n".join(refusals))
    if not added:
        return BootstrapResult(0, refusals, ideal=False)
    report = cluster.await_report(
        lambda report: (
            cluster.is_whole(report) or is_expected_partition(report.census, successors_max)
        ),
        "one ideal ring of all nodes that can find each other",
        timeout_s,
    )
    # Check every running node, including any that the first node does not know.
    for node in cluster.running:
        if not any(place.member.address == node.address for place in report.census.places):
            raise ClusterError(f"{node.address} is in another ring:\n{format_ring_report(report)}")
    cut_off = len(report.census.cut_off())
    return BootstrapResult(len(added), refusals, cluster.is_whole(report), cut_off)


def is_expected_partition(census: Census, successors_max: int) -> bool:
    """Return whether the ring is partitioned in a way that the test accepts.

    The remaining nodes must form one ideal ring, and no node may have a contact in the other group.
    """
    cut_off = census.cut_off()
    serving = {member: state for member, state in census.ring().items() if member not in cut_off}
    for place in census.places:
        other_side = serving if place.cut_off else cut_off
        if any(member.address in place.contacts for member in other_side):
            return False
    return bool(cut_off) and is_ideal(serving, successors_max)
