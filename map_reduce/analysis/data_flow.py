"""Reads from a function's bytecode which named objects it changes, and which it passes to calls.

An object's members count as the object: ``table[key].append(1)`` changes ``table``. A local
variable stands for every name that was assigned to it on any earlier line, until it gets a copy of
itself. So the results can be too broad.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from functools import lru_cache
from itertools import takewhile
from types import CodeType
from typing import NamedTuple

from map_reduce.analysis.bytecode import inner_code
from map_reduce.analysis.statements import (
    LOOKUPS,
    STORES,
    decode,
    find_start,
    is_accumulation,
    is_subscript,
    list_statement,
    list_variables,
)

SOURCES_MAX = 16
"""Maximum number of names for a variable. Each ``node = node.next`` can double that number."""

_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD")
_KEYWORD_CALLS = ("CALL_KW", "CALL_FUNCTION_KW")
_CALLS = ("CALL", "CALL_FUNCTION", "CALL_METHOD", *_KEYWORD_CALLS)

_VALUES_AFTER_CONTAINER = {"STORE_SUBSCR": 1, "DELETE_SUBSCR": 1, "STORE_SLICE": 2}
"""Number of values above the changed object on the stack. For an attribute, there are none."""


class DottedName(NamedTuple):
    """A variable, followed by any attributes."""

    is_global: bool
    parts: tuple[str, ...]


class Call(NamedTuple):
    """A call of a named function, and its named arguments with their positions or keywords."""

    function: DottedName
    arguments: tuple[tuple[int | str, DottedName], ...]


class DataFlow(NamedTuple):
    """The names whose objects a function can change itself, and its calls."""

    changed: frozenset[DottedName]
    calls: tuple[Call, ...]


@lru_cache(maxsize=256)
def find_data_flow(code: CodeType, mutating_methods: frozenset[str]) -> DataFlow:
    """Analyze a function, including its nested code."""
    aliases = _Aliases()
    changed = set()
    calls: list[Call] = []
    for part in inner_code(code):
        steps = [step for step in decode(part) if step.opname not in ("EXTENDED_ARG", "NOP")]
        for at, step in enumerate(steps):
            if list_variables(step, "STORE"):
                aliases.assign(steps, at)
            elif step.opname in _ATTRIBUTE_LOADS and step.argval in mutating_methods:
                changed.update(aliases.expand(_find_name(steps, at)))
            elif step.opname in STORES:
                changed.update(aliases.expand(_find_container(steps, at)))
            elif step.opname in _CALLS:
                calls += _iter_calls(part, steps, at, aliases)
    return DataFlow(frozenset(changed), tuple(calls))


class _Aliases:
    """The names that are assigned to each local variable."""

    def __init__(self) -> None:
        self._sources: dict[str, list[DottedName]] = {}

    def assign(self, steps: list[dis.Instruction], store: int) -> None:
        """Record an assignment to a local variable."""
        variable = steps[store].argval
        name = _find_name(steps, store)
        operands = (list_variables(step, "LOAD") for step in list_statement(steps, store))
        if name is None and [variable] in operands:
            self._sources[variable] = []
            return
        sources = [*self._get_sources(variable), *self.expand(name)]
        self._sources[variable] = [*dict.fromkeys(sources)][:SOURCES_MAX]

    def expand(self, name: DottedName | None) -> list[DottedName]:
        """Return the names that a name can stand for."""
        if name is None:
            return []
        first, *attributes = name.parts
        if name.is_global:
            return [name]
        return [one._replace(parts=(*one.parts, *attributes)) for one in self._get_sources(first)]

    def _get_sources(self, variable: str) -> list[DottedName]:
        return self._sources.get(variable, [DottedName(is_global=False, parts=(variable,))])


def _find_name(steps: list[dis.Instruction], end: int) -> DottedName | None:
    """Return the name of the value before ``end``, or of its container. New objects have none."""
    expression = steps[find_start(steps, end, 1) : end]
    name = _read_name(expression)
    if name is None:
        return None
    last = expression[-1]
    if last.opname in _CALLS and len(name.parts) > 1 and name.parts[-1] in LOOKUPS:
        return name._replace(parts=name.parts[:-1])
    if len(expression) == 1 or last.opname in _ATTRIBUTE_LOADS:
        return name
    index = expression[-2]
    is_slice = index.opname == "BUILD_SLICE" or type(index.argval) is slice
    return name if is_subscript(last) and not is_slice else None


def _find_container(steps: list[dis.Instruction], store: int) -> DottedName | None:
    if is_accumulation(steps, store):
        return _read_name(list_statement(steps, store))
    values = _VALUES_AFTER_CONTAINER.get(steps[store].opname, 0)
    return _find_name(steps, find_start(steps, store, values))


def _read_name(expression: list[dis.Instruction]) -> DottedName | None:
    """Return the dotted name with which an expression starts."""
    steps = [step for step in expression if step.opname != "PUSH_NULL"]
    is_global = bool(steps) and steps[0].opname == "LOAD_GLOBAL"
    if not (is_global or (steps and list_variables(steps[0], "LOAD"))):
        return None
    attributes = takewhile(lambda step: step.opname in _ATTRIBUTE_LOADS, steps[1:])
    return DottedName(is_global, tuple(step.argval for step in (steps[0], *attributes)))


def _iter_calls(
    code: CodeType, steps: list[dis.Instruction], at: int, aliases: _Aliases
) -> Iterator[Call]:
    """Yield a call for each name that the called function can have."""
    call = steps[at]
    end = at - (steps[at - 1].opname == "PRECALL")
    keywords: tuple[str, ...] = ()
    if call.opname in _KEYWORD_CALLS or steps[end - 1].opname == "KW_NAMES":
        end -= 1
        keywords = code.co_consts[steps[end].arg or 0]
    arguments = []
    for parameter in reversed([*range(call.argval - len(keywords)), *keywords]):
        arguments += [(parameter, name) for name in aliases.expand(_find_name(steps, end))]
        end = find_start(steps, end, 1)
    # Except in the function calls of Python 3.10, the callee takes two slots of the stack.
    slots = 1 if call.opname.startswith("CALL_FUNCTION") else 2
    for function in aliases.expand(_read_name(steps[find_start(steps, end, slots) : end])):
        yield Call(function, tuple(arguments))
