"""Reads from the exception of an HTTP client whether, and when, to ask the server again."""

from __future__ import annotations

import math
import time
from datetime import timezone
from email.utils import parsedate_to_datetime

_PASSING_STATUSES = (408, 409, 425, 429)


def is_lasting(error: BaseException) -> bool:
    """Whether a server has said that the same request would fail again, even after a wait."""
    if _names_wait(error):
        return False
    advice = str(_read_header(error, "X-Should-Retry")).lower()
    if advice in ("true", "false"):
        return advice == "false"
    status = read_http_status(error)
    return status is not None and 400 <= status < 500 and status not in _PASSING_STATUSES


def read_http_status(error: BaseException) -> int | None:
    """Return the status in an exception of an HTTP client; None for other exceptions."""
    for holder in (error, getattr(error, "response", None)):
        for name in ("status_code", "status"):
            if isinstance(status := getattr(holder, name, None), int):
                return status
    return None


def read_retry_after_s(error: BaseException) -> float:
    """Return the wait that an exception names; 0 if it names none.

    It can have an attribute ``retry_after``, or a header. ``Retry-After`` has only whole seconds,
    so ``Retry-After-Ms`` comes first.
    """
    exact_s = _to_seconds(_read_header(error, "Retry-After-Ms")) / 1000
    header_s = exact_s or _to_seconds(_read_header(error, "Retry-After"))
    return max(header_s, _to_seconds(getattr(error, "retry_after", None)))


def _names_wait(error: BaseException) -> bool:
    """A header also counts if its wait is 0, or its date has passed."""
    headers = (_read_header(error, name) for name in ("Retry-After", "Retry-After-Ms"))
    return any(headers) or read_retry_after_s(error) > 0


def _read_header(error: BaseException, name: str) -> object:
    """The exceptions of urllib and aiohttp have headers. Those of others have a ``response``."""
    for holder in (error, getattr(error, "response", None)):
        get = getattr(getattr(holder, "headers", None), "get", None)
        if get is not None and (value := get(name) or get(name.lower())):
            return value
    return None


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
