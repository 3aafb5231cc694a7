"""The task report explains why tasks wait, and why attempts are slow."""

from scheduling_fakes import FakeCluster, died, items, job, lines, member, scheduler_of

from map_reduce.messages import BARS_MAX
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
