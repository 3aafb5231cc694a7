"""Reads from the exception of an HTTP client whether, and when, to ask the server again."""

from __future__ import annotations

import math
import time
from datetime import timezone
from email.utils import parsedate_to_datetime

_PASSING_STATUSES = (408, 409, 425, 429)

_AWS_THROTTLING_CODES = (
    "Throttl",
    "TooManyRequests",
    "ThroughputExceeded",
    "RequestLimitExceeded",
    "SlowDown",
)
"""Substrings of the error codes of AWS services that throttle with the status 400 or 503."""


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
    """Return the status in an exception of an HTTP client; None for other exceptions.

    For boto3, only 429 is reported. AWS also uses the status 400 for transient errors, so its other
    statuses do not show whether a retry can succeed.
    """
    for holder in (error, getattr(error, "response", None)):
        for name in ("status_code", "status"):
            if isinstance(status := getattr(holder, name, None), int):
                return status
    response = getattr(error, "response", None)
    return 429 if _get_nested(response, "ResponseMetadata", "HTTPStatusCode") == 429 else None


def is_throttled(error: BaseException) -> bool:
    """Whether a service has asked its client to slow down."""
    code = str(_get_nested(getattr(error, "response", None), "Error", "Code"))
    return read_http_status(error) == 429 or any(part in code for part in _AWS_THROTTLING_CODES)


def read_retry_after_s(error: BaseException) -> float:
    """Return the wait that an exception names; 0 if it names none.

    The wait can be in an attribute ``retry_after``, in a header, or in the body of a Google API
    error. ``Retry-After`` has only whole seconds, so ``Retry-After-Ms`` comes first.
    """
    exact_s = _to_seconds(_read_header(error, "Retry-After-Ms")) / 1000
    header_s = exact_s or _to_seconds(_read_header(error, "Retry-After"))
    attribute_s = _to_seconds(getattr(error, "retry_after", None))
    return max(header_s, attribute_s, _read_retry_delay_s(error))


def _read_retry_delay_s(error: BaseException) -> float:
    """Read a ``retryDelay`` such as "20s" from the response body, which google-genai stores in
    ``details``. Return 0 if there is none."""
    entries = _get_nested(getattr(error, "details", None), "error", "details")
    for entry in entries if isinstance(entries, list) else ():
        if isinstance(delay := _get_nested(entry, "retryDelay"), str):
            return _to_seconds(delay.removesuffix("s"))
    return 0.0


def _get_nested(value: object, *keys: str) -> object:
    """Look up a path in nested dicts. Return None if the value has a different shape."""
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value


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
