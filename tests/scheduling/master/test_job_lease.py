"""How the lease of one job grows under overload, and shrinks afterwards."""

from contextlib import ExitStack

import pytest

from map_reduce.messages.timeouts import (
    LEASE_S,
    LEASE_TIMES_MAX,
    RENEWALS_PER_LEASE,
    RENEWALS_PER_S_MAX,
    STRETCHED_LEASE_TIMES_MAX,
)
from map_reduce.scheduling.master.leases import (
    STRETCH_DECAY,
    WRITES_PER_LEASE,
    JobLease,
    LeasePolicy,
)

QUICK_S = 0.01


def taken_over(previous_s: float, write_s: float = QUICK_S) -> JobLease:
    lease = JobLease(LeasePolicy(LEASE_S))
    written_s = lease.takeover_duration_s(previous_s)
    lease.record_write(write_s)
    lease.record_claim(written_s)
    return lease


def test_consecutive_takeovers_double_lease_up_to_limit() -> None:
    lengths_s = [LEASE_S]
    for _ in range(12):
        lengths_s.append(taken_over(lengths_s[-1]).length_s)
    assert lengths_s[:4] == [LEASE_S, 2 * LEASE_S, 4 * LEASE_S, 8 * LEASE_S]
    assert lengths_s[-1] == STRETCHED_LEASE_TIMES_MAX * LEASE_S


def test_extended_lease_is_reset_according_to_write_latency() -> None:
    quick, slow = taken_over(20 * LEASE_S), taken_over(20 * LEASE_S, write_s=0.5)
    quick.reset_stretch()
    slow.reset_stretch()
    assert (quick.length_s, slow.length_s) == (LEASE_S, WRITES_PER_LEASE * 0.5)


def test_slow_writes_extend_lease_and_fast_writes_restore_it() -> None:
    lease = JobLease(LeasePolicy(LEASE_S))
    for write_s, expected_s in (5.0, WRITES_PER_LEASE * 5.0), (QUICK_S, LEASE_S):
        for _ in range(30):
            lease.record_write(write_s)
            lease.record_renewal()
        assert lease.length_s == expected_s


def test_single_long_pause_only_doubles_lease() -> None:
    lease = JobLease(LeasePolicy(LEASE_S))
    lease.record_write(3600.0)
    assert lease.length_s == 2 * LEASE_S


def test_lease_follows_number_of_active_masters_and_lag_up_to_limit() -> None:
    for lag_s in (0.0, 2.0):
        policy = LeasePolicy(LEASE_S, lambda lag_s=lag_s: lag_s)
        rising = []
        with ExitStack() as masters:
            for count in range(250):
                needed_s = max(LEASE_S, count * RENEWALS_PER_LEASE / RENEWALS_PER_S_MAX) + lag_s
                rising.append(policy.lease_s)
                assert rising[-1] == pytest.approx(min(needed_s, LEASE_TIMES_MAX * LEASE_S))
                with pytest.raises(KeyError), policy.track_active_master():
                    raise KeyError
                assert policy.lease_s == rising[-1]
                masters.enter_context(policy.track_active_master())
        assert policy.lease_s == rising[0]


def test_stretched_lease_shrinks_only_at_renewals_and_not_below_what_writes_need() -> None:
    lease = taken_over(10 * LEASE_S)
    lease.record_claim(LEASE_S)
    lease.record_write(QUICK_S)
    assert lease.length_s == lease.takeover_duration_s(LEASE_S) == 20 * LEASE_S
    lease.record_renewal()
    assert lease.length_s == pytest.approx(STRETCH_DECAY * 20 * LEASE_S)
    lease.record_write(10.0)
    lease.record_renewal()
    assert lease.length_s == WRITES_PER_LEASE * 10.0
