"""Runs CPython's own ``multiprocessing.Pool`` tests against our ``Pool``."""

import gc
import multiprocessing
import unittest

import pytest

from map_reduce import Pool

pytestmark = pytest.mark.long

DIFFERENCES = {
    "test_map_unplicklable": "InputTypeError",
    "test_unpickleable_result": "MaybeEncodingError not raised",  # the result is a lambda
    "test_pool_worker_lifetime": "no attribute 'pid'",
}
"""Expected failures, each with a substring of its error. See docs/internals/worker-state.md."""


def test_cpython_pool_tests_pass_except_for_known_differences(monkeypatch):
    theirs = pytest.importorskip(
        "test._test_multiprocessing", reason="the standard pool of this Python comes without tests"
    )
    monkeypatch.setattr(multiprocessing, "Pool", Pool)
    suite = unittest.TestSuite()
    for tests in theirs._TestPool, theirs._TestPoolWorkerErrors, theirs._TestPoolWorkerLifetime:
        case = type(tests.__name__, (tests, unittest.TestCase), {"TYPE": "processes", "Pool": Pool})
        suite.addTests(unittest.defaultTestLoader.loadTestsFromTestCase(case))
    outcome = suite.run(unittest.TestResult())
    # A failed test leaves its pool open, and its traceback holds the pool in a reference cycle.
    gc.collect()
    failed = {
        test.id().rpartition(".")[2]: text for test, text in outcome.errors + outcome.failures
    }
    assert failed.keys() == DIFFERENCES.keys(), "\n".join(failed.values())
    for name, text in DIFFERENCES.items():
        assert text in failed[name]
    assert outcome.testsRun - len(outcome.skipped) > 25
