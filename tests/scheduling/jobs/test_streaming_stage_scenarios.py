"""Scheduling of a stage that streams its results (scheduler rule 12)."""

import pytest
from msgspec.structs import replace
from scheduling_fakes import RECORDS, FakeCluster, failed_at, items, job, member, scheduler_of

from map_reduce.messages import CallLimits
from map_reduce.scheduling.jobs.call_tasks import count_streamed_records
from map_reduce.scheduling.jobs.tasks import StageTasks


def streaming_cluster(splits):
    stage = StageTasks(1, is_map_only=True, streams=True)
    cluster = FakeCluster(scheduler_of(job(*map(items, range(splits))), stage=stage))
    cluster.join(member(1), member(2))
    cluster.take_all()
    return cluster


def listed(cluster):
    return spans(cluster.scheduler.stream.ready)


def bad_record(record):
    return replace(failed_at("map", record), retry=False, record=record)


def test_part_is_listed_only_after_commit_and_survives_takeover():
    cluster = streaming_cluster(3)
    cluster.writes_at_once = False
    cluster.end_one("map", 1)
    cluster.end_one("map", 0)
    assert listed(cluster) == []
    cluster.write()
    assert listed(cluster) == [(1, 0, 0)]
    cluster.take_over()
    assert listed(cluster) == [(1, 0, 0)]


def test_failure_is_deferred_until_earlier_records_finish():
    cluster = streaming_cluster(3)
    cluster.end_one("map", 1, bad_record(4))
    assert cluster.ending is None
    assert [stop.attempt.task for stop in cluster.stops] == [2]
    cluster.settle()
    assert spans(cluster.ending.parts) == [(0, 0, 0), (1, 0, 4)]
    assert cluster.ending.failure == bad_record(4).failure


def test_job_failure_reports_the_earliest_bad_record():
    cluster = streaming_cluster(3)
    cluster.end_one("map", 2, bad_record(7))
    cluster.end_one("map", 0, bad_record(3))
    cluster.settle()
    assert spans(cluster.ending.parts) == [(0, 0, 3)]
    assert cluster.ending.failure == bad_record(3).failure


def spans(parts):
    return sorted((part.span.split, part.span.first, part.span.end) for part in parts)


@pytest.mark.parametrize("bad", range(RECORDS))
def test_reruns_locate_the_failing_record_if_it_is_unknown(bad):
    cluster, mapped = streaming_cluster(2), 0
    while cluster.ending is None:
        node, attempt = cluster.running()[-1]
        records = cluster.records_of(node, attempt)
        mapped += len(records)
        fails = attempt.task == 1 and bad in records
        outcome = replace(bad_record(records[-1]), suspect=None) if fails else None
        cluster.feed(cluster.end(node, attempt, outcome))
        cluster.take_all()
    parts = [part.records for part in cluster.ending.parts if part.span.place < (1, bad)]
    assert sum(parts) == RECORDS + bad
    assert mapped < 5 * RECORDS


def test_released_records_are_requeued_in_input_order():
    cluster = streaming_cluster(4)
    for node, attempt in sorted(cluster.running(), key=lambda running: running[1].task):
        cluster.feed(cluster.give_back(node, attempt, 1, RECORDS))
    places = [task.place for task in cluster.scheduler.map_queue]
    assert len(places) > 2
    assert places == sorted(places)


def test_streaming_tasks_are_sized_to_take_a_few_seconds():
    assert count_streamed_records(CallLimits(concurrency=4), 2, 1 / 8) == 8 * 4
