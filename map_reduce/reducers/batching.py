"""Reads the values of a key without copying all of them, since they can be larger than memory.

Such values are a list that reads from disk (``execution/shuffle/disk_list.py``). It can be
iterated many times, and its ``copy`` and ``sort`` need little memory.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

BATCH_SIZE = 2048


def as_list(values: Iterable[Any]) -> list[Any]:
    """Return the values as a list. A list, in memory or on disk, is not copied."""
    return values if isinstance(values, list) else list(values)


def in_batches(values: Iterable[Any], size: int = BATCH_SIZE) -> Iterable[list[Any]]:
    """Return the values as plain lists of at most ``size``, which the caller must not change."""
    if type(values) is list and 0 < len(values) <= size:
        return (values,)
    rest = iter(values)
    return iter(lambda: list(islice(rest, min(size, sys.maxsize))), [])


class LazyValues:
    """A known number of values, which ``read`` produces again for each iteration."""

    def __init__(self, read: Callable[[], Iterator[Any]], length: int) -> None:
        self._read = read
        self._length = length

    def __iter__(self) -> Iterator[Any]:
        return self._read()

    def __len__(self) -> int:
        return self._length
