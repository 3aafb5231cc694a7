"""Which errors can break a worker, and which later failures are therefore inconclusive."""

import sqlite3
from http.client import RemoteDisconnected

import pytest

from map_reduce.execution.diagnostics.worker_health import WorkerHealth, can_break_worker
from map_reduce.pickling import PROCESS

CUDA = "CUDA error: an illegal memory access was encountered"
ABORTED = "current transaction is aborted, commands ignored until end of transaction block"
TERMINATED = "terminating connection due to administrator command"
CLOSED = "the connection is closed"
AMBIGUOUS = "connection lost"


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (RuntimeError(CUDA), True),
        (sqlite3.OperationalError(2006, "MySQL server has gone away"), True),
        (sqlite3.OperationalError("server closed the connection unexpectedly"), False),
        (sqlite3.InterfaceError(0, ""), True),
        (sqlite3.InterfaceError("Error binding parameter 0"), False),
        (sqlite3.OperationalError("connection refused"), False),
        (sqlite3.IntegrityError("duplicate key 'connection lost'"), False),
        (RuntimeError("CUDA error: out of memory"), False),
        (RuntimeError("CUDA error: out of memory\nenable device-side assertions"), False),
        (RuntimeError("CUDA error: invalid configuration argument"), False),
        (RuntimeError("graph is not connected"), False),
        (RuntimeError("invalid transaction 17"), False),
        (RemoteDisconnected("Remote end closed connection without response"), False),
        (type("UniqueViolation", (sqlite3.IntegrityError,), {})(CLOSED), False),
        (AssertionError(CLOSED), False),
        (ValueError(CUDA), False),
        (FileNotFoundError(2, "No such file or directory", "connection closed"), False),
    ],
)
def test_only_persistent_errors_can_break_worker(error, expected, monkeypatch):
    monkeypatch.setattr(PROCESS, "holds_values", True)
    assert can_break_worker(error) is expected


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
    health = WorkerHealth()
    health.is_tracked = True
    errors = [RuntimeError(text) for text in (*earlier, message)]
    for error in errors:
        health.record_failure(error)
    assert health.is_inconclusive(errors[-1]) is expected


def test_first_failure_is_inconclusive_beside_other_calls():
    health = WorkerHealth()
    health.is_tracked = True
    error = RuntimeError(CUDA)
    health.record_failure(error, is_alone=False)
    assert health.is_inconclusive(error)


def test_failed_rollback_is_conclusive_if_same_call_lost_connection():
    health = WorkerHealth()
    health.is_tracked = True
    error = RuntimeError(CLOSED)
    error.__context__ = RuntimeError(TERMINATED)
    health.record_failure(error, is_alone=False)
    assert not health.is_broken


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
    health = WorkerHealth()
    health.is_tracked = True
    health.record_failure(RuntimeError(message))
    health.record_success(failures_before_success)
    error = RuntimeError(message)
    health.record_failure(error)
    assert health.is_inconclusive(error) is expected


@pytest.mark.parametrize("circumstances", [{"can_move": False}, {"is_alone": False}])
@pytest.mark.parametrize(("earlier", "expected"), [(AMBIGUOUS, False), (CLOSED, True)])
def test_ambiguous_errors_alone_restart_no_task(circumstances, earlier, expected, monkeypatch):
    monkeypatch.setattr(PROCESS, "holds_values", True)
    health = WorkerHealth()
    health.is_tracked = True
    health.record_failure(RuntimeError(earlier))
    error = RuntimeError(AMBIGUOUS)
    health.record_failure(error, **circumstances)
    assert health.is_inconclusive(error) is expected
