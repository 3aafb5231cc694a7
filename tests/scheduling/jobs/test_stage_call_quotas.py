"""A stage's concurrency and rate limits are divided into quotas for its attempts."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field

import msgspec
import pytest
from msgspec.structs import replace
from scheduling_fakes import job, member, scheduler_of

from map_reduce.messages import (
    Allowance,
    AttemptId,
    AttemptsRunning,
    BlockRef,
    CallLimits,
    CallStatus,
    InlineItems,
    PartItems,
    Progress,
    RecordsReturned,
    Rest,
    Running,
    StageProgress,
    get_split_bytes,
)
from map_reduce.messages.timeouts import QUOTA_RENEWAL_S, QUOTA_TRANSIT_S
from map_reduce.scheduling.jobs import call_tasks
from map_reduce.scheduling.jobs.call_quotas import CallQuotas, divide_by_claims, divide_fairly
from map_reduce.scheduling.jobs.effects import Start
from map_reduce.scheduling.jobs.events import AttemptRefused, NodesKnown, NodeSlots, Tick
from map_reduce.scheduling.jobs.split_coalescing import merge_splits
from map_reduce.scheduling.jobs.tasks import StageTasks
from map_reduce.workers.call_channel import CallLink

LIMITS, LEASE_S, STEP_S = CallLimits(20, 100.0), 5.0, 0.25


@dataclass
class Worker:
    allowance: Allowance
    arrived_s: float
    wanted: int = 1000
    admitted: int = 0
    is_cut_off: bool = False
    inbox: list[Allowance] = field(default_factory=list)


class Story:
    """Simulates workers that use their full quotas, with delayed and lost messages."""

    def __init__(self, seed):
        self.random, self.now_s, self.number = random.Random(seed), 0.0, 0
        self.shares = CallQuotas(LIMITS, 1, LEASE_S, can_change=True)
        self.workers, self.given_up = {}, []

    def step(self, lanes, trouble):
        self.now_s += STEP_S
        now_s, draw = self.now_s, self.random.random
        for id_, worker in [*self.workers.items()]:
            for allowance in worker.inbox:
                is_lost = worker.is_cut_off or draw() < 5 * trouble
                if not is_lost and allowance.version >= worker.allowance.version:
                    worker.allowance, worker.arrived_s = allowance, now_s
            worker.inbox.clear()
            room = min(worker.wanted, worker.allowance.calls)
            worker.admitted = max(room, worker.admitted - self.random.randrange(3))
            if not worker.is_cut_off and draw() >= 5 * trouble:
                waiting = int(worker.wanted > 1)
                status = CallStatus(worker.allowance, worker.admitted, 1, waiting, worker.wanted, 1)
                worker.inbox += filter(None, [self.shares.record_status(id_, status, now_s)])
            if draw() < trouble:
                self.disturb(id_, worker)
        waiting = max(0, lanes - len(self.workers))
        for left in range(self.shares.count_startable(waiting, now_s), 0, -1):
            self.number += 1
            id_ = AttemptId("job", "map", self.number, 0)
            self.workers[id_] = Worker(self.shares.start_attempt(id_, left, now_s), now_s)
        for id_, allowance in self.shares.rebalance(max(0, lanes - len(self.workers)), now_s):
            self.workers[id_].inbox.append(allowance)
        calls, rate = self.used()
        assert calls <= LIMITS.concurrency
        assert rate <= LIMITS.rate_per_s + 1e-6

    def disturb(self, id_, worker):
        kind = self.random.choice(["end", "give up", "cut", "drain", "refill"])
        if kind in ("end", "give up"):
            self.shares.end(id_, self.now_s, may_run=kind == "give up")
            self.given_up += [worker] * (kind == "give up")
            del self.workers[id_]
        elif kind == "cut":
            worker.is_cut_off = not worker.is_cut_off
        else:
            worker.wanted = 1 if kind == "drain" else 1000

    def used(self):
        workers = [*self.workers.values(), *self.given_up]
        leased = [worker for worker in workers if self.now_s <= worker.arrived_s + LEASE_S]
        calls = sum(max(worker.admitted, worker.allowance.calls) for worker in leased)
        return calls, sum(worker.allowance.rate_per_s for worker in leased)

    def settle(self, lanes):
        for _ in range(60):
            self.step(lanes, 0.0)


@pytest.mark.parametrize("seed", range(20))
def test_quotas_never_exceed_limits_and_no_attempt_starves(seed):
    story = Story(seed)
    for _ in range(10):
        lanes = story.random.randint(1, 12)
        for _ in range(30):
            story.step(lanes, 0.05)
    for worker in story.workers.values():
        worker.is_cut_off, worker.wanted = False, 1000
    story.settle(12)
    assert len(story.workers) == 12
    assert story.used() == (20, pytest.approx(100, rel=0.02))
    for worker in story.workers.values():
        assert worker.allowance.calls in (1, 2)
        assert worker.allowance.rate_per_s == pytest.approx(100 / 12, rel=0.05)


def test_unused_quota_of_slow_attempt_moves_to_other_attempt():
    story = Story(0)
    story.settle(2)
    slow, other = story.workers.values()
    slow.wanted = 1
    story.settle(2)
    assert (slow.allowance.calls, other.allowance.calls) == (1, 19)
    assert 0 < slow.allowance.rate_per_s < 2
    assert other.allowance.rate_per_s > 97


def test_new_master_grants_no_new_quotas_until_old_leases_expire():
    adopted = AttemptId("job", "map", 0, 0)
    old = CallQuotas(LIMITS, 1, LEASE_S, can_change=True).start_attempt(adopted, 2, 0.0)
    shares = CallQuotas(LIMITS, 2, LEASE_S, can_change=True)
    shares.take_over([adopted], 0.0)
    renewed = shares.record_status(adopted, CallStatus(old, 10, 10, 0, 99), 0.5)
    assert renewed.version > old.version
    assert (renewed.calls, renewed.rate_per_s) == (10, 50)
    assert not shares.count_startable(1, 2 * LEASE_S), "it has not confirmed"
    shares.record_status(adopted, CallStatus(renewed, 10, 10, 0, 99), 1.0)
    assert not shares.count_startable(1, LEASE_S)
    assert not [*shares.rebalance(0, LEASE_S)]
    assert shares.count_startable(1, 2 * LEASE_S)


def test_quota_from_master_with_high_epoch_round_trips():
    shares = CallQuotas(LIMITS, 1000, LEASE_S, can_change=True)
    allowance = shares.start_attempt(AttemptId("job", "map", 0, 0), 1, 0.0)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(allowance), type=Allowance) == allowance


def test_job_progress_is_weighted_toward_stage_that_makes_calls():
    stages = StageProgress("read", "done", 1.0), StageProgress("map", "map", 0.2, has_calls=True)
    progress = Progress("map", input_bytes_done=9, input_bytes_total=9, stages=stages)
    assert 0.2 < progress.fraction < 0.25


def test_divide_fairly_distributes_surplus_capacity():
    assert divide_fairly(12, [1, math.inf, 100]) == [1, 5.5, 5.5]
    assert divide_fairly(12, [1, 3]) == [5, 7]


@pytest.mark.parametrize(
    ("claims", "expected"),
    [
        ({0: 0.1, 1: 0.1, 2: 0.1}, [4, 4, 4]),
        ({1: 1.0, 0: 1.0, 2: 1.0}, [1, 10, 1]),
        ({0: 0.5, 1: 1.0, 2: 1.0}, [6, 5, 1]),
    ],
)
def test_requests_for_extra_quota_are_granted_in_order(claims, expected):
    assert divide_by_claims(12, [100] * 3, claims, 1) == expected


def test_quota_change_takes_effect_only_after_worker_confirms_it():
    now_s, changes = 0.0, []
    first, second, third = (Allowance(number, 5, 1.0, LEASE_S) for number in range(3))
    link = CallLink(first, lambda: now_s)
    link.update_quota(second)
    link.update_quota(first)
    assert link.status.allowance == second
    link.connect(lambda: changes.append(link.take()))
    link.update_quota(third)
    assert (link.status.allowance, changes, link.take()) == (second, [(third, 0.0)], None)
    assert [link.record_status(CallStatus(third, beats=beats)) for beats in (1, 1, 2)] == [
        True,
        False,
        True,
    ]
    now_s = LEASE_S
    assert link.status.allowance == replace(third, calls=0, rate_per_s=0.0)


def parts(count, records=1, size_bytes=100):
    ref = BlockRef("part", size_bytes, b"")
    return [PartItems(b"", ref, records, number * records) for number in range(count)]


def begin(splits, limits, slots, **settings):
    spec = replace(
        job(*merge_splits(splits, call_tasks.MERGED_BYTES_MAX), input_bytes=1000), partitions=1
    )
    stage = StageTasks(2, True, input_ends=(len(spec.splits),), calls=limits)
    scheduler = scheduler_of(spec, stage=stage, **settings)
    return scheduler, scheduler.handle(NodesKnown((NodeSlots(member(1), slots),)), 0.0)


@pytest.mark.parametrize(
    ("splits", "concurrency", "slots", "expected"),
    [
        (parts(300), 50, 2, [(0, 25), (150, 25)]),
        (parts(1, 9000), 200, 3, [(0, 66), (3000, 67), (6000, 67)]),
        (parts(1, 9000), 2, 8, [(0, 1), (4500, 1)]),
        (parts(10), 50, 8, [(0, 50)]),
    ],
)
def test_each_call_stream_gets_one_long_task(splits, concurrency, slots, expected):
    scheduler, starts = begin(splits, CallLimits(concurrency, 10.0), slots)
    works = [start.work for start in starts]
    assert [(work.first, work.calls.allowance.calls) for work in works] == expected
    assert [work.calls.allowance.delay_s for work in works] == [n / 10 for n in range(len(works))]
    assert not any(work.calls.is_repeat for work in works)
    assert not scheduler.map_queue


def test_preempted_task_is_requeued_without_being_divided():
    scheduler, (first,) = begin(parts(1, 9000), CallLimits(50), 1)
    assert first.work.patience_s < math.inf
    rest = Rest(first=100, known=9000, kept_bytes=1, record_s=1.0, read_s=0.0)
    scheduler.handle(RecordsReturned(first.attempt, 1, first.node, rest), 1.0)
    scheduler.handle(NodesKnown((NodeSlots(member(1), 2),)), 1.0)
    status = CallStatus(scheduler.handle(Tick(), 1.0)[0].allowance)
    running = (Running(first.attempt, 5, 1, calls=status),)
    (second,) = scheduler.handle(AttemptsRunning("job", first.node, running), 1.0)
    assert (second.work.first, second.work.last) == (100, None)


def test_coalesced_splits_respect_size_limit():
    joined = [*merge_splits(parts(5, 10, 30 << 20), call_tasks.MERGED_BYTES_MAX)]
    assert [(split.first_index, split.count) for split in joined] == [(0, 20), (20, 20), (40, 10)]
    assert [get_split_bytes(split) >> 20 for split in joined] == [60, 60, 30]


def test_unacknowledged_start_is_retried_after_lease_expires():
    scheduler, (first,) = begin(parts(10), CallLimits(50), 2)
    scheduler.handle(AttemptRefused(first.attempt, first.node, busy=False), 0.0)
    effects = [(now_s, e) for now_s in range(1, 9) for e in scheduler.handle(Tick(), now_s)]
    ((now_s, again),) = [(now_s, e) for now_s, e in effects if isinstance(e, Start)]
    assert now_s > first.work.calls.allowance.lease_s
    assert again.work.calls.is_repeat


@pytest.mark.parametrize("reaches_attempts", [True, False])
def test_progress_includes_call_statistics_and_leases_are_renewed(reaches_attempts):
    scheduler, (start,) = begin(parts(20), CallLimits(5), 2, reaches_attempts=reaches_attempts)
    orders = scheduler.handle(Tick(), 0.0)
    for now_s in (1, 2):
        status = CallStatus(start.work.calls.allowance, 5, 3, 2, 20, 4 * now_s, now_s)
        running = Running(start.attempt, 6, 1000, calls=status)
        orders += scheduler.handle(AttemptsRunning("job", start.node, (running,)), now_s)
        orders += scheduler.handle(Tick(), now_s)
    progress = scheduler.progress(2.0)
    calls = progress.calls
    assert progress.mapped_fraction == 0.25
    assert (calls.per_s, calls.in_flight, calls.waiting, calls.retried) == (4, 3, 2, 2)
    assert len(orders) == 2 * reaches_attempts


FIRST, SECOND = AttemptId("job", "map", 0, 0), AttemptId("job", "map", 1, 0)


def test_abandoned_quota_is_held_until_its_last_renewed_lease_expires():
    quotas = CallQuotas(LIMITS, 1, LEASE_S, can_change=True)
    allowance = quotas.start_attempt(FIRST, 1, 0.0)
    status = CallStatus(allowance, wanted=99)
    assert quotas.record_status(FIRST, status, QUOTA_RENEWAL_S - 0.01) is None
    assert quotas.record_status(FIRST, status, QUOTA_RENEWAL_S) == allowance
    assert quotas.record_status(FIRST, status, QUOTA_RENEWAL_S + 0.01) is None
    quotas.end(FIRST, QUOTA_RENEWAL_S + 1, may_run=True)
    expiry_s = QUOTA_RENEWAL_S + LEASE_S + QUOTA_TRANSIT_S
    assert quotas.quotas_expire_at_s(0.0) == expiry_s
    assert quotas.count_startable(3, expiry_s - 0.01) == 0
    assert quotas.count_startable(3, expiry_s) == 3


def test_lowered_quota_is_freed_only_after_confirmation_and_excess_calls():
    quotas = CallQuotas(LIMITS, 1, LEASE_S, can_change=True)
    old = quotas.start_attempt(FIRST, 1, 0.0)
    [(_, new)] = quotas.rebalance(1, 0.0)
    assert (new.calls, new.rate_per_s) == (10, 50)
    for allowance, admitted, held in [(old, 0, (20, 100)), (new, 14, (14, 50)), (new, 3, (10, 50))]:
        quotas.record_status(FIRST, CallStatus(allowance, admitted), 0.0)
        assert quotas.held() == held


def test_first_calls_of_rate_limited_attempts_are_staggered():
    quotas = CallQuotas(LIMITS, 1, LEASE_S, can_change=True)
    assert quotas.start_attempt(FIRST, 2, 0.0).delay_s == 0
    assert quotas.start_attempt(SECOND, 1, 0.0).delay_s == 0.01
    quotas.end(FIRST, 0.0, may_run=False)
    assert quotas.start_attempt(FIRST, 1, 0.0).delay_s == 0.01


def test_unthrottled_attempt_keeps_headroom_above_its_measured_rate():
    quotas = CallQuotas(LIMITS, 1, LEASE_S, can_change=True)
    slow, throttled = quotas.start_attempt(FIRST, 2, 0.0), quotas.start_attempt(SECOND, 1, 0.0)
    for now_s, started in [(2.0, 100), (4.0, 120)]:
        quotas.record_status(FIRST, CallStatus(slow, 4, wanted=4, started=started), now_s)
        quotas.record_status(SECOND, CallStatus(throttled, 10, waiting=1, wanted=99), now_s)
    [(attempt, lowered)] = quotas.rebalance(0, 4.0)
    assert (attempt, lowered.calls, lowered.rate_per_s) == (FIRST, 4, 15)
    quotas.record_status(FIRST, CallStatus(lowered, 4, wanted=4, started=120), 4.0)
    [(attempt, raised)] = quotas.rebalance(0, 4.0)
    assert (attempt, raised.calls, raised.rate_per_s) == (SECOND, 16, 85)


def test_attempt_with_earliest_input_gets_priority_only_if_order_matters():
    for in_order, expected in [(False, {}), (True, {SECOND: 1})]:
        quotas = CallQuotas(CallLimits(20), 1, LEASE_S, can_change=True)
        for attempt, openings in [(SECOND, 2), (FIRST, 1)]:
            allowance = quotas.start_attempt(attempt, openings, 0.0)
            quotas.record_status(attempt, CallStatus(allowance, 10, wanted=999, started=10), 1.0)
        changes = quotas.rebalance(0, 1.0, in_order=in_order)
        assert {attempt: allowance.calls for attempt, allowance in changes} == expected


def test_changed_call_budget_is_sent_immediately_unless_quotas_are_fixed():
    for can_change in (False, True):
        quotas = CallQuotas(CallLimits(calls_max=99), 1, math.inf, can_change)
        status = CallStatus(quotas.start_attempt(FIRST, 1, 0.0, total=5))
        assert quotas.record_status(FIRST, status, 99.0, total=5) is None
        sent = quotas.record_status(FIRST, status, 99.0, total=9)
        assert (sent and sent.total) == (9 if can_change else None)


def test_adopted_attempts_keep_their_quotas_only_within_the_limits():
    quotas = CallQuotas(LIMITS, 2, LEASE_S, can_change=True)
    quotas.take_over([FIRST, SECOND], 0.0)
    status = CallStatus(Allowance(calls=15, rate_per_s=70.0))
    kept = [quotas.record_status(attempt, status, 0.0) for attempt in (FIRST, SECOND)]
    assert [(allowance.calls, allowance.rate_per_s) for allowance in kept] == [(15, 70), (5, 30)]
    # The quotas stay fixed until both attempts have confirmed them.
    assert not [*quotas.rebalance(1, 99.0)]


def test_streamed_tasks_start_with_one_round_of_calls_if_quotas_are_fixed():
    stage = StageTasks(1, is_map_only=True, calls=CallLimits(12), streams=True, has_loop=True)
    spec = job(InlineItems(b"", 1000, 0, False))
    scheduler = scheduler_of(spec, stage=stage, reaches_attempts=False)
    starts = scheduler.handle(NodesKnown((NodeSlots(member(1), 3),)), 0.0)
    assert [(start.work.first, start.work.last) for start in starts] == [(0, 4), (4, 8), (8, 12)]
