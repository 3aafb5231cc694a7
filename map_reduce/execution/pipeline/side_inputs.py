"""Reads what earlier stages have left for all tasks: a side of a join, or samples of keys."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.errors import InputUnreadableError
from map_reduce.execution.pipeline.packing import unpack_items
from map_reduce.execution.shuffle.serialization import load
from map_reduce.messages.cache import ObjectTokens
from map_reduce.util.gc_pause import gc_paused


class JoinTable(NamedTuple):
    """The items of one side of a join, by their keys.

    Most keys have one item, and a list for each would cost memory and time.

    Attributes:
        first: the first item of each key.
        later: the other items of the keys that have several.
    """

    first: dict[Any, Any]
    later: dict[Any, list[Any]]


def read_table(path: Path, is_packed: bool, look: Callable[[list[Any]], object] = len) -> JoinTable:
    """Return the table of stored (key, item) pairs. ``look`` gets all items, list by list."""
    first, later = table = JoinTable({}, {})
    with gc_paused():
        for keys, items in _read_lists(path):
            items = unpack_items(items) if is_packed else items
            look(items)
            for key, item in zip(keys, items, strict=True):
                if (others := later.get(key)) is not None:
                    others.append(item)
                elif key in first:
                    later[key] = [item]
                else:
                    first[key] = item
    return table


def read_sample(path: Path) -> Iterator[tuple[Any, int]]:
    """Yield each sampled key with the number of pairs for which it stands."""
    for keys, weights in _read_lists(path):
        yield from zip(keys, weights, strict=True)


def adopt_earlier_tokens(
    earlier: ObjectTokens, current: ObjectTokens
) -> tuple[list[Any], list[Any]]:
    """Prepare for the output of a stage from the cache, and return no keys and no items."""
    from map_reduce.pickling.aliases import adopt_tokens  # late: only for jobs with a cache

    adopt_tokens(earlier, current)
    return [], []


def _read_lists(path: Path) -> Iterator[tuple[list[Any], list[Any]]]:
    with open(path, "rb") as file:
        while file.peek(1):
            yield load(file, "the items of an earlier stage", InputUnreadableError)
