"""Distributes tests across processes by file, in collection order.

As a result, each module's fixtures are created only once. If some of a file's tests were moved to
the end of the collection, they stay there as a separate group. With ``--durations``, the summary
also lists the slowest files.
"""

from __future__ import annotations

from collections import Counter
from functools import cached_property
from itertools import groupby

import pytest
from xdist.scheduler import LoadScopeScheduling


class ByFile(LoadScopeScheduling):
    @cached_property
    def _first_of_group(self) -> dict[str, str]:
        runs = groupby(self.collection, lambda test: test.partition("::")[0])
        groups = ([*tests] for _, tests in runs)
        return {test: group[0] for group in groups for test in group}

    def _split_scope(self, nodeid: str) -> str:
        return self._first_of_group[nodeid]


def pytest_configure(config: pytest.Config) -> None:
    # When xdist replaces a crashed process, it requeues the finished files too, and then hangs.
    config.option.maxworkerrestart = "0"


def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> ByFile:
    config.option.loadscopereorder = False
    return ByFile(config, log)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if count := terminalreporter.config.option.durations:
        seconds: Counter[str] = Counter()
        for reports in terminalreporter.stats.values():
            for report in reports:
                if isinstance(report, pytest.TestReport):
                    seconds[report.fspath] += report.duration
        terminalreporter.write_sep("=", f"slowest {count} files")
        for file, took_s in seconds.most_common(count):
            terminalreporter.write_line(f"{took_s:.1f}s {file}")
