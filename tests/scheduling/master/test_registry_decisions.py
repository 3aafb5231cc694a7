"""The decisions of a node's master registry, with mock masters and a mock watcher."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from map_reduce.dht.records.lease import Lease
from map_reduce.messages import (
    OVER,
    Busy,
    Done,
    EndJob,
    GetJob,
    NoJob,
    Rejected,
    ReleaseJob,
    StreamPosition,
)
from map_reduce.scheduling.jobs.events import Cancel
from map_reduce.scheduling.jobs.job_failures import CANCELLED
from map_reduce.scheduling.master import registry as registry_module
from map_reduce.scheduling.master.registry import (
    RELEASED,
    TICK_S_MAX,
    TICK_S_MIN,
    TICKS_PER_S_MAX,
    MasterRegistry,
)
from map_reduce.scheduling.master.retention import Retention

TTL_S = 60.0


class Master:
    """A stand-in for a job's master, which logs what the registry asks of it."""

    is_claimed = was_master = has_capacity = True
    is_stuck, ended_s, result_ttl_s, final_phase, current_epoch = False, None, 0.0, "done", 3

    def __init__(self, context, job_id, spec, seen, on_left):
        self.job_id, self.on_left, self.log = job_id, on_left, []
        self.state = SimpleNamespace(
            line=lambda counters: (job_id, counters),
            is_ahead_of=lambda position: position.parts == 0,
        )

    def __getattr__(self, name):
        return lambda: self.log.append(name) or ()

    def put(self, event):
        self.log.append(event)
        return self.has_capacity

    def take_end_notice(self):
        return EndJob(self.job_id, blocks=False, past=b"history")


@pytest.fixture
def context():
    return Mock()


@pytest.fixture
def masters(context, monkeypatch):
    watcher = Mock(**{"has_ended.side_effect": lambda job_id: job_id == "over"})
    monkeypatch.setattr(registry_module, "JobMaster", Master)
    monkeypatch.setattr(registry_module, "Watcher", lambda *args, **options: watcher)
    return MasterRegistry(context, None, retention=Retention(TTL_S, False))


def submit(masters, job_id, **attributes):
    assert masters.submit(job_id, None) == Done()
    vars(masters.of(job_id)).update(attributes)
    return masters.of(job_id)


def deleted(context):
    messages = [call.args[0] for call in context.broadcast.call_args_list]
    assert all(message.blocks for message in messages)
    return [message.job_id for message in messages]


def test_job_gets_one_master_unless_it_has_finished_or_node_is_leaving(masters):
    job = submit(masters, "a")
    assert submit(masters, "a") is job
    assert submit(masters, "over") is masters.watcher
    submit(masters, "done", ended_s=0.0)
    assert [*map(masters.epoch_of, ["a", "done", "over", "unknown"])] == [3, OVER, OVER, 0]
    masters.close()
    assert job.log == ["begin", "close", "announce_end"]
    assert isinstance(masters.submit("b", None), Rejected)


def test_departure_of_old_master_does_not_remove_its_successor(masters, context):
    old = submit(masters, "a")
    old.on_left(old, lease := Lease(5, "other"))
    assert not masters.has_jobs
    masters.watcher.left.assert_called_once_with(
        "a", lease, "was master in epoch 4; other has taken over"
    )
    context.changes.notify.assert_called_once_with("a")
    new = submit(masters, "a")
    old.on_left(old, None)
    assert masters.of("a") is new


def test_held_request_is_answered_only_at_start_end_or_new_parts(masters):
    submit(masters, "running")
    submit(masters, "claiming", is_claimed=False)
    submit(masters, "done", ended_s=0.0)
    for request, expected in [
        (GetJob("unknown", begun=True), True),
        (GetJob("done", begun=True), True),
        (GetJob("claiming"), False),
        (GetJob("running"), True),
        (GetJob("running", begun=True), False),
        (GetJob("running", begun=True, position=StreamPosition(3, 0)), True),
        (GetJob("running", begun=True, position=StreamPosition(3, 1)), False),
    ]:
        assert masters.has_updates(request) == expected, request


def test_cancellation_goes_to_both_master_and_record(masters):
    job = submit(masters, "a")
    submit(masters, "full", has_capacity=False)
    assert masters.cancel("a", "ann") == Done()
    assert job.log[-1] == Cancel(f"{CANCELLED} by ann")
    masters.watcher.cancel.assert_called_once_with("a", f"{CANCELLED} by ann")
    masters.watcher.cancel.side_effect = lambda job_id, reason: job_id == "watched"
    assert [*map(masters.cancel, ["full", "watched", "b"])] == [Busy(), Done(), NoJob("b")]


def test_released_job_is_deleted_immediately_unless_it_must_be_cancelled_first(masters, context):
    masters.watcher.has_started.side_effect = lambda job_id: job_id == "elsewhere"
    running, stuck = submit(masters, "running"), submit(masters, "stuck")
    submit(masters, "done", ended_s=0.0)
    submit(masters, "claiming", is_claimed=False)
    submit(masters, "stuck but not released", is_stuck=True)
    for job_id in ("running", "stuck", "done", "claiming", "elsewhere", "unknown"):
        assert masters.release(ReleaseJob(job_id)) == Done()
    masters.watcher.cancel.assert_any_call("running", RELEASED, release=True)
    masters.watcher.cancel.assert_any_call("elsewhere", RELEASED, release=True)
    masters.forget_expired()
    assert deleted(context) == ["done", "claiming", "unknown"]
    running.ended_s, stuck.is_stuck = 0.0, True
    masters.forget_expired()
    assert deleted(context)[3:] == ["running", "stuck"]
    assert running.log == ["begin", Cancel(RELEASED), "drop"]
    assert context.broadcast.call_args.args[0].past == b"history"


def test_finished_job_is_deleted_after_ttl_of_job_or_node(masters, context):
    submit(masters, "running")
    submit(masters, "default", ended_s=10.0)
    submit(masters, "own", ended_s=10.0, result_ttl_s=2 * TTL_S)
    for age_s, expected in (TTL_S, []), (TTL_S + 1, ["default"]), (3 * TTL_S, ["default", "own"]):
        context.clock.now_s.return_value = 10.0 + age_s
        masters.forget_expired()
        assert deleted(context) == expected


def test_master_is_dropped_only_if_blocks_of_job_are_deleted(masters):
    job = submit(masters, "a")
    masters.over("a", blocks=False)
    assert masters.has_jobs
    masters.over("a", blocks=True)
    assert (masters.has_jobs, job.log) == (False, ["begin", "drop", "announce_end"])


def test_job_list_omits_oldest_finished_jobs_and_older_counters(masters, monkeypatch):
    monkeypatch.setattr(registry_module, "FINISHED_JOBS_LISTED_MAX", 2)
    monkeypatch.setattr(registry_module, "JOBS_WITH_COUNTERS_MAX", 2)
    for job_id in "abcde":
        submit(masters, job_id, ended_s=None if job_id in "ae" else 0.0)
    assert masters.lines() == (("a", False), ("c", False), ("d", True), ("e", True))


def test_ticks_do_not_overlap_and_skip_finished_jobs(masters, context):
    done = submit(masters, "done", ended_s=0.0)
    masters.tick()
    running = submit(masters, "running")
    for rounds in (1, 2):
        masters.tick()
        masters.tick()
        assert context.run.call_count == rounds
        list(context.run.call_args.args[1])
    masters.announce_ends()
    assert (running.log, done.log) == (["begin", "tick", "tick"], ["begin", "announce_end"])


def test_tick_interval_grows_with_number_of_jobs_within_bounds(masters):
    intervals_s = []
    for number in range(TICKS_PER_S_MAX + 2):
        intervals_s.append(masters.tick_s)
        masters.submit(str(number), None)
    assert (intervals_s[0], intervals_s[TICKS_PER_S_MAX // 2], intervals_s[-1]) == (
        TICK_S_MIN,
        0.5,
        TICK_S_MAX,
    )
