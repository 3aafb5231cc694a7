"""Record state that is shared between threads is accessed only with its lock held."""

from __future__ import annotations

from guards import guard
from record_ring import RecordRing


def test_shared_record_state_is_accessed_with_lock_held() -> None:
    with RecordRing(3) as ring:
        users = [ring.client, *(node.records for node in ring.nodes)]
        for user in users:
            guard(user, user._lock, "_replicas")
            guard(user._proposer, user._lock, "_known", "_own", "_begun")
        for node in ring.nodes:
            guard(node.own._acceptor, node.own._lock, "_held")
        for user in users:
            user.forget_replicas()
            record = ring.record(b"%d" % users.index(user), members=3)
            user.change(record, lambda value: b"1")
            assert user.read(record).value == b"1"
            assert user.silent(record) == ()
            user._look_up(record)
            user.forget(record)
            user.delete(record)
            user.bury_job(record.name)
        own = ring.nodes[0].own
        assert own.value_of("none") is None
        # The count excludes the one record that this node has purged.
        assert own.count() == len(users) - 1
        own._fail(OSError("a test"))
        assert own.renew()
