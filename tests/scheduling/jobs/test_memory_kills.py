"""How the retry policy treats workers that were killed for lack of memory."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from map_reduce.messages import AttemptId, BadRecord, Failed, Failure, Suspect, TaskRules
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.jobs.retries import CROWDED_KILLS_MAX, RetryPolicy
from map_reduce.scheduling.jobs.tally import JobTally
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask, NodeState

SUSPECT = Suspect("map", 3, BadRecord("item 3", "3", "killed"), "WorkerDiedError")
KILLED = Failed(Failure("WorkerDiedError", "killed"), True, suspect=SUSPECT, lacked_memory=True)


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


@pytest.mark.parametrize("facts", [{"was_crowded": True}, {"records_max": 2}])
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
    run.fail(was_crowded=True, lacked_memory=False)
    assert not run.tally.shown().warnings
    run.fail(was_crowded=True)
    run.fail(was_crowded=True)
    [(_, text)] = run.tally.shown().warnings
    assert "workers_per_node" in text
