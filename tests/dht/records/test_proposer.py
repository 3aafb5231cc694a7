"""The Paxos proposer follows each of the rules in ``dht/records/paxos.py``."""

import pytest
from register_cluster import Cluster, proposer, replica

from map_reduce.dht.records import paxos
from map_reduce.dht.records.paxos import Acceptor, ChangeOutcome
from map_reduce.errors import Refused, Undecided, Unreachable
from map_reduce.messages import Rejected
from map_reduce.messages.records import AcceptRecord, GetRecord, PrepareRecord, RecordState, Replica
from simulation.records.mutants import SkipsIdentityWrite

MINORITY = {1}
MAJORITY = {1, 2}


def to(value):
    return lambda old: value


def one_accept_at(number, ring_members=range(1, 10)):
    """Return a filter that delivers accept requests to one replica, and other requests to all."""
    return lambda message: {number} if isinstance(message, AcceptRecord) else set(ring_members)


def test_new_record_is_empty():
    cluster = Cluster()
    state = cluster.run(proposer().read(cluster.record), MAJORITY)
    assert state == cluster.record.initial_state
    assert (state.value, state.version, state.epoch) == (None, 0, 0)


def test_proposer_reads_value_written_by_another_proposer():
    cluster = Cluster()
    written = cluster.run(proposer(1).compare_and_set(cluster.record, to(b"x")), {1, 2})
    assert written == ChangeOutcome(written.state, True)
    assert cluster.run(proposer(2).read(cluster.record), {2, 3}).value == b"x"


def test_change_function_receives_current_value_and_can_skip_write():
    cluster = Cluster()
    p = proposer()
    cluster.run(p.compare_and_set(cluster.record, to(b"x")))
    left = cluster.run(p.compare_and_set(cluster.record, lambda old: None if old else b"y"))
    assert not left.changed
    assert left.state.value == b"x"
    appended = cluster.run(p.compare_and_set(cluster.record, lambda old: old + b"y"))
    assert appended.state.value == b"xy"
    assert appended.state.version == 2


def test_uncontended_read_takes_one_round_without_writes():
    cluster = Cluster()
    cluster.run(proposer(1).compare_and_set(cluster.record, to(b"x")))
    cluster.requests.clear()
    cluster.run(proposer(2).read(cluster.record))
    assert len(cluster.requests) == 3
    assert all(isinstance(message, GetRecord) for _, message in cluster.requests)


def test_read_commits_partially_accepted_value():
    cluster = Cluster()
    write = proposer(1, attempts_max=1).compare_and_set(cluster.record, to(b"x"))
    with pytest.raises(Undecided):
        cluster.run(write, one_accept_at(1))
    assert cluster.run(proposer(2).read(cluster.record), {1, 2}).value == b"x"
    assert cluster.run(proposer(3).read(cluster.record), {2, 3}).value == b"x"


def test_write_without_majority_raises_unreachable_and_changes_nothing():
    cluster = Cluster()
    waits = []
    write = proposer(attempts_max=3).compare_and_set(cluster.record, to(b"x"))
    with pytest.raises(Unreachable, match=r"no majority of n1:1, n2:1, .*nothing was") as caught:
        cluster.run(write, MINORITY, waits)
    assert not isinstance(caught.value, Undecided)
    assert waits == [1, 2, 3]
    assert cluster.run(proposer(2).read(cluster.record)).value is None


def test_unknown_write_outcome_raises_undecided():
    cluster = Cluster()
    write = proposer(attempts_max=2).compare_and_set(cluster.record, to(b"x"))
    with pytest.raises(Undecided, match="may or may not have been changed"):
        cluster.run(write, one_accept_at(1))


def test_alternating_proposers_both_commit_every_write():
    cluster = Cluster()
    first, second = proposer(1), proposer(2)
    for value in (b"a", b"b", b"c"):
        cluster.run(first.compare_and_set(cluster.record, to(value)))
        cluster.run(second.compare_and_set(cluster.record, to(value + value)))
    state = cluster.run(first.read(cluster.record))
    assert (state.value, state.version) == (b"cc", 6)


def test_consecutive_writes_by_same_proposer_skip_prepare_phase():
    cluster = Cluster()
    p = proposer(1)
    cluster.run(p.compare_and_set(cluster.record, to(b"a")))
    cluster.requests.clear()
    assert cluster.run(p.compare_and_set(cluster.record, to(b"b"))).state.version == 2
    assert cluster.run(p.compare_and_set(cluster.record, to(b"c"))).state.version == 3
    assert all(isinstance(message, AcceptRecord) for _, message in cluster.requests)
    assert cluster.run(proposer(2).read(cluster.record)).value == b"c"


def test_second_write_does_not_overwrite_competing_write():
    cluster = Cluster()
    p, rival = proposer(1), proposer(2)
    cluster.run(p.compare_and_set(cluster.record, append))
    cluster.run(rival.compare_and_set(cluster.record, lambda old: old + b"y"), {2, 3})
    again = p.compare_and_set(cluster.record, append)
    assert cluster.run(again, lambda m: {1, 2} if is_accept(m) else {2, 3}).state.value == b"xyx"
    assert cluster.run(rival.read(cluster.record), {1, 2}).value == b"xyx"


def is_accept(message):
    return isinstance(message, AcceptRecord)


def append(old):
    return (old or b"") + b"x"


def test_retry_does_not_reapply_change_that_took_effect():
    cluster = Cluster()
    p, rival = proposer(1), proposer(2)
    lost = []

    def reach(message):
        if isinstance(message, AcceptRecord) and not lost:
            return {1}
        return {1, 2, 3}

    procedure = p.compare_and_set(cluster.record, append)

    def interfere(attempt):
        lost.append(attempt)
        cluster.run(rival.compare_and_set(cluster.record, lambda old: old + b"y"))

    class Waits(list):
        append = staticmethod(interfere)

    settled = cluster.run(procedure, reach, Waits())
    assert settled.changed
    assert settled.state.value == b"x"
    assert cluster.run(p.read(cluster.record)).value == b"xy"


def test_retry_reapplies_change_that_had_no_effect():
    cluster = Cluster()
    p, rival = proposer(1), proposer(2)
    blocked = []

    def reach(message):
        if not blocked:
            return {1} if isinstance(message, AcceptRecord) else {1, 2}
        return {2, 3}

    class Waits(list):
        def append(self, attempt):
            blocked.append(attempt)
            cluster.run(rival.compare_and_set(cluster.record, to(b"y")), {2, 3})

    settled = cluster.run(p.compare_and_set(cluster.record, append), reach, Waits())
    assert settled.changed
    assert settled.state.value == b"yx"


def test_write_outcome_is_undecided_after_too_many_competing_writes():
    cluster = Cluster()
    p, rival = proposer(1), proposer(2)

    class Waits(list):
        def append(self, attempt):
            for _ in range(9 if attempt == 1 else 0):
                cluster.run(rival.compare_and_set(cluster.record, append))

    with pytest.raises(Undecided, match="other nodes have changed it"):
        cluster.run(p.compare_and_set(cluster.record, append), one_accept_at(1), Waits())


def test_new_incarnation_prevents_ballot_reuse_after_restart():
    cluster = Cluster()
    write = proposer(1, attempts_max=1).compare_and_set(cluster.record, to(b"x"))
    with pytest.raises(Undecided):
        cluster.run(write, one_accept_at(1))
    same_life = proposer(1).compare_and_set(cluster.record, to(b"y"))
    cluster.run(same_life, {2, 3})
    held = {cluster.acceptors[one].held(cluster.record.name) for one in cluster.replicas[:3]}
    assert len({one.accepted for one in held}) == 1
    assert {one.state.value for one in held} == {b"x", b"y"}

    cluster = Cluster()
    write = proposer(1, attempts_max=1).compare_and_set(cluster.record, to(b"x"))
    with pytest.raises(Undecided):
        cluster.run(write, one_accept_at(1))
    cluster.run(proposer(1, incarnation=2).compare_and_set(cluster.record, to(b"y")), {2, 3})
    assert cluster.run(proposer(2).read(cluster.record), {1, 2}).value == b"y"


def test_deleted_record_cannot_be_written_again():
    cluster = Cluster()
    p = proposer()
    cluster.run(p.compare_and_set(cluster.record, to(b"x")))
    cluster.run(p.delete(cluster.record))
    cluster.run(p.delete(cluster.record))
    state = cluster.run(proposer(2).read(cluster.record))
    assert (state.value, state.deleted) == (None, True)
    with pytest.raises(Refused, match="deleted"):
        cluster.run(p.compare_and_set(cluster.record, to(b"y")))


def test_reconfigured_record_is_found_through_old_members():
    cluster = Cluster(size=6)
    p = proposer()
    cluster.run(p.compare_and_set(cluster.record, to(b"x")))
    state = cluster.run(p.reconfigure(cluster.record, cluster.replicas[3:]))
    assert state.configs == (cluster.replicas[3:],)
    assert state.epoch == 2
    assert cluster.run(proposer(2).read(cluster.record), {1, 2, 4, 5}).value == b"x"
    write = proposer(3).compare_and_set(cluster.record, to(b"y"))
    assert cluster.run(write, {1, 4, 5}).state.value == b"y"


def test_old_members_alone_cannot_commit_after_reconfiguration():
    cluster = Cluster(size=6)
    cluster.run(proposer(1).reconfigure(cluster.record, cluster.replicas[3:]))
    write = proposer(2, attempts_max=2).compare_and_set(cluster.record, to(b"y"))
    with pytest.raises(Unreachable):
        cluster.run(write, {1, 2, 3})


def test_proposer_that_knows_new_members_does_not_need_old_members():
    cluster = Cluster(size=6)
    cluster.run(proposer(1).reconfigure(cluster.record, cluster.replicas[3:]))
    p = proposer(2)
    p.hint(cluster.record, cluster.replicas[4:])
    assert cluster.run(p.compare_and_set(cluster.record, to(b"y")), {5, 6}).changed


def test_wrong_member_hint_does_not_break_consistency():
    cluster = Cluster(size=6)
    cluster.run(proposer(1).compare_and_set(cluster.record, to(b"x")))
    p = proposer(2)
    p.hint(cluster.record, cluster.replicas[3:])
    assert cluster.run(p.read(cluster.record)).value == b"x"
    empty = proposer(3, attempts_max=2)
    empty.hint(cluster.record, cluster.replicas[3:])
    with pytest.raises(Unreachable):
        cluster.run(empty.compare_and_set(cluster.record, to(b"y")), {4, 5, 6})


def test_write_during_reconfiguration_needs_old_and_new_majority():
    cluster = Cluster(size=6)
    change = proposer(1, attempts_max=1).reconfigure(cluster.record, cluster.replicas[3:])
    with pytest.raises((Unreachable, Undecided)):
        cluster.run(change, joint_only())
    for reach in ({1, 2, 3, 4}, {3, 4, 5, 6}):
        with pytest.raises(Unreachable):
            cluster.run(
                proposer(2, attempts_max=2).compare_and_set(cluster.record, to(b"y")), reach
            )
    write = proposer(3).compare_and_set(cluster.record, to(b"z"))
    state = cluster.run(write, {1, 2, 4, 5}).state
    assert len(state.configs) == 2


def joint_only():
    """Return a filter that drops the accept requests for a reconfiguration's final step."""

    def reach(message):
        final = isinstance(message, AcceptRecord) and message.state.epoch == 2
        return set() if final else set(range(1, 7))

    return reach


def test_incomplete_reconfiguration_is_finished_before_next_starts():
    cluster = Cluster(size=6)
    change = proposer(1, attempts_max=1).reconfigure(cluster.record, cluster.replicas[3:])
    with pytest.raises(Undecided):
        cluster.run(change, joint_only())
    mixed = cluster.replicas[:1] + cluster.replicas[4:]
    state = cluster.run(proposer(2).reconfigure(cluster.record, mixed))
    assert (state.configs, state.epoch) == ((mixed,), 4)


def test_reconfiguration_to_unreachable_members_is_not_committed():
    cluster = Cluster(size=6)
    change = proposer(1, attempts_max=2).reconfigure(cluster.record, cluster.replicas[3:])
    with pytest.raises(Unreachable) as caught:
        cluster.run(change, {1, 2, 3, 4})
    assert not isinstance(caught.value, Undecided)
    assert cluster.run(proposer(2).read(cluster.record), {1, 2, 3}).epoch == 0


def test_one_of_two_concurrent_reconfigurations_is_rejected():
    cluster = Cluster(size=6)
    rival = proposer(2)

    def reach(message):
        if isinstance(message, PrepareRecord) and cluster_is_committed() and not done:
            done.append(True)
            cluster.run(rival.reconfigure(cluster.record, cluster.replicas[1:4]))
        return set(range(1, 7))

    def cluster_is_committed():
        return any(isinstance(message, AcceptRecord) for _, message in cluster.requests)

    done: list[bool] = []
    with pytest.raises(Refused, match="epoch 2, decided by n2:1, n3:1, n4:1"):
        cluster.run(proposer(1).reconfigure(cluster.record, cluster.replicas[3:]), reach)


@pytest.mark.parametrize("wrong", [(), (replica(1), replica(1))])
def test_empty_or_duplicate_members_are_rejected(wrong):
    cluster = Cluster()
    with pytest.raises(Refused, match="cannot be decided by"):
        cluster.run(proposer().reconfigure(cluster.record, wrong))


def test_replica_that_lost_its_disk_rejects_requests_and_can_be_replaced():
    cluster = Cluster(size=3)
    p = proposer()
    cluster.run(p.compare_and_set(cluster.record, to(b"x")))
    reborn = Replica(cluster.replicas[0].address, 1234)
    cluster.acceptors[cluster.replicas[0]] = cluster.acceptors[reborn] = Acceptor(reborn)
    answer = cluster.answer(cluster.replicas[0], GetRecord(cluster.record.name, 1))
    assert isinstance(answer, Rejected)
    members = (reborn, *cluster.replicas[1:])
    state = cluster.run(p.reconfigure(cluster.record, members))
    assert state.configs == (members,)
    assert cluster.run(proposer(2).read(cluster.record), {1, 2}).value == b"x"


def test_write_succeeds_if_wiped_replica_responds_first():
    cluster = Cluster(size=3, members=1)
    cluster.run(proposer(1).reconfigure(cluster.record, cluster.replicas[::-1]))
    lost = cluster.replicas[0]
    cluster.acceptors[lost] = Acceptor(Replica(lost.address, 1234))
    p = proposer(2)
    p.hint(cluster.record, cluster.replicas)
    assert cluster.run(p.compare_and_set(cluster.record, to(b"x"))).changed


def split_brain(kind):
    """Run the split-brain scenario, and return the final state on each side.

    See rule 2 in ``docs/internals/records.md``.
    """
    cluster = Cluster(size=6)
    record, old, new = cluster.record, cluster.replicas[:3], cluster.replicas[3:]
    change = proposer(1, kind=kind, attempts_max=1).reconfigure(record, new)
    # Only n4 receives the joint configuration.
    with pytest.raises(Undecided):
        cluster.run(change, lambda m: {4} if is_epoch(m, 1) else set(range(1, 7)))
    finisher = proposer(2, kind=kind, attempts_max=4)
    finisher.hint(record, new)
    change = finisher.reconfigure(record, cluster.replicas[2:5])
    # Only n4 receives the new configuration.
    with pytest.raises(Undecided):
        cluster.run(change, lambda m: {4} if is_epoch(m, 2) else set(range(1, 7)))
    ends: list[RecordState | None] = []
    for number, members, reach in ((3, new, {4, 5, 6}), (4, old, {1, 2, 3})):
        p = proposer(number, kind=kind)
        p.hint(record, members)
        try:
            ends.append(cluster.run(p.compare_and_set(record, append), reach).state)
        except Unreachable:
            ends.append(None)
    return ends


def is_epoch(message, epoch):
    return isinstance(message, AcceptRecord) and message.state.epoch == epoch


def test_identity_write_prevents_split_brain():
    new, old = split_brain(SkipsIdentityWrite)
    assert (new.value, old.value) == (b"x", b"x")
    assert new.configs != old.configs
    new, old = split_brain(type(proposer()))
    assert new.value == b"x"
    assert old is None


def test_designated_first_proposer_skips_prepare_phase():
    cluster = Cluster()
    record = cluster.record._replace(first=proposer(1).me)
    lost = proposer(1, attempts_max=1)
    with pytest.raises(Undecided):
        cluster.run(lost.compare_and_set(record, to(b"a")), one_accept_at(1))
    p = proposer(1)
    cluster.requests.clear()
    rival = proposer(2).compare_and_set(record, to(b"b"))
    assert cluster.run(rival, {2, 3}).changed
    assert any(isinstance(message, PrepareRecord) for _, message in cluster.requests)
    with pytest.raises(Undecided):
        cluster.run(lost.compare_and_set(record, to(b"c")), one_accept_at(1))
    assert cluster.run(proposer(3).read(record), {2, 3}).value == b"b"

    cluster = Cluster()
    assert cluster.run(p.compare_and_set(record, to(b"a"))).changed
    assert all(isinstance(message, AcceptRecord) for _, message in cluster.requests)


def test_forget_job_clears_cached_record_state():
    cluster, p = Cluster(), proposer()
    at_first = p.known(cluster.record)
    cluster.run(p.compare_and_set(cluster.record, to(b"x")))
    cluster.run(p.reconfigure(cluster.record, cluster.replicas[2:5]))
    assert p.known(cluster.record) != at_first
    p.forget_job(cluster.record.name)
    assert p.known(cluster.record) == at_first


def needs_prepare(cluster, p, record):
    """Write to a record, and return whether the write had a prepare phase."""
    cluster.requests.clear()
    assert cluster.run(p.compare_and_set(record, append)).changed
    return any(isinstance(message, PrepareRecord) for _, message in cluster.requests)


def records_of(cluster, count, **fields):
    return [cluster.record._replace(name=f"job{number}", **fields) for number in range(count)]


def test_state_keeps_distinct_ballots_of_latest_writes():
    cluster, p, ballots = Cluster(), proposer(), []
    for _ in range(paxos.WRITERS_MAX + 2):
        state = cluster.run(p.compare_and_set(cluster.record, append)).state
        ballots.append(cluster.requests[-1][1].ballot)
        assert state.writers == tuple(ballots[-paxos.WRITERS_MAX :])
    assert ballots == sorted(set(ballots))


def test_retry_finds_own_write_at_oldest_position_in_history():
    cluster, rival = Cluster(), proposer(2)

    class Waits(list):
        def append(self, attempt):
            super().append(attempt)
            for _ in range(paxos.WRITERS_MAX - 1 if attempt == 1 else 0):
                cluster.run(rival.compare_and_set(cluster.record, append))

    waits = Waits()
    write = proposer().compare_and_set(cluster.record, append)
    outcome = cluster.run(write, lambda m: {1} if is_accept(m) and not waits else {1, 2, 3}, waits)
    assert (outcome.changed, outcome.state.version) == (True, 1)


def test_least_recently_written_record_loses_fast_write(monkeypatch):
    monkeypatch.setattr(paxos, "OWN_WRITES_MAX", 2)
    cluster, p = Cluster(), proposer()
    a, b, c = records_of(cluster, 3)
    prepared = [needs_prepare(cluster, p, record) for record in (a, b, a, c, a, b)]
    assert prepared == [True, True, False, True, False, True]
    p.forget(a)
    p.forget_job(b.name)
    assert needs_prepare(cluster, p, a)
    assert needs_prepare(cluster, p, b)


def test_fast_first_write_is_used_once_per_record_and_for_limited_records(monkeypatch):
    monkeypatch.setattr(paxos, "FAST_FIRST_WRITES_MAX", 2)
    cluster, p = Cluster(), proposer()
    a, b, c, d = records_of(cluster, 4, first=p.me)
    assert not needs_prepare(cluster, p, a)
    p.forget(a)
    assert [needs_prepare(cluster, p, record) for record in (a, b, c)] == [True, False, True]
    p.forget_job(a.name)
    assert not needs_prepare(cluster, p, d)


def test_hints_keep_cached_members_and_evict_least_recently_used(monkeypatch):
    monkeypatch.setattr(paxos, "HINTS_MAX", 2)
    cluster, p = Cluster(), proposer()
    a, b, c = records = records_of(cluster, 3)
    for number, record in enumerate((a, b, a, c), 10):
        p.hint(record, (replica(number),))
    assert [p.known(r).members for r in records] == [(replica(10),), b.members, (replica(13),)]
    p.forget(a)
    for record in records:
        p.forget_job(record.name)
        assert p.known(record) == (0, record.members)


def test_added_hints_precede_known_members_and_are_bounded():
    record, p = Cluster().record, proposer()
    added = tuple(map(replica, range(10, 9 + paxos.ASKED_MAX)))
    p.add_hints(record, added)
    assert p.known(record).members == (*added, record.members[0])


def test_one_buried_replica_decides_every_operation():
    cluster, p = Cluster(), proposer()
    record = cluster.record
    cluster.acceptors[cluster.replicas[0]].bury(record.name, 0)
    assert cluster.run(p.read(record), {1}) == record.buried
    assert cluster.run(p.delete(record), {1}) is None
    for change in (p.compare_and_set(record, append), p.reconfigure(record, cluster.replicas)):
        with pytest.raises(Refused, match="was deleted"):
            cluster.run(change, {1})
    with pytest.raises(Undecided, match="was deleted"):
        cluster.run(p.compare_and_set(record._replace(first=p.me), append), {1})


def test_repeated_deletion_and_unchanged_members_create_no_new_version():
    cluster, p = Cluster(), proposer()
    state = cluster.run(p.reconfigure(cluster.record, cluster.record.members))
    assert state == cluster.record.initial_state
    for _ in range(2):
        cluster.run(p.delete(cluster.record))
    with pytest.raises(Refused):
        cluster.run(p.compare_and_set(cluster.record, append))
    state = cluster.run(p.read(cluster.record))
    assert (state.version, state.value) == (1, None)


def test_proposer_outbids_rival_after_one_conflict():
    cluster, rival, waits = Cluster(), proposer(2), []
    for _ in range(5):
        cluster.run(rival.compare_and_set(cluster.record, to(None)))
    assert cluster.run(proposer().compare_and_set(cluster.record, append), None, waits).changed
    assert waits == [1]


def test_proposer_with_stale_epoch_catches_up_without_backoff():
    cluster, mover, late, waits = Cluster(size=6), proposer(1), proposer(2), []
    cluster.run(mover.reconfigure(cluster.record, cluster.replicas[3:]))
    assert needs_prepare(cluster, mover, cluster.record)
    cluster.run(late.compare_and_set(cluster.record, append), None, waits)
    assert late.known(cluster.record) == (2, cluster.replicas[3:])
    assert cluster.requests[-1][1].ballot.epoch == 2
    assert waits == []


def test_acceptor_forgets_only_buried_records():
    cluster = Cluster()
    acceptor, name = cluster.acceptors[cluster.replicas[0]], cluster.record.name
    cluster.run(proposer().compare_and_set(cluster.record, append))
    assert acceptor.forget(name) == ()
    assert acceptor.bury_job(name, 7) == (paxos.Persist(paxos.Held(name, buried_s=7)),)
    assert Acceptor(acceptor.me, acceptor.all_entries()).bury_job(name, 8) == ()
    assert acceptor.forget(name) == (paxos.Persist(paxos.Held(name)),)
    assert (acceptor.all_entries(), acceptor.bury_job(name, 9)) == ((), ())


def test_recorded_address_is_most_frequent_address_of_that_identity():
    configs = [(replica(9), replica(number, identity=7)) for number in (1, 2, 2, 3)]
    entries = [paxos.Held("job", state=RecordState(None, (c,), 0, 0, (), born=c)) for c in configs]
    assert paxos.find_recorded_address(7, [paxos.Held("new"), *entries]) == replica(2).address
    assert paxos.find_recorded_address(8, entries) is None
