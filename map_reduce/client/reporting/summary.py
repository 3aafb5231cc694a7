"""Formats the summary line that replaces a run's progress bar."""

from __future__ import annotations

import operator
from typing import NamedTuple

from map_reduce.client.progress import format_time
from map_reduce.messages.history import PastJob
from map_reduce.messages.jobs import JobStatus
from map_reduce.util.plurals import format_count


class RunSummary(NamedTuple):
    """The totals that a run's summary line shows. ``JobReport`` has the detailed metrics.

    Attributes:
        rows: the number of input rows, unless the caller passes another count, such as saved rows.
        calls: the number of calls to functions with call limits, including retries.
        reused: the number of rows whose call results came from the cache. In a run without calls,
            the number of rows whose outputs did.
        failed: the number of failed rows and keys. If a whole batch failed, all its rows are
            counted.
        results_reused: the number of call results that were reused by item.
        file_change: as in ``Tally``.
    """

    rows: int = 0
    time_s: float = 0.0
    calls: int = 0
    reused: int = 0
    failed: int = 0
    results_reused: int = 0
    file_change: str = ""

    @classmethod
    def of(cls, job: JobStatus | PastJob, time_s: float, rows: int | None = None) -> RunSummary:
        figures = job.figures
        rows = job.progress.records if rows is None else rows
        # Every stage counts its reused records, so their sum can exceed the number of rows.
        reused = figures.items_reused if figures.calls_needed else min(rows, figures.records_reused)
        failed = job.tally.records_skipped + job.tally.keys_skipped + job.tally.extra_failed
        counts = figures.calls_started, reused, failed, figures.results_reused
        return cls(rows, time_s, *counts, job.tally.file_change)

    def plus(self, other: RunSummary) -> RunSummary:
        total = RunSummary(*map(operator.add, self, other))
        return total._replace(file_change=self.file_change or other.file_change)

    def describe(self, noun: str = "input row", *, is_done: bool = True) -> str:
        """Return a line such as "200 items in 78 s: 198 calls, 2 from the cache, 11 failed".

        An unsuccessful run already reports an error, so its line gives only the time and the number
        of calls, and is empty if there were no calls.
        """
        time = format_time(self.time_s)
        calls = format_count(self.calls, "call")
        # The count is a lower bound, because workers are stopped before they report their last
        # calls.
        if not is_done:
            return f"Stopped after {time} and at least {calls}" if self.calls else ""
        parts = (
            self.calls and (f"{calls} ({self.file_change})" if self.file_change else calls),
            not self.calls and self.file_change,
            self.reused and f"{self.reused:,} from the cache",
            self.results_reused and f"{format_count(self.results_reused, 'result')} reused by item",
            self.failed and f"{self.failed:,} failed",
        )
        details = ", ".join(part for part in parts if part)
        return f"{format_count(self.rows, noun)} in {time}: {details}".removesuffix(": ")
