"""Which errors can break a worker, and which later failures are therefore inconclusive."""

import sqlite3

import pytest

from map_reduce.execution.worker_health import WorkerHealth, can_break_worker
from map_reduce.pickling import PROCESS

CUDA = "CUDA error: an illegal memory access was encountered"
ABORTED = "current transaction is aborted, commands ignored until end of transaction block"


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (RuntimeError(CUDA), True),
        (sqlite3.OperationalError(2006, "MySQL server has gone away"), True),
        (sqlite3.OperationalError("server closed the connection unexpectedly"), True),
        (sqlite3.InterfaceError(0, ""), True),
        (sqlite3.InterfaceError("Error binding parameter 0"), False),
        (sqlite3.OperationalError("connection refused"), False),
        (sqlite3.IntegrityError("duplicate key 'connection lost'"), False),
        (RuntimeError("CUDA error: out of memory"), False),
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
