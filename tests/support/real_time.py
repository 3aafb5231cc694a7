"""The ``real_time`` mark, which retries a failed test whose outcome depends on real timeouts.

Such a test can fail without any bug if the machine stalls for a few seconds. If only marked tests
have failed, they run again at the end in a new process, so that they share no state with their
first run. The summary lists each of them. No other test is ever retried.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Generator

import pytest

NAME = "real_time"
"""Of the mark, and of this plugin: ``-p no:real_time`` repeats nothing."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if (mark := item.get_closest_marker(NAME)) and not (mark.args and mark.args[0]):
            raise pytest.UsageError(f'{item.nodeid}: give the reason, as in {NAME}("…")')


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Only reports reach the main process, so they carry the test's address and the reason."""
    report = yield
    if report.failed and (mark := item.get_closest_marker(NAME)):
        report.real_time = (f"{item.parent.nodeid}::{item.name}", mark.args[0])
    return report


def _repeatable(failures: list[pytest.TestReport]) -> dict[str, str]:
    """The reason for each test that has failed; nothing, if one failure has to stand.

    What a teardown finds after a test that has passed can be the doing of any earlier test.
    """
    if not all(hasattr(report, NAME) for report in failures):
        return {}
    reasons = dict(report.real_time for report in failures if report.when != "teardown")
    return reasons if all(report.real_time[0] in reasons for report in failures) else {}


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session: pytest.Session) -> Generator[None, object, object]:
    # The yield raises if the run stops early, for example with -x.
    result = yield
    config = session.config
    terminal = config.pluginmanager.get_plugin("terminalreporter")
    if terminal is None or hasattr(config, "workerinput"):
        return result
    failures = terminal.getreports("failed") + terminal.getreports("error")
    if not (reasons := _repeatable(failures)):
        return result
    for report in failures:
        terminal.write_sep("_", f"first try of {report.head_line}")
        terminal.write_line(report.longreprtext)
    terminal.write_sep("=", "second try")
    terminal.flush()
    command = [sys.executable, "-m", "pytest", "-q", "-p", f"no:{NAME}", *reasons]
    if subprocess.run(command, cwd=config.rootpath).returncode == 0:
        session.testsfailed = 0
        terminal.stats.pop("failed", None)
        terminal.stats.pop("error", None)
        terminal.stats["repeated"] = [report for report in failures if report.when != "teardown"]
    config.stash[_REPEATED] = reasons
    return result


_REPEATED = pytest.StashKey[dict[str, str]]()


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    for test, reason in config.stash.get(_REPEATED, {}).items():
        terminalreporter.write_line(f"REPEATED {test} - {reason}", yellow=True)
