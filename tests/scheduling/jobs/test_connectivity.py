"""How the scheduler handles records that fail with connection errors on some nodes."""

from itertools import count

import pytest
from msgspec.structs import replace

from map_reduce.messages.calls import (
    INITIAL_ERRORS_MAX,
    RESERVED_PROBES,
    Allowance,
    CallStatus,
    FailureStreak,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.tally import Tally
from map_reduce.messages.work import AttemptId, Cause, Counts, Failed, Failure, MapOutput
from map_reduce.scheduling.jobs.circuit_breaker import CircuitBreaker
from map_reduce.scheduling.jobs.connectivity import (
    EXCLUSION_S_MAX,
    EXCLUSION_S_MIN,
    FIRST_CALL_S_MAX,
    HOLD_S_MAX,
    PARTIAL_MOVES_MAX,
    SUSPECT_ERRORS,
    Connectivity,
    Reach,
)
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.task_queue import TaskQueue
from map_reduce.scheduling.jobs.tasks import Attempt, Disconnect, MapTask, ReduceTask

ID = AttemptId("job", "map", 0, 0)
SKIPPED = MapOutput("", (), Counts(), Tally(records_skipped=1))


class TwoNodes:
    """Two nodes with one attempt each. By default, a call starts in the current round."""

    def __init__(self):
        self.nodes = NodeTable(1)
        self.list_nodes(1, 2)
        self.warnings = {}
        self.policy = Connectivity(self.nodes.list_eligible_nodes, self.warnings.setdefault)
        self.nodes.is_excluded = self.policy.is_excluded
        self.has_retry = True
        self.quota = Allowance()
        self._numbers = count(1)
        self._ids = (replace(ID, number=number) for number in count())
        self.own, self.other = map(self.start, self.nodes)

    @property
    def state(self):
        return self.policy.get_state(self.own.node)

    def list_nodes(self, *ports):
        self.nodes.update([NodeSlots(Member(Address("127.0.0.1", n), 0), 1) for n in ports], 0)
        return [*self.nodes][-1]

    def start(self, node):
        attempt = Attempt(next(self._ids), MapTask(0, size_bytes=1), node, 0)
        attempt.round = self.policy.round
        node.attempts[attempt.id] = attempt
        return attempt

    def report(self, attempt, now_s=0, **fields):
        status = CallStatus(self.quota, has_retry=self.has_retry, **fields)
        return self.policy.record_status(attempt, status, now_s)

    def hold(self, attempt, now_s=0, *, is_new=True, **fields):
        """Report two held records, and return the decision."""
        if is_new:
            self.held = next(self._numbers), next(self._numbers)
            self.rounds = dict.fromkeys(("error_round", "series_round"), self.policy.round)
        verdict = self.report(attempt, now_s, admitted=2, held=self.held, **self.rounds | fields)
        if not verdict.numbers:
            return "wait"
        return "move" if verdict.moves else "probe" if verdict.probes else "stay"

    def succeed(self, attempt, now_s=0, **fields):
        fields = {"success_round": self.policy.round, "admitted": 1} | fields
        return self.report(attempt, now_s, last_success=next(self._numbers), **fields)

    def fail(self, attempt, now_s=0, cause=Cause.DISCONNECTED):
        """End an attempt with connection errors, and return its task."""
        failed = Failed(Failure("", ""), True, disconnected=(0, 1), cause=cause)
        disconnect = self.policy.record_failure(attempt, failed, now_s)
        moved = frozenset(failed.disconnected if cause is Cause.DISCONNECTED else ())
        return MapTask(0, size_bytes=1, disconnects=(disconnect,), moved=moved)

    def finish(self, task, output=b"", now_s=0):
        self.policy.record_output(self.start(self.other.node), task, output, now_s)

    def suspect(self):
        self.succeed(self.other)
        self.hold(self.own)
        self.succeed(self.other)
        assert self.state is Reach.SUSPECT

    def exclude(self):
        self.suspect()
        self.hold(self.own)
        self.finish(self.fail(self.own))
        assert self.state is Reach.EXCLUDED

    def gets_task(self, **fields):
        queue = TaskQueue([MapTask(1, size_bytes=1, **fields)])
        return queue.has_task_for_node(self.own.node, self.nodes)


@pytest.fixture
def ring():
    return TwoNodes()


@pytest.mark.parametrize(
    ("event", "decision"),
    [("succeeds", "move"), ("fails", "stay"), ("leaves", "stay"), ("hangs", "move")],
)
def test_held_records_move_only_if_other_node_can_help(ring, event, decision):
    assert ring.hold(ring.own) == "wait"
    if event == "succeeds":
        ring.succeed(ring.other, 1)
    elif event == "fails":
        ring.report(ring.other, 1, held=(0,))
    elif event == "leaves":
        ring.list_nodes(1)
    assert ring.hold(ring.own, HOLD_S_MAX if event == "hangs" else 1, is_new=False) == decision


def test_held_records_do_not_move_to_node_that_cannot_run_their_task(ring):
    ring.succeed(ring.other)
    ring.own.task.unfit = frozenset([ring.other.node.member])
    assert ring.hold(ring.own) == "stay"


def test_held_records_wait_for_busy_node_although_untested_node_is_idle(ring):
    ring.list_nodes(1, 2, 3)
    assert ring.hold(ring.own) == "wait"
    ring.succeed(ring.other, 1)
    assert ring.hold(ring.own, 1, is_new=False) == "move"


@pytest.mark.parametrize(("success_round", "decision"), [(0, "move"), (1, "stay")])
def test_held_records_stay_if_later_call_on_their_node_succeeds(ring, success_round, decision):
    ring.succeed(ring.other)
    ring.hold(ring.own)
    ring.succeed(ring.start(ring.own.node) if success_round else ring.own, success_round=0)
    assert ring.hold(ring.own, series_round=0) == decision


def test_second_move_waits_for_success_elsewhere(ring):
    ring.succeed(ring.other)
    assert [ring.hold(ring.own), ring.hold(ring.own)] == ["move", "wait"]
    ring.succeed(ring.other)
    assert ring.hold(ring.own, is_new=False) == "move"


def test_second_move_does_not_wait_for_idle_nodes(ring):
    ring.succeed(ring.other, admitted=0)
    assert [ring.hold(ring.own), ring.hold(ring.own)] == ["move", "move"]


def test_moved_records_avoid_node_that_has_started_to_fail(ring):
    ring.succeed(ring.start(ring.list_nodes(1, 2, 3)))
    ring.succeed(ring.other)
    ring.hold(ring.other)
    avoided = ring.policy.list_nodes_to_avoid(ring.own)
    assert avoided == {ring.own.node.member, ring.other.node.member}


@pytest.mark.parametrize("has_retry", [False, True])
def test_outage_blames_nobody_although_moved_records_succeed_after_it(ring, has_retry):
    ring.has_retry = has_retry
    ring.succeed(ring.other)
    tasks = []
    for _ in range(3):
        ring.hold(ring.own)
        tasks.append(ring.fail(ring.own))
        # This call started before the outage.
        ring.succeed(ring.other, success_round=0)
    for task in tasks:
        ring.finish(task)
    assert ring.gets_task()
    assert not ring.warnings


@pytest.mark.parametrize("fails_again", [False, True])
def test_tasks_without_call_limits_exclude_node_only_after_failed_probe(ring, fails_again):
    early = ring.start(ring.own.node)
    ring.finish(ring.fail(ring.own, cause=Cause.TASK))
    ring.finish(ring.fail(ring.start(ring.own.node) if fails_again else early, cause=Cause.TASK))
    assert ring.gets_task() != fails_again


@pytest.mark.parametrize("has_reconnected", [False, True])
def test_probe_blames_node_only_if_its_record_succeeds_elsewhere(ring, has_reconnected):
    ring.suspect()
    ring.hold(ring.own)
    ring.finish(ring.fail(ring.own), replace(SKIPPED, has_reconnected=has_reconnected))
    assert bool(ring.warnings) == has_reconnected


@pytest.mark.parametrize("has_succeeded", [False, True])
@pytest.mark.parametrize("outages", [0, 1])
def test_only_node_that_has_worked_is_told_about_dead_addresses(ring, has_succeeded, outages):
    if has_succeeded:
        ring.succeed(ring.own)
    ring.suspect()
    output = replace(SKIPPED, streak=FailureStreak(failures=1, outages=outages))
    ring.finish(ring.fail(ring.own), output)
    assert ring.report(ring.own).has_dead_addresses == bool(has_succeeded and outages)


def test_excluded_node_gets_only_tasks_that_failed_elsewhere(ring):
    ring.exclude()
    assert not ring.gets_task()
    assert ring.gets_task(avoid=frozenset([ring.other.node.member]))
    [text] = ring.warnings.values()
    assert text.startswith("node 127.0.0.1:1 cannot reach a service")


def test_excluded_node_gets_tasks_and_makes_last_calls_after_other_nodes_leave(ring):
    ring.exclude()
    assert ring.report(ring.own).is_distrusted
    ring.list_nodes(1)
    assert ring.gets_task()
    assert not ring.report(ring.own).is_distrusted


def test_exclusion_doubles_after_each_failed_probe_and_ends_with_a_success(ring):
    ring.exclude()
    now_s = 0
    for factor in (1, 2, 4):
        now_s += factor * EXCLUSION_S_MIN
        ring.succeed(ring.other, now_s - 0.1)
        assert not ring.gets_task()
        ring.succeed(ring.other, now_s)
        assert ring.gets_task()
        assert ring.hold(ring.own, now_s) == "move"
    ring.succeed(ring.own, now_s)
    assert ring.state is Reach.WORKING


def test_probe_moves_even_if_other_node_has_dead_addresses(ring):
    ring.succeed(ring.own)
    ring.exclude()
    ring.succeed(ring.other, EXCLUSION_S_MIN)
    ring.hold(ring.other, EXCLUSION_S_MIN)
    assert ring.hold(ring.own, EXCLUSION_S_MIN) == "move"


def test_probe_is_delayed_until_moved_record_succeeds(ring):
    ring.hold(ring.own)
    task = ring.fail(ring.own)
    assert ring.report(ring.own).delays_calls
    # The other node's stream started before the errors.
    ring.policy.record_output(ring.other, task, b"", 0)
    assert not ring.report(ring.own).delays_calls
    assert not ring.warnings


@pytest.mark.parametrize("event", ["time is up", "address is dead", "other node fails"])
def test_pause_after_probe_ends_without_warning(ring, event):
    ring.suspect()
    task = ring.fail(ring.own)
    ring.policy.start_probe(ring.own.node, 0)
    assert not ring.gets_task()
    if event == "time is up":
        ring.succeed(ring.other, EXCLUSION_S_MIN)
    elif event == "address is dead":
        ring.finish(task, SKIPPED)
    else:
        ring.hold(ring.other)
    assert ring.gets_task()
    assert not ring.warnings


def test_step_with_calls_max_does_not_blame_node_for_outage(ring):
    ring.quota = Allowance(total=9)
    ring.hold(ring.own)
    ring.finish(ring.fail(ring.own))
    assert ring.gets_task()
    assert not ring.warnings


def test_step_with_calls_max_does_not_repeat_failed_probe_soon(ring):
    ring.quota = Allowance(total=9)
    ring.exclude()
    assert ring.warnings
    ring.succeed(ring.other, EXCLUSION_S_MAX - 1)
    assert not ring.gets_task()
    ring.succeed(ring.other, EXCLUSION_S_MAX)
    assert ring.gets_task()


def test_probes_without_retry_use_only_the_reserved_calls(ring):
    ring.has_retry = False
    ring.suspect()
    for probe in range(RESERVED_PROBES):
        now_s = probe * EXCLUSION_S_MIN
        ring.succeed(ring.other, now_s)
        assert ring.hold(ring.own, now_s, error_round=0) == "probe"
        assert ring.hold(ring.own, now_s) == "move"
    ring.succeed(ring.other, EXCLUSION_S_MAX)
    assert not ring.gets_task()
    ring.succeed(ring.other, now_s + EXCLUSION_S_MAX)
    assert ring.gets_task()


def test_node_without_retry_makes_one_probe_at_a_time(ring):
    ring.has_retry = False
    ring.suspect()
    assert ring.hold(ring.own, error_round=0) == "probe"
    assert ring.hold(ring.start(ring.own.node), error_round=0) == "wait"


def test_failed_probe_counts_after_its_attempt_has_ended(ring):
    ring.has_retry = False
    ring.suspect()
    output = replace(SKIPPED, error_round=ring.policy.round)
    ring.policy.record_output(ring.own, ring.own.task, output, 0)
    assert ring.hold(ring.start(ring.own.node), error_round=0) == "move"
    assert ring.warnings


def test_remaining_records_stay_for_a_few_moves(ring):
    ring.suspect()
    stays = []
    for _ in range(PARTIAL_MOVES_MAX + 1):
        ring.own.task.disconnects += ring.fail(ring.own).disconnects
        stays.append(ring.policy.keeps_remaining_records(ring.own, skips=False))
    assert stays == [True] * PARTIAL_MOVES_MAX + [False]


@pytest.mark.parametrize("skips", [False, True])
def test_remaining_records_move_if_service_can_be_down_and_nothing_is_skipped(ring, skips):
    assert ring.policy.keeps_remaining_records(ring.own, skips=skips) == skips


def test_failures_restored_after_move_count_once():
    breaker = CircuitBreaker(1)
    breaker.record(ID, FailureStreak(failures=60, outages=60), 0)
    breaker.retract(ID)
    breaker.record(AttemptId("job", "map", 0, 1), FailureStreak(failures=61, outages=61), 1)
    assert breaker.verdict() is None


@pytest.mark.parametrize(
    ("fields", "now_s"),
    [
        ({"last_success": 1, "success_round": 1}, 61),
        ({"waiting": 1}, 61),
        ({"in_flight": 1, "finished": INITIAL_ERRORS_MAX}, 61),
        ({"in_flight": 1}, FIRST_CALL_S_MAX),
    ],
    ids=["succeeds", "needs quota", "keeps failing", "hangs"],
)
def test_held_record_waits_for_slow_first_calls_of_other_node(ring, fields, now_s):
    ring.report(ring.other, in_flight=1)
    assert ring.hold(ring.own) == "wait"
    assert ring.hold(ring.own, 60, is_new=False) == "wait"
    ring.report(ring.other, now_s, **fields)
    assert ring.hold(ring.own, now_s, is_new=False) == "move"


def test_decision_does_not_change_while_same_records_are_held(ring):
    ring.hold(ring.other)
    assert ring.hold(ring.own) == "stay"
    ring.succeed(ring.other, HOLD_S_MAX)
    assert ring.hold(ring.own, HOLD_S_MAX, is_new=False) == "stay"


def test_second_move_does_not_reopen_finished_records():
    task = MapTask(0, size_bytes=1)
    for numbers in ((0, 1, 2), (1,)):
        task.move_records(numbers, frozenset())
    assert task.moved == {1, 2}


@pytest.mark.parametrize(("moved", "avoids"), [((), True), ((1, 2), True), ((0, 1), False)])
def test_records_after_moved_ones_can_return_to_their_node(ring, moved, avoids):
    avoid = frozenset([ring.own.node.member])
    task = MapTask(0, size_bytes=1, avoid=avoid, moved=frozenset(moved))
    assert bool(task.divide(2, 0).avoid) == avoids
    assert task.avoid == avoid


def test_pause_doubles_with_each_probe_and_is_reset_by_success(ring):
    for _ in range(2):
        ring.suspect()
        ring.fail(ring.own)
        ring.fail(ring.own, cause=Cause.TASK)
        ring.fail(ring.own)
        for factor in (1, 2, 4):
            ring.policy.start_probe(ring.own.node, 100)
            ring.succeed(ring.other, 100 + factor * EXCLUSION_S_MIN - 0.1)
            assert not ring.gets_task()
            ring.succeed(ring.other, 100 + factor * EXCLUSION_S_MIN)
            assert ring.gets_task()
        ring.succeed(ring.own)
        assert not ring.policy.is_in_doubt(ring.own.node)


def test_success_resets_duration_of_exclusion(ring):
    ring.exclude()
    ring.succeed(ring.own)
    ring.exclude()
    ring.succeed(ring.other, EXCLUSION_S_MIN)
    assert ring.state is Reach.PROBING


def test_working_node_is_in_doubt_only_after_enough_errors_since_its_last_success(ring):
    for _ in range(2):
        ring.succeed(ring.own)
        for errors in range(1, SUSPECT_ERRORS + 1):
            failed = Failed(Failure("", ""), True, disconnected=(0,))
            ring.policy.record_failure(ring.own, failed, 0)
            ring.fail(ring.own)
            assert ring.policy.is_in_doubt(ring.own.node) == (errors == SUSPECT_ERRORS)


def test_record_that_stays_held_counts_as_errors_only_once(ring):
    ring.succeed(ring.own)
    for held, is_in_doubt in [((0,), False), ((0,), False), ((0, 1), True)]:
        ring.report(ring.own, held=held)
        ring.fail(ring.own)
        assert ring.policy.is_in_doubt(ring.own.node) == is_in_doubt


def test_move_distrusts_node_only_without_retries_and_until_its_next_success():
    for has_retry in (False, True):
        ring = TwoNodes()
        ring.has_retry = has_retry
        ring.succeed(ring.other, admitted=0)
        assert ring.hold(ring.own) == "move"
        ring.fail(ring.own)
        assert ring.report(ring.own).is_distrusted != has_retry
        assert ring.policy.is_in_doubt(ring.own.node) == has_retry
        assert not ring.succeed(ring.own).is_distrusted


def test_verdicts_carry_round_only_after_first_error(ring):
    assert ring.succeed(ring.own) is None
    ring.hold(ring.own)
    assert ring.report(ring.other).round == ring.policy.round == 1


def test_error_round_is_the_later_of_attempt_start_and_reported_call(ring):
    ring.suspect()
    attempt = ring.start(ring.own.node)
    assert ring.policy.get_error_round(attempt) == 2
    for reported, expected in [(1, 2), (3, 3)]:
        ring.report(attempt, error_round=reported)
        assert ring.fail(attempt).disconnects == (Disconnect(attempt.node, 0, expected),)


def test_rounds_of_previous_master_prove_nothing(ring):
    ring.has_retry = False
    ring.succeed(ring.own, success_round=99)
    ring.suspect()
    assert ring.hold(ring.own, error_round=99) == "probe"


def test_repeated_report_of_success_is_not_a_new_success(ring):
    ring.report(ring.own, last_success=1)
    ring.hold(ring.own, last_success=1)
    ring.report(ring.own, last_success=1)
    assert ring.state is Reach.FAILING


def test_output_shows_that_node_works_only_if_a_call_has_succeeded():
    task = MapTask(0, size_bytes=1)
    for finished, output, works in [
        (task, MapOutput("", (), Counts()), True),
        (task, MapOutput("", (), Counts(2, records_reused=1)), True),
        (task, MapOutput("", (), Counts(2, records_reused=2)), False),
        (task, SKIPPED, False),
        (task, replace(SKIPPED, has_succeeded=True), True),
        (ReduceTask(0, first=0, last=1), b"", False),
    ]:
        ring = TwoNodes()
        ring.policy.record_output(ring.own, finished, output, 0)
        assert ring.state is (Reach.WORKING if works else Reach.UNTESTED)


def test_probe_is_confirmed_only_by_task_that_has_its_record(ring):
    ring.suspect()
    ring.hold(ring.own)
    task = ring.fail(ring.own)
    ring.finish(task.divide(1, 0))
    assert ring.state is Reach.SUSPECT
    ring.finish(task)
    assert ring.state is Reach.EXCLUDED
    assert not ring.policy.keeps_remaining_records(ring.own, skips=True)


def test_probing_node_is_excluded_again_only_by_error_of_new_attempt(ring):
    ring.exclude()
    ring.succeed(ring.other, EXCLUSION_S_MIN)
    ring.fail(ring.own, cause=Cause.TASK)
    assert ring.state is Reach.PROBING
    ring.fail(ring.start(ring.own.node), cause=Cause.TASK)
    assert ring.state is Reach.EXCLUDED


def test_successful_move_cancels_out_one_dead_address(ring):
    ring.succeed(ring.own)
    ring.suspect()
    dead = replace(SKIPPED, streak=FailureStreak(failures=1, outages=1))
    for output, expected in [(dead, True), (dead, True), (b"", True), (b"", False)]:
        ring.finish(ring.fail(ring.own), output)
        assert ring.report(ring.own).has_dead_addresses == expected


def test_only_own_moves_since_last_success_count_against_remaining_records(ring):
    ring.suspect()
    ring.succeed(ring.own)
    now = ring.policy.round
    for node, started, stays in [
        (ring.other.node, now, True),
        (ring.own.node, now - 1, True),
        (ring.own.node, now, False),
    ]:
        ring.own.task.disconnects = (Disconnect(node, 0, started),) * (PARTIAL_MOVES_MAX + 1)
        assert ring.policy.keeps_remaining_records(ring.own, skips=False) == stays


def test_records_never_move_to_excluded_node(ring):
    ring.succeed(ring.own)
    ring.exclude()
    assert ring.hold(ring.start(ring.list_nodes(1, 3))) == "stay"
