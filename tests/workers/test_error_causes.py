"""Which exceptions are blamed on the record, and which can be the fault of the node."""

import ctypes
import errno
import gzip
import json
import os
import sqlite3
import subprocess
from urllib.error import HTTPError, URLError

import pytest

from map_reduce.execution.diagnostics.error_causes import Fault, classify


def fail(error):
    raise error


def import_missing():
    import no_such_package  # noqa: F401


def wrapped_often():
    error = ImportError("deep")
    for _ in range(10):
        outer = ValueError("outer")
        outer.__cause__, error = error, outer
    raise error


def replaced():
    try:
        import_missing()
    except ImportError:
        raise ValueError("install it")  # noqa: B904


def replaced_from_none():
    try:
        import_missing()
    except ImportError:
        raise ValueError("install it") from None


def fallback_fails():
    try:
        import_missing()
    except ImportError:
        json.loads("{")


def http(status):
    raise HTTPError("/item", status, "", None, None)


CASES = {
    "import": (import_missing, Fault.NODE),
    "long chain": (wrapped_often, Fault.NODE),
    "replaced": (replaced, Fault.NODE),
    "replaced from None": (replaced_from_none, Fault.NODE),
    "library": (lambda: ctypes.CDLL("libnone.so.7"), Fault.NODE),
    "disk": (lambda: fail(OSError(errno.ENOSPC, "full")), Fault.NODE),
    "descriptors": (lambda: fail(OSError(errno.EMFILE, "many")), Fault.NODE),
    "threads": (lambda: fail(RuntimeError("can't start new thread")), Fault.NODE),
    "fallback": (fallback_fails, Fault.RESOURCE),
    "file": (lambda: os.stat("/no/such/undefined symbol"), Fault.RESOURCE),
    "program": (lambda: subprocess.check_call("no-such-program", shell=True), Fault.RESOURCE),
    "variable": (lambda: os.environ["NO_SUCH_VARIABLE"], Fault.RESOURCE),
    "version": (lambda: json.newer_function, Fault.RESOURCE),
    "database": (lambda: sqlite3.connect("/no/such/file.db"), Fault.RESOURCE),
    "network": (lambda: fail(URLError(ConnectionRefusedError())), Fault.ENVIRONMENT),
    "credentials": (lambda: http(403), Fault.ENVIRONMENT),
    "not found": (lambda: http(404), Fault.TEMPORARY),
    "gzip": (lambda: gzip.decompress(b"plain"), Fault.TEMPORARY),
    "key": (lambda: {}["name"], Fault.RECORD),
    "quoted record": (lambda: int("No space left on device"), Fault.RECORD),
}


@pytest.mark.parametrize("case", CASES)
def test_errors_are_classified_as_caused_by_record_or_node(case):
    function, fault = CASES[case]
    try:
        function()
    except Exception as error:  # noqa: BLE001
        assert classify(error) is fault  # noqa: PT017
    else:
        pytest.fail("nothing was raised")
