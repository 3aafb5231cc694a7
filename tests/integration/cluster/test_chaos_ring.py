"""Rings of real processes under scripted and random faults, including disk corruption."""

from __future__ import annotations

import contextlib
import json
import random
import statistics
import subprocess
import sys
from itertools import pairwise

import pytest
from waiting import eventually

from cluster import lookups
from map_reduce.dht.blocks.disk_store import PART_SUFFIX, SET_ASIDE
from map_reduce.errors import ClusterError, NoNodeError
from map_reduce.messages import BlockRef
from map_reduce.messages.identifiers import distance, identifier_of
from map_reduce.testing import ChaosCluster
from simulation.real_rings.blocks import check_lookups, run_ring_chaos_test
from simulation.real_rings.bootstrap import run_seed_failure_test

pytestmark = pytest.mark.long

QUICK = {"MR_DEAD_AFTER": "1", "MR_STABILIZE_INTERVAL": "0.1", "MR_REQUEST_TIMEOUT": "0.3"}
"""Short timeouts: a node that pauses for over a second is declared dead and removed."""


def ring_command(cluster, *arguments):
    address = str(cluster.running[0].address)
    command = [sys.executable, "-m", "map_reduce", "ring", "--address", address, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def put(cluster, count, size_bytes=5000):
    """Store ``count`` random blocks, and return their contents by block reference."""
    access, draw = cluster.access(), random.Random(7)
    try:
        blocks = {}
        for number in range(count):
            data = draw.randbytes(size_bytes + number)
            blocks[access.blocks.put(f"job/input/{number}", data)] = data
        return blocks
    finally:
        access.close()


def assert_readable(cluster, blocks):
    access = cluster.access()
    try:
        assert all(access.blocks.get(ref) == data for ref, data in blocks.items())
    finally:
        access.close()


# Each report waits 11 s for the paused nodes, so the test takes over a minute even without load.
@pytest.mark.timeout(300)
@pytest.mark.slow
def test_ring_report_is_accurate_after_kill_pause_restart_and_leave():
    with ChaosCluster(3, seed=1, settings=QUICK) as cluster:
        blocks = put(cluster, 20)
        whole = cluster.await_copies()
        assert len(whole.census.places) == 3
        assert sum(map(whole.arc_share, whole.census.ring())) == pytest.approx(1.0)
        assert sum(arc.blocks for arc in whole.health.arcs) == 20
        assert ring_command(cluster).returncode == 0

        first = cluster.pause_random()
        assert first.number == random.Random(1).choice([0, 1, 2]), "the seed decides"
        second = cluster.pause_random()
        (third,) = cluster.running
        cluster.await_report(lambda report: report.census.cut_off() != (), "one is cut off", 60)
        broken = ring_command(cluster)
        assert broken.returncode == 1
        assert "degraded" in broken.stdout
        assert "does not answer" in broken.stdout
        assert f"{third.address} is cut off" in broken.stdout
        told = json.loads(ring_command(cluster, "--json").stdout)
        assert told["whole"] is False
        silent = {silent["address"] for silent in told["silent"]}
        assert silent
        assert silent <= {str(first.address), str(second.address)}
        with pytest.raises(ClusterError, match=r"(?s)is whole.*does not answer.*seed 1;.*paused"):
            cluster.await_report(lambda report: report.whole, "it is whole", 0.2)
        cluster.resume()
        cluster.await_copies()

        cluster.kill(third)
        cluster.await_whole()
        assert [place.member.address for place in cluster.report().census.places] == sorted(
            (first.address, second.address), key=lambda address: address.identifier
        )
        cluster.restart(third)
        cluster.await_copies()
        cluster.stop(first)
        cluster.await_copies()
        assert_readable(cluster, blocks)
        added = cluster.add()
        cluster.await_copies()
        assert cluster.node_at(added.address) is added
        access = cluster.access()
        assert check_lookups(cluster, access) == 75
        access.close()


def test_restart_and_connect_fail_when_no_node_is_alive():
    with ChaosCluster(1, seed=1) as cluster:
        cluster.kill_random()
        with pytest.raises(NoNodeError, match="none to join"):
            cluster.restart(cluster.nodes[0])
        with pytest.raises(NoNodeError):
            cluster.server()


def files_of(node):
    blocks = (path for path in node.data_folder.iterdir() if "%2F" in path.name)
    return sorted(path for path in blocks if not path.name.endswith(PART_SUFFIX))


def contents_of(node):
    """Return the contents of a node's files by name, or None if a file was moved meanwhile."""
    with contextlib.suppress(FileNotFoundError):
        return {path.name: path.read_bytes() for path in files_of(node)}
    return None


@pytest.mark.slow
def test_killed_node_recovers_blocks_and_repairs_disk_corruption():
    with ChaosCluster(3, seed=3, keep_data=True, settings=QUICK) as cluster:
        blocks = put(cluster, 30)
        cluster.await_copies()
        victim = cluster.nodes[2]
        cluster.kill(victim)
        sound = contents_of(victim)
        assert len(sound) == 30
        cut, flipped, gone, kept = files_of(victim)[:4]
        cut.write_bytes(cut.read_bytes()[:-7])
        flipped.write_bytes(b"?" + flipped.read_bytes()[1:])
        gone.unlink()
        (half := kept.with_name(kept.name + PART_SUFFIX)).write_bytes(b"half")
        inode = kept.stat().st_ino
        cluster.restart(victim)
        cluster.await_copies()

        # The node detects and repairs the corruption in the background.
        eventually(lambda: contents_of(victim) == sound)
        assert kept.stat().st_ino == inode, "what was sound stays where it was"
        assert not half.exists()
        set_aside = {path.name for path in (victim.data_folder / SET_ASIDE).iterdir()}
        assert set_aside == {cut.name, flipped.name}
        assert_readable(cluster, blocks)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_blocks_survive_nodes_being_killed_and_restarted_in_turn():
    with ChaosCluster(5, seed=4, keep_data=True, settings=QUICK) as cluster:
        blocks = put(cluster, 40)
        cluster.await_copies()
        first, *others = cluster.nodes
        # Kill one node at a time, so that no survivor is isolated from the ring.
        for node in others:
            cluster.kill(node)
            cluster.await_whole()
        for node in others:
            cluster.restart(node)
        cluster.kill(first)
        cluster.await_copies()
        assert_readable(cluster, blocks)


@pytest.mark.slow
@pytest.mark.real_time("a request that meets its time limit is followed by another")
def test_lookup_on_stable_eight_node_ring_needs_at_most_two_requests():
    with ChaosCluster(8) as cluster:
        by_one, _ = lookups.measure(cluster, 300, knows_all=False)
        assert statistics.median(by_one) <= 2
        assert max(by_one) <= 2
        by_all, _ = lookups.measure(cluster, 300, knows_all=True)
        assert statistics.median(by_all) == 1


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("known", [1, 2, 3, 6])
def test_new_nodes_join_or_fail_cleanly_if_seed_node_dies(known):
    with ChaosCluster(1, settings=QUICK) as cluster:
        result = run_seed_failure_test(cluster, 7, known)
        assert result.joined + len(result.refusals) == 7


@pytest.mark.slow
def test_concurrently_started_nodes_form_one_ring():
    with ChaosCluster(1, seed=1) as cluster:
        cluster.add_all(7)
        assert len(cluster.await_whole().census.places) == 8


def owners(cluster, ref: BlockRef):
    place = identifier_of(ref.name)
    return sorted(cluster.running, key=lambda node: distance(place, node.address.identifier))


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_blocks_survive_simultaneous_and_then_sequential_replica_failures():
    with ChaosCluster(9, seed=6, settings=QUICK) as cluster:
        blocks = put(cluster, 40)
        ref = next(iter(blocks))
        cluster.kill(*owners(cluster, ref)[:2])
        cluster.await_copies()
        for _ in range(2):
            cluster.kill(owners(cluster, ref)[0])
            cluster.await_copies()
        assert len(cluster.running) == 5
        assert_readable(cluster, blocks)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("keep_data", [False, True])
@pytest.mark.real_time("faults come at fixed times, whether or not the ring has recovered")
def test_eight_node_ring_recovers_from_random_faults(keep_data):
    with ChaosCluster(8, keep_data=keep_data) as cluster:
        print(f"seed {cluster.seed}")
        print(result := run_ring_chaos_test(cluster, seconds=25))
        assert result.lookups == 8 * 25
        assert result.acknowledged > 0
        assert result.report is not None
        assert result.report.whole
        by_place = [place.member.identifier for place in result.report.census.places]
        assert all(before < after for before, after in pairwise(by_place))
