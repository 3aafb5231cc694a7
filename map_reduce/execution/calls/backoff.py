"""Computes the exponential backoff before a failed call is retried."""

from __future__ import annotations

import random

from map_reduce.calls import Retry
from map_reduce.util.retry_after import read_retry_after_s

JITTER = 0.25

# Use a private generator, because users seed the global one.
_random = random.Random()


def choose_wait_s(retry: Retry, failures: int, error: BaseException) -> float:
    """Return the delay after ``failures`` failed calls, the last of which raised ``error``."""
    backoff_s = min(retry.backoff_s * 2.0 ** min(failures - 1, 64), retry.backoff_s_max)
    jittered_s = backoff_s * _random.uniform(1 - JITTER, 1 + JITTER)
    return min(max(jittered_s, read_retry_after_s(error)), retry.backoff_s_max)
