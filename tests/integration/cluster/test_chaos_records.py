"""Replicated records on rings of real processes that are killed, lose their state and recover."""

import pytest
from waiting import eventually

from map_reduce.dht.records.record import Birth
from map_reduce.errors import Unreachable
from map_reduce.messages.identifiers import identifier_of
from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS, run_record_chaos_test

pytestmark = pytest.mark.long

WAIT_S = 60


def node_of(cluster, replica):
    return cluster.node_at(replica.address)


@pytest.mark.slow
@pytest.mark.parametrize("kills", [1, pytest.param(4, marks=pytest.mark.slow)])
def test_record_migrates_off_each_killed_member_in_turn(kills):
    with ChaosCluster(4, seed=1, settings=SETTINGS) as cluster:
        access = cluster.access()
        try:
            # Discover all members, so that the client can connect through any of them.
            access.members()
            members = access.records.choose_members(identifier_of("a job"))
            record = Birth(b"about", b"nonce", members).record()
            access.records.change(record, lambda value: b"kept")
            lost = []
            for _ in range(kills):
                if lost:
                    cluster.restart(node_of(cluster, lost[-1]))
                lost.append(access.records.read(record).configs[-1][0])
                cluster.kill(node_of(cluster, lost[-1]))

                def moved():
                    access.members()
                    state = access.records.read(record)
                    return len(state.configs) == 1 and lost[-1] not in state.configs[0]

                eventually(moved, what="the move of the record")
            assert access.records.read(record).value == b"kept"
        finally:
            access.close()


@pytest.mark.slow
def test_records_survive_killing_all_nodes_simultaneously():
    with ChaosCluster(3, seed=1, keep_data=True, settings=SETTINGS) as cluster:
        access = cluster.access()
        try:
            # Discover all members, so that the client can connect through any of them.
            access.members()
            members = access.records.choose_members(identifier_of("a job"))
            record = Birth(b"about", b"nonce", members).record()
            assert access.records.change(record, lambda value: b"kept").changed
            first, *others = cluster.nodes
            cluster.kill(*others)
            with pytest.raises(Unreachable):
                access.records.read(record, within_s=1)
            for node in others:
                cluster.restart(node)
            assert access.records.read(record, within_s=WAIT_S).value == b"kept"
            cluster.restart(first)
            assert access.records.read(record, within_s=WAIT_S).value == b"kept"
        finally:
            access.close()


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("keep_data", [False, True])
@pytest.mark.real_time("it needs a number of operations within a fixed time")
def test_record_history_is_linearizable_under_faults(keep_data):
    with ChaosCluster(5, keep_data=keep_data, settings=SETTINGS) as cluster:
        print(f"seed {cluster.seed}")
        print(result := run_record_chaos_test(cluster, seconds=25))
        assert result.operations["done"] > 100
        assert result.faults
