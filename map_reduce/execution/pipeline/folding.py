"""Implements ``Pipeline.reduce`` as a ``reduce_by_key`` with a single key.

The user's function can add to its first argument in place. Each task starts its fold from one of
its own items, which other items or the script can share, so it undoes the changes in that item
(``restorable_item.py``). The other values are not protected, as with ``functools.reduce``.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

from map_reduce.analysis.mutation import can_modify_arguments
from map_reduce.execution.pipeline.pair_functions import copy_value
from map_reduce.execution.pipeline.restorable_item import FoldFunction, fold_and_restore
from map_reduce.execution.shuffle.values_in_use import has_mutable_values

KEY = "all items"

SAMPLE_VALUES = 64
"""Number of later values in which a fold looks for the objects of its first item."""


def with_one_key(item: Any) -> tuple[str, Any]:
    return KEY, item


def fold(function: FoldFunction, initial: tuple[Any, ...], key: str, values: Sequence[Any]) -> Any:
    """Fold the values with ``function``, starting from a copy of ``initial[0]`` if given."""
    if initial:
        return functools.reduce(function, values, copy_value(initial[0]))
    remaining = iter(values)
    first = next(remaining)
    if len(values) > 1 and has_mutable_values([first]) and can_modify_arguments(function):
        # Values that are read from disk are not sampled, because they can be large.
        sample = values[1 : 1 + SAMPLE_VALUES] if type(values) is list else []
        return fold_and_restore(function, first, remaining, sample)
    return functools.reduce(function, remaining, first)
