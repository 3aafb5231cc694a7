"""The option ``--costs FILE``, which measures each test and reports what exceeds its budget.

The file gets one line per test, with its CPU seconds, its elapsed seconds, its suite and its id,
separated by tabs. The CPU time includes child processes. A shared fixture counts for the first test
that uses it. The report never fails a run, because the times depend on the machine.
"""

import contextlib
import os
import time
from collections import Counter
from pathlib import Path

import psutil
import pytest
from medium_tests import name_function

SUITE_CPU_S_MAX = 170
"""The budget of all everyday tests. Two processors have 360 s in three minutes, and collection,
pytest itself and waiting take the remainder."""

FUNCTION_CPU_S_MAX = 0.15
"""The budget of an everyday test function, with all its cases."""


def pytest_addoption(parser):
    parser.addoption(
        "--costs",
        type=os.path.abspath,
        metavar="FILE",
        help="write each test's CPU time to this file, and report what exceeds its budget",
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


def name_suite(item):
    marks = {mark.name for mark in item.iter_markers()}
    return next((name for name in ("slow", "long", "medium") if name in marks), "everyday")


def pytest_sessionstart(session):
    path = session.config.getoption("costs")
    if path is not None and not hasattr(session.config, "workerinput"):
        Path(path).write_bytes(b"")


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
        file.write(f"{cpu_s:.3f}\t{elapsed_s:.3f}\t{name_suite(item)}\t{item.nodeid}\n")
    return result


def describe_costs(lines):
    """Yield the everyday functions that exceed their budget, and then the total."""
    functions = Counter()
    for line in lines:
        cpu_s, _, suite, test_id = line.split("\t", 3)
        if suite == "everyday":
            functions[name_function(test_id)] += float(cpu_s)
    for name, cpu_s in functions.most_common():
        if cpu_s > FUNCTION_CPU_S_MAX:
            yield f"{cpu_s:.2f} s {name}"
    verdict = "over" if functions.total() > SUITE_CPU_S_MAX else "within"
    yield f"{functions.total():.1f} s in all, which is {verdict} the budget of {SUITE_CPU_S_MAX} s"


def pytest_terminal_summary(terminalreporter, config):
    if (path := config.getoption("costs")) is not None:
        terminalreporter.write_sep("=", f"everyday tests over {FUNCTION_CPU_S_MAX} CPU seconds")
        for line in describe_costs(Path(path).read_text(encoding="utf-8").splitlines()):
            terminalreporter.write_line(line)
