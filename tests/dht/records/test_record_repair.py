"""Nodes move records from lost members to new ones, and forget deleted records."""

import pytest
from record_ring import GONE_AFTER_S, STEP_S, RecordRing
from waiting import eventually

from map_reduce.dht.records import repair_plan, tombstones
from map_reduce.dht.records.disk_store import open_records
from map_reduce.dht.records.paxos import Held
from map_reduce.dht.records.store import MemoryRecordStore


def write(ring, record, value):
    ring.client.change(record, lambda old: value)


def members(ring, record):
    return ring.client.read(record).configs[-1]


def all_have_it(nodes):
    """Return whether every node has stored a value. A write waits only for a majority."""
    return all(any(one.state for one in node.own.all_entries()) for node in nodes)


@pytest.fixture
def ring():
    with RecordRing(5) as made:
        yield made


def test_dead_member_is_replaced_only_after_timeout(ring):
    record = ring.record(members=3)
    write(ring, record, b"kept")
    dead = ring.nodes[0]
    ring.lose(dead)
    ring.run_repair(GONE_AFTER_S - 2 * STEP_S)
    assert dead.own.me in members(ring, record)
    ring.run_repair(4 * repair_plan.TURN_S)
    assert members(ring, record) == tuple(node.own.me for node in ring.nodes[:3])
    assert ring.client.read(record).value == b"kept"
    # Epoch 2 means that exactly one reconfiguration has happened.
    assert ring.client.read(record).epoch == 2


def test_successively_lost_members_are_all_replaced(ring):
    record = ring.record(members=3)
    write(ring, record, b"kept")
    for number in range(6, 10):
        ring.add(number)
        ring.lose(ring.nodes[0])
        ring.run_repair(GONE_AFTER_S + 6 * repair_plan.TURN_S)
    assert not {node.own.me for node in ring.nodes[:3]} & set(record.members)
    # The client now knows only the record's original members, which are all gone.
    ring.client.forget(record)
    assert ring.client.read(record).value == b"kept"
    assert set(members(ring, record)) <= {node.own.me for node in ring.nodes}


def test_member_that_lost_its_state_is_replaced_immediately(ring):
    record = ring.record(members=3)
    write(ring, record, b"kept")
    ring.lose(ring.nodes[0])
    # The new node has the same address, but a different identity.
    again = ring.add(1)
    ring.run_repair(4 * repair_plan.TURN_S)
    assert len(members(ring, record)) == 3
    assert ring.client.read(record).epoch == 2
    assert ring.nodes[0].own.me in members(ring, record)
    assert again.own.me.address == record.members[0].address


def test_replicas_keep_identity_after_swapping_addresses(tmp_path):
    def ring_of(*folders):
        stores = [open_records(tmp_path / folder) for folder in folders]
        made = RecordRing(3, make_store=lambda number: stores[number - 1])
        # Nodes that join later use in-memory stores.
        made._make_store = lambda number: MemoryRecordStore()
        return made, stores

    ring, stores = ring_of("a", "b", "c")
    with ring:
        record = ring.record(members=3)
        write(ring, record, b"kept")
        eventually(lambda: all_have_it(ring.nodes))
    for store in stores:
        store.close()
    ring, stores = ring_of("c", "a", "b")
    with ring:
        assert {node.own.me for node in ring.nodes} == set(record.members)
        assert ring.client.read(record).value == b"kept"
        ring.run_repair(3 * GONE_AFTER_S)
        assert ring.client.read(record).epoch == 0, "nobody was thought gone"
        write(ring, record, b"new")
        ring.lose(ring.nodes[0])
        ring.add(4)
        ring.run_repair(2 * GONE_AFTER_S)
        assert ring.nodes[-1].own.me in members(ring, record)
        assert ring.client.read(record).value == b"new"
    for store in stores:
        store.close()


def test_members_with_new_addresses_are_not_replaced(tmp_path):
    record = None
    for folders in ("abcdefghi", "defghiabc"):
        stores = [open_records(tmp_path / folder) for folder in folders]
        with RecordRing(9, make_store=lambda number, stores=stores: stores[number - 1]) as ring:
            if record is None:
                record = ring.record(members=3)
                write(ring, record, b"kept")
                eventually(lambda: all_have_it(ring.nodes[:3]))
            ring.run_repair(3 * GONE_AFTER_S)
            assert ring.client.read(record).epoch == 0
        for store in stores:
            store.close()


def test_record_is_unaffected_if_new_node_reuses_replica_address(tmp_path):
    store = open_records(tmp_path)
    with RecordRing(3, make_store=lambda n: store if n == 1 else MemoryRecordStore()) as ring:
        record = ring.record(members=3)
        moved = ring.nodes[0]
        write(ring, record, b"kept")
        eventually(lambda: all_have_it(ring.nodes))
        ring.lose(moved)
        store.close()
        store = open_records(tmp_path)
        ring._make_store = lambda n: store if n == 4 else MemoryRecordStore()
        ring.add(4)
        ring.add(1)
        assert ring.nodes[-2].own.me == moved.own.me
        ring.run_repair(3 * GONE_AFTER_S)
        assert ring.client.read(record).value == b"kept"
        before = ring.client.read(record).epoch
        ring.run_repair(3 * GONE_AFTER_S)
        assert ring.client.read(record).epoch == before, "it comes to rest"
    store.close()


def test_unresponsive_member_still_in_ring_is_not_replaced(ring):
    record = ring.record(members=3)
    write(ring, record, b"kept")
    # The node stops responding, but remains a ring member.
    ring.nodes[0].transport.close()
    ring.run_repair(3 * GONE_AFTER_S)
    assert ring.client.read(record).epoch == 0


def test_member_with_failed_store_is_replaced(ring):
    record = ring.record(members=3)
    write(ring, record, b"kept")
    ring.nodes[1].own._fail(OSError("No space left on device"))
    ring.run_repair(2 * GONE_AFTER_S + 4 * repair_plan.TURN_S)
    assert ring.nodes[1].own.me not in members(ring, record)
    assert ring.client.read(record).value == b"kept"


def test_single_member_record_gains_members_as_ring_grows():
    with RecordRing(1) as ring:
        record = ring.record(members=1)
        write(ring, record, b"kept")
        ring.run_repair(10)
        assert members(ring, record) == record.members
        ring.add(2)
        ring.add(3)
        ring.run_repair(4 * repair_plan.TURN_S)
        assert members(ring, record) == tuple(node.own.me for node in ring.nodes)
        ring.lose(ring.nodes[0])
        assert ring.client.read(record).value == b"kept"


def test_record_shrinks_once_member_loss_is_accepted_as_permanent():
    with RecordRing(3) as ring:
        record = ring.record(members=3)
        write(ring, record, b"kept")
        eventually(lambda: all_have_it(ring.nodes))
        ring.lose(ring.nodes[0])
        ring.run_repair(3 * GONE_AFTER_S)
        assert members(ring, record) == record.members
        ring.accept()
        ring.run_repair(4 * repair_plan.TURN_S)
        assert members(ring, record) == (ring.nodes[0].own.me,)


@pytest.mark.parametrize("index", [0, -1])
def test_record_survives_removal_of_all_nodes_but_one(index):
    with RecordRing(5, members_max=5) as ring:
        record = ring.record(members=5)
        write(ring, record, b"kept")
        eventually(lambda: all_have_it(ring.nodes))
        for size in (3, 3, 1, 1):
            ring.nodes[index].repair.leave(10)
            ring.lose(ring.nodes[index])
            ring.accept()
            ring.run_repair(GONE_AFTER_S + 6 * repair_plan.TURN_S)
            assert len(members(ring, record)) == size
            assert set(members(ring, record)) <= {node.own.me for node in ring.nodes}
        assert ring.client.read(record).value == b"kept"


def test_repair_completes_interrupted_reconfiguration(ring):
    record = ring.record(members=3)
    write(ring, record, b"kept")
    proposer = ring.client._proposer
    joint = (record.members, tuple(node.own.me for node in ring.nodes[1:4]))
    state = ring.client.read(record)
    ring.client._run(record, proposer._move(record, state, joint), 10)
    ring.run_repair(6 * repair_plan.TURN_S)
    assert ring.client.read(record).configs == (joint[1],)


def test_leaving_node_hands_off_its_records(ring):
    # With two members, every write is stored on both.
    record = ring.record(members=2)
    write(ring, record, b"kept")
    leaving = ring.nodes[1]
    leaving.repair.leave(10)
    assert leaving.own.me not in members(ring, record)
    assert len(members(ring, record)) == 3
    assert leaving.own.me not in ring.client.choose_members(0)
    ring.lose(leaving)
    assert ring.client.read(record).value == b"kept"


def test_last_node_leaves_without_handing_off_records():
    with RecordRing(1) as ring:
        record = ring.record(members=1)
        write(ring, record, b"kept")
        ring.nodes[0].repair.leave(10)
        assert members(ring, record) == record.members


def held_of(ring, record):
    return [one for node in ring.nodes for one in node.own.all_entries() if one.name == record.name]


def test_deleted_record_is_purged_from_all_nodes_after_one_day(ring):
    record = ring.record(members=1)
    write(ring, record, bytes(1000))
    # Remove n1 from the members, so that it misses the deletion.
    ring.client.reconfigure(record, tuple(node.own.me for node in ring.nodes[1:4]))
    ring.client.delete(record)
    ring.run_repair(STEP_S)
    assert not any(one.buried_s for one in held_of(ring, record))
    ring.clock.now += tombstones.TOMBSTONE_KEPT_S
    ring.run_repair(STEP_S)
    # A request can time out, in which case the next repair round retries it.
    for _ in range(5):
        if all(one.buried_s for one in held_of(ring, record)):
            break
        ring.clock.now += 2 * tombstones.DELETION_CHECK_S
        ring.run_repair(2 * STEP_S)
    # At least n1 and a majority of the final members have a tombstone.
    assert len(held_of(ring, record)) >= 3
    for one in held_of(ring, record):
        assert one == Held(record.name, buried_s=one.buried_s)
        assert one.buried_s
    assert ring.client.read(record).deleted


def test_periodic_deletion_check_keeps_live_record(ring):
    record = ring.record(members=3)
    write(ring, record, b"kept")
    ring.run_repair(STEP_S)
    ring.clock.now += 2 * tombstones.DELETION_CHECK_S
    ring.run_repair(2 * STEP_S)
    assert not any(one.buried_s for one in held_of(ring, record))
    assert ring.client.read(record).value == b"kept"


def test_name_of_deleted_record_expires(ring, monkeypatch):
    record = ring.record(members=3)
    for node in ring.nodes:
        # Use a timestamp in 1970, which has long expired.
        node.own.bury(record.name, 1)
    ring.run_repair(STEP_S)
    assert held_of(ring, record)
    ring.clock.now += 2 * 3600
    ring.run_repair(STEP_S)
    assert not held_of(ring, record)
