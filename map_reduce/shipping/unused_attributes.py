"""Removes unpicklable attributes that a job's functions do not use.

This applies to the object whose methods either are the job's functions or define them. Many
programs look like this::

    class App:
        def __init__(self):
            self.server, self.database = ServerInterface(), connect()

        def map(self, number, line): ...

        def run(self):
            self.server.startup(data, self.map, lambda word, counts: self.total(counts))

Servers, connections and similar objects cannot be pickled. If ``map`` does not use them, the object
is sent without them. An attribute counts as used if its name appears in the function's code, or in
a method that the function refers to. A used attribute that cannot be pickled is still an error.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import sys
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from map_reduce.analysis.bytecode import inner_code
from map_reduce.pickling.changes import has_plain_state
from map_reduce.pickling.introspection import unwrap
from map_reduce.pickling.ownership import is_user_module

_LIFECYCLE_METHODS = frozenset(
    ("__init__", "__new__", "__post_init__", "__enter__", "__exit__", "__del__")
)

_NOT_CALLED = _LIFECYCLE_METHODS | {"__call__"}
"""Special methods of installed classes that a job is assumed not to call.

``__call__`` is included because calling a ``unittest`` test case would run the test.
"""


def member_functions(member: Any) -> Iterator[types.FunctionType]:
    """Yield the plain functions behind a class member, such as a property's getter and setter."""
    if isinstance(member, property):
        parts = [member.fget, member.fset, member.fdel]
    else:
        parts = [getattr(member, "__func__", None) or getattr(member, "func", None) or member]
    yield from (unwrap(part) for part in parts if isinstance(part, types.FunctionType))


def drop_unused_attributes(
    functions: Sequence[Any], pickles: Callable[[Any], bool]
) -> tuple[Any, ...] | None:
    """Rebind functions to copies of their objects that omit unused, unpicklable attributes.

    Returns None if there are no such attributes.
    """
    methods = [item for item in functions if _is_bound_method(item)]
    local = _local_functions(functions)
    enclosed = [cell.cell_contents for item in local for cell in _filled_cells(item)]
    owners = [method.__self__ for method in methods]
    # Skip objects with a finalizer, since a copy must not run the original's cleanup.
    owners += [item for item in enclosed if has_plain_state(item) and not hasattr(item, "__del__")]
    bare: dict[int, Any] = {}
    for owner in {id(owner): owner for owner in owners}.values():
        own_methods = [method.__func__ for method in methods if method.__self__ is owner]
        used = _names_used(type(owner), [*own_methods, *local])
        dropped = [
            name
            for name, value in [*vars(owner).items()]
            if name not in used and not pickles(value)
        ]
        if dropped:
            bare[id(owner)] = stripped = copy.copy(owner)
            for name in dropped:
                del vars(stripped)[name]
    if not bare:
        return None
    bare |= _rebind_closures(local, bare)
    return tuple(
        types.MethodType(item.__func__, bare[id(item.__self__)])
        if _is_bound_method(item) and id(item.__self__) in bare
        else bare.get(id(item), item)
        for item in functions
    )


def _local_functions(functions: Sequence[Any]) -> list[types.FunctionType]:
    """Return the closures among ``functions``, and the closures that they capture in turn."""
    functions_by_id: dict[int, types.FunctionType] = {}
    todo = [*functions]
    while todo:
        function = todo.pop()
        if (
            isinstance(function, types.FunctionType)
            and function.__closure__
            and id(function) not in functions_by_id
        ):
            functions_by_id[id(function)] = function
            todo += [cell.cell_contents for cell in _filled_cells(function)]
    return [*functions_by_id.values()]


def _filled_cells(function: types.FunctionType) -> Iterator[types.CellType]:
    for cell in function.__closure__ or ():
        # Reading an empty cell raises ValueError.
        with contextlib.suppress(ValueError):
            _ = cell.cell_contents
            yield cell


def _rebind_closures(
    functions: Sequence[types.FunctionType], others: Mapping[int, Any]
) -> dict[int, types.FunctionType]:
    """Copy closures, replacing each captured object whose id is in ``others`` with its substitute.

    Returns the copies, keyed by the id of the original function.
    """
    cells = {
        id(cell): types.CellType() for function in functions for cell in function.__closure__ or ()
    }
    copies: dict[int, types.FunctionType] = {}
    for function in functions:
        enclosed = tuple(cells[id(cell)] for cell in function.__closure__ or ())
        copies[id(function)] = new = types.FunctionType(
            function.__code__,
            function.__globals__,
            function.__name__,
            function.__defaults__,
            enclosed,
        )
        new.__kwdefaults__ = function.__kwdefaults__
        functools.update_wrapper(new, function)
        vars(new).pop("__wrapped__")
        vars(new).update(vars(function))
    for function in functions:
        for cell in _filled_cells(function):
            contents = cell.cell_contents
            cells[id(cell)].cell_contents = copies.get(
                id(contents), others.get(id(contents), contents)
            )
    return copies


def _is_bound_method(function: Any) -> bool:
    return isinstance(function, types.MethodType) and has_plain_state(function.__self__)


def _names_used(kind: type, functions: Sequence[types.FunctionType]) -> set[str]:
    """Return the names used by these functions and by the methods of ``kind`` that they refer to.

    String constants count too, because they can be passed to ``getattr``.
    """
    names: set[str] = set()
    todo = [*functions, *_special_methods(kind)]
    while todo:
        new_names = set(_names_in(todo.pop())) - names
        names |= new_names
        for base in kind.__mro__:
            for name in new_names & vars(base).keys():
                todo += member_functions(vars(base)[name])
    return names


def _special_methods(kind: type) -> Iterator[types.FunctionType]:
    """Yield the special methods that Python might call implicitly while the job runs."""
    for base in kind.__mro__:
        others = (
            _LIFECYCLE_METHODS if is_user_module(sys.modules.get(base.__module__)) else _NOT_CALLED
        )
        for name, member in vars(base).items():
            if name.startswith("__") and name not in others:
                yield from member_functions(member)


def _names_in(function: types.FunctionType) -> Iterator[str]:
    for code in inner_code(function.__code__):
        yield from code.co_names
        yield from (constant for constant in code.co_consts if type(constant) is str)
