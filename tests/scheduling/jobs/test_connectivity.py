"""How the scheduler handles records that fail with connection errors on some nodes."""

import pytest

from map_reduce.messages.calls import INITIAL_ERRORS_MAX, CallStatus, FailureStreak
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.tally import Tally
from map_reduce.messages.work import AttemptId, Cause, Counts, Failed, Failure, MapOutput
from map_reduce.scheduling.jobs.circuit_breaker import CircuitBreaker
from map_reduce.scheduling.jobs.connectivity import (
    EXCLUSION_S,
    FIRST_CALL_S_MAX,
    HOLD_S_MAX,
    Connectivity,
)
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.task_queue import TaskQueue
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask

ID = AttemptId("job", "map", 0, 0)


class TwoNodes:
    def __init__(self):
        self.nodes = NodeTable(1)
        self.nodes.update([NodeSlots(Member(Address("127.0.0.1", n), 0), 1) for n in (1, 2)], 0)
        self.warnings = {}
        self.policy = Connectivity(self.nodes.list_eligible_nodes, self.warnings.setdefault)
        self.own, self.other = (Attempt(ID, MapTask(0, size_bytes=1), n, 0) for n in self.nodes)
        for attempt in (self.own, self.other):
            attempt.node.attempts[ID] = attempt

    def hold(self, attempt, now_s, count=1):
        status = CallStatus(None, held=tuple(range(count)))
        return self.policy.record_status(attempt, status, now_s)

    def add_idle_node(self):
        self.nodes.update([NodeSlots(Member(Address("127.0.0.1", n), 0), 1) for n in (1, 2, 3)], 0)
        return [*self.nodes][-1]

    def succeed(self, attempt, now_s):
        self.policy.record_output(attempt.node, attempt.task, b"", now_s)

    def rescue(self, *numbers):
        self.policy.record_failure(self.own, Failed(Failure("", ""), True, disconnected=numbers))
        self.policy.record_output(self.other.node, self.own.task, b"", 0)

    def gets_task(self, **fields):
        queue = TaskQueue([MapTask(1, size_bytes=1, **fields)])
        return queue.has_task_for_node(self.own.node, self.nodes)


@pytest.fixture
def ring():
    return TwoNodes()


@pytest.mark.parametrize("event", ["succeeds", "fails", "leaves", "hangs"])
def test_held_records_move_only_if_other_node_can_help(ring, event):
    assert ring.hold(ring.own, 0) is None
    if event == "succeeds":
        ring.succeed(ring.other, 1)
    elif event == "fails":
        ring.hold(ring.other, 1)
    elif event == "leaves":
        ring.nodes.update([NodeSlots(ring.own.node.member, 1)], 1)
    verdict = ring.hold(ring.own, HOLD_S_MAX if event == "hangs" else 1)
    assert verdict.moves == (event in ("succeeds", "hangs"))


def test_held_records_do_not_move_to_node_that_cannot_run_their_task(ring):
    ring.succeed(ring.other, 0)
    ring.own.task.unfit = frozenset([ring.other.node.member])
    assert not ring.hold(ring.own, 0).moves


def test_held_records_wait_for_busy_node_although_untested_node_is_idle(ring):
    ring.add_idle_node()
    assert ring.hold(ring.own, 0) is None
    ring.succeed(ring.other, 1)
    assert ring.hold(ring.own, 1).moves


def test_moved_records_avoid_node_that_has_started_to_fail(ring):
    ring.policy.record_output(ring.add_idle_node(), ring.other.task, b"", 0)
    ring.succeed(ring.other, 0)
    ring.hold(ring.other, 1)
    moved = Failed(Failure("", ""), True, disconnected=(0,), cause=Cause.DISCONNECTED)
    ring.policy.record_failure(ring.own, moved)
    assert ring.own.task.avoid == {ring.own.node.member, ring.other.node.member}


def test_single_connection_error_excludes_no_node(ring):
    ring.rescue(0)
    assert ring.gets_task()
    assert not ring.warnings


def test_excluded_node_gets_only_tasks_that_failed_elsewhere(ring):
    ring.rescue(0, 1)
    assert not ring.gets_task()
    assert ring.gets_task(avoid=frozenset([ring.other.node.member]))
    [text] = ring.warnings.values()
    assert text.startswith("node 127.0.0.1:1 cannot reach a service")


def test_excluded_node_gets_tasks_after_other_nodes_leave(ring):
    ring.rescue(0, 1)
    ring.nodes.update([NodeSlots(ring.own.node.member, 1)], 1)
    assert ring.gets_task()


def test_exclusion_expires(ring):
    ring.rescue(0, 1)
    ring.succeed(ring.other, EXCLUSION_S)
    assert ring.gets_task()


def test_failures_restored_after_move_count_once():
    breaker = CircuitBreaker(1)
    breaker.record(ID, FailureStreak(failures=60, outages=60), 0)
    breaker.retract(ID)
    breaker.record(AttemptId("job", "map", 0, 1), FailureStreak(failures=61, outages=61), 1)
    assert breaker.verdict() is None


@pytest.mark.parametrize("has_reconnected", [False, True])
def test_task_with_skipped_record_warns_only_if_moved_record_succeeded(ring, has_reconnected):
    moved = Failed(Failure("", ""), True, disconnected=(0,), cause=Cause.DISCONNECTED)
    ring.policy.record_failure(ring.own, moved)
    output = MapOutput("", (), Counts(), Tally(records_skipped=1), has_reconnected=has_reconnected)
    ring.policy.record_output(ring.other.node, ring.own.task, output, 0)
    assert bool(ring.warnings) == has_reconnected


@pytest.mark.parametrize(
    ("status", "now_s"),
    [
        (CallStatus(None, last_success=1), 61),
        (CallStatus(None, waiting=1), 61),
        (CallStatus(None, in_flight=1, finished=INITIAL_ERRORS_MAX), 61),
        (CallStatus(None, in_flight=1), FIRST_CALL_S_MAX),
    ],
    ids=["succeeds", "needs quota", "keeps failing", "hangs"],
)
def test_held_record_waits_for_slow_first_calls_of_other_node(ring, status, now_s):
    ring.policy.record_status(ring.other, CallStatus(None, in_flight=1), 0)
    assert ring.hold(ring.own, 0) is None
    assert ring.hold(ring.own, 60) is None
    ring.policy.record_status(ring.other, status, now_s)
    assert ring.hold(ring.own, now_s).moves


def test_verdict_does_not_change_while_same_records_are_held(ring):
    ring.hold(ring.other, 0)
    verdict = ring.hold(ring.own, 0)
    assert not verdict.moves
    ring.succeed(ring.other, HOLD_S_MAX)
    assert ring.hold(ring.own, HOLD_S_MAX) == verdict


def test_second_move_does_not_reopen_finished_records(ring):
    for numbers in ((0, 1, 2), (1,)):
        moved = Failed(Failure("", ""), True, disconnected=numbers, cause=Cause.DISCONNECTED)
        ring.policy.record_failure(ring.own, moved)
    assert ring.own.task.moved == {1, 2}


@pytest.mark.parametrize("fails_again", [False, True])
def test_node_that_worked_is_not_excluded_if_its_task_also_fails_elsewhere(ring, fails_again):
    ring.succeed(ring.own, 0)
    ring.hold(ring.own, 0, count=2)
    moved = Failed(Failure("", ""), True, disconnected=(0, 1), cause=Cause.DISCONNECTED)
    ring.policy.record_failure(ring.own, moved)
    ring.other.task = ring.own.task
    if fails_again:
        ring.hold(ring.other, 1)
    ring.succeed(ring.other, 2)
    assert ring.gets_task() == fails_again


@pytest.mark.parametrize(("moved", "avoids"), [((), True), ((1, 2), True), ((0, 1), False)])
def test_records_after_moved_ones_can_return_to_their_node(ring, moved, avoids):
    avoid = frozenset([ring.own.node.member])
    task = MapTask(0, size_bytes=1, avoid=avoid, moved=frozenset(moved))
    assert bool(task.divide(2, 0).avoid) == avoids
    assert task.avoid == avoid
