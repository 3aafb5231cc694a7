"""Splits pickled values into fragments (``pipeline/fragments.py``), if their types allow it."""

from __future__ import annotations

from types import MemberDescriptorType
from typing import Any, BinaryIO

from map_reduce.execution.shuffle.values_in_use import has_mutable_values
from map_reduce.pickling.type_rules import ATTRIBUTES, ELEMENTS, SLOTS, choose_ordinary_rule
from map_reduce.util.native import compiled


def split_lists(file: BinaryIO, loads: Any, *, is_segment: bool = False) -> Any:
    """Read a file's next pickle of lists, with the values as fragments if possible.

    Returns None, at any file position, if the caller must load the pickle.
    """
    if not (compiled and (split := compiled.split_pickle(file, loads, _are_plain, is_segment))):
        return None
    lists, shared = split
    # Items share an object only within one pickle. Fragments would change the shuffle's size, and
    # therefore which items are pickled together. Values without keys are not shuffled.
    if lists[0] and has_mutable_values(shared):
        lists[-1][:] = compiled.load_fragments(lists[-1], loads)
    return lists


def _are_plain(classes: Any, functions: Any) -> bool:
    """Return whether the items' loads can be skipped. Custom pickling methods could notice that."""
    return all(map(_is_plain_class, classes)) and all(map(_is_plain_function, functions))


def _is_plain_class(kind: Any) -> bool:
    """Return whether pickling and unpickling a class's instances runs none of the user's code."""
    # The next stage must recognize this package's wrappers, such as ``Deferred``.
    if str(kind.__module__).startswith("map_reduce."):
        return False
    if hasattr(kind, "__setstate__"):
        return bool(kind.__module__ == "uuid")
    rule, _, slots = choose_ordinary_rule(kind)
    if rule == ELEMENTS:
        return str(kind.__new__.__module__).startswith("namedtuple_")
    return (
        rule in (ATTRIBUTES, SLOTS)
        and kind.__new__ is object.__new__
        # If a subclass overrides a slot with a property, unpickling calls the setter.
        and all(isinstance(getattr(kind, name, None), MemberDescriptorType) for name in slots)
    )


def _is_plain_function(function: Any) -> bool:
    """Return whether a pickle's function creates values that further pickling would not change."""
    package = str(getattr(function, "__module__", "")).partition(".")[0]
    if package == "numpy":
        return getattr(function, "__name__", "") in ("_frombuffer", "scalar")
    return package in ("collections", "datetime", "decimal")
