"""A replica makes every change durable before it returns, and rejects requests after a failure."""

import random

from register_cluster import member

from map_reduce.dht.records.paxos import Held
from map_reduce.dht.records.replica import LocalReplica
from map_reduce.messages import Ping, Rejected
from map_reduce.messages.identifiers import Address
from map_reduce.messages.records import (
    AcceptRecord,
    Ballot,
    GetRecord,
    GetReplica,
    PrepareRecord,
    RecordAccepted,
    RecordState,
    Replica,
    ReplicaInfo,
)

ME = Replica(Address("node", 1), 77)


class Journal:
    """A record store that separates appended from durable entries. ``broken`` methods fail."""

    identity = ME.identity
    waits_for_disk = True

    def __init__(self, entries=()):
        self.entries = [*entries]
        self.synced = len(self.entries)
        self.broken = ()
        self.before_sync = []

    def _check(self, method):
        if method in self.broken:
            raise OSError(f"{method} failed")

    def held(self):
        latest = {held.name: held for held in self.entries[: self.synced]}
        return tuple(held for held in latest.values() if not held.is_empty)

    def append(self, held):
        self._check("append")
        self.entries.append(held)
        return len(self.entries)

    def sync(self, position):
        self._check("sync")
        if self.before_sync:
            self.before_sync.pop()()
        self.synced = max(self.synced, position)

    def renew(self, held):
        self._check("renew")
        self.entries += held
        self.synced = len(self.entries)


def accept(name, number=1):
    state = RecordState(b"%d" % number, ((ME,),), 0, number, ())
    return AcceptRecord(name, ME.identity, Ballot(0, number, member(1)), state)


def test_every_operation_is_durable_when_it_returns():
    names = ["a", "a/1", "b", "b/1"]
    for seed in range(10):
        rng = random.Random(seed)
        journal = Journal()
        replica = LocalReplica(ME.address, journal)
        # The value and the burial time of each record.
        model = {}
        for now_s in range(1, 50):
            name, action = rng.choice(names), rng.randrange(6)
            buried_s = model.get(name, (None, 0))[1]
            if action == 0:
                replica.bury(name, now_s)
                model[name] = None, now_s
            elif action == 1:
                replica.bury_job(name[0], now_s)
                model |= {n: (None, s or now_s) for n, (_, s) in model.items() if n[0] == name[0]}
            elif action == 2:
                replica.forget(name)
                if buried_s:
                    del model[name]
            elif action == 3:
                replica.handle(PrepareRecord(name, ME.identity, Ballot(0, now_s, member(1))))
                model.setdefault(name, (None, 0))
            else:
                assert (replica.handle(accept(name, now_s)) == RecordAccepted()) == (not buried_s)
                if not buried_s:
                    model[name] = b"%d" % now_s, 0
            durable = {held.name: held for held in journal.held()}
            assert durable == {held.name: held for held in replica.all_entries()}
            assert {n: (replica.value_of(n), held.buried_s) for n, held in durable.items()} == model
            assert replica.count() == sum(not s for _, s in model.values())
            if rng.random() < 0.1:
                replica = LocalReplica(ME.address, journal)


def test_read_waits_until_concurrent_write_is_durable():
    journal = Journal()
    replica = LocalReplica(ME.address, journal)
    seen = []

    def read():
        seen.extend((replica.handle(GetRecord("a", ME.identity)).state.value, journal.synced))

    journal.before_sync.append(read)
    replica.handle(accept("a"))
    assert seen == [b"1", 1]


def test_disk_failure_rejects_requests_until_renewal(caplog):
    for method in ("append", "sync"):
        caplog.clear()
        journal = Journal()
        replica = LocalReplica(ME.address, journal)
        assert not replica.renew()
        journal.broken = (method,)
        assert f"{method} failed" in replica.handle(accept("a")).reason
        assert replica.failure == f"{method} failed"
        journal.broken = ("renew",)
        assert not replica.renew()
        for message in (accept("b"), GetRecord("a", ME.identity), GetReplica()):
            assert "renew failed" in replica.handle(message).reason
        assert replica.value_of("b") is None
        journal.broken = ()
        assert replica.renew()
        assert replica.failure == ""
        assert journal.held() == replica.all_entries() != ()
        assert replica.handle(GetReplica()) == ReplicaInfo(ME)
        assert [record.levelname for record in caplog.records] == ["ERROR", "WARNING"]


def test_leaving_replica_serves_records_but_neither_joins_nor_renews(caplog):
    journal = Journal()
    replica = LocalReplica(ME.address, journal)
    replica.leaving = True
    assert isinstance(replica.handle(GetReplica()), Rejected)
    assert replica.handle(accept("a")) == RecordAccepted()
    assert replica.handle(Ping()) is None
    journal.broken = ("sync",)
    assert isinstance(replica.handle(accept("b")), Rejected)
    assert not replica.renew()
    assert not caplog.records


def test_moved_replica_keeps_address_that_its_records_list():
    moved, write = Address("moved", 1), accept("a")
    replica = LocalReplica(moved, Journal([Held("a", write.ballot, write.ballot, write.state)]))
    assert (replica.me, replica.address) == (ME, moved)
    assert LocalReplica(moved, Journal()).me == Replica(moved, ME.identity)
