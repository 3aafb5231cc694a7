"""Master leases: each epoch has one master, and earlier masters are fenced off."""

import pytest
from register_cluster import Cluster, member, proposer

from map_reduce.dht.records.lease import (
    Lease,
    change_payload,
    make_fenced_update,
    resign_lease,
    seal_record,
    take_over_lease,
    write_as_owner,
)
from map_reduce.errors import ProtocolError

A, B = member(1), member(2)


def test_only_one_of_two_candidates_becomes_master():
    cluster = Cluster()
    first = cluster.run(
        proposer(1).compare_and_set(cluster.record, take_over_lease(0, A, lambda _: 9.0))
    )
    second = cluster.run(
        proposer(2).compare_and_set(cluster.record, take_over_lease(0, B, lambda _: 9.0))
    )
    assert first.changed
    assert not second.changed
    assert Lease.decode(second.state.value) == Lease(1, A, 9.0)


def test_old_master_cannot_write_after_takeover():
    value = take_over_lease(0, A, lambda _: 1.0)(None)
    value = make_fenced_update(1, lambda old: old + b"a", 2.0)(value)
    assert Lease.decode(value) == Lease(1, A, 2.0, b"a")
    value = take_over_lease(1, B, lambda _: 5.0)(value)
    assert make_fenced_update(1, lambda old: b"late")(value) is None
    assert Lease.decode(make_fenced_update(2, lambda old: old + b"b")(value)) == Lease(
        2, B, 5.0, b"ab"
    )


def test_sealed_shard_rejects_older_masters():
    value = seal_record(1, A)(None)
    value = make_fenced_update(1, lambda old: b"a")(value)
    value = seal_record(2, B)(value)
    assert Lease.decode(value).payload == b"a"
    assert make_fenced_update(1, lambda old: b"late")(value) is None
    assert seal_record(1, A)(value) is None
    assert seal_record(2, B)(value) is None


def test_invalid_lease_raises_protocol_error():
    with pytest.raises(ProtocolError):
        Lease.decode(b"\xc1")


def test_shard_accepts_writes_from_current_master_only():
    shard = write_as_owner(3, A, b"mine")(None)
    assert Lease.decode(shard) == Lease(3, A, 0.0, b"mine")
    assert Lease.decode(write_as_owner(3, A, b"more")(shard)).payload == b"more"
    sealed_by_b = seal_record(4, B)(shard)
    assert Lease.decode(sealed_by_b).payload == b"mine"
    assert write_as_owner(3, A, b"late")(sealed_by_b) is None


def test_resigning_releases_lease_and_keeps_epoch():
    value = take_over_lease(0, A, lambda _: 1.0)(None)
    left = resign_lease(1, A)(value)
    assert Lease.decode(left) == Lease(1, None)
    assert resign_lease(1, A)(left) is None
    assert resign_lease(1, B)(value) is None
    assert Lease.decode(take_over_lease(1, B, lambda _: 1.0)(left)).master == B


def test_payload_change_keeps_master_and_epoch():
    value = take_over_lease(0, A, lambda _: 1.0)(None)
    remarked_on = change_payload(lambda payload: payload + b"stop")(value)
    assert Lease.decode(remarked_on) == Lease(1, A, 1.0, b"stop")
    assert change_payload(lambda payload: None)(value) is None
