"""Distinguishes the errors of a service outage from the errors of a single record."""

from __future__ import annotations

import time

from msgspec.structs import replace

from map_reduce.calls import Retry
from map_reduce.errors import BadRecordsError
from map_reduce.execution.diagnostics.error_text import sanitize_text
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.messages.calls import FailureStreak
from map_reduce.util.retry_after import read_http_status

_RECORD_ERROR_STATUSES = (400, 404, 410, 413, 422)


def looks_like_outage(error: BaseException, retry: Retry | None) -> bool:
    """Return whether other records would probably fail with the same error."""
    if (status := read_http_status(error)) is not None:
        return status not in _RECORD_ERROR_STATUSES
    return isinstance(error, OSError) or (retry is not None and retry.covers(error))


class StreakWatch:
    """Counts a step's consecutive final failures, and stops the job if there are too many."""

    def __init__(self, retry: Retry | None = None, concurrency: int = 0) -> None:
        self.streak = FailureStreak()
        self._retry = retry
        self._concurrency = concurrency
        self._since_s = 0.0

    def add_success(self) -> None:
        self.streak = FailureStreak(self.streak.successes + 1)

    def add_failure(self, failure: UserCodeFailure) -> None:
        """Extend the streak. Raises UserCodeFailure if it has become too long."""
        assert failure.original is not None
        before = self.streak
        now_s = time.monotonic()
        if not before.failures:
            self._since_s = now_s
        self.streak = replace(
            before,
            failures=before.failures + 1,
            outages=before.outages + looks_like_outage(failure.original, self._retry),
            error=failure.bad_record().error,
            place=sanitize_text(failure.where) + failure.frames,
        )
        if self.streak.is_too_long(self._concurrency, now_s - self._since_s):
            raise UserCodeFailure(BadRecordsError, "", self.streak.describe())
