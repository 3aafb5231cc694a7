"""Finds the instructions that belong to a statement or an expression, by their stack effects."""

from __future__ import annotations

import dis
from collections.abc import Iterator
from types import CodeType

STORES = ("STORE_SUBSCR", "STORE_ATTR", "STORE_SLICE", "DELETE_SUBSCR", "DELETE_ATTR")
"""The instructions that change an entry or an attribute."""

LOOKUPS = ("choice", "get", "heappop", "next", "pop", "popleft", "setdefault")
"""The functions and methods that return an existing member of a container."""


def decode(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield instructions that each access at most one variable."""
    for step in dis.get_instructions(code):
        if "_FAST" not in step.opname or type(step.argval) is not tuple:
            yield step
            continue
        # Since Python 3.13, one instruction can access two variables.
        accesses = [word for word in step.opname.split("_") if word in ("LOAD", "STORE")]
        for access, name in zip(accesses, step.argval, strict=True):
            opname = f"{access}_FAST"
            yield step._replace(opname=opname, opcode=dis.opmap[opname], argval=name)


def list_variables(step: dis.Instruction, access: str) -> list[str]:
    """Return the local variable, if any, that an instruction accesses by LOAD or STORE."""
    is_local = step.opname.startswith((f"{access}_FAST", f"{access}_DEREF"))
    return [step.argval] if is_local else []


def list_statement(steps: list[dis.Instruction], end: int) -> list[dis.Instruction]:
    """Return the instructions that compute the values which the instruction at ``end`` takes."""
    missing = 1 if "YIELD" in steps[end].opname else -count_pushed(steps[end])
    missing += is_in_place(steps[end])
    return steps[find_start(steps, end, missing) : end]


def find_start(steps: list[dis.Instruction], end: int, values: int) -> int:
    """Return the index of the first instruction that computes the last values before ``end``."""
    start = end
    while start and values > 0:
        start -= 1
        values -= count_pushed(steps[start])
    return start


def count_pushed(step: dis.Instruction) -> int:
    """Return the number of values by which an instruction grows the stack."""
    # A conditional expression has two branches, but only one of them pushes its value.
    if step.opname == "JUMP_FORWARD":
        return -1
    return dis.stack_effect(step.opcode, step.arg, jump=False)


def is_subscript(step: dis.Instruction) -> bool:
    return step.opname == "BINARY_SUBSCR" or step.argrepr == "[]"


def is_accumulation(steps: list[dis.Instruction], at: int) -> bool:
    """Return whether an instruction ends a statement such as ``totals[key] += 1``."""
    # At most two instructions reorder the stack between the operator and the store.
    earlier = steps[max(0, at - 3) : at]
    is_reordered = earlier[-1].opname.startswith(("SWAP", "ROT_"))
    return steps[at].opname in STORES and is_reordered and any(map(is_in_place, earlier))


def is_in_place(step: dis.Instruction) -> bool:
    """Return whether an instruction applies an operator such as ``+=``."""
    is_augmented = step.opname == "BINARY_OP" and step.argrepr.endswith("=")
    return is_augmented or step.opname.startswith("INPLACE_")
