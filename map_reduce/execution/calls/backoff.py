"""Decides how long a record waits before its function is called again."""

from __future__ import annotations

import math
import random
import time
from email.utils import parsedate_to_datetime

from map_reduce.calls import Retry

JITTER = 0.25

_random = random.Random()  # its own, since users seed the shared one


def choose_wait_s(retry: Retry, failures: int, error: BaseException) -> float:
    """Return the wait after so many failed calls, of which the last has raised ``error``."""
    grown_s = min(retry.backoff_s * 2.0 ** min(failures - 1, 64), retry.backoff_s_max)
    varied_s = grown_s * _random.uniform(1 - JITTER, 1 + JITTER)
    return min(max(varied_s, read_retry_after_s(error)), retry.backoff_s_max)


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
        try:
            seconds = parsedate_to_datetime(str(value)).timestamp() - time.time()
        except ValueError:
            return 0.0
    return 0.0 if math.isnan(seconds) else max(0.0, seconds)


def read_http_status(error: BaseException) -> int | None:
    """Return the status in an exception of an HTTP client; None for other exceptions."""
    for holder in (error, getattr(error, "response", None)):
        for name in ("status_code", "status"):
            if isinstance(status := getattr(holder, name, None), int):
                return status
    return None
