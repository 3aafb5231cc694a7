"""The record service with concurrent threads, unresponsive replicas, full disks and deadlines."""

import random
import threading
from collections.abc import Iterable
from contextlib import contextmanager

import pytest
from record_ring import RecordRing
from transport_in_memory import MemoryTransport

from map_reduce.dht.records.paxos import Held
from map_reduce.dht.records.record import Birth
from map_reduce.dht.records.replica import LocalReplica
from map_reduce.dht.records.service import Records
from map_reduce.dht.records.store import MemoryRecordStore
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import Refused, Undecided, Unreachable
from map_reduce.messages.identifiers import Address, Member, identifier_of
from map_reduce.messages.records import AcceptRecord, GetRecord, Replica


@contextmanager
def silence(nodes):
    """Make these nodes hang on every request. The test fails if it waits for them."""
    release = threading.Event()
    given_up = threading.Timer(20, release.set)
    given_up.start()
    for node in nodes:
        node.before = lambda message: release.wait() and None
    try:
        yield
        assert not release.is_set()
    finally:
        given_up.cancel()
        release.set()


def add_one(value):
    return b"%d" % (int(value or b"0") + 1)


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_nodes_and_client_see_each_others_changes(size):
    with RecordRing(size) as ring:
        record = ring.record(members=size)
        users = [ring.client, *(node.records for node in ring.nodes)]
        for number, user in enumerate(users, 1):
            settled = user.change(record, add_one)
            assert settled.changed
            assert settled.state.value == b"%d" % number
        assert {user.read(record).value for user in users} == {b"%d" % len(users)}


class Late:
    """A clock that jumps by an hour on every read, to simulate a starved process."""

    def __init__(self):
        self.now = 0.0

    def now_s(self):
        self.now += 3600
        return self.now


def test_standalone_node_never_times_out_on_local_records():
    own = LocalReplica(Address("alone", 1), MemoryRecordStore())
    me = Member(own.me.address, 1)

    def answer(request):
        return own.handle(request.body)

    with RecordRing(0) as nobody:
        transport = MemoryTransport(nobody.network)
        records = Records(
            peers=Peers(transport, timeout_s=0.1, me=me, handler=answer),
            clock=Late(),
            me=me,
            locate=lambda place: (me,),
            own=own,
            timeout_s=0.1,
            rng=random.Random(1),
            alone=True,
        )
        record = Birth(b"about", b"nonce", (own.me,)).record()
        assert records.change(record, add_one).changed
        assert records.read(record).value == b"1"
        records.close()
        transport.close()


def test_concurrent_increments_are_not_lost():
    with RecordRing(3) as ring:
        record = ring.record(members=3)
        each, ended, failed = 10, [], []

        def add(records):
            try:
                for _ in range(each):
                    assert records.change(record, add_one, within_s=60).changed
                ended.append(True)
            except Unreachable as error:
                failed.append(error)

        users = [ring.client, ring.nodes[0].records, ring.nodes[0].records, ring.nodes[1].records]
        threads = [threading.Thread(target=add, args=(user,)) for user in users]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        # Under contention, an increment can fail without revealing whether it was applied.
        assert len(ended) + len(failed) == len(users)
        counted = int(ring.client.read(record).value)
        assert counted <= each * len(users)
        if not failed:
            assert counted == each * len(users)


def test_job_records_are_discarded_with_lock_held(monkeypatch):
    with RecordRing(1) as ring:
        records, buried = ring.nodes[0].records, []
        monkeypatch.setattr(
            records._proposer,
            "forget_job",
            lambda job_id: buried.append((job_id, records._lock.locked())),
        )
        records.bury_job("job")
        assert buried == [("job", True)]


def test_node_discovers_current_addresses_of_all_replicas():
    with RecordRing(3) as ring:
        records = ring.nodes[0].records
        records.forget_replicas()
        records.discover_replicas()
        moved = [Replica(Address("before", 1), node.own.me.identity) for node in ring.nodes]
        assert [records.address_of(one) for one in moved] == [n.me.address for n in ring.nodes]


def test_quorum_does_not_wait_for_two_unresponsive_replicas_of_five():
    with RecordRing(5, timeout_s=60.0) as ring, silence(ring.nodes[:2]):
        record = ring.record()
        assert ring.client.change(record, add_one).changed
        assert ring.nodes[4].records.read(record).value == b"1"


def test_unresponsive_replica_does_not_block_requests_to_other_replicas():
    with RecordRing(3, timeout_s=60.0) as ring, silence(ring.nodes[:1]):
        # Send many more requests than there are threads for the hung replica to block.
        for number in range(100):
            record = ring.record(b"%d" % number, members=3)
            assert ring.client.change(record, add_one, within_s=60).changed


def test_call_without_majority_raises_unreachable():
    with RecordRing(3) as ring:
        record = ring.record(members=3)
        for node in ring.nodes[1:]:
            node.close()
        with pytest.raises(Unreachable, match="nothing was changed") as failure:
            ring.client.change(record, add_one, within_s=0.3)
        assert not isinstance(failure.value, Undecided)
        with pytest.raises(Unreachable, match="no majority"):
            ring.nodes[0].records.read(record, within_s=0.2)


def test_ring_is_searched_only_once_if_record_members_are_unreachable(monkeypatch):
    with RecordRing(3) as ring:
        record = ring.record(members=3)
        for node in ring.nodes:
            node.close()
        searches = []
        monkeypatch.setattr(ring.client, "_look_up", searches.append)
        monkeypatch.setattr(ring.client._rng, "uniform", lambda least, most: least)
        with pytest.raises(Unreachable):
            ring.client.change(record, add_one)
        assert searches == [record]


def test_unacknowledged_write_raises_undecided():
    with RecordRing(3) as ring:
        record = ring.record(members=3)

        def die_before(message):
            if isinstance(message, AcceptRecord):
                raise RuntimeError("this node has died")

        for node in ring.nodes:
            node.before = die_before
        with pytest.raises(Undecided, match="read it before you try again"):
            ring.client.change(record, add_one, within_s=0.3)


def test_deleted_record_cannot_be_written_again():
    with RecordRing(3) as ring:
        record = ring.record(members=3)
        ring.client.change(record, add_one)
        ring.client.delete(record)
        with pytest.raises(Refused, match="was deleted"):
            ring.nodes[1].records.change(record, add_one)
        assert ring.nodes[2].records.read(record).deleted


def test_record_is_found_after_all_members_are_replaced():
    with RecordRing(6) as ring:
        record = ring.record(members=3)
        ring.client.change(record, add_one)
        members = tuple(node.own.me for node in ring.nodes[3:])
        ring.nodes[0].records.reconfigure(record, members)
        for node in ring.nodes[1:3]:
            node.close()
        # The surviving original member redirects readers to the new members.
        assert ring.nodes[5].records.read(record).value == b"1"
        assert ring.client.change(record, add_one).state.configs == (members,)


def test_initial_members_follow_ring_order_and_are_queried_once():
    with RecordRing(7) as ring:
        asked = []
        for node in ring.nodes:
            node.before = asked.append
        ring.nodes[2].close()
        expected = tuple(ring.nodes[number].own.me for number in (0, 1, 3, 4))
        for _ in range(2):
            assert ring.client.choose_members(identifier_of("job")) == expected
        assert len(asked) == 4


class FullDisk(MemoryRecordStore):
    """A record store whose ``sync`` fails while ``full`` is set."""

    waits_for_disk = True

    def __init__(self):
        super().__init__()
        self.full = False
        self.has_refused = threading.Event()
        self.appended = []

    def append(self, held: Held) -> int:
        self.appended.append(held)
        return len(self.appended)

    def sync(self, place: int) -> None:
        if self.full:
            self.has_refused.set()
            raise OSError(28, "No space left on device")

    def renew(self, held: Iterable[Held]) -> None:
        self.sync(0)
        self.appended = [*held]


def test_replica_stops_responding_after_failed_write_until_renewed():
    stores = {number: FullDisk() for number in (1, 2, 3)}
    with RecordRing(3, make_store=stores.get) as ring:
        record = ring.record(members=3)
        assert ring.client.change(record, add_one).changed
        stores[1].full = True
        # The other two replicas form a majority.
        assert ring.client.change(record, add_one).changed
        assert stores[1].has_refused.wait(10)
        first = ring.nodes[0].own
        request = GetRecord(record.name, first.me.identity)
        assert "No space left" in first.handle(request).reason
        # Freeing space does not help, because the replica's memory has changes that its disk lacks.
        stores[1].full = False
        assert "No space left" in first.handle(request).reason
        assert len(ring.client.choose_members(identifier_of("job"))) == 2
        stores[2].full = True
        with pytest.raises(Unreachable):
            ring.client.change(record, add_one, within_s=0.2)
        stores[1].full = True
        assert not first.renew()
        stores[1].full = False
        assert first.renew()
        assert not first.failure
        assert stores[1].appended == [*first.all_entries()]
        assert ring.client.change(record, add_one).changed


def test_closing_service_aborts_pending_read():
    with RecordRing(3, timeout_s=0.2) as ring:
        record = ring.record(members=3)
        for node in ring.nodes:
            node.close()
        outcome = []

        def read():
            try:
                ring.client.read(record, within_s=600)
            except Unreachable as error:
                outcome.append(error)

        thread = threading.Thread(target=read, daemon=True)
        thread.start()
        ring.client.close()
        thread.join(30)
        assert len(outcome) == 1


def test_write_eventually_reaches_every_member():
    with RecordRing(5) as ring:
        record = ring.record()
        heard = threading.Semaphore(0)

        def hear(message):
            if isinstance(message, AcceptRecord):
                heard.release()

        for node in ring.nodes:
            node.before = hear
        for _ in range(20):
            ring.client.change(record, add_one)
        for _ in range(5 * 20):
            assert heard.acquire(timeout=20)
