"""Detects stateful functions, in which one call changes a variable that later calls see.

Such a function's results can depend on which items are processed in the same process, and on what
was imported before its first call. Only the user's own code is analyzed, so state in files or in
installed packages is not detected.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from collections.abc import Iterator, Mapping, MutableMapping
from functools import partial, reduce
from inspect import getattr_static
from types import CodeType, FunctionType, MethodType
from typing import Any

from map_reduce.analysis.bytecode import NameUse, find_dotted_names, find_rebound_names, inner_code
from map_reduce.pickling.ownership import PER_WORKER_MODULE, THIS_LIBRARY, is_user_module
from map_reduce.shipping.monkeypatches import MUTATING_METHODS
from map_reduce.shipping.used_names import iter_scopes


def keeps_state(work: object, *, counts_per_worker: bool = False) -> bool:
    """Return whether a plan's or job's functions, or their callees, modify a non-local variable.

    Args:
        counts_per_worker: whether a ``per_worker`` function also counts as state. Its value is
            specific to one process, but implies nothing about imports.
    """
    waiting: list[Any] = [work]
    # The values are kept alive so that their ids cannot be reused.
    seen: dict[object, Any] = {}
    while waiting:
        value = waiting.pop()
        is_method = type(value) is MethodType
        function, owner = (value.__func__, value.__self__) if is_method else (value, None)
        if (key := (id(function), id(owner))) in seen:
            continue
        seen[key] = value
        if counts_per_worker and _may_call_per_worker_function(function):
            return True
        if type(function) is FunctionType and _is_user_defined(function):
            variables = _list_variables(function, owner)
            if _changes_variable(function.__code__, function.__globals__, variables, waiting):
                return True
        else:
            waiting += _list_wrapped(value)
    return False


def list_user_code(work: object) -> tuple[list[CodeType], list[Any]]:
    """Return the code of the user's functions that ``work`` can call, and the values they name."""
    codes = []
    named = []
    reached: list[Any] = [work]
    seen = set()
    # This is a breadth-first search: the loop appends to the list that it iterates over.
    for value in reached:
        is_method = type(value) is MethodType
        function, owner = (value.__func__, value.__self__) if is_method else (value, None)
        if (key := (id(function), id(owner))) in seen:
            continue
        seen.add(key)
        if type(function) is FunctionType and _is_user_defined(function):
            codes.append(function.__code__)
            values = [*_iter_named_values(function, _list_variables(function, owner))]
            named += values
            reached += filter(callable, values)
        else:
            reached += _list_wrapped(value)
    return codes, named


def _iter_named_values(function: FunctionType, variables: dict[str, Any]) -> Iterator[Any]:
    """Yield the value of each dotted name, such as ``a.b.c``, that starts outside a function."""
    globals_ = function.__globals__
    for scope, outer in iter_scopes([({**globals_, **variables}, function.__code__)]):
        shared = frozenset({*variables, *scope.keys() - globals_.keys()})
        for part in inner_code(outer):
            for (first, *names), _ in find_dotted_names(part, shared):
                yield reduce(_look_up, names, scope.get(first))


def _may_call_per_worker_function(value: Any) -> bool:
    """Return whether a value is a ``per_worker`` function, or a function that might call one.

    All of a function's globals count, since it can reach them through a class or a container.
    """
    candidates = [*value.__globals__.values()] if type(value) is FunctionType else [value]
    return any(type(candidate).__module__ == PER_WORKER_MODULE for candidate in candidates)


def _is_user_defined(definition: FunctionType | type) -> bool:
    return is_user_module(sys.modules.get(str(definition.__module__)))


def _list_wrapped(value: Any) -> list[Any]:
    """Return the objects inside a wrapper that might be functions to which it delegates."""
    kind = type(value)
    if _is_user_defined(kind):
        return [_look_up(value, "__call__")]
    if kind is partial:
        return [value.func, *filter(callable, value.args)]
    if kind is tuple:
        return [*value]
    if str(kind.__module__).partition(".")[0] == THIS_LIBRARY:
        return [*gc.get_referents(value), *getattr(value, "__dict__", {}).values()]
    return []


def _list_variables(function: FunctionType, owner: object) -> dict[str, Any]:
    """Return the non-global values shared by all calls: closure cells, defaults and ``self``."""
    code = function.__code__
    arguments = code.co_varnames[: code.co_argcount]
    variables = dict(zip(arguments[::-1], (function.__defaults__ or ())[::-1], strict=False))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        # Unlike cell_contents, this does not raise if the cell is empty.
        variables[name] = next(iter(gc.get_referents(cell)), None)
    if owner is not None and arguments:
        variables[arguments[0]] = owner
    return variables


def _changes_variable(
    code: CodeType, globals_: Mapping[str, Any], variables: dict[str, Any], called: list[Any]
) -> bool:
    """Return whether the code directly modifies a non-local variable.

    The callables that the code refers to are appended to ``called``.
    """
    if find_rebound_names(code) & {*globals_, *code.co_freevars}:
        return True
    for scope, outer in iter_scopes([({**globals_, **variables}, code)]):
        shared = frozenset({*variables, *scope.keys() - globals_.keys()})
        for part in inner_code(outer):
            for (first, *names), use in find_dotted_names(part, shared):
                value = scope.get(first)
                if use in (NameUse.SETS, NameUse.CHANGES_ITEM) or issubclass(type(value), Iterator):
                    return True
                for name in names:
                    is_container = issubclass(type(value), list | set | deque | MutableMapping)
                    if is_container and name in MUTATING_METHODS:
                        return True
                    value = _look_up(value, name)
                if callable(value):
                    called.append(value)
    return False


def _look_up(value: Any, name: str) -> Any:
    """Return an attribute, or None, without running any of the object's own code."""
    found = getattr_static(value, name, None)
    is_method = type(found) is FunctionType and found is getattr_static(type(value), name, None)
    return MethodType(found, value) if is_method else found
