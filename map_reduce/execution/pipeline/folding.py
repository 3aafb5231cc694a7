"""Implements ``Pipeline.reduce`` as a ``reduce_by_key`` with a single key.

The user's function can add to its first argument in place. Each task starts its fold from one of
its own items. If other items or the script share a part of that item, the fold starts from a copy.
The other values are not copied: they can refer to large shared objects, and ``functools.reduce``
does not protect them either.

The copy is made as the shuffle makes it, by pickling. An item with objects that compare by identity
is not copied in advance (``restorable_item.py``).
"""

from __future__ import annotations

import functools
import pickle
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any

from map_reduce.execution.operations.outlines import has_identity
from map_reduce.execution.pipeline.pair_functions import copy_value
from map_reduce.execution.pipeline.restorable_item import fold_and_restore
from map_reduce.execution.shuffle.values_in_use import find_mutable_objects, objects_in_use
from map_reduce.util.mutation import can_modify_arguments

KEY = "all items"

FoldFunction = Callable[[Any, Any], Any]


def with_one_key(item: Any) -> tuple[str, Any]:
    return KEY, item


def fold(function: FoldFunction, initial: tuple[Any, ...], key: str, values: Sequence[Any]) -> Any:
    """Fold the values with ``function``, starting from a copy of ``initial[0]`` or of the first."""
    if initial:
        return functools.reduce(function, values, copy_value(initial[0]))
    # This relies on reference counts, so no variable may refer to the first item yet.
    shared = objects_in_use(islice(values, 1)) if len(values) > 1 else {}
    if not (shared and can_modify_arguments(function)):
        return functools.reduce(function, values)
    remaining = iter(values)
    first = next(remaining)
    if any(has_identity(type(part)) for part in find_mutable_objects([first]).values()):
        return fold_and_restore(function, first, remaining, shared.values())
    return functools.reduce(function, remaining, _copy_item(first))


def _copy_item(item: Any) -> Any:
    # Imported lazily, because a fold of numbers does not need it.
    from map_reduce.pickling import pickler

    try:
        return pickle.loads(pickler.dump_bytes(item, pickler.Pickler, links_memmaps=False))
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  a user's class can raise anything
        # Only the function's results have to be picklable, so such an item is valid.
        return item
