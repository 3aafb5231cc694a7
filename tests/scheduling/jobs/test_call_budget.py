"""A stage's attempts share ``calls_max``, and together never exceed it."""

import random

from msgspec.structs import replace
from scheduling_fakes import died, items, job, member, scheduler_of

from map_reduce.messages import (
    Allowance,
    AttemptEnded,
    AttemptsRunning,
    CallLimits,
    CallStatus,
    Running,
)
from map_reduce.messages.work import Cause
from map_reduce.scheduling.jobs.call_budget import STEP_CALLS_MIN, CallBudget
from map_reduce.scheduling.jobs.effects import Start
from map_reduce.scheduling.jobs.events import (
    AttemptRefused,
    Cancel,
    Committed,
    NodesKnown,
    NodeSlots,
    Tick,
)
from map_reduce.scheduling.jobs.tasks import StageTasks


def make_budget(calls_max, lanes=1, **limits):
    budget = CallBudget(CallLimits(calls_max=calls_max, **limits))
    budget.reserved = budget.plan_reservation(lanes)
    return budget


def report(budget, attempt, started, wanted=1000, *, is_current=True, calls=1, **fields):
    status = CallStatus(Allowance(calls=calls), started=started, wanted=wanted, **fields)
    return budget.record_status(attempt, status, is_current=is_current)


def test_attempts_use_exactly_the_unspent_calls_unless_one_is_lost():
    for seed in range(40):
        rng = random.Random(seed)
        spent, left, lanes = rng.randrange(200), rng.randint(1, 500), rng.randint(1, 4)
        budget = make_budget(spent + left, lanes, calls_spent=spent)
        totals, started, made, wasted, has_losses = {}, {}, 0, 0, False
        for _ in range(1000):
            budget.reserved = budget.plan_reservation(lanes) or budget.reserved
            attempt = rng.randrange(lanes)
            if attempt not in totals:
                totals[attempt] = budget.start_attempt(attempt, lanes - len(totals))
                started[attempt] = 0
            calls = min(rng.randrange(40), totals[attempt] - started[attempt])
            started[attempt] += calls
            made += calls
            totals[attempt] = report(budget, attempt, started[attempt], waiting=1)
            assert made <= budget.charged <= budget.reserved <= left
            if (failure := budget.verdict()) is not None:
                break
            if rng.random() < 0.1:
                unused = totals.pop(attempt) - started[attempt]
                if seed % 2:
                    wasted, has_losses = wasted + unused, True
                else:
                    budget.settle(attempt, started[attempt])
                budget.forget(attempt)
        assert made + wasted == left
        assert f"calls_max={spent + left}." in failure.message
        assert ("was lost" in failure.message) == has_losses


def test_reservation_is_raised_when_less_than_half_of_it_is_free():
    budget = CallBudget(CallLimits(calls_max=3200))
    assert not budget.is_ready
    assert budget.plan_reservation(2) == 200
    assert budget.plan_reservation(2) is None
    assert not budget.is_ready
    budget.reserved = 200
    assert budget.start_attempt("a", 1) == 100
    assert budget.is_ready
    assert budget.plan_reservation(2) is None
    assert budget.start_attempt("b", 3) == 34
    assert budget.plan_reservation(2) == 334
    assert budget.start_attempt("c", 1) == 66
    assert not budget.is_ready


def test_first_grant_covers_minimum_step_and_several_rounds_of_calls():
    assert make_budget(200).start_attempt("a", 1) == STEP_CALLS_MIN
    assert make_budget(1000, lanes=2, concurrency=100).start_attempt("a", 1) == 200


def test_total_is_raised_only_if_half_is_used_and_more_calls_are_wanted():
    budget = make_budget(500, lanes=4)
    assert budget.start_attempt("a", 1) == 50
    assert report(budget, "a", 24) == 50
    assert report(budget, "a", 25, calls=0) == 50
    assert report(budget, "a", 25, wanted=30, in_flight=10) == 50
    assert report(budget, "a", 25) == 75
    assert report(budget, "a", 70, wanted=30, in_flight=10) == 90
    assert budget.charged == 90


def test_idle_attempt_gives_its_grant_to_starved_attempt_after_confirming():
    budget = make_budget(100, lanes=2)
    assert [budget.start_attempt("idle", 2), budget.start_attempt("busy", 1)] == [50, 50]
    assert report(budget, "busy", 49, waiting=1) == 50
    assert report(budget, "idle", 0, wanted=0) == 50
    assert report(budget, "busy", 50, waiting=1) == 50
    assert report(budget, "idle", 0, wanted=0) == 0
    report(budget, "idle", 0, wanted=0, is_current=False)
    assert report(budget, "busy", 50, waiting=1) == 50
    assert budget.verdict() is None
    report(budget, "idle", 0, wanted=0)
    assert report(budget, "busy", 50, waiting=1) == 100
    report(budget, "busy", 100, waiting=1)
    assert budget.verdict().kind == "CallLimitError"


def test_exhausted_budget_fails_only_if_a_record_waits_and_no_call_is_in_flight():
    budget = make_budget(10, cache_key="key")
    budget.start_attempt("a", 1)
    assert budget.is_ready
    for fields in ({}, {"calls": 0}, {"waiting": 1, "in_flight": 1}):
        report(budget, "a", 10, **fields)
        assert budget.verdict() is None
    report(budget, "a", 10, waiting=1)
    # An outdated report is ignored.
    report(budget, "a", 9, is_current=False)
    assert "run it again to resume" in budget.verdict().message


def test_new_master_is_charged_for_the_previous_reservation_only_once():
    budget = CallBudget(CallLimits(calls_max=130))
    budget.take_over(100, ["adopted", "silent"])
    assert report(budget, "adopted", 30) == 30
    budget.settle("silent", 20)
    assert budget.charged == 100
    budget.reserved = budget.plan_reservation(1)
    assert report(budget, "adopted", 30) == 60
    report(budget, "adopted", 60, waiting=1)
    assert "was lost" in budget.verdict().message
    budget.settle("adopted", 0)
    assert budget.charged == 100


def make_scheduler(**settings):
    stage = StageTasks(1, is_map_only=True, calls=CallLimits(1, calls_max=500))
    scheduler = scheduler_of(job(items(0), items(1)), stage=stage, **settings)
    [commit] = scheduler.handle(NodesKnown((NodeSlots(member(1), 2),)), 0.0)
    return scheduler, commit


def start_attempt():
    scheduler, commit = make_scheduler()
    start, _next_reservation = scheduler.handle(Committed(commit.number), 0.0)
    assert start.work.calls.allowance.total == commit.calls_reserved == 50
    return scheduler, start


def test_budget_is_rejected_if_running_attempts_cannot_get_messages():
    _, commit = make_scheduler(reaches_attempts=False)
    assert commit.ending.failure.kind == "ConfigError"


def test_attempt_stays_fully_charged_only_if_its_call_count_is_unknown():
    for outcome, charged in [
        (died(), 50),
        (replace(died(), calls_started=7), 7),
        (replace(died(), calls_started=0), 0),
        (replace(died(), cause=Cause.MISSING_FILES), 0),
    ]:
        scheduler, start = start_attempt()
        effects = scheduler.handle(AttemptEnded(start.attempt, 1, start.node, outcome), 0.0)
        granted = sum(e.work.calls.allowance.total for e in effects if isinstance(e, Start))
        assert scheduler.figures().calls_charged == charged + granted
    for busy, charged in [(True, 0), (False, 50)]:
        scheduler, start = start_attempt()
        scheduler.handle(AttemptRefused(start.attempt, start.node, busy, ""), 0.0)
        assert scheduler.figures().calls_charged == charged


def test_reported_calls_are_counted_once_even_if_the_job_is_cancelled():
    scheduler, start = start_attempt()
    scheduler.handle(Tick(), 0.0)
    for started in (4, 10, 6, 10):
        status = CallStatus(start.work.calls.allowance, 1, 1, 2, 99, started, started // 2)
        running = (Running(start.attempt, 0, 0, calls=status),)
        scheduler.handle(AttemptsRunning("job", start.node, running), 0.5)
    scheduler.handle(Tick(), 0.5)
    calls = scheduler.progress(0.5).calls
    assert (calls.started, calls.retried, calls.in_flight, calls.waiting) == (10, 5, 1, 2)
    assert calls.per_s == 20
    scheduler.handle(Cancel("reason"), 0.5)
    assert scheduler.ending.figures.calls_started == 10
