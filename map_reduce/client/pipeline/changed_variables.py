"""Warns if a variable has changed since a step that uses it was added.

Functions are sent to the workers when an action runs, so all steps that were added in a ``for``
loop see the last value of its variable. A program can also rely on this deliberately, to run one
pipeline with several values. A step that has already run therefore causes a warning only if another
step of the pipeline was added with a different value.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from types import CellType, FunctionType, NoneType
from typing import Any

import msgspec

from map_reduce.analysis import bytecode
from map_reduce.client.pipeline import steps
from map_reduce.util.user_warnings import warn

_COMPARED_TYPES = (str, bytes, int, bool, NoneType)


class Variable:
    """A global or closure variable that a function reads, with a marker of its initial value."""

    def __init__(self, name: str, holder: dict[str, Any] | CellType, function: FunctionType):
        self.name = name
        self.identity = id(holder), name
        self.function = function
        self.has_run = False
        self._holder = holder
        self.first_mark = self.mark()

    def values(self) -> list[Any]:
        """Return a list with the variable's current value, or an empty list if it is unbound."""
        holder = self._holder
        try:
            return [holder[self.name] if isinstance(holder, dict) else holder.cell_contents]
        except (KeyError, ValueError):
            return []

    def mark(self) -> object:
        """Return a marker that identifies the current value without keeping any object alive."""
        for value in self.values():
            if type(value) is float:
                return float, value.hex()
            return (type(value), value) if type(value) in _COMPARED_TYPES else id(value)
        return None


def capture_variables(arguments: Any) -> tuple[Variable, ...]:
    """Return the variables that a step's functions read, directly or via other functions."""
    found: dict[object, Variable] = {}
    functions = [*_list_functions(arguments)]
    # The list grows during the iteration, as further functions are discovered.
    for function in functions:
        for variable in _list_variables(function):
            if variable.first_mark is not None and variable.identity not in found:
                found[variable.identity] = variable
                functions += (value for value in variable.values() if type(value) is FunctionType)
    return tuple(found.values())


def _list_functions(value: Any) -> Iterator[FunctionType]:
    kind = type(value)
    if kind is FunctionType:
        yield value
    elif kind is partial:
        yield from _list_functions(value.func)
    elif kind is dict:
        yield from _list_functions([*value.values()])
    elif kind in (tuple, list):
        for part in value:
            yield from _list_functions(part)
    elif issubclass(kind, msgspec.Struct):
        yield from _list_functions(msgspec.structs.astuple(value))


def _list_variables(function: FunctionType) -> Iterator[Variable]:
    """Yield the closure variables and globals that a function reads.

    Functions that workers import are skipped, because they use the variables of the imported
    module.
    """
    code = function.__code__
    if function.__globals__.get("__name__") != "__main__" and "<" not in function.__qualname__:
        return
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        yield Variable(name, cell, function)
    if any(
        name in function.__globals__ for part in bytecode.inner_code(code) for name in part.co_names
    ):
        for name in bytecode.global_names(code):
            yield Variable(name, function.__globals__, function)


def warn_of_changed_variables(last: steps.Step) -> None:
    """Warn about each variable that has changed since a step that reads it was added."""
    uses = [(step, used) for step in steps.topological_order(last) for used in step.variables]
    first_marks = defaultdict(set)
    for _, variable in uses:
        first_marks[variable.identity].add(variable.first_mark)
    for step, variable in uses:
        is_suspect = not variable.has_run or len(first_marks[variable.identity]) > 1
        variable.has_run = True
        name = variable.name
        if not is_suspect or variable.mark() in (variable.first_mark, None):
            continue
        if name not in bytecode.find_rebound_names(variable.function.__code__):
            warn(
                f"the variable {name!r} has changed since {step.name} at {step.place} was added, "
                "and the step gets its latest value, because functions are sent when an action "
                f"runs. To keep the value of each step, as in a loop, write lambda item, {name}="
                f"{name}: …",
                subject=f"the changed variable {name}",
            )
