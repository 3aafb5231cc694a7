"""Inspects an HTTP client's exception to decide whether and when to retry the request."""

from __future__ import annotations

import math
import time
from datetime import timezone
from email.utils import parsedate_to_datetime

_TRANSIENT_STATUSES = (408, 409, 425, 429)

_AWS_THROTTLING_CODES = (
    "Throttl",
    "TooManyRequests",
    "ThroughputExceeded",
    "RequestLimitExceeded",
    "SlowDown",
)
"""Substrings of the error codes that AWS services use for throttling with status 400 or 503."""


def is_permanent_error(error: BaseException) -> bool:
    """Return whether an error is permanent, meaning that the server would also reject a retry."""
    if _has_retry_delay(error):
        return False
    should_retry = str(_read_header(error, "X-Should-Retry")).lower()
    if should_retry in ("true", "false"):
        return should_retry == "false"
    status = read_http_status(error)
    return status is not None and 400 <= status < 500 and status not in _TRANSIENT_STATUSES


def read_http_status(error: BaseException) -> int | None:
    """Return the status code in an HTTP client's exception, or None for other exceptions.

    For boto3, only 429 is reported. AWS also uses status 400 for transient errors, so its other
    statuses do not show whether a retry can succeed.
    """
    for holder in (error, getattr(error, "response", None)):
        for name in ("status_code", "status"):
            if isinstance(status := getattr(holder, name, None), int):
                return status
    response = getattr(error, "response", None)
    return 429 if _get_nested(response, "ResponseMetadata", "HTTPStatusCode") == 429 else None


def is_throttled(error: BaseException) -> bool:
    """Return whether an error means that the service is rate limiting the client."""
    code = str(_get_nested(getattr(error, "response", None), "Error", "Code"))
    return read_http_status(error) == 429 or any(part in code for part in _AWS_THROTTLING_CODES)


def read_retry_after_s(error: BaseException) -> float:
    """Return the retry delay in seconds that an exception specifies, or 0 if there is none.

    The delay can be in a ``retry_after`` attribute, a header, or the body of a Google API error.
    ``Retry-After-Ms`` takes precedence over ``Retry-After``, which has only whole seconds.
    """
    exact_s = _to_seconds(_read_header(error, "Retry-After-Ms")) / 1000
    header_s = exact_s or _to_seconds(_read_header(error, "Retry-After"))
    attribute_s = _to_seconds(getattr(error, "retry_after", None))
    return max(header_s, attribute_s, _read_retry_delay_s(error))


def _read_retry_delay_s(error: BaseException) -> float:
    """Return the ``retryDelay`` of a Google API error in seconds, or 0 if there is none.

    The delay is a string such as "20s" in the response body, which google-genai stores in
    ``details``.
    """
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


def _has_retry_delay(error: BaseException) -> bool:
    """Return whether an error specifies a retry delay. A header with 0 or a past date counts."""
    headers = (_read_header(error, name) for name in ("Retry-After", "Retry-After-Ms"))
    return any(headers) or read_retry_after_s(error) > 0


def _read_header(error: BaseException, name: str) -> object:
    """Return a response header from an HTTP client's exception, or None if it is absent.

    urllib and aiohttp store the headers on the exception, and other clients on its ``response``.
    """
    for holder in (error, getattr(error, "response", None)):
        get = getattr(getattr(holder, "headers", None), "get", None)
        if get is not None and (value := get(name) or get(name.lower())):
            return value
    return None


def _to_seconds(value: object) -> float:
    """Convert a number, timedelta or HTTP date to a delay in seconds, or 0 if it is invalid."""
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
    """Parse an HTTP date into a Unix timestamp. Return 0 if the string is not a valid date."""
    try:
        date = parsedate_to_datetime(text)
    except (ValueError, OverflowError):
        return 0.0
    return date.replace(tzinfo=date.tzinfo or timezone.utc).timestamp()
