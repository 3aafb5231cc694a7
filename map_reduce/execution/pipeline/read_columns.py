"""Finds the keys or attributes of an item that the steps after a generator can read."""

from __future__ import annotations

from inspect import isfunction
from typing import Any

from map_reduce.execution.seeding.placed import without_place
from map_reduce.plan import plan


def find_read_columns(
    operations: tuple[plan.ItemOperation | None, ...], is_dict: bool
) -> set[Any] | None:
    """Return the only keys or attributes that consecutive steps can read, or None if unknown.

    Args:
        operations: the steps. None stands for an unknown step.
        is_dict: whether the item is a dict, rather than an object with attributes.
    """
    # Imported lazily, because few generators change their items.
    from map_reduce.analysis.column_usage import find_accessed_keys
    from map_reduce.analysis.variables import find_argument_attributes
    from map_reduce.execution.pipeline.rows import KeyAndValues

    columns: set[Any] = set()
    for operation in operations:
        function: Any = getattr(operation, "function", None)
        if function is without_place:
            continue
        if isinstance(operation, plan.KeyItems):
            sources = _list_sources(operation.key)
        elif type(function) is KeyAndValues:
            sources = [*_list_sources(function.key), *function.sources]
        elif isinstance(operation, plan.MapItems | plan.FilterItems | plan.FlatMapItems):
            sources = [function]
        else:
            return None
        for source in sources:
            if is_dict:
                keys = {source} if type(source) in (str, int) else find_accessed_keys(source)
            else:
                keys = find_argument_attributes(source.__code__) if isfunction(source) else None
            if keys is None:
                return None
            columns |= keys
        # Only a filter passes the row itself on.
        if not isinstance(operation, plan.FilterItems):
            break
    return columns


def _list_sources(key: Any) -> list[Any]:
    return [*key] if isinstance(key, tuple) else [key]
