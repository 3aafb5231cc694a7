"""Ends a job whose calls all fail, so that it does not leave out its whole input."""

from __future__ import annotations

from map_reduce.calls import Retry
from map_reduce.errors import BadRecordsError
from map_reduce.execution.calls.backoff import read_http_status
from map_reduce.execution.error_text import format_error
from map_reduce.execution.failures import UserCodeFailure

OUTAGE_RECORDS = 100
"""So many failures in a row end the job if they look like an outage."""

LASTING_RECORDS, LASTING_S = 10, 60.0
"""So many failures in a row end the job if they go on for this long, whatever their cause."""

_ABOUT_THE_RECORD = (400, 404, 410, 413, 422)


class CircuitBreaker:
    """Counts the records in a row, in the order of the input, that have failed for good."""

    def __init__(self) -> None:
        self._failures = 0
        self._outages = 0
        self._since_s = 0.0

    def note_success(self) -> None:
        self._failures = self._outages = 0

    def note_failure(
        self, error: BaseException, retry: Retry | None, in_flight_max: int, now_s: float
    ) -> None:
        """Raise UserCodeFailure if this is one failure too many."""
        if not self._failures:
            self._since_s = now_s
        self._failures += 1
        self._outages += _looks_like_outage(error, retry)
        is_lasting = self._failures >= LASTING_RECORDS and now_s - self._since_s >= LASTING_S
        # A short outage fails all calls that are in flight.
        if is_lasting or self._outages >= max(OUTAGE_RECORDS, 2 * in_flight_max):
            raise UserCodeFailure(
                BadRecordsError,
                "",
                f"the calls for {self._failures} records in a row have failed, so the job was "
                f"stopped. The last error: {format_error(error)}. If the service was down, run the "
                "job again; with Options(cache=True), calls that have succeeded are not repeated",
            )


def _looks_like_outage(error: BaseException, retry: Retry | None) -> bool:
    if (status := read_http_status(error)) is not None:
        return status not in _ABOUT_THE_RECORD
    return isinstance(error, OSError) or (retry is not None and retry.covers(error))
