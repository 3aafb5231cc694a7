"""How the retry policy treats workers that were killed for lack of memory."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from scheduling_fakes import FakeCluster, failed_at, items, job, member, scheduler_of

from map_reduce.messages import AttemptId, BadRecord, Failed, Failure, Suspect, TaskRules
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.work import Cause
from map_reduce.scheduling.jobs.retries import CROWDED_KILLS_MAX, RetryPolicy
from map_reduce.scheduling.jobs.tally import JobTally
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask, NodeState
from map_reduce.workers.pool.memory_pressure import blame_leak

SUSPECT = Suspect("map", 3, BadRecord("item 3", "3", "killed"), "WorkerDiedError")
KILLED = Failed(Failure("WorkerDiedError", "killed"), True, suspect=SUSPECT)


class FailingTask:
    def __init__(self):
        self.tally = JobTally()
        self.task = MapTask(0, size_bytes=1, records=10)
        self._node = NodeState(Member(Address("node", 1), 1), 8, reader=False, heard_s=0.0)
        nodes = SimpleNamespace(list_eligible_nodes=lambda readers_only: [self._node])
        self._policy = RetryPolicy(TaskRules(), 3, self, nodes)

    def fail(self, **facts):
        attempt = Attempt(AttemptId("job", "map", 0, 0), self.task, self._node, 0.0)
        return self._policy.verdict(attempt, replace(KILLED, **facts))


@pytest.mark.parametrize("facts", [{"cause": Cause.MEMORY_PRESSURE}, {"records_max": 2}])
def test_kills_caused_by_other_records_count_only_beyond_limit(facts):
    run = FailingTask()
    for _ in range(CROWDED_KILLS_MAX):
        assert run.fail(**facts) is None
    assert not run.task.endings
    assert run.task.needs_tracing
    run.fail(**facts)
    assert run.fail(**facts).kind == "WorkerDiedError"


def test_record_that_does_not_fit_alone_fails_without_warning():
    run = FailingTask()
    run.fail()
    assert run.fail().kind == "WorkerDiedError"
    assert not run.tally.shown().warnings


def test_run_warns_once_but_not_for_stray_kill():
    run = FailingTask()
    run.fail(cause=Cause.CROWDED)
    assert not run.tally.shown().warnings
    run.fail(cause=Cause.MEMORY_PRESSURE)
    run.fail(cause=Cause.MEMORY_PRESSURE)
    [(_, text)] = run.tally.shown().warnings
    assert "workers_per_node" in text


def start_skipping_job(splits):
    spec = replace(job(*map(items, range(splits))), rules=TaskRules(True, -1, 1.0))
    cluster = FakeCluster(scheduler_of(spec))
    cluster.join(member(1), slots=1)
    if splits > 1:
        cluster.settle("reduce")
    cluster.take_all()
    return cluster


def kill_at_key(cluster, leaked_mb, cause=Cause.TASK):
    killed = failed_at("reduce", 3, "WorkerDiedError", kind="WorkerDiedError")
    killed = replace(killed, cause=cause)
    outcome = blame_leak(killed, leaked_mb << 20, 950 << 20, 1 << 30)
    cluster.feed(cluster.end(*cluster.running()[0], outcome))
    cluster.take_all()


@pytest.mark.parametrize("splits", [1, 3])
@pytest.mark.parametrize("takeover", ["none", "before write", "after write"])
def test_leaking_reduce_is_divided_with_same_result(splits, takeover):
    cluster = start_skipping_job(splits)
    ledger = cluster.scheduler.ledger
    before = len(ledger.finals)
    cluster.writes_at_once = takeover != "before write"
    kill_at_key(cluster, 100)
    assert len(ledger.finals) > before if splits > 1 else not ledger.is_single_task
    cluster.writes_at_once = True
    if takeover != "none":
        cluster.take_over()
    cluster.settle()
    cluster.check_result()


def test_crowded_leak_is_divided_at_once_and_never_fails_job():
    cluster = start_skipping_job(3)
    ledger = cluster.scheduler.ledger
    before = len(ledger.finals)
    kill_at_key(cluster, 900, Cause.MEMORY_PRESSURE)
    assert len(ledger.finals) > before
    for _ in range(CROWDED_KILLS_MAX):
        kill_at_key(cluster, 900, Cause.MEMORY_PRESSURE)
    cluster.settle()
    cluster.check_result()


def test_leak_within_one_partition_fails_job_and_skips_no_key():
    cluster = start_skipping_job(3)
    while cluster.ending is None:
        kill_at_key(cluster, 900)
        assert not any(task.known_bad for task in cluster.scheduler.ledger.finals)
    assert "retained 900 MiB" in cluster.ending.failure.message


def test_small_leak_does_not_excuse_oversized_key():
    assert blame_leak(KILLED, 10 << 20, 950 << 20, 1 << 30) == KILLED
    assert blame_leak(KILLED, 100 << 20, 950 << 20, 1 << 30).suspect == SUSPECT


def test_retained_memory_excuses_key_only_if_less_remained_free():
    assert blame_leak(KILLED, 200 << 20, 450 << 20, 1 << 30).suspect == SUSPECT
    assert blame_leak(KILLED, 200 << 20, 900 << 20, 1 << 30).suspect.position == -1
