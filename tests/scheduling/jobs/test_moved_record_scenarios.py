"""Scheduling of a task whose records move because their calls cannot connect."""

import pytest
from msgspec.structs import replace
from scheduling_fakes import FakeCluster, job, member, scheduler_of

from map_reduce.messages import (
    AttemptEnded,
    AttemptsRunning,
    CallLimits,
    CallStatus,
    Failed,
    Failure,
    InlineItems,
    Running,
)
from map_reduce.messages.work import Cause
from map_reduce.scheduling.jobs.effects import Start
from map_reduce.scheduling.jobs.tasks import StageTasks


def report(cluster, start, **fields):
    status = CallStatus(start.work.calls.allowance, **fields)
    running = Running(start.attempt, 1, 1, calls=status)
    cluster.scheduler.handle(AttemptsRunning(start.attempt.job_id, start.node, (running,)), 0)


def move_record(records_at_a_time, *, has_succeeded=False):
    """Move a task's third record. Return the task's first attempt and the one that follows it."""
    stage = StageTasks(
        1, is_map_only=True, records_at_a_time=records_at_a_time, calls=CallLimits(2)
    )
    spec = replace(job(InlineItems(b"", 1000, 0, False)), partitions=1)
    cluster = FakeCluster(scheduler_of(spec, stage=stage))
    cluster.join(member(1), member(2), slots=1)
    cluster.take_all()
    own, other = sorted(cluster.all_starts, key=lambda start: start.work.first)
    report(cluster, other, admitted=1, last_success=1)
    report(cluster, own, admitted=1, held=(2,), last_success=int(has_succeeded))
    moved = Failed(Failure("", ""), True, disconnected=(2,), cause=Cause.DISCONNECTED)
    effects = cluster.scheduler.handle(AttemptEnded(own.attempt, 1, own.node, moved), 0)
    [restart] = (effect for effect in effects if isinstance(effect, Start))
    return own, restart


@pytest.mark.parametrize(("records_at_a_time", "first"), [(1, 3), (4, 4)])
def test_records_after_moved_one_restart_on_their_node(records_at_a_time, first):
    own, restart = move_record(records_at_a_time, has_succeeded=True)
    assert restart.work.last == own.work.last
    assert (restart.node, restart.work.first) == (own.node, first)
    assert restart.work.calls.is_repeat
    assert restart.work.calls.allowance.verdict.round == 1


@pytest.mark.parametrize("records_at_a_time", [1, 4])
def test_node_without_success_gets_one_call_as_its_probe(records_at_a_time):
    own, probe = move_record(records_at_a_time)
    assert probe.node == own.node
    assert probe.work.last - probe.work.first == records_at_a_time
    assert probe.work.calls.allowance.verdict.delays_calls
