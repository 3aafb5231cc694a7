"""Proves that a function does not modify its arguments, by inspecting its code.

The proof assumes that operators such as ``+`` do not modify their operands.
"""

from __future__ import annotations

import builtins
import operator
from types import CodeType, FunctionType
from typing import Any

from map_reduce.analysis import bytecode
from map_reduce.analysis.harmless import list_referenced_values

_BUILTIN_NAMES = """
    abs all any ascii bool dict divmod enumerate float frozenset int isinstance len list map max
    min open print range repr reversed round set sorted str sum tuple type zip
"""

_PURE_FUNCTIONS = (
    *(getattr(builtins, name) for name in _BUILTIN_NAMES.split()),
    *(operator.add, operator.mul, operator.and_, operator.or_, operator.xor),
)

_SCALARS = (str, bytes, int, float, bool, type(None))


def can_modify_arguments(function: Any) -> bool:
    """Return whether a function, or any function that it calls, might modify its arguments."""
    reached = [function]
    seen = set()
    # This is a breadth-first search: the loop appends to the list that it iterates over.
    for value in reached:
        if id(value) in seen or type(value) in (*_SCALARS, CodeType):
            continue
        seen.add(id(value))
        if type(value) is not FunctionType:
            if not any(value is pure for pure in _PURE_FUNCTIONS):
                return True
            continue
        code = value.__code__
        if _stores_values(code):
            return True
        if any(map(bytecode.has_calls, bytecode.inner_code(code))):
            referenced = list_referenced_values(value)
            if referenced is None or _can_call_methods(code):
                return True
            reached += referenced
    return False


def _stores_values(code: CodeType) -> bool:
    has_item_stores = any(map(bytecode.can_set_items, bytecode.inner_code(code)))
    return has_item_stores or bool(bytecode.find_rebound_names(code))


def _can_call_methods(code: CodeType) -> bool:
    """Return whether the code uses any name that is not a global, and so is an attribute."""
    names = {name for part in bytecode.inner_code(code) for name in part.co_names}
    return not names <= bytecode.global_names(code).keys()
