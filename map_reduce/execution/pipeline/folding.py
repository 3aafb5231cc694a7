"""Implements ``Pipeline.reduce`` as a ``reduce_by_key`` with a single key.

The user's function can add to its first argument in place. Each task starts its fold from one of
its own items, which other items or the script can share, so a fold starts from a copy. The other
values are not copied: they can refer to large shared objects, and ``functools.reduce`` does not
protect them either.

The copy is made as the shuffle makes it, by pickling, so it shares only markers with the item. A
function that compares markers needs their identity. If it changes one instead, that object was
ordinary data: the marker is restored, and the fold continues with a copy that includes the change.
An item with other objects that compare by identity is not copied (``restorable_item.py``).
"""

from __future__ import annotations

import copy
import functools
import io
import pickle
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from map_reduce.execution.pipeline.pair_functions import copy_value
from map_reduce.execution.pipeline.restorable_item import fold_until_changed, has_own_identity
from map_reduce.execution.shuffle.values_in_use import find_mutable_objects, has_mutable_values
from map_reduce.pickling import markers, objects
from map_reduce.util.mutation import can_modify_arguments

KEY = "all items"

FoldFunction = Callable[[Any, Any], Any]


def with_one_key(item: Any) -> tuple[str, Any]:
    return KEY, item


def fold(function: FoldFunction, initial: tuple[Any, ...], key: str, values: Sequence[Any]) -> Any:
    """Fold the values with ``function``, starting from a copy of ``initial[0]`` or of the first."""
    if initial:
        return functools.reduce(function, values, copy_value(initial[0]))
    remaining = iter(values)
    total = next(remaining)
    if len(values) > 1 and has_mutable_values([total]) and can_modify_arguments(function):
        total = _start_fold(function, total, remaining)
    return functools.reduce(function, remaining, total)


def _start_fold(function: FoldFunction, item: Any, values: Iterator[Any]) -> Any:
    """Return a total that the function can modify. It can include some of the values."""
    parts = find_mutable_objects([item]).values()
    if any(map(has_own_identity, parts)):
        return fold_until_changed(function, item, values, parts)
    total, shared = _copy_item(item)
    return _fold_while_unchanged(function, total, values, shared) if shared else total


class _SharedMarker:
    """A marker that a copy shares with its original, and a snapshot of the marker's attributes."""

    def __init__(self, marker: Any) -> None:
        self._marker = marker
        self._state = copy.deepcopy(objects.attributes_and_slots(marker))

    def has_changed(self) -> bool:
        return not markers.has_state(self._marker, self._state)

    def detach(self) -> dict[int, Any]:
        """Restore the marker, and return a ``deepcopy`` memo with its changed or kept version."""
        marker = self._marker
        if not self.has_changed():
            return {id(marker): marker}
        changed = copy.copy(marker)
        attributes, slots = objects.attributes_and_slots(marker)
        for name in (*attributes, *slots):
            object.__delattr__(marker, name)
        objects.fill_object(marker, self._state)
        return {id(marker): changed}


class _MarkerRecorder(pickle.Unpickler):
    """An unpickler that records the marker instances that it returns."""

    def __init__(self, data: bytes) -> None:
        super().__init__(io.BytesIO(data))
        self.found: list[_SharedMarker] = []

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self._load_marker if found is markers.load_instance else found

    def _load_marker(self, *arguments: Any) -> Any:
        marker = markers.load_instance(*arguments)
        self.found.append(_SharedMarker(marker))
        return marker


def _copy_item(item: Any) -> tuple[Any, list[_SharedMarker]]:
    """Return a deep copy of an item, and the markers that the copy shares with the item."""
    # Imported lazily, because a fold of numbers does not need it.
    from map_reduce.pickling import pickler

    try:
        data = pickler.dump_bytes(item, pickler.Pickler, links_memmaps=False)
        recorder = _MarkerRecorder(data)
        return recorder.load(), recorder.found
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  a user's class can raise anything
        # Only the function's results have to be picklable, so such an item is valid.
        return item, []


def _fold_while_unchanged(
    function: FoldFunction, total: Any, values: Iterator[Any], shared: list[_SharedMarker]
) -> Any:
    """Fold values until the function changes a shared marker, and return the total so far."""
    for value in values:
        total = function(total, value)
        if any(marker.has_changed() for marker in shared):
            memo: dict[int, Any] = {}
            for marker in shared:
                memo |= marker.detach()
            return copy.deepcopy(total, memo)
    return total
