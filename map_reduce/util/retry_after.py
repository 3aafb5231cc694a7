"""Reads how long a web server wants its client to wait."""

from __future__ import annotations

import math
import time
from datetime import timezone
from email.utils import parsedate_to_datetime


def read_retry_after_s(error: BaseException) -> float:
    """Return the wait that an exception names; 0 if it names none.

    It can have an attribute ``retry_after``, or the header ``Retry-After``: itself, as those of
    urllib and aiohttp do, or in its ``response``, as those of requests and httpx do.
    """
    named = [getattr(error, "retry_after", None)]
    for holder in (error, getattr(error, "response", None)):
        if hasattr(headers := getattr(holder, "headers", None), "get"):
            assert headers is not None
            named += headers.get("Retry-After"), headers.get("retry-after")
    return max(map(_to_seconds, named))


def _to_seconds(value: object) -> float:
    """Read seconds, a timedelta or a date of HTTP. Anything else is 0."""
    if hasattr(value, "total_seconds"):
        value = value.total_seconds()
    if not isinstance(value, int | float | str):
        return 0.0
    try:
        seconds = float(value)
    except ValueError:
        seconds = parse_http_date(str(value)) - time.time()
    return 0.0 if math.isnan(seconds) else max(0.0, seconds)


def parse_http_date(text: str) -> float:
    """Return the seconds since 1970; 0 if the text is no date."""
    try:
        date = parsedate_to_datetime(text)
    except (ValueError, OverflowError):
        return 0.0
    return date.replace(tzinfo=date.tzinfo or timezone.utc).timestamp()
