"""A function's own error is confirmed by the state of the connection that the function keeps."""

import functools
import sqlite3
import sys
import threading
from contextlib import closing
from types import ModuleType, SimpleNamespace

import pytest
from waiting import WAIT_S

from map_reduce.execution.diagnostics import connection_states
from map_reduce.execution.diagnostics.symptoms import Diagnosis, Symptom, diagnose, diagnose_wrapped
from map_reduce.pickling import PROCESS

ABORTED = "current transaction is aborted, commands ignored until end of transaction block"
CLOSED = "Cannot operate on a closed database."
CONFIRMED = Diagnosis(Symptom.UNUSABLE)
ORDINARY = Diagnosis(Symptom.NONE)

KEPT = {}


@pytest.fixture(autouse=True)
def _without_evidence(monkeypatch):
    monkeypatch.setattr(PROCESS, "holds_values", False)
    yield
    KEPT.clear()


def open_closed_connection():
    connection = sqlite3.connect(":memory:")
    connection.close()
    return connection


def catch(function, *arguments):
    """Return a function's error, whose traceback starts in that function."""
    with pytest.raises(RuntimeError) as raised:
        function(*arguments)
    return raised.value.with_traceback(raised.tb.tb_next)


def fail_with_global(text):
    raise RuntimeError(f"{len(KEPT)} connections have failed: {text}")


def fail_with(holder):
    raise RuntimeError(f"the query failed twice: {CLOSED}")


def hold_in_cache(connection):
    connections = [connection]
    cached = functools.cache(connections.pop)
    cached()
    return cached


def hold_in_thread_local(connection):
    local = threading.local()
    local.connection = connection
    return local


HOLDERS = {
    "attribute": lambda connection: SimpleNamespace(pool=[connection]),
    "cache": hold_in_cache,
    "class": lambda connection: type("Database", (), {"connection": connection})(),
    "closure": lambda connection: lambda: connection,
    "method": lambda connection: connection.cursor,
    "thread-local": hold_in_thread_local,
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_closed_connection_confirms_error_wherever_it_is_kept(holder):
    error = catch(fail_with, HOLDERS[holder](open_closed_connection()))
    assert diagnose_wrapped(error) == CONFIRMED
    assert diagnose(error) == ORDINARY


def test_connection_in_module_that_function_imports_confirms_error(monkeypatch):
    module = ModuleType("kept_database")
    module.connection = open_closed_connection()
    monkeypatch.setitem(sys.modules, "kept_database", module)

    def fail():
        import kept_database

        raise RuntimeError(f"{kept_database.connection}: {CLOSED}")

    assert diagnose_wrapped(catch(fail)) == CONFIRMED


def test_connection_in_per_worker_value_makes_weak_evidence_strong(monkeypatch):
    monkeypatch.setattr(PROCESS, "holds_values", True)
    assert diagnose_wrapped(RuntimeError(CLOSED), []).is_weak
    assert diagnose_wrapped(RuntimeError(CLOSED), [open_closed_connection()]) == CONFIRMED


@pytest.mark.parametrize(
    ("is_closed", "text", "expected"),
    [
        (True, CLOSED, CONFIRMED),
        (True, ABORTED, ORDINARY),
        (True, "no such member", ORDINARY),
        (False, CLOSED, ORDINARY),
    ],
)
def test_connection_confirms_only_error_that_describes_its_state(is_closed, text, expected):
    connection = KEPT["connection"] = sqlite3.connect(":memory:")
    if is_closed:
        connection.close()
    assert diagnose_wrapped(catch(fail_with_global, text)) == expected
    connection.close()


def test_connection_of_a_single_call_confirms_nothing():
    def fail():
        connection = open_closed_connection()
        fail_with(connection)

    assert diagnose_wrapped(catch(fail)) == ORDINARY


def roll_back_first(connection):
    connection.rollback()
    raise RuntimeError(ABORTED)


def roll_back_sometimes(connection):
    if connection.in_transaction:
        connection.rollback()
    raise RuntimeError(ABORTED)


def roll_back_after_success(connection):
    try:
        connection.execute("no statement")
        connection.rollback()
    except sqlite3.Error:
        raise RuntimeError(ABORTED) from None


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (roll_back_first, ORDINARY),
        (roll_back_sometimes, CONFIRMED),
        (roll_back_after_success, CONFIRMED),
    ],
)
def test_only_rollback_at_start_refutes_aborted_transaction(monkeypatch, function, expected):
    aborted = connection_states.ConnectionState.ABORTED
    monkeypatch.setitem(connection_states._CHECKS, ("sqlite3", "Connection"), lambda _: aborted)
    with closing(sqlite3.connect(":memory:")) as connection:
        assert diagnose_wrapped(catch(function, connection)) == expected


def test_search_runs_no_code_of_the_users_objects():
    used = []

    class Lazy(list):
        def __getattribute__(self, name):
            used.append(name)

        def __len__(self):
            used.append("__len__")

    assert diagnose_wrapped(RuntimeError(CLOSED), Lazy()) == ORDINARY
    assert used == []


@pytest.mark.long
def test_duckdb_check_sees_aborted_transaction_and_keeps_pending_result(monkeypatch):
    duckdb = pytest.importorskip("duckdb")
    # Other tests can have left threads behind.
    monkeypatch.setattr(connection_states, "_has_busy_thread", bool)
    with duckdb.connect() as connection:
        connection.begin()
        connection.execute("select * from range(10000)").fetchone()
        assert diagnose_wrapped(RuntimeError(ABORTED), connection) == ORDINARY
        assert len(connection.fetchall()) == 9999
        with pytest.raises(duckdb.ConversionException):
            connection.execute("select 'x'::integer")
        assert diagnose_wrapped(RuntimeError(ABORTED), connection) == CONFIRMED
    assert diagnose_wrapped(RuntimeError(CLOSED), connection) == CONFIRMED


@pytest.mark.long
def test_duckdb_connection_of_busy_thread_confirms_only_duckdbs_own_text():
    duckdb = pytest.importorskip("duckdb")
    has_started = threading.Event()
    can_finish = threading.Event()

    def query():
        has_started.set()
        can_finish.wait(WAIT_S)

    thread = threading.Thread(target=query)
    thread.start()
    has_started.wait(WAIT_S)
    with duckdb.connect() as connection:
        own_text = "TransactionContext Error: Current transaction is aborted (please ROLLBACK)"
        diagnoses = [diagnose_wrapped(RuntimeError(one), connection) for one in (ABORTED, own_text)]
    can_finish.set()
    thread.join()
    assert diagnoses == [ORDINARY, CONFIRMED]
