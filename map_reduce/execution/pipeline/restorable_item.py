"""Lets a fold start from an item itself, and undoes what its function changes in the item.

A copy of the whole item would fail ``is``, and ``in`` for objects that compare by identity. So the
total gets a copy of an object only after the function has changed it. The original is then
restored. If that could change a correct result, the object keeps the change, as with
``functools.reduce``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import reduce
from typing import Any

from map_reduce.execution.operations.outlines import has_plain_attributes
from map_reduce.execution.pipeline.item_parts import ItemParts, is_numpy_array, try_deep_copy
from map_reduce.execution.pipeline.part_snapshot import PartSnapshot
from map_reduce.util.user_warnings import warn

VALUES_PER_CALL = 200
"""Number of values that are compared for each call, on average."""

_SHARED_OBJECT = (
    "the function of reduce changed an object of type {} that several items share, so the result "
    "can be too large. Let the function return a new value, or give each item its own copy. "
    "If the object is only a cache, ignore this warning"
)

FoldFunction = Callable[[Any, Any], Any]


def fold_and_restore(
    function: FoldFunction, item: Any, values: Iterator[Any], sample: list[Any]
) -> Any:
    """Fold values into an item. If one of its parts changes, continue with a copy of that part.

    Args:
        sample: some of the values. If they share an object that keeps a change, the fold warns.
    """
    if _is_opaque_table(item):
        return reduce(function, values, _copy_table(item))
    parts = ItemParts(item)
    shared = parts.watched.keys() & ItemParts(sample).watched.keys()
    guarded = parts.copyable | shared
    in_next_item = ItemParts(sample[:1]).watched if shared else {}
    snapshots = {
        key: PartSnapshot(part, is_item=part is item, is_in_next_item=key in in_next_item)
        for key, part in parts.watched.items()
        if key in guarded
    }
    copyable = [snapshot for key, snapshot in snapshots.items() if key in parts.copyable]
    total = _fold_with_checks(function, item, values, copyable)
    for key, snapshot in snapshots.items():
        if key in shared and snapshot.has_accumulated():
            warn(_SHARED_OBJECT.format(type(snapshot.target).__name__))
            break
    return total


def _fold_with_checks(
    function: FoldFunction, item: Any, values: Iterator[Any], snapshots: list[PartSnapshot]
) -> Any:
    interval = 1 + sum(snapshot.estimate_cost() for snapshot in snapshots) // VALUES_PER_CALL
    total = item
    for number, value in enumerate(values):
        total = function(total, value)
        if number % interval:
            continue
        # A function such as max soon returns another item, which needs no checks. Finding that out
        # is slower than a check, so it happens at doubling intervals.
        is_due = (number // interval).bit_count() <= 1
        if (changed := _find_changed(snapshots)) or is_due:
            total, snapshots = _detach(total, changed, snapshots)
        if not snapshots:
            return reduce(function, values, total)
    changed = _find_changed(snapshots)
    return _detach(total, changed, snapshots)[0] if changed else total


def _find_changed(snapshots: list[PartSnapshot]) -> dict[int, PartSnapshot]:
    return {id(snapshot.target): snapshot for snapshot in snapshots if snapshot.has_changed()}


def _detach(
    total: Any, changed: dict[int, PartSnapshot], snapshots: list[PartSnapshot]
) -> tuple[Any, list[PartSnapshot]]:
    """Give a total its own copies of the changed objects, and restore the originals.

    Return the new total, and the snapshots that are still needed.
    """
    parts = ItemParts(total)
    # Undoing only some of the changes could leave the item inconsistent.
    if not all(key in parts.copyable and one.can_undo_change() for key, one in changed.items()):
        for snapshot in changed.values():
            snapshot.record_new_values()
        return total, []
    if changed:
        detached = parts.copy(changed)
        if detached is total:
            return total, []
        total = detached
    for snapshot in changed.values():
        snapshot.restore()
    unchanged = parts.copyable - changed.keys()
    return total, [snapshot for snapshot in snapshots if id(snapshot.target) in unchanged]


def _is_opaque_table(item: Any) -> bool:
    """Return whether an item is a data frame, a tensor or the like, whose changes are invisible."""
    kind: Any = type(item)
    if is_numpy_array(kind) or has_plain_attributes(kind) or not hasattr(kind, "shape"):
        return False
    # A copy of Python objects would lose their identity.
    return getattr(getattr(item, "dtype", None), "hasobject", False) is not True


def _copy_table(table: Any) -> Any:
    """Return a copy, or the table itself if the copy lacks an attribute that the user has set."""
    copied = try_deep_copy(table, {})
    lost = getattr(table, "__dict__", {}).keys() - getattr(copied, "__dict__", {}).keys()
    return copied if all(name.startswith("_") for name in lost) else table
