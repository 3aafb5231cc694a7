"""Which failures are inconclusive in a worker, and which calls need a new one."""

import sqlite3

import pytest

from map_reduce.errors import WorkerBrokenError
from map_reduce.execution.diagnostics.worker_health import Verdict, WorkerHealth
from map_reduce.messages.calls import Allowance, CallLimits, CallWork
from map_reduce.messages.tally import Skipping
from map_reduce.messages.work import LaneWork, StartAttempt, TaskRules, WorkerChoice
from map_reduce.pickling import PROCESS

CUDA = "CUDA error: an illegal memory access was encountered"
ABORTED = "current transaction is aborted, commands ignored until end of transaction block"
TERMINATED = "terminating connection due to administrator command"
CLOSED = "the connection is closed"
AMBIGUOUS = "connection lost"


@pytest.fixture(autouse=True)
def _holds_values(monkeypatch):
    monkeypatch.setattr(PROCESS, "holds_values", True)


def begin_attempt(worker=WorkerChoice.ANY, *, skips=True, has_spare_calls=True):
    work = LaneWork(CallWork(CallLimits(), Allowance(), has_spare_calls=has_spare_calls), False)
    skipping = Skipping() if skips else None
    order = StartAttempt(None, 1, None, None, work, TaskRules(), False, skipping, worker=worker)
    health = WorkerHealth()
    health.begin_attempt(order)
    return health


@pytest.mark.parametrize(
    ("earlier", "message", "expected"),
    [
        ([], CUDA, False),
        ([], ABORTED, False),
        (["bad row"], CUDA, False),
        (["bad row"], ABORTED, True),
        ([CUDA, "bad row"], CUDA, True),
        ([CUDA], "bad row", False),
        ([TERMINATED], TERMINATED, False),
        ([TERMINATED], CLOSED, True),
    ],
)
def test_failure_is_inconclusive_if_earlier_failure_explains_it(earlier, message, expected):
    health = begin_attempt()
    errors = [RuntimeError(text) for text in (*earlier, message)]
    for error in errors:
        health.judge(error)
    assert health.is_inconclusive(errors[-1]) is expected


def test_first_failure_is_inconclusive_beside_other_calls():
    health = begin_attempt()
    error = RuntimeError(CUDA)
    health.judge(error, is_alone=False)
    assert health.is_inconclusive(error)


def test_failed_rollback_is_conclusive_if_same_call_lost_connection():
    health = begin_attempt()
    error = RuntimeError(CLOSED)
    error.__context__ = RuntimeError(TERMINATED)
    health.judge(error, is_alone=False)
    assert not health.needs_replacement


@pytest.mark.parametrize(
    ("message", "holds_values", "failures_before_success", "expected"),
    [
        (AMBIGUOUS, True, 1, False),
        (AMBIGUOUS, True, 0, True),
        (AMBIGUOUS, False, 0, False),
        (CUDA, True, 1, True),
    ],
)
def test_later_success_refutes_only_ambiguous_error(
    message, holds_values, failures_before_success, expected, monkeypatch
):
    monkeypatch.setattr(PROCESS, "holds_values", holds_values)
    health = begin_attempt()
    health.judge(RuntimeError(message))
    health.record_success(failures_before_success)
    error = RuntimeError(message)
    health.judge(error)
    assert health.is_inconclusive(error) is expected


@pytest.mark.parametrize("circumstances", [{"can_move": False}, {"is_alone": False}])
@pytest.mark.parametrize(("earlier", "expected"), [(AMBIGUOUS, False), (CLOSED, True)])
def test_ambiguous_errors_alone_restart_no_task(circumstances, earlier, expected):
    health = begin_attempt()
    health.judge(RuntimeError(earlier))
    error = RuntimeError(AMBIGUOUS)
    health.judge(error, **circumstances)
    assert health.is_inconclusive(error) is expected


@pytest.mark.parametrize(
    ("rules", "error", "expected"),
    [
        ({}, RuntimeError(CLOSED), True),
        ({"skips": False}, RuntimeError(CLOSED), False),
        ({"worker": WorkerChoice.FINAL}, sqlite3.OperationalError(CLOSED), False),
        ({"has_spare_calls": False}, RuntimeError(CLOSED), False),
        ({"has_spare_calls": False}, sqlite3.OperationalError(CLOSED), True),
        ({}, WorkerBrokenError(CLOSED), False),
    ],
)
def test_attempt_decides_which_guesses_count(rules, error, expected):
    health = begin_attempt(**rules)
    health.judge(error, is_alone=False)
    assert health.is_inconclusive(error) is expected


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (sqlite3.OperationalError(CLOSED), True),
        (sqlite3.OperationalError(AMBIGUOUS), True),
        (sqlite3.OperationalError(TERMINATED), False),
        (RuntimeError(CLOSED), False),
        (ConnectionResetError(104, "Connection reset by peer"), False),
        (sqlite3.OperationalError("database is locked"), False),
        (RuntimeError("try again"), False),
    ],
)
def test_last_retry_needs_new_worker_if_driver_finds_connection_unusable(error, expected):
    verdict = begin_attempt(skips=False).judge(error, calls_failed_here=2)
    assert (verdict is Verdict.HAND_OVER) is expected


def test_wrapped_declaration_counts_until_it_is_accepted():
    health = begin_attempt(skips=False)
    error = RuntimeError("the retries are exhausted")
    error.__cause__ = WorkerBrokenError()
    assert health.judge(error, is_fatal=True) is Verdict.HAND_OVER
    assert health.judge(error, is_last_chance=True) is Verdict.BLAME_RECORD
    assert health.is_retired
    assert not health.is_declared(error)


@pytest.mark.parametrize("health", [WorkerHealth(), begin_attempt(WorkerChoice.FINAL)], ids="ab")
def test_process_that_is_not_replaced_hands_nothing_over(health):
    assert health.judge(WorkerBrokenError()) is Verdict.BLAME_RECORD
    error = sqlite3.OperationalError(CLOSED)
    assert health.judge(error, calls_failed_here=2) is Verdict.BLAME_RECORD


@pytest.mark.parametrize(
    ("circumstances", "first", "second"),
    [
        ({}, Verdict.BLAME_RECORD, Verdict.REPEAT_ELSEWHERE),
        ({"counts": False}, Verdict.BLAME_RECORD, Verdict.BLAME_RECORD),
        ({"is_fatal": True}, Verdict.FAIL, Verdict.BLAME_RECORD),
    ],
)
def test_only_recorded_failure_explains_later_one(circumstances, first, second):
    health = begin_attempt()
    assert health.judge(RuntimeError("bad row"), **circumstances) is first
    assert health.judge(RuntimeError(ABORTED)) is second
