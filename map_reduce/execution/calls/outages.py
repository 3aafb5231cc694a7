"""Distinguishes the errors of a service outage from the errors of a single record."""

from __future__ import annotations

from map_reduce.calls import Retry
from map_reduce.util.retry_after import read_http_status

_RECORD_ERROR_STATUSES = (400, 404, 410, 413, 422)


def looks_like_outage(error: BaseException, retry: Retry | None) -> bool:
    """Return whether other records would probably fail with the same error."""
    if (status := read_http_status(error)) is not None:
        return status not in _RECORD_ERROR_STATUSES
    return isinstance(error, OSError) or (retry is not None and retry.covers(error))
