"""Words the line that a run leaves in place of its progress bar."""

from __future__ import annotations

import operator
from typing import NamedTuple

from map_reduce.client.progress import format_time
from map_reduce.messages.history import PastJob
from map_reduce.messages.jobs import JobStatus
from map_reduce.util.plurals import format_count


class RunSummary(NamedTuple):
    """The user's work in a run. The engine's metrics are in ``JobReport``.

    Attributes:
        rows: the number of input rows, unless the caller counts others, such as the saved rows.
        calls: those of functions with limits, retries included.
        reused: the rows whose answers (in a run without calls: outputs) came from the cache.
        failed: rows and keys, with all rows of a batch that has failed as a whole.
    """

    rows: int = 0
    time_s: float = 0.0
    calls: int = 0
    reused: int = 0
    failed: int = 0

    @classmethod
    def of(cls, job: JobStatus | PastJob, time_s: float, rows: int | None = None) -> RunSummary:
        figures = job.figures
        rows = job.progress.records if rows is None else rows
        # Each stage counts the records that it has reused.
        reused = figures.items_reused if figures.calls_needed else min(rows, figures.records_reused)
        failed = job.tally.records_skipped + job.tally.keys_skipped + job.tally.extra_failed
        return cls(rows, time_s, figures.calls_started, reused, failed)

    def plus(self, other: RunSummary) -> RunSummary:
        return RunSummary(*map(operator.add, self, other))

    def describe(self, noun: str = "input row", *, is_done: bool = True) -> str:
        """Return "200 items in 78 s: 198 calls, 2 from the cache, 11 failed". A run that is not
        done has its error, so it only says what it has paid; "" if nothing."""
        time = format_time(self.time_s)
        calls = format_count(self.calls, "call")
        if not is_done:  # workers are stopped before they report their last calls
            return f"Stopped after {time} and at least {calls}" if self.calls else ""
        parts = (
            self.calls and calls,
            self.reused and f"{self.reused:,} from the cache",
            self.failed and f"{self.failed:,} failed",
        )
        details = ", ".join(part for part in parts if part)
        return f"{format_count(self.rows, noun)} in {time}: {details}".removesuffix(": ")
