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
"""The name of both the mark and this plugin. ``-p no:real_time`` disables retries."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if (mark := item.get_closest_marker(NAME)) and not (mark.args and mark.args[0]):
            raise pytest.UsageError(f'{item.nodeid}: give the reason, as in {NAME}("…")')


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the test's id and the mark's reason to a failed test's report.

    With xdist, only reports are sent to the main process.
    """
    report = yield
    if report.failed and (mark := item.get_closest_marker(NAME)):
        report.real_time = (f"{item.parent.nodeid}::{item.name}", mark.args[0])
    return report


def _repeatable(failures: list[pytest.TestReport]) -> dict[str, str]:
    """Map each failed test to its retry reason, or return {} if any failure cannot be retried.

    A teardown failure after a passing test is not retried, since any earlier test could cause it.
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
