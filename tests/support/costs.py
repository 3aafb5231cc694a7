"""The option ``--costs FILE``, which measures each test so that its mark can be chosen.

The file gets one line per test, with its CPU seconds, its elapsed seconds and its id, separated by
tabs. The CPU time includes child processes. A shared fixture counts for the first test that uses
it. Several pytest processes can append to the same file.
"""

import contextlib
import os
import time

import psutil
import pytest


def pytest_addoption(parser):
    parser.addoption(
        "--costs",
        type=os.path.abspath,
        metavar="FILE",
        help="append each test's CPU time and elapsed time to this file",
    )


def measure_children_s():
    """Return the CPU time of all descendants, whether they are running or have been reaped."""
    own = os.times()
    total_s = own.children_user + own.children_system
    for child in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = child.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    path = item.config.getoption("costs")
    if path is None:
        return (yield)
    children_before_s = measure_children_s()
    cpu_before_s = time.process_time()
    started_s = time.monotonic()
    result = yield
    elapsed_s = time.monotonic() - started_s
    cpu_s = time.process_time() - cpu_before_s
    # The total decreases if a descendant is orphaned.
    cpu_s += max(0.0, measure_children_s() - children_before_s)
    with open(path, "a", encoding="utf-8") as file:
        file.write(f"{cpu_s:.3f}\t{elapsed_s:.3f}\t{item.nodeid}\n")
    return result
