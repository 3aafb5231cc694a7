"""How the retry policy treats broken workers, and which of a task's errors it reports."""

import pytest
from msgspec.structs import replace
from scheduling_fakes import member

from map_reduce.messages import AttemptId, BadRecord, Failed, Failure, Rest, Suspect, TaskRules
from map_reduce.messages.tally import Handover
from map_reduce.messages.work import Cause, WorkerChoice
from map_reduce.scheduling.jobs.broken_workers import (
    REPLACED_WORKERS_MAX,
    choose_worker,
    record_release,
)
from map_reduce.scheduling.jobs.retries import RetryPolicy, count_records_to_keep
from map_reduce.scheduling.jobs.tally import JobTally
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask, NodeState

SKIPS = TaskRules(skips=True, skips_max=-1)


class Run:
    """One task on one node."""

    def __init__(self, rules=None):
        self.tally = JobTally()
        self.task = MapTask(0, size_bytes=100, records=100)
        self._node = NodeState(member(1), 2, reader=False, heard_s=0.0)
        self.policy = RetryPolicy(rules or TaskRules(), 3, self, self)

    def list_eligible_nodes(self, readers_only):
        return [self._node]

    def fail(self, failed):
        id_ = AttemptId("job", "map", 0, 0, 1, self.task.first)
        return self.policy.verdict(Attempt(id_, self.task, self._node, 0.0), failed)

    @property
    def skipped(self):
        return [suspect.position for suspect in self.task.known_bad]


def raised(position, error="ValueError: bad", *, phase="map", is_temporary=False, **fields):
    cause = "" if is_temporary else error.partition(":")[0]
    suspect = Suspect(phase, position, BadRecord(f"record {position}", "", error), cause)
    failure = Failure("MapError", error, exception=error.encode())
    return Failed(failure, retry=True, suspect=suspect, record=position, **fields)


def declared(position, **fields):
    handovers = (Handover(position, is_declared=True),)
    return raised(position, cause=Cause.DECLARED_BROKEN, handovers=handovers, **fields)


def test_unconfirmed_culprits_never_fail_run_and_are_skipped_at_second_time():
    run = Run(SKIPS)
    for position in (1, 2, 3, 4, 5, 2):
        assert run.fail(raised(position, is_temporary=True, cause=Cause.BROKEN_WORKER)) is None
    assert run.skipped == [2]


def test_task_that_has_used_up_its_workers_stops_suspecting_them():
    run = Run(SKIPS)
    for _ in range(REPLACED_WORKERS_MAX):
        assert choose_worker(run.task) is WorkerChoice.ANY
        assert run.fail(Failed(Failure("MapError", ""), True, cause=Cause.BROKEN_WORKER)) is None
    assert choose_worker(run.task) is WorkerChoice.FINAL


def test_each_record_can_declare_one_worker_broken():
    run = Run()
    for position in range(10):
        assert run.fail(declared(position)) is None
    assert choose_worker(run.task) is WorkerChoice.NEW
    assert "the new worker raised this error too" in run.fail(declared(4)).message


def test_only_part_with_handed_over_record_gets_new_worker():
    run = Run()
    run.fail(declared(30))
    rest = run.task.divide(count_records_to_keep(run.task, declared(30)), 0)
    assert rest.first == 30
    assert (choose_worker(run.task), choose_worker(rest)) == (WorkerChoice.ANY, WorkerChoice.NEW)


def test_key_that_declares_worker_broken_does_not_shorten_task():
    assert count_records_to_keep(Run().task, declared(30, phase="reduce")) == 0


@pytest.mark.parametrize("is_handover", [False, True])
def test_released_record_has_used_its_first_call_only_after_handover(is_handover):
    run = Run(SKIPS)
    handover = Handover(30, is_declared=True) if is_handover else None
    record_release(run.task, Rest(30, 30, 0, 0.0, 0.0, handover=handover))
    run.task = run.task.divide(30, 0)
    assert run.fail(declared(30)) is None
    assert run.skipped == ([30] if is_handover else [])


@pytest.mark.parametrize(("positions", "fails"), [(range(50, 55), True), (range(50, 70, 2), False)])
def test_undivided_task_fails_if_its_earlier_records_wear_workers_out(positions, fails):
    run = Run(SKIPS)
    verdicts = [run.fail(declared(position)) for position in positions for _ in range(2)]
    assert not any(verdicts[:-1])
    assert ("retry=1" in verdicts[-1].message) if fails else verdicts[-1] is None


def test_batch_that_declares_two_workers_broken_is_searched():
    run = Run(SKIPS)
    batch = replace(declared(-1), handovers=(Handover(16, is_declared=True),))
    run.fail(batch)
    assert not run.task.broken_workers
    assert run.fail(batch) is None
    assert (run.task.broken_workers, run.skipped) == (1, [])


def fail_at(position):
    suspect = Suspect("map", position, BadRecord("", "", "OSError: refused"), "OSError")
    return Failed(Failure("MapError", "OSError: refused", b"new"), False, suspect=suspect)


@pytest.mark.parametrize(
    ("exception", "later", "expected"),
    [
        (b"lost", fail_at(3), b"lost"),
        (
            b"lost",
            Failed(Failure("FunctionError", "OSError: refused"), True, is_local=True),
            b"lost",
        ),
        (b"lost", fail_at(4), b"new"),
        (b"", fail_at(3), b"new"),
    ],
    ids=["same record", "set-up", "other record", "nothing postponed"],
)
def test_postponed_failure_stops_run_if_new_worker_fails_too(exception, later, expected):
    run = Run()
    handovers = (Handover(3, 2),)
    lost = Failure("MapError", "the connection is closed", exception)
    assert run.fail(Failed(lost, True, cause=Cause.HANDOVER, handovers=handovers)) is None
    assert run.task.list_handovers() == handovers
    failure = run.fail(later)
    assert failure.exception == expected
    assert "refused" in failure.message


def test_inherited_bad_records_count_once_against_limit():
    run = Run(TaskRules(skips=True, skips_max=2))
    run.fail(declared(1))
    run.fail(declared(1))
    run.task = run.task.divide(10, 0)
    run.tally.records_skipped = 1
    run.fail(declared(10))
    assert run.fail(declared(10)) is None


NOT_NULL = "IntegrityError: NOT NULL"
DUPLICATE = "IntegrityError: duplicate key"


@pytest.mark.parametrize(
    ("first", "later", "reported"),
    [
        (raised(40, NOT_NULL), raised(0, DUPLICATE), NOT_NULL),
        (raised(40, NOT_NULL), raised(40, DUPLICATE), NOT_NULL),
        (raised(3, NOT_NULL, phase="reduce"), raised(9, DUPLICATE, phase="reduce"), NOT_NULL),
        (raised(-1, NOT_NULL), raised(0, DUPLICATE), NOT_NULL),
        (raised(40, NOT_NULL), raised(40, f"KeyError: {DUPLICATE}"), f"KeyError: {DUPLICATE}"),
        (raised(40, NOT_NULL), raised(50, DUPLICATE), DUPLICATE),
        (raised(40, NOT_NULL), raised(3, DUPLICATE, phase="reduce"), DUPLICATE),
        (raised(40, NOT_NULL, is_temporary=True), raised(0, DUPLICATE), DUPLICATE),
        (raised(40, NOT_NULL, is_local=True), raised(0, DUPLICATE), DUPLICATE),
        (Failed(Failure("WorkerDiedError", NOT_NULL), True), raised(0, DUPLICATE), DUPLICATE),
    ],
)
def test_run_raises_error_that_caused_retry_and_shows_both(first, later, reported):
    run = Run()
    assert run.fail(first) is None
    failure = run.fail(later) or run.fail(later)
    assert failure.exception == reported.encode()
    for text in (NOT_NULL, DUPLICATE, "was repeated, with its side effects"):
        assert text in failure.message


def test_repeated_error_is_shown_once():
    run = Run()
    run.fail(raised(40, NOT_NULL))
    assert run.fail(raised(40, NOT_NULL)).message.count(NOT_NULL) == 1
