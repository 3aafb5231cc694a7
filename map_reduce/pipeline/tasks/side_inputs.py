"""Reads what earlier stages have left for all tasks: a side of a join, or samples of keys."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from map_reduce.errors import InputUnreadableError
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.serialization import load
from map_reduce.util.gc_pause import gc_paused


def read_table(path: Path) -> Groups:
    """Return the items of stored (key, item) pairs by their keys."""
    table = Groups()
    with gc_paused():
        for keys, items in _read_lists(path):
            table.take(keys, None, items)
    return table


def read_sample(path: Path) -> Iterator[tuple[Any, int]]:
    """Yield each sampled key with the number of pairs for which it stands."""
    for keys, weights in _read_lists(path):
        yield from zip(keys, weights, strict=True)


def _read_lists(path: Path) -> Iterator[tuple[list[Any], list[Any]]]:
    with open(path, "rb") as file:
        while file.peek(1):
            yield load(file, "the items of an earlier stage", InputUnreadableError)
