"""A node with a copy of another node's data folder cannot stop the cluster."""

import shutil
from contextlib import closing
from unittest import mock

import pytest
from memory_ring import MemoryRing
from waiting import eventually

from map_reduce.client.cluster.health import check_health
from map_reduce.dht.records.quorums import next_config
from map_reduce.errors import ConfigError
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.records import Replica
from map_reduce.server.node import Node
from map_reduce.server.node_count import NodeCounter


@pytest.fixture
def ring(tmp_path):
    """A ring of two nodes. The next node to be added has a copy of the second node's records."""
    with closing(MemoryRing(2, tmp_path)) as ring:
        (tmp_path / "2").mkdir(mode=0o700)
        shutil.copytree(tmp_path / "1/records", tmp_path / "2/records")
        yield ring


@pytest.mark.long
def test_clone_is_rejected_until_its_folder_is_emptied(ring, tmp_path):
    with pytest.raises(ConfigError) as raised:
        ring.add()
    assert str(ring.nodes[1].address) in str(raised.value)
    assert f"Empty {tmp_path / '2'} " in str(raised.value)
    shutil.rmtree(tmp_path / "2")
    ring.add()


@pytest.mark.long
def test_node_can_restart_at_a_new_address(ring):
    former = ring.nodes[1]
    former.close()
    moved = ring.add()
    assert moved.address != former.address
    assert moved._parts.local.replica.me == former._parts.local.replica.me
    # The ring can still list earlier incarnations, at a dead address or at the node's own.
    moved._reject_clone([former.peers.member, Member(moved.address, 1)])


@pytest.mark.long
def test_clone_in_the_ring_is_reported_and_stops(ring):
    original = ring.nodes[1]
    records = ring.access.records
    with mock.patch.object(Node, "_reject_clone"):
        clone = ring.add()
        hint = f"stop {clone.address}, empty its data folder"
        eventually(lambda: hint in str(check_health(ring.access)), what="a report of the clone")
        members = tuple(node.peers.member for node in ring.nodes)
        assert len(records.choose_odd_members(members)) == 1
    assert clone.stop_requested.wait(60)
    assert str(original.address) in str(clone.fatal_error)
    original._count_nodes(original._parts.repair.services)
    assert not original.stop_requested.is_set()

    replica = records.find_replicas(members[:2])[original.peers.member]
    assert records.address_of(replica) == original.address


def test_clone_does_not_raise_the_expected_number_of_nodes(tmp_path):
    original, clone = (Member(Address("n", port), port) for port in (1, 2))
    counter = NodeCounter(lambda member: False, tmp_path, lambda new: dict.fromkeys(new, 7))
    counter.update([original])
    counter.update([original, clone])
    assert counter.count().wanted == 1


def test_record_repair_chooses_a_cloned_replica_once():
    first, second, third = (Replica(Address("n", number), number) for number in (1, 2, 3))
    assert next_config((first,), (), [second, second, third], 3) == (first, second, third)
