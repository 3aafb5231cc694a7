"""Which errors show that a worker process can no longer work."""

import sqlite3
import subprocess
import sys
from http.client import HTTPConnection, RemoteDisconnected
from itertools import pairwise
from types import SimpleNamespace

import pytest

from map_reduce.execution.diagnostics import symptoms
from map_reduce.execution.diagnostics.symptoms import Diagnosis, Symptom, diagnose
from map_reduce.pickling import PROCESS

CUDA = "CUDA error: an illegal memory access was encountered"
ABORTED = "current transaction is aborted, commands ignored until end of transaction block"
CLOSED = "the connection is closed"


class ServiceError(Exception):
    pass


class DatabaseError(Exception):
    pass


def chain(*errors, attribute="__cause__"):
    for outer, inner in pairwise(errors):
        setattr(outer, attribute, inner)
    return errors[0]


@pytest.fixture(autouse=True)
def _without_evidence(monkeypatch):
    monkeypatch.setattr(PROCESS, "holds_values", False)
    monkeypatch.setattr(symptoms, "_GPU_LIBRARIES", ["pycuda"])


@pytest.fixture
def holds_values(monkeypatch):
    monkeypatch.setattr(PROCESS, "holds_values", True)


@pytest.mark.usefixtures("holds_values", "gpu_library")
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (RuntimeError(CUDA), Symptom.GPU),
        (RuntimeError("hipErrorIllegalAddress"), Symptom.GPU),
        (sqlite3.OperationalError(2006, "MySQL server has gone away"), Symptom.UNUSABLE),
        (sqlite3.InterfaceError(0, ""), Symptom.UNUSABLE),
        (DatabaseError({"C": "25P02", "M": ABORTED}), Symptom.UNUSABLE),
        (chain(ServiceError("row 7"), sqlite3.OperationalError(CLOSED)), Symptom.UNUSABLE),
        (chain(RuntimeError(CUDA), KeyError("cache"), attribute="__context__"), Symptom.GPU),
        (sqlite3.OperationalError("terminating connection"), Symptom.JUST_LOST),
        (sqlite3.OperationalError("server closed the connection unexpectedly"), Symptom.AMBIGUOUS),
        (sqlite3.InterfaceError("Error binding parameter 0"), Symptom.NONE),
        (sqlite3.OperationalError("connection refused"), Symptom.NONE),
        (sqlite3.IntegrityError("duplicate key 'connection lost'"), Symptom.NONE),
        (type("UniqueViolation", (sqlite3.IntegrityError,), {})(CLOSED), Symptom.NONE),
        (DatabaseError({"C": "23502", "D": f"Failing row ({CLOSED})"}), Symptom.NONE),
        (chain(ServiceError(f"row {CLOSED}"), sqlite3.IntegrityError()), Symptom.NONE),
        (chain(ServiceError(CLOSED), ServiceError(CLOSED), ValueError()), Symptom.NONE),
        (type("MembershipError", (RuntimeError,), {})("no such member"), Symptom.NONE),
        (RuntimeError("CUDA error: out of memory"), Symptom.NONE),
        (RuntimeError("CUDA error: out of memory\nenable device-side assertions"), Symptom.NONE),
        (RuntimeError("CUDA error: invalid configuration argument"), Symptom.NONE),
        (RuntimeError("graph is not connected"), Symptom.NONE),
        (RuntimeError("invalid transaction 17"), Symptom.NONE),
        (AssertionError(CLOSED), Symptom.NONE),
        (ValueError(CUDA), Symptom.NONE),
        (FileNotFoundError(2, "No such file or directory", "connection closed"), Symptom.NONE),
    ],
)
def test_error_has_symptom(error, expected):
    assert diagnose(error).symptom is expected


@pytest.mark.parametrize("text", [CUDA, ABORTED, CLOSED, "connection lost", "reset by peer"])
def test_text_without_evidence_is_no_symptom(text):
    assert diagnose(RuntimeError(text)) == Diagnosis(Symptom.NONE)


def test_users_internal_error_is_not_from_driver():
    assert diagnose(type("InternalError", (Exception,), {})(ABORTED)) == Diagnosis(Symptom.NONE)
    assert diagnose(sqlite3.InternalError(ABORTED)) == Diagnosis(Symptom.UNUSABLE)


def test_drivers_broken_pipe_needs_no_per_worker_value():
    error = chain(sqlite3.InterfaceError("network error"), BrokenPipeError(32, "Broken pipe"))
    assert diagnose(error) == Diagnosis(Symptom.AMBIGUOUS)
    assert diagnose(error.__cause__) == Diagnosis(Symptom.NONE)


def make_driver_error(**attributes):
    return type("ProgrammingError", (Exception,), attributes)()


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (chain(ServiceError(), sqlite3.IntegrityError()), True),
        (DatabaseError({"C": "23502"}), True),
        (make_driver_error(pgcode="42P01"), True),
        (make_driver_error(sqlstate="22012"), True),
        (make_driver_error(sqlstate="40P01", pgcode=None), False),
        (DatabaseError({"C": "57P01"}), False),
        (sqlite3.ProgrammingError(CLOSED), False),
        (ValueError(), False),
    ],
)
def test_only_drivers_error_about_statement_is_rejection(error, expected):
    assert symptoms.is_rejected_statement(error) is expected


def test_driver_is_strong_evidence_even_if_hidden():
    error = chain(ServiceError(CLOSED), sqlite3.ProgrammingError(CLOSED), attribute="__context__")
    error.__suppress_context__ = True
    assert diagnose(error) == Diagnosis(Symptom.UNUSABLE, is_weak=False)


@pytest.mark.usefixtures("gpu_library")
def test_gpu_library_is_strong_evidence_only_for_gpu_errors():
    assert diagnose(ServiceError(CUDA)) == Diagnosis(Symptom.GPU, is_weak=False)
    assert diagnose(ServiceError(CLOSED)) == Diagnosis(Symptom.NONE)


@pytest.mark.usefixtures("holds_values")
def test_per_worker_value_is_weak_evidence():
    assert diagnose(ServiceError(CLOSED)) == Diagnosis(Symptom.UNUSABLE, is_weak=True)
    assert diagnose(RuntimeError(CUDA)) == Diagnosis(Symptom.GPU, is_weak=True)
    assert diagnose(ServiceError(CUDA)) == Diagnosis(Symptom.NONE)


def raise_from_socket():
    def send(_):
        raise BrokenPipeError(CLOSED)

    connection = HTTPConnection("127.0.0.1")
    connection.sock = SimpleNamespace(sendall=send)
    with pytest.raises(BrokenPipeError) as raised:
        connection.request("GET", "/")
    return raised.value


@pytest.mark.usefixtures("holds_values", "gpu_library")
@pytest.mark.parametrize("attribute", ["__cause__", "__context__"])
@pytest.mark.parametrize("depth", [0, 1, 10])
@pytest.mark.parametrize(
    "make_remote",
    [
        lambda: RemoteDisconnected("Remote end closed connection without response"),
        lambda: type("ApiError", (Exception,), {"status_code": 500})(CUDA),
        lambda: subprocess.CalledProcessError(1, [sys.executable], stderr=CUDA),
        raise_from_socket,
    ],
)
def test_remote_error_anywhere_in_chain_refutes_text(make_remote, depth, attribute):
    wrappers = [sqlite3.OperationalError(f"{CLOSED}; {CUDA}") for _ in range(depth)]
    error = chain(*wrappers, make_remote(), attribute=attribute)
    assert diagnose(error) == Diagnosis(Symptom.NONE)


def make_web_error(text="the lookup failed"):
    return type("WebError", (Exception,), {"status_code": 500})(text)


@pytest.mark.parametrize("attribute", ["__cause__", "__context__"])
@pytest.mark.parametrize(
    ("links", "expected"),
    [
        (lambda: [make_web_error(), DatabaseError(ABORTED)], Symptom.UNUSABLE),
        (lambda: [ServiceError(), make_web_error(), DatabaseError(CLOSED)], Symptom.UNUSABLE),
        (lambda: [make_web_error(ABORTED), sqlite3.IntegrityError()], Symptom.NONE),
        (lambda: [make_web_error(ABORTED), ServiceError(ABORTED)], Symptom.NONE),
        (lambda: [make_web_error(), DatabaseError(CLOSED), make_web_error()], Symptom.NONE),
        (lambda: [make_web_error(), RemoteDisconnected(), DatabaseError(CLOSED)], Symptom.NONE),
    ],
)
def test_drivers_error_in_wrapper_counts_only_with_kept_connection(links, expected, attribute):
    error = chain(*links(), attribute=attribute)
    connection = type("Connection", (), {"cursor": None, "rollback": None})()
    assert symptoms.diagnose_wrapped(error, connection).symptom is expected
    assert symptoms.diagnose_wrapped(error).symptom is Symptom.NONE
