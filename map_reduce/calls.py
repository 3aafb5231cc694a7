"""Concurrency limits, rate limits and retries for user functions (``docs/reference/calls.md``)."""

from __future__ import annotations

import inspect
import math
import re
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from map_reduce.errors import ConfigError, shown

CONCURRENCY_MAX = 10_000

ASYNC_CONCURRENCY = 16
"""The default concurrency of an ``async def`` function."""

_SECONDS = {
    **dict.fromkeys(("s", "sec", "second"), 1),
    **dict.fromkeys(("m", "min", "minute"), 60),
    **dict.fromkeys(("h", "hour"), 3600),
    **dict.fromkeys(("d", "day"), 86400),
}
_RATE = re.compile(r"(\d+(?:\.\d+)?) ?/ ?(\d+(?:\.\d+)?)? ?([a-z]+)")

ErrorTypes = type[BaseException] | tuple[type[BaseException], ...]


class Retry(msgspec.Struct, frozen=True):
    """Retry a call that raises an exception.

    For example::

        retry = Retry(attempts=5, on=OSError)
        pages = list(server.map(download, urls, retry=retry))

    Args:
        attempts: the maximum number of calls for one record, including the first.
        on: the exceptions to retry: a class, a tuple of classes, or a function that takes the
            exception and returns True or False. By default, every exception is retried unless it
            has ``x-should-retry: false`` or a 4xx status other than 408, 409, 425 and 429. An
            exception that specifies a delay or has ``x-should-retry: true`` is retried even then.
        backoff_s: the delay before the first retry, in seconds. It doubles with each further retry,
            and varies randomly by up to 25%. If an exception has ``Retry-After`` or Gemini's
            ``retryDelay``, the delay is at least that long.
        backoff_s_max: the maximum delay, even if an exception requests a longer one.

    Raises:
        ConfigError: an argument is out of range.
    """

    attempts: int = 3
    on: ErrorTypes | Callable[[Any], object] | None = None
    backoff_s: float = 0.5
    backoff_s_max: float = 60.0

    def __post_init__(self) -> None:
        if type(self.attempts) is not int or self.attempts < 1:
            raise ConfigError(
                f"Retry(attempts={shown(self.attempts)}): attempts (the number of calls per "
                "record) must be a whole number, at least 1"
            )
        is_function = callable(self.on) and not isinstance(self.on, type)
        if not (self.on is None or is_function or _are_error_types(self.on)):
            raise ConfigError(
                f"Retry(on={shown(self.on)}): expected an exception class, a tuple of them, or a "
                "function that takes an exception"
            )
        for name in ("backoff_s", "backoff_s_max"):
            seconds = getattr(self, name)
            if type(seconds) not in (int, float) or not 0 <= seconds < math.inf:
                raise ConfigError(
                    f"Retry({name}={shown(seconds)}): expected a number of seconds, at least 0"
                )

    def covers(self, error: BaseException) -> bool:
        """Return whether a call that raised this error should be retried."""
        on: Any = self.on
        if on is None:
            # Imported lazily, because that module imports ``email``.
            from map_reduce.util.retry_after import is_permanent_error

            return isinstance(error, Exception) and not is_permanent_error(error)
        return isinstance(error, on) if _are_error_types(on) else bool(on(error))


def _are_error_types(value: object) -> bool:
    kinds = value if isinstance(value, tuple) else (value,)
    return all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds)


class CallPolicy(msgspec.Struct, frozen=True):
    """The job-wide limits, retries and cache settings for calls of a user function.

    Attributes:
        concurrency: the maximum number of calls in flight. With 0, each worker makes one call at a
            time.
        rate_per_s: the maximum number of calls started per second, or 0 for no limit.
        version: a string that replaces the function's code in cache keys.
        dedupe: whether equal items share a single call.
        is_dry: whether this is a dry run for an estimate, which only reads results from the cache.
        calls_max: the maximum number of calls per run, or None for no limit.
        calls_spent: the number of calls that the run's earlier jobs have used out of ``calls_max``.
        per_item: whether a call on a batch returns one result per item, each of which depends only
            on its own item.
        has_limits: False if the calls are managed for another reason, as in ``with_column``.
    """

    concurrency: int = 0
    rate_per_s: float = 0.0
    retry: Retry | None = None
    version: str | None = None
    dedupe: bool = False
    calls_max: int | None = None
    calls_spent: int = 0
    per_item: bool = False
    is_dry: bool = False
    has_limits: bool = True


def choose_policy(
    function: object,
    concurrency: object,
    rate: object,
    retry: object,
    version: object = None,
    dedupe: object = False,
    calls_max: object = None,
) -> CallPolicy | None:
    """Build a call policy from the user's arguments, or return None if the function needs none.

    Raises:
        ConfigError: an argument is invalid; the message names it.
    """
    if concurrency is None and is_async(function):
        concurrency = ASYNC_CONCURRENCY
    if not isinstance(dedupe, bool):
        raise ConfigError(f"dedupe must be True or False, got {shown(dedupe)}")
    if not dedupe and all(
        given is None for given in (concurrency, rate, retry, version, calls_max)
    ):
        return None
    return CallPolicy(
        _check_concurrency(concurrency),
        parse_rate(rate),
        _check_retry(retry),
        _check_version(version),
        dedupe,
        _check_calls_max(calls_max),
    )


def is_async(function: object) -> bool:
    """Return whether ``function`` is an ``async def``, or an object or partial that calls one."""
    while isinstance(function, partial):
        function = function.func
    candidates = (function, getattr(type(function), "__call__", None))  # noqa: B004
    return any(
        inspect.iscoroutinefunction(candidate) or inspect.isasyncgenfunction(candidate)
        for candidate in candidates
    )


def parse_rate(rate: object) -> float:
    """Convert a rate such as "600/min" to calls per second. None gives 0, meaning no limit.

    Raises:
        ConfigError: the rate is invalid.
    """
    if rate is None:
        return 0.0
    if isinstance(rate, str) and (match := _RATE.fullmatch(rate.strip().lower())):
        calls = float(match[1])
        units = float(match[2] or 1)
        unit = match[3]
        if calls and units and unit != "ms":
            seconds = _SECONDS.get(unit) or _SECONDS.get(unit.removesuffix("s"))
            if seconds is not None:
                return calls / (units * seconds)
    raise ConfigError(
        'rate must be a number of calls per period, such as "10/s", "600/min", "5000/hour" or '
        f'"100/10s", got {shown(rate)}'
    )


def _check_concurrency(concurrency: object) -> int:
    if concurrency is None:
        return 0
    if type(concurrency) is not int or not 1 <= concurrency <= CONCURRENCY_MAX:
        raise ConfigError(
            "concurrency (the number of calls in flight) must be a whole number, at least 1 and "
            f"at most {CONCURRENCY_MAX:,}, got {shown(concurrency)}"
        )
    return concurrency


def _check_calls_max(calls_max: object) -> int | None:
    if calls_max is None or (type(calls_max) is int and 0 <= calls_max < 1 << 53):
        return calls_max
    raise ConfigError(
        "calls_max (the maximum number of calls in a run) must be a whole number, such as 20_000, "
        f"got {shown(calls_max)}"
    )


def _check_version(version: object) -> str | None:
    if type(version) not in (str, int, type(None)) or version == "":
        raise ConfigError(
            'version must be a non-empty string or a whole number, such as "2", got '
            f"{shown(version)}"
        )
    return None if version is None else str(version)


def _check_retry(retry: object) -> Retry | None:
    if retry is None or isinstance(retry, Retry):
        return retry
    if type(retry) is int:
        return Retry(attempts=retry)
    raise ConfigError(
        "retry must be a number of attempts or a map_reduce.Retry, such as Retry(attempts=5, "
        f"on=OSError), got {shown(retry)}"
    )
