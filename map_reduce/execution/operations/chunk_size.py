"""Chooses how many items to read from a generator at a time, to bound memory and latency."""

from __future__ import annotations

import gc
import sys
import time
from typing import Any

from map_reduce.execution.operations.outlines import has_plain_attributes

ITEMS_AT_FIRST = 1 << 4
"""Number of items in the first chunk that is read from a generator."""

ITEMS_AT_A_TIME = 1 << 12
"""Maximum number of items per chunk that is read from a generator."""

LIST_BYTES_MAX = 4 << 20
"""Approximate maximum size in bytes of a chunk that is read from a generator."""

LIST_S_MAX = 0.01
"""Approximate maximum time to read one chunk from a generator.

This also limits memory for objects that do not report their true size, but are slow to create.
"""


def choose_length(items: list[Any], start_s: float) -> int:
    """Return the length of the next chunk, given the current one and when filling it started."""
    in_time = len(items) * LIST_S_MAX / max(time.perf_counter() - start_s, 1e-9)
    fitting = min(int(in_time), LIST_BYTES_MAX // estimate_bytes(items[-1]))
    return max(2, min(8 * len(items), fitting, ITEMS_AT_A_TIME))


def estimate_bytes(item: Any) -> int:
    """Estimate an item's size in bytes by sampling the top levels of its object graph."""
    level = [item]
    total = 1
    for _ in range(3):
        total += sum(sys.getsizeof(part, 0) for part in level)
        containers = [part for part in level if _is_container(type(part))]
        level = gc.get_referents(*containers)[:32]
    return total


def _is_container(kind: Any) -> bool:
    return issubclass(kind, tuple | list | dict) or has_plain_attributes(kind)
