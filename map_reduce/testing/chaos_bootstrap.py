"""Checks that nodes that start together never form two rings if their seed dies.

Many nodes start at the same time, and the one that all of them join, the *seed*, is killed.

There are two correct outcomes. Usually, all nodes that started form one ideal ring. If only a few
had joined, they cannot distinguish a death from a broken network: then they are cut off, serve
nothing and say so. In both cases, nodes that could not join end with a message. There are never
two rings.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from map_reduce.client.cluster.ring_formatting import format_ring_report
from map_reduce.client.cluster.ring_report import RingReport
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

    def __str__(self) -> str:
        if not self.joined:
            return f"{len(self.refusals)} were refused"
        state = "one ideal ring" if self.ideal else "cut off, serving nothing"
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
        added, refused = cluster.try_to_add(nodes, kill_in_the_middle)
    finally:
        session.close()
    refusals = tuple(str(error).splitlines()[-1] for error in refused)
    if any("map-reduce: " not in line for line in refusals):
        raise ClusterError("a node ended without saying why:\n" + "\n".join(refusals))
    if not added:
        return BootstrapResult(0, refusals, False)
    report = cluster.await_report(
        lambda report: cluster.is_whole(report) or _all_are_cut_off(report),
        "one ideal ring, or nobody who serves",
        timeout_s,
    )
    for node in cluster.running:  # also nodes that the first one does not know
        if not any(place.member.address == node.address for place in report.census.places):
            raise ClusterError(f"{node.address} is in another ring:\n{format_ring_report(report)}")
    return BootstrapResult(len(added), refusals, cluster.is_whole(report))


def _all_are_cut_off(report: RingReport) -> bool:
    return len(report.census.cut_off()) == len(report.census.places)
