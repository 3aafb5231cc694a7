"""Reads the outputs of earlier stages that all tasks share: broadcast sides and key samples."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from map_reduce.errors import InputUnreadableError
from map_reduce.execution.shuffle.packing import shrink_items, unpack_item, unpack_items
from map_reduce.execution.shuffle.serialization import load
from map_reduce.messages.cache import ObjectTokens
from map_reduce.pickling.constants import KeysAndValues
from map_reduce.util.gc_pause import gc_paused
from map_reduce.util.native import compiled

_Note = TypeVar("_Note")


class JoinTable(NamedTuple):
    """The items of one side of a join, indexed by key.

    Most keys have only one item, so a list for every key would waste memory and time.

    Attributes:
        first: the first item of each key.
        later: the remaining items of each key that has several.
    """

    first: dict[Any, Any]
    later: dict[Any, list[Any]]


def read_table(
    path: Path, is_packed: bool, is_compact: bool, look: Callable[[list[Any]], object] = len
) -> JoinTable:
    """Build a join table from stored (key, item) pairs. ``look`` is called with each item chunk.

    Args:
        is_packed: whether the stored items are packed (``packing.py``).
        is_compact: whether to pack the items of ``first``. Those of ``later`` are never packed, so
            a probe decodes at most one item, however many matches it has.
    """
    first, later = table = JoinTable({}, {})
    with gc_paused():
        for keys, stored in _read_lists(path):
            items = unpack_items(stored) if is_packed else stored
            look(items)
            if is_compact:
                items = stored if is_packed else shrink_items(items)
            if compiled is not None:
                compiled.index_items(first, later, keys, items)
                continue
            for key, item in zip(keys, items, strict=True):
                if (others := later.get(key)) is not None:
                    others.append(item)
                elif key in first:
                    later[key] = [item]
                else:
                    first[key] = item
        if is_compact:
            for others in later.values():
                others[:] = map(unpack_item, others)
    return table


def read_sample(path: Path) -> Iterator[tuple[Any, int]]:
    """Yield each sampled key with its weight, which is the number of pairs that it represents."""
    for keys, weights in _read_lists(path):
        yield from filter(itemgetter(1), zip(keys, weights, strict=True))


def read_notes(path: Path, kind: type[_Note]) -> Iterator[_Note]:
    """Yield the notes of one class that the tasks have added to their samples."""
    for keys, _ in _read_lists(path):
        yield from (key for key in keys if type(key) is kind)


def adopt_earlier_tokens(earlier: ObjectTokens, current: ObjectTokens) -> KeysAndValues:
    """Adopt the object tokens of a cached stage output, so that the output can be unpickled.

    Returns an empty ``(keys, items)`` chunk.
    """
    # Imported lazily, because only jobs with a cache need it.
    from map_reduce.pickling.aliases import adopt_tokens

    adopt_tokens(earlier, current)
    return [], []


def _read_lists(path: Path) -> Iterator[KeysAndValues]:
    with open(path, "rb") as file:
        while file.peek(1):
            yield load(file, "the items of an earlier stage", InputUnreadableError)
