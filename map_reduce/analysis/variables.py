"""Finds the variables that a loop assigns, and the parts of variables that a function reads."""

from __future__ import annotations

import dis
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import islice, pairwise
from types import CodeType
from typing import Any, NamedTuple

from map_reduce.analysis.bytecode import inner_code
from map_reduce.analysis.statements import decode, is_subscript, list_variables

_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))
_STORES = ("STORE_NAME", "STORE_GLOBAL", "STORE_DEREF")
_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF")
_DICT_BUILDERS = ("BUILD_MAP", "MAP_ADD")
_KEY_STORES = ("STORE_SUBSCR", "BUILD_CONST_KEY_MAP")
_TAKEN_JUMPS = ("JUMP_FORWARD", "FOR_ITER", "SEND")
_KEY_USES = (*_KEY_STORES, "BINARY_SUBSCR", "CALL_FUNCTION_KW", "CALL_KW")


class CallSite(NamedTuple):
    """A call in a code object.

    Attributes:
        offset: the offset of the call's instruction.
        is_conditional: whether a condition precedes the call, within its loop if it is in one.
        assigned_first: the globals and cells that the loop assigns only before the call.
    """

    offset: int
    is_in_loop: bool
    is_conditional: bool
    assigned_first: frozenset[str]


@lru_cache(maxsize=1024)
def describe_call(code: CodeType, last_offset: int) -> CallSite:
    """Describe the call that a frame is making, given its ``f_code`` and ``f_lasti``."""
    steps = [*decode(code)]
    # The offset can point into the inline cache that follows the instruction.
    offset = max((step.offset for step in steps if step.offset <= last_offset), default=0)
    loops = [
        (step.argval, step.offset)
        for step in steps
        if step.opcode in _JUMPS and step.argval <= offset <= step.offset
    ]
    start = min((start for start, _ in loops), default=0)
    end = max((end for _, end in loops), default=offset)
    before = [step for step in steps if start <= step.offset < offset]
    after = [step for step in steps if offset < step.offset <= end]
    assigned = _list_assigned(before) - _list_assigned(after) if loops else frozenset()
    return CallSite(offset, bool(loops), any("_IF_" in step.opname for step in before), assigned)


def _list_assigned(steps: list[dis.Instruction]) -> frozenset[str]:
    return frozenset(step.argval for step in steps if step.opname in _STORES)


class Part(NamedTuple):
    """An expression such as ``variable.name``, or ``variable["name"]`` if ``is_entry``."""

    variable: str
    name: str
    is_entry: bool


def find_argument_attributes(code: CodeType) -> set[str] | None:
    """Return the attributes that code reads of its first argument, or None for any other use."""
    if not code.co_argcount or (argument := code.co_varnames[0]) in code.co_cellvars:
        return None
    steps = pairwise(decode(code))
    uses = [use for load, use in steps if argument in list_variables(load, "LOAD")]
    is_plain = all(use.opname in ("LOAD_ATTR", "LOAD_METHOD") for use in uses)
    return {use.argval for use in uses} if uses and is_plain else None


@lru_cache(maxsize=1024)
def list_read_parts(code: CodeType) -> tuple[Part, ...]:
    """Return the attributes and entries of globals and cells that the code reads by their names."""
    found = []
    for inner in inner_code(code):
        steps = [step for step in decode(inner) if step.opname != "EXTENDED_ARG"]
        for load, second, third in zip(steps, steps[1:], steps[2:], strict=False):
            if load.opname not in _LOADS or type(second.argval) is not str:
                continue
            is_entry = second.opname == "LOAD_CONST" and is_subscript(third)
            if is_entry or second.opname in ("LOAD_ATTR", "LOAD_METHOD"):
                found.append(Part(load.argval, second.argval, is_entry))
    return tuple(found)


def list_value_constants(code: CodeType) -> list[Any]:
    """Return the constants that the code loads, except as keys or as the names of keywords."""
    return [value for value, use in _iter_constant_uses(code) if use not in _KEY_USES]


def list_stored_keys(code: CodeType) -> list[Any]:
    """Return the constants that the code can put into a dict as keys. Some are tuples of keys."""
    keys = [value for value, use in _iter_constant_uses(code) if use in _KEY_STORES]
    # The names of a call's keyword arguments are a constant tuple.
    return keys + [one for one in code.co_consts if type(one) is tuple and "dict" in code.co_names]


def _iter_constant_uses(code: CodeType) -> Iterator[tuple[Any, str]]:
    """Yield each constant with its next operation. The key of a dict display counts as stored."""
    steps = [step for step in decode(code) if step.opname != "EXTENDED_ARG"]
    for at, (load, use) in enumerate(pairwise([*steps, steps[-1]]), 1):
        if not load.opname.endswith("_CONST"):
            continue
        if type(load.argval) is str and _builds_dict_with_key(islice(steps, at, None)):
            yield load.argval, "STORE_SUBSCR"
        else:
            yield load.argval, "BINARY_SUBSCR" if is_subscript(use) else use.opname


def _builds_dict_with_key(steps: Iterable[dis.Instruction]) -> bool:
    """Return whether the instructions make the top of the stack a key of a dict display."""
    above = target = 0
    for step in steps:
        if step.offset < target:
            continue
        if step.opname in _DICT_BUILDERS:
            pairs = step.argval if step.opname == "BUILD_MAP" else 1
            if above < 2 * pairs:
                return above % 2 == 1
        is_taken = step.opname in _TAKEN_JUMPS
        target = step.argval if is_taken else 0
        above += dis.stack_effect(step.opcode, step.arg, jump=is_taken)
        if above < 0 or step.opname.startswith(("RETURN_", "RAISE_")):
            break
    return False
