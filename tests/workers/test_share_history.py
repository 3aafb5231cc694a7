"""The shares of new and returning jobs."""

from map_reduce.workers.interface import JobKey
from map_reduce.workers.pool.fair_shares import TURN_S, JobShare
from map_reduce.workers.pool.share_history import RETURN_S_MAX, ShareHistory

JOB = JobKey("job", b"")


def long_job(used_s):
    return [JobShare(JobKey("long", b""), 1.0, ended_s=used_s)]


def preempted(job=JOB):
    return JobShare(job, 2.0, level_s=100, ended_s=14, slots=3, was_preempted=True)


def test_preempted_job_keeps_lead_and_slots_once_until_timeout():
    for away_s, expected in [
        (RETURN_S_MAX - 1, (207, 3, True, False)),
        (RETURN_S_MAX, (200, 0, False, True)),
    ]:
        history = ShareHistory()
        history.record_departure(preempted(), long_job(100), 500)
        history.record_departure(preempted(JobKey("other", b"")), long_job(100), 501)
        now_s = 500 + away_s
        share = history.create_share(JOB, 2.0, long_job(200), now_s)
        assert (share.level_s, share.slots, share.was_preempted, share.is_new(now_s)) == expected
        assert (share.weight, share.since_s) == (2.0, now_s)
        assert not history.create_share(JOB, 2.0, long_job(200), now_s).was_preempted


def test_series_of_small_jobs_uses_up_first_turn_until_node_is_empty():
    history = ShareHistory()
    present = long_job(100)
    seen = []
    for _ in range(4):
        share = history.create_share(JOB, 2.0, present, 0)
        seen.append((share.level_s, share.first_turn_s))
        share.ended_s = 4
        history.record_departure(share, present, 0)
    assert seen == [(100, TURN_S), (102, TURN_S), (104, TURN_S), (106, 0)]
    assert history.create_share(JOB, 2.0, present, 0).level_s == 106
    assert history.create_share(JOB._replace(gpus=1), 2.0, present, 0).level_s == 100
    assert history.create_share(JOB, 2.0, [], 0).level_s == 0
    assert history.create_share(JOB, 2.0, present, 0).level_s == 100


def test_first_turn_scales_with_weight_and_debt_is_capped():
    for weight, debt_s, expected in [
        (0.5, -3, (0, TURN_S / 2)),
        (0.01, 0, (0, 1)),
        (1, TURN_S, (TURN_S, 0)),
        (1, 1000, (2 * TURN_S, 0)),
    ]:
        share = JobShare(JOB, weight)
        share.set_first_turn(long_job(0), debt_s)
        assert (share.level_s, share.first_turn_s) == expected


def test_used_time_includes_running_tasks_and_is_divided_by_weight():
    share = JobShare(JOB, 4.0, level_s=100, ended_s=5, running={"old": 8, "new": 9})
    assert share.used_s(10) == 102
    assert share.long_tasks(9) == ["old"]
