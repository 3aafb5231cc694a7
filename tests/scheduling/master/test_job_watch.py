"""When a watcher takes a job over, and when it doesn't."""

from hypothesis import given
from hypothesis import strategies as st

from map_reduce.dht.records.lease import Lease
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.timeouts import STRETCHED_LEASE_TIMES_MAX, TAKEOVER_STAGGER_S
from map_reduce.scheduling.master.job_watch import JobWatch, WatchStep

LEASE_S = 3.0
A, B = (Member(Address("10.0.0.1", port), 1) for port in (1, 2))


def watching(master=A, epoch=1):
    """Return a watch that has read the lease and received the master's response at time 0."""
    watch = JobWatch(LEASE_S, 0.0)
    watch.update_from_record(Lease(epoch, master), 5, 0.0)
    watch.record_response(epoch, 0.0)
    return watch


def run(watch, until_s, rank=0, version=5, lease=None, start_s=0.0):
    """Step the watch every 0.1 s, and return the time of its takeover, or None."""
    for tenth in range(int(start_s * 10), int(until_s * 10)):
        now_s = tenth / 10
        step = watch.step(now_s, rank)
        if step is WatchStep.TAKE:
            return now_s
        if step is WatchStep.READ:
            watch.update_from_record(lease or watch.lease, version, now_s)
    return None


def test_responsive_master_is_not_replaced():
    watch = watching()
    for now_s in range(100):
        watch.record_response(1, now_s)
        assert watch.step(now_s, 0) is WatchStep.REST


def test_briefly_unresponsive_master_is_not_replaced():
    watch = watching()
    watch.record_no_response(denied=True)
    watch.record_response(1, 1.0)
    assert run(watch, 99, start_s=1.0) is None
    watch.record_no_response(denied=False)
    assert watch.step(1.0 + LEASE_S / 2, 0) is not WatchStep.TAKE, "what it denied is over"


def test_unresponsive_master_is_replaced_when_lease_expires():
    watch = watching()
    watch.record_no_response(denied=False)
    assert watch.step(0.1, 0) is WatchStep.REST, "it was heard a moment ago"
    assert watch.step(LEASE_S / 2, 0) is WatchStep.READ, "perhaps it is at work"
    assert LEASE_S <= run(watch, 10) <= LEASE_S + 0.2


def test_watcher_honors_longer_lease_from_job_record():
    watch = watching()
    lease = Lease(1, A, lease_s=3 * LEASE_S)
    watch.update_from_record(lease, 6, 0.0)
    watch.record_no_response(denied=False)
    assert 3 * LEASE_S <= run(watch, 99, version=6, lease=lease) <= 3 * LEASE_S + 0.2


def test_excessive_lease_in_job_record_is_capped():
    watch = watching()
    lease = Lease(1, A, lease_s=1e9)
    watch.update_from_record(lease, 6, 0.0)
    watch.record_no_response(denied=False)
    longest_s = STRETCHED_LEASE_TIMES_MAX * LEASE_S
    assert longest_s <= run(watch, 999, version=6, lease=lease) <= longest_s + 0.2


def test_overloaded_watcher_delays_takeover():
    watch = watching()
    watch.record_no_response(denied=False)
    watch.update_from_record(watch.lease, 5, LEASE_S + 1)
    assert watch.step(LEASE_S + 1, 0, late_s=2.0) is not WatchStep.TAKE
    watch.update_from_record(watch.lease, 5, LEASE_S + 2)
    assert watch.step(LEASE_S + 2, 0, late_s=2.0) is WatchStep.TAKE


def test_job_record_is_reread_before_takeover():
    watch = watching()
    watch.record_no_response(denied=False)
    assert watch.step(LEASE_S + 1, 0) is WatchStep.READ
    watch.update_from_record(watch.lease, 5, LEASE_S + 1)
    assert watch.step(LEASE_S + 1, 0) is WatchStep.TAKE


def test_unreachable_master_keeps_job_while_renewing_lease():
    watch = watching()
    for version in range(6, 60):
        watch.record_no_response(denied=False)
        now_s = version - 6
        assert run(watch, now_s + 1, version=version, start_s=now_s) is None


def test_takeovers_are_staggered_by_watcher_rank():
    took = []
    for rank in range(3):
        watch = watching()
        watch.record_no_response(denied=False)
        took.append(run(watch, 20, rank))
    assert took[0] + TAKEOVER_STAGGER_S <= took[1] + 0.1
    assert took[1] + TAKEOVER_STAGGER_S <= took[2] + 0.1


def test_takeover_is_immediate_if_node_denies_being_master():
    watch = watching()
    watch.record_no_response(denied=True)
    assert run(watch, 10, start_s=1) < 1.2


def test_takeover_is_immediate_if_master_resigned():
    watch = watching()
    watch.record_no_response(denied=False)
    assert run(watch, 10, version=6, lease=Lease(1, None), start_s=1.1) < 1.5


def test_failure_detection_is_reset_when_master_changes():
    watch = watching()
    watch.record_no_response(denied=True)
    watch.update_from_record(Lease(2, B), 9, 1.0)
    assert watch.step(1.0, 0) is WatchStep.REST
    watch.record_response(1, 50.0)
    assert watch.lease.epoch == 2


def test_response_from_older_epoch_does_not_prevent_takeover():
    watch = watching(epoch=4)
    watch.record_no_response(denied=False)
    watch.record_response(3, 0.0)
    assert run(watch, 10) is not None


def test_job_without_initial_master_is_started_after_one_lease():
    watch = JobWatch(LEASE_S, 0.0)
    assert LEASE_S <= run(watch, 10, version=0, lease=Lease()) <= LEASE_S + 0.2


def test_job_started_by_its_owner_is_not_taken_over():
    watch = JobWatch(LEASE_S, 0.0)
    assert run(watch, 4, version=1, lease=Lease(1, A)) is None
    watch.record_response(1, 4.0)
    assert watch.step(5.0, 0) is WatchStep.REST


@given(st.lists(st.tuples(st.sampled_from(["heard", "silent", "denied"]), st.floats(0, 2))))
def test_master_is_replaced_if_it_stops_responding_and_renewing_its_lease(story):
    watch, now_s = watching(), 0.0
    for what, seconds in story:
        now_s += seconds
        if what == "heard":
            watch.record_response(1, now_s)
        else:
            watch.record_no_response(denied=what == "denied")
    watch.record_no_response(denied=False)
    assert run(watch, now_s + 3 * LEASE_S, rank=2, start_s=now_s) is not None


def test_new_master_gets_whole_lease_even_if_old_master_denied_its_role():
    for lease in (Lease(2, B), Lease(2, A)):
        for is_from_record in (True, False):
            watch = watching()
            watch.record_no_response(denied=True)
            if is_from_record:
                watch.update_from_record(lease, 6, 1.0)
            else:
                watch.record_other_master(lease, 1.0)
            assert (watch.lease, watch.has_live_master) == (lease, True)
            watch.record_no_response(denied=False)
            assert 1 + LEASE_S <= run(watch, 10, start_s=1) <= 1.2 + LEASE_S


def test_denial_persists_across_timeouts_renewals_and_outdated_leases():
    watch = watching(epoch=2)
    watch.record_no_response(denied=True)
    watch.record_no_response(denied=False)
    watch.record_other_master(Lease(1, B), 0.5)
    watch.update_from_record(Lease(2, A), 6, 1.0)
    watch.update_from_record(Lease(1, B), 5, 1.0)
    assert watch.step(1.0, 0) is WatchStep.TAKE
    watch.record_other_master(Lease(2, B), 1.0)
    assert watch.has_live_master


def test_longer_lease_spreads_out_reads_and_takeovers():
    watch = watching()
    watch.update_from_record(Lease(1, A, lease_s=4 * LEASE_S), 6, 0.0)
    watch.record_no_response(denied=False)
    assert watch.step(4 * LEASE_S / 3 - 0.01, 0) is WatchStep.REST
    assert watch.step(4 * LEASE_S / 3, 0) is WatchStep.READ
    due_s = 4 * (LEASE_S + 2 * TAKEOVER_STAGGER_S)
    assert due_s <= run(watch, 99, rank=2) <= due_s + 0.11
