"""The task report explains why tasks wait, and why attempts are slow."""

import pytest
from scheduling_fakes import FakeCluster, died, items, job, lines, member, scheduler_of

from map_reduce.messages import BARS_MAX
from map_reduce.scheduling.jobs.stragglers import TaskTimes
from map_reduce.scheduling.jobs.task_report import describe_tasks


def start(splits=2, kind=items, slots=2):
    cluster = FakeCluster(scheduler_of(job(*map(kind, range(splits))), node_silence_s_max=30.0))
    cluster.join(member(1), slots=slots)
    cluster.take_all()
    return cluster


def test_slow_attempt_gets_first_applicable_reason():
    for now_s, fields, reason in [
        (10.0, {}, "runs"),
        (11.0, {"waits": True}, "its node has not answered for 11 s"),
        (3.0, {"waits": True}, "waiting for a free slot"),
        (3.0, {"behind_others_s": 1.0}, "waiting for a slot that another job"),
        (2.0, {"taken": False}, "runs"),
        (2.5, {"taken": False}, "its node has not confirmed"),
        (1.0, {"size_bytes": 200}, "runs"),
        (1.0, {"size_bytes": 250}, "reads 2.5 times"),
        (5.0, {"bytes_done": 1, "progressed_s": 3.0}, "runs"),
        (5.0, {"bytes_done": 1, "progressed_s": 2.0}, "has processed at most a few records in 3 s"),
    ]:
        cluster = start()
        for attempt in cluster.scheduler.attempts.values():
            for name, value in fields.items():
                setattr(attempt, name, value)
        assert describe_tasks(cluster.scheduler, now_s).slow[0].why.startswith(reason)


def test_attempts_are_listed_oldest_first_and_compared_with_finished_tasks():
    cluster = start(4, lines, slots=3)
    cluster.tick(2.0)
    cluster.end_one("map", 0)
    cluster.take_all()
    cluster.end_one("map", 1, died())
    report = describe_tasks(cluster.scheduler, 4.0)
    oldest = report.slow[0]
    assert (oldest.task, oldest.for_s, oldest.expected_s, oldest.done) == (2, 4.0, 2.0, 0.3)
    assert (report.now_ms, oldest.why) == (4000, "runs")
    assert report.slow[-1].why == "started again: 1 failed before, the last with WorkerDiedError"
    cluster.scheduler.ledger.maps[2].attempts[0].progressed_s = 5.0
    assert describe_tasks(cluster.scheduler, 5.0).slow[0].why.startswith("takes 2.5 times")


def test_waiting_tasks_name_what_is_missing():
    cluster = start(9, lines)
    cluster.scheduler.nodes.get(member(1)).reader = False
    assert "can read /data/big.txt" in describe_tasks(cluster.scheduler, 0.0).waits_for
    cluster.crash(member(1))
    report = describe_tasks(cluster.scheduler, 0.0)
    assert (report.waiting, report.waits_for) == (9, "no node has worker processes")


def test_partition_histogram_has_limited_bars_that_include_every_partition():
    scheduler = start().scheduler
    for partitions, per_bar in [(BARS_MAX, 1), (BARS_MAX + 1, 2), (2 * BARS_MAX + 1, 3)]:
        scheduler.ledger.partition_bytes = [1] * partitions
        report = describe_tasks(scheduler, 0.0)
        assert (report.per_bar, report.partitions[0]) == (per_bar, per_bar)
        assert sum(report.partitions) == partitions


@pytest.mark.parametrize(("splits", "slots", "idle"), [(1, 8, 7), (8, 8, 0), (30, 8, 0)])
def test_slots_without_a_task_are_idle(splits, slots, idle):
    report = describe_tasks(start(splits, lines, slots).scheduler, 0.0)
    assert (report.slots, report.idle_slots) == (slots, idle)


def test_script_warning_is_reported_only_while_mapping():
    cluster = start(2, lines)
    assert describe_tasks(cluster.scheduler, 0.0, "why").idle_warning == "why"
    cluster.end_one("map", 0)
    cluster.end_one("map", 1)
    assert describe_tasks(cluster.scheduler, 0.0, "why").idle_warning == ""


@pytest.mark.parametrize(
    ("durations", "slow"),
    [
        ([[1] * 9, [1] * 9, [3, 3, 1, 3]], [2]),
        ([[1] * 9, [1] * 9, [1, 100, 100]], []),
        ([[1] * 9, [1] * 9, [1, 1, 1, 3, 3, 3]], []),
        ([[1] * 9, [3] * 3, [3] * 3], []),
        ([[0.01] * 9, [0.01] * 9, [0.05] * 3], []),
    ],
)
def test_node_is_slow_only_if_most_of_its_tasks_are_late_unlike_others(durations, slow):
    cluster = start()
    cluster.join(member(2), slots=1)
    cluster.join(member(3), slots=1)
    nodes = [cluster.scheduler.nodes.get(member(number)) for number in (1, 2, 3)]
    times = TaskTimes()
    for node, seconds in zip(nodes, durations, strict=True):
        for one in seconds:
            times.record_duration(node, one, 100)
    expected = tuple(nodes[index].member.address for index in slow)
    assert describe_tasks(cluster.scheduler, 0.0).slow_nodes == expected
