"""Which replicas are gone, which node replaces them, and which records may be forgotten."""

from register_cluster import Cluster, proposer, replica

from map_reduce.dht.records import repair_plan, tombstones
from map_reduce.dht.records.paxos import Held
from map_reduce.dht.records.record import Record
from map_reduce.dht.records.repair_plan import ReconfigurationPlanner, ReplicaTracker
from map_reduce.dht.records.tombstones import TombstoneChecks, find_expired_names
from map_reduce.messages.records import NO_BALLOT, Ballot, RecordState

N = [replica(number) for number in range(8)]


class Clock:
    def __init__(self):
        self.s = 100.0

    def now_s(self):
        return self.s


def holding(*configs, epoch=0, name="r", deleted=False):
    state = RecordState(b"v", tuple(configs), epoch, 1, (), deleted, configs[0])
    return Held(name, NO_BALLOT, NO_BALLOT, state)


def make_care(me=N[1], clock=None, members_max=3, rng=0.0):
    return ReconfigurationPlanner(
        me, (clock or Clock()).now_s, lambda: rng, members_max=members_max, turn_s=5.0
    )


def test_replica_counts_as_gone_after_timeout_until_seen_again():
    clock = Clock()
    fellows = ReplicaTracker(clock.now_s, gone_after_s=30, pause_s_max=10)
    # A replica that has never been checked does not count as gone.
    assert not fellows.gone(N[1])
    for _ in range(4):
        fellows.start_round()
        fellows.record_absence(N[1].address)
        assert not fellows.gone(N[1])
        clock.s += 9
    assert fellows.gone(N[1])
    fellows.record_response(N[1])
    assert not fellows.gone(N[1])
    fellows.record_absence(N[1].address)
    assert not fellows.gone(N[1])


def test_replica_with_changed_identity_counts_as_gone_immediately():
    fellows = ReplicaTracker(Clock().now_s)
    fellows.record_response(replica(1, identity=77))
    assert fellows.gone(N[1])
    assert not fellows.gone(replica(1, identity=77))
    # The original identity returns, as it would after remounting a disk.
    fellows.record_response(N[1])
    assert not fellows.gone(N[1])


def test_local_pause_does_not_count_toward_replica_timeout():
    clock = Clock()
    fellows = ReplicaTracker(clock.now_s, gone_after_s=30, pause_s_max=10)
    fellows.start_round()
    fellows.record_absence(N[1].address)
    clock.s += 1000
    fellows.start_round()
    fellows.record_absence(N[1].address)
    assert not fellows.gone(N[1])


def test_tracker_forgets_replicas_that_are_no_longer_relevant():
    clock = Clock()
    fellows = ReplicaTracker(clock.now_s, gone_after_s=0)
    fellows.record_response(replica(1, identity=77))
    fellows.record_absence(N[2].address)
    fellows.keep([N[3].address])
    assert not fellows.gone(N[1])
    assert not fellows.gone(N[2])


def test_only_members_repair_an_incomplete_record():
    care_of = make_care()
    nobody, ring_members = (lambda one: False), (lambda one: True)
    assert not care_of.may_need_change(holding(N[:3]), nobody, nodes=8)
    assert care_of.may_need_change(holding(N[:3]), ring_members, nodes=8)
    # This node is not a member of the record.
    assert not care_of.may_need_change(holding(N[3:6]), ring_members, nodes=8)
    assert not care_of.may_need_change(Held("r", Ballot(0, 1, None)), ring_members, nodes=8)
    # An unfinished reconfiguration needs repair.
    assert care_of.may_need_change(holding(N[:3], N[1:4], epoch=1), nobody, nodes=8)


def test_record_grows_to_largest_possible_odd_member_count():
    care_of, nobody = make_care(members_max=5), lambda one: False
    for nodes, wanted in ((1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (6, 5)):
        assert care_of.may_need_change(holding(N[1:2]), nobody, nodes) == (wanted > 1)
        there = N[1 : nodes + 1]
        target = make_care(members_max=5).wanted(holding(N[1:2]), nobody, there)
        assert target == (tuple(there[:wanted]) if wanted > 1 else None)


def test_even_member_count_does_not_trigger_repair():
    care_of = make_care(members_max=5)
    assert not care_of.may_need_change(holding(N[1:3]), lambda one: False, nodes=2)
    wanted = care_of.wanted(holding(N[1:5]), {N[2]}.__contains__, [*N[:2], *N[3:6]])
    # The record grows to five members.
    assert wanted == (N[1], N[3], N[4], N[0], N[5])
    wanted = care_of.wanted(holding(N[1:5]), {N[2]}.__contains__, [*N[1:2], *N[3:6]])
    assert wanted == (N[1], N[3], N[4], N[5])


def test_only_lost_members_are_replaced():
    care_of = make_care()
    wanted = care_of.wanted(holding(N[:3]), lambda one: one == N[0], N[2:6])
    assert wanted == (N[1], N[2], N[3])
    alone = make_care().wanted(holding(N[:3]), lambda one: one == N[0], [])
    # Without a replacement, the lost member is not removed.
    assert alone is None


def test_record_does_not_shrink_while_replacement_node_may_exist():
    held, gone = holding(N[:3]), lambda one: one == N[0]
    assert make_care().wanted(held, gone, [N[2]], whole_ring=2) == (N[1],)
    # The ring has a third node, which has not responded.
    assert make_care().wanted(held, gone, [N[2]], whole_ring=3) is None
    assert make_care().wanted(held, gone, N[2:4], whole_ring=3) == tuple(N[1:4])


def test_members_attempt_repair_in_turn():
    clock = Clock()
    gone = {N[0]}.__contains__
    first, second = make_care(N[1], clock), make_care(N[2], clock)
    held = holding(N[:3])
    assert first.wanted(held, gone, N[3:]) is not None
    assert second.wanted(held, gone, N[3:]) is None
    clock.s += 5
    assert second.wanted(held, gone, N[3:]) is not None
    second.failed("r")
    assert second.wanted(held, gone, N[3:]) is None
    clock.s += 10
    assert second.wanted(held, gone, N[3:]) is not None
    second.record_success("r")
    # Another member has advanced the epoch, so the wait restarts.
    assert second.wanted(holding(N[:3], N[1:4], epoch=1), gone, N[3:]) is None


def test_failed_repair_is_retried_with_backoff():
    clock = Clock()
    care_of, held = make_care(clock=clock, rng=0.5), holding(N[:3])
    gone = {N[0]}.__contains__
    waits = []
    for _ in range(12):
        since_s = clock.s
        while care_of.wanted(held, gone, N[3:]) is None:
            clock.s += 1
        waits.append(clock.s - since_s)
        care_of.failed("r")
    assert waits[1:] == sorted(waits[1:])
    assert waits[-1] == repair_plan.RETRY_S_MAX


def test_tombstones_and_live_records_are_checked_on_schedule():
    clock = Clock()
    burials = TombstoneChecks(clock.now_s, lambda: 0.5)
    dead, alive = holding(N[:3], deleted=True, name="dead"), holding(N[:3], name="alive")
    assert not burials.is_check_due(dead)
    assert not burials.is_check_due(alive)
    clock.s += tombstones.DELETION_CHECK_S / 2
    assert burials.is_check_due(alive)
    assert not burials.is_check_due(alive)
    assert not burials.is_check_due(dead)
    clock.s += tombstones.TOMBSTONE_KEPT_S
    assert burials.is_check_due(dead)
    burials.keep([])
    assert not burials.is_check_due(dead)
    assert not burials.is_check_due(Held("promised", Ballot(0, 1, None)))


def test_names_of_deleted_records_expire_when_too_old_or_too_many():
    now_s = 10 * tombstones.NAMES_KEPT_S
    buried = [Held(f"r{age}", buried_s=now_s - age) for age in range(5)]
    old = Held("old", buried_s=now_s - tombstones.NAMES_KEPT_S - 1)
    assert find_expired_names([holding(N[:3]), *buried[:2], old], now_s, 3) == ["old"]
    assert set(find_expired_names([*buried, old], now_s, 3)) == {"r3", "r4", "old"}


def test_record_reads_as_deleted_if_one_replica_remembers_deletion():
    cluster = Cluster(size=5, members=5)
    first = proposer(1)
    cluster.run(first.compare_and_set(cluster.record, lambda value: b"v"))
    cluster.run(first.delete(cluster.record), reach={1, 2, 3})
    acceptor = cluster.acceptors[cluster.replicas[2]]
    acceptor.bury(cluster.record.name, 5)
    assert acceptor.all_entries() == (Held(cluster.record.name, buried_s=5),)
    # Replicas 4 and 5 missed the deletion. Only replica 3 has the tombstone.
    state = cluster.run(proposer(2).read(cluster.record), reach={3, 4, 5})
    assert state.deleted
    cluster.run(proposer(2).delete(cluster.record), reach={3})
    acceptor.forget(cluster.record.name)
    assert acceptor.all_entries() == ()


def test_replica_can_rebuild_record_handle_from_stored_state():
    cluster = Cluster(size=5, members=3)
    cluster.run(proposer(1).compare_and_set(cluster.record, lambda value: b"v"))
    cluster.run(proposer(1).reconfigure(cluster.record, cluster.replicas[2:5]))
    held = cluster.acceptors[cluster.replicas[4]].held(cluster.record.name)
    assert Record(held.name, held.state.born) == cluster.record
