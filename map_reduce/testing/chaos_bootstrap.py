"""Checks that nodes that start together never form two rings if their seed dies.

Many nodes start at the same time, and the one that all of them join, the *seed*, is killed.

Usually, all nodes that started form one ideal ring. But a node that has met only the seed has no
way to find the others, and cannot distinguish a death from a broken network. It is then cut off,
serves nothing and says so. Nodes that could not join end with a message. There are never two rings.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from map_reduce.client.cluster.ring_formatting import format_ring_report
from map_reduce.dht.ring.census import Census
from map_reduce.dht.ring.invariants import is_ideal
from map_reduce.errors import ClusterError
from map_reduce.messages import GetPlace, Place
from map_reduce.testing.cluster import ChaosCluster

POLL_S = 0.002
START_S_MAX = 60.0


class BootstrapResult(NamedTuple):
    """The outcome; ``refusals`` are the last lines that refused nodes wrote."""

    joined: int
    refusals: tuple[str, ...]
    ideal: bool
    cut_off: int = 0

    def __str__(self) -> str:
        if not self.joined:
            return f"{len(self.refusals)} were refused"
        state = "one ideal ring" if self.ideal else f"{self.cut_off} cut off, serving nothing"
        return f"{self.joined} joined: {state}; {len(self.refusals)} were refused"


def start_while_the_seed_dies(
    cluster: ChaosCluster, nodes: int, known: int, timeout_s: float = 60.0
) -> BootstrapResult:
    """Start ``nodes`` nodes that join a cluster of one; kill that one when it knows ``known`` of
    them.

    Raises:
        ClusterError: the outcome is wrong; the message says how.
    """
    (seed,) = cluster.running
    session = cluster.access()

    def kill_in_the_middle() -> None:
        deadline_s = time.monotonic() + START_S_MAX
        while time.monotonic() < deadline_s:
            place = session.peers.request(seed.address, GetPlace(), Place)
            if len({*place.successors, place.predecessor} - {place.member, None}) >= known:
                break
            time.sleep(POLL_S)
        cluster.kill(seed)

    try:
        successors_max = session.cluster.successors
        added, refused = cluster.try_to_add(nodes, kill_in_the_middle)
    finally:
        session.close()
    refusals = tuple(str(error).splitlines()[-1] for error in refused)
    if any("map-reduce: " not in line for line in refusals):
        raise ClusterError("a node ended without saying why:\n" + "\n".join(refusals))
    if not added:
        return BootstrapResult(0, refusals, False)
    report = cluster.await_report(
        lambda report: (
            cluster.is_whole(report) or is_rightly_cut_off(report.census, successors_max)
        ),
        "one ideal ring of all nodes that can find each other",
        timeout_s,
    )
    for node in cluster.running:  # also nodes that the first one does not know
        if not any(place.member.address == node.address for place in report.census.places):
            raise ClusterError(f"{node.address} is in another ring:\n{format_ring_report(report)}")
    cut_off = len(report.census.cut_off())
    return BootstrapResult(len(added), refusals, cluster.is_whole(report), cut_off)


def is_rightly_cut_off(census: Census, successors_max: int) -> bool:
    """Whether some nodes are cut off, the rest form one ideal ring, and neither knows the other."""
    cut_off = census.cut_off()
    serving = {member: state for member, state in census.ring().items() if member not in cut_off}
    for place in census.places:
        other_side = serving if place.cut_off else cut_off
        if any(member.address in place.contacts for member in other_side):
            return False
    return bool(cut_off) and is_ideal(serving, successors_max)
