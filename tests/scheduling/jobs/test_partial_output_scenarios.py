"""Scheduling of attempts that commit partial outputs while they run (scheduler rule 13)."""

import pytest
from msgspec.structs import replace
from scheduling_fakes import FakeCluster, failed_at, job, member, scheduler_of

from map_reduce.messages import (
    AttemptEnded,
    AttemptsRunning,
    CallLimits,
    CallStatus,
    Counts,
    InlineItems,
    KeptOutput,
    MapOutput,
    OutputPart,
    PartialOutputsReady,
    PartSpan,
    Running,
)
from map_reduce.scheduling.jobs.effects import Allow
from map_reduce.scheduling.jobs.events import Tick
from map_reduce.scheduling.jobs.tasks import StageTasks
from map_reduce.scheduling.runner.retained_outputs import RetainedPartialOutputs

NODE, RECORDS = member(1), 10_000


def begin(slots=1, concurrency=20, has_loop=True, **limits):
    calls = CallLimits(concurrency)
    stage = StageTasks(1, is_map_only=True, calls=calls, streams=True, has_loop=has_loop)
    spec = replace(job(InlineItems(b"", RECORDS, 0, False)), partitions=1)
    cluster = FakeCluster(scheduler_of(spec, stage=stage, **limits))
    cluster.join(NODE, slots=slots)
    cluster.take_all()
    return cluster, cluster.all_starts[0].attempt


def piece(first, end=0):
    records = (end or RECORDS) - first
    part = OutputPart(records, b"%d" % first, None, span=PartSpan(0, first, end))
    return MapOutput("", (0,), Counts(records), kept=KeptOutput(part))


def report(cluster, attempt, *borders):
    cluster.feed(PartialOutputsReady(attempt, 1, NODE, tuple(map(piece, borders, borders[1:]))))


def listed(cluster):
    return [(part.span.first, part.span.end) for part in cluster.scheduler.stream.ready]


def test_duplicate_and_late_partial_outputs_count_once():
    cluster, attempt = begin()
    report(cluster, attempt, 0, 3, 5)
    report(cluster, attempt, 0, 3)
    assert listed(cluster) == [(0, 3), (3, 5)]
    cluster.feed(AttemptEnded(attempt, 1, NODE, piece(9), (piece(0, 3), piece(3, 5), piece(5, 9))))
    report(cluster, attempt, 5, 9)
    assert [part.records for part in cluster.ending.parts] == [3, 2, 4, RECORDS - 9]
    assert len(cluster.all_starts) == 1


@pytest.mark.parametrize("is_last", [False, True])
def test_records_after_gap_in_partial_outputs_are_rerun(is_last):
    cluster, attempt = begin()
    report(cluster, attempt, 0, 3)
    if is_last:
        cluster.feed(AttemptEnded(attempt, 1, NODE, piece(5)))
    else:
        report(cluster, attempt, 5, 9)
    cluster.wait(7)
    assert listed(cluster) == [(0, 3)]
    work = cluster.all_starts[-1].work
    assert (work.first, work.calls.is_repeat) == (3, True)


def test_new_master_continues_attempt_from_committed_partial_outputs():
    cluster, attempt = begin()
    report(cluster, attempt, 0, 3, 5)
    cluster.writes_at_once = False
    report(cluster, attempt, 5, 9)
    cluster.writes_at_once = True
    cluster.take_over()
    assert listed(cluster) == [(0, 3), (3, 5)]
    report(cluster, attempt, 0, 3, 5, 9)
    assert listed(cluster) == [(0, 3), (3, 5), (5, 9)]
    assert not cluster.stops


def test_abandoned_attempt_is_stopped_even_if_some_output_was_committed():
    cluster, attempt = begin()
    report(cluster, attempt, 0, 3)
    cluster.wait(6)
    cluster.stops.clear()
    cluster.feed(AttemptsRunning("job", NODE, (Running(attempt, 4, 4),)))
    assert [stop.attempt for stop in cluster.stops] == [attempt]


def test_permanent_failure_keeps_partial_output_without_rerun():
    cluster, attempt = begin()
    failed = replace(failed_at("map", 3), retry=False, record=3)
    cluster.feed(AttemptEnded(attempt, 1, NODE, failed, (piece(0, 3),)))
    assert cluster.ending.failure == failed.failure
    assert [part.records for part in cluster.ending.parts] == [3]


def test_records_in_partial_outputs_count_once_in_progress():
    cluster, attempt = begin()
    cluster.feed(AttemptsRunning("job", NODE, (Running(attempt, 4, 0),)))
    report(cluster, attempt, 0, 3)
    cluster.feed(AttemptsRunning("job", NODE, (Running(attempt, 7, 0),)))
    assert cluster.scheduler.progress(0.0).records == 6


def test_partial_output_limits_fit_ledger_capacity():
    cluster, _ = begin(slots=3)
    room = cluster.scheduler.ledger.count_divisions_left(cluster.scheduler.ledger.maps[0])
    assert 0 < sum(start.work.calls.pieces_max for start in cluster.all_starts) < room


@pytest.mark.parametrize("settings", [{"reaches_attempts": False}, {"concurrency": 2}])
def test_streaming_uses_short_tasks_if_early_records_cannot_be_prioritized(settings):
    cluster, _ = begin(slots=2, **settings)
    assert all(start.work.last < RECORDS // 100 for start in cluster.all_starts)


def test_attempt_on_external_engine_produces_no_partial_outputs():
    cluster, _ = begin(has_loop=False, reaches_attempts=False)
    assert [start.work.calls.pieces_max for start in cluster.all_starts] == [0]


@pytest.mark.parametrize(("has_loop", "expected"), [(True, [19, 1]), (False, [10, 10])])
def test_streaming_gives_most_of_quota_to_earliest_records(has_loop, expected):
    cluster, _ = begin(slots=2, has_loop=has_loop)
    latest = {start.attempt: start.work.calls.allowance for start in cluster.all_starts}
    for now_s in range(1, 5):
        running = tuple(
            Running(id_, 0, 0, calls=CallStatus(each, each.calls, wanted=4000, started=50 * now_s))
            for id_, each in latest.items()
        )
        for event in (AttemptsRunning("job", NODE, running), Tick()):
            orders = cluster.scheduler.handle(event, now_s)
            latest.update((o.attempt, o.allowance) for o in orders if isinstance(o, Allow))
    assert [allowance.calls for allowance in latest.values()] == expected


def test_unacknowledged_partial_outputs_are_reported_in_order_to_each_master():
    kept = RetainedPartialOutputs(0)
    kept.add(piece(3, 5))
    assert kept.list_unacknowledged(1) == ()
    kept.add(piece(0, 3))
    kept.confirm(1, piece(0, 3))
    assert kept.list_unacknowledged(1) == (piece(3, 5),)
    assert kept.list_unacknowledged(2) == (piece(0, 3), piece(3, 5))
