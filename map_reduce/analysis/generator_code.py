"""Reads from a generator's bytecode whether it can change an item after its ``yield``.

Comparing every item with its earlier state takes longer than most steps. These facts select the
generators that are worth it. They never prove a change, which always has to be observed.
"""

from __future__ import annotations

import dis
import gc
import inspect
import sys
from collections.abc import Iterator
from functools import lru_cache
from itertools import accumulate, islice, pairwise
from types import CellType, CodeType, FrameType, FunctionType, GeneratorType
from typing import Any, NamedTuple

from map_reduce.analysis.statements import (
    LOOKUPS,
    STORES,
    count_pushed,
    decode,
    is_accumulation,
    is_in_place,
    is_subscript,
    list_statement,
    list_variables,
)
from map_reduce.util.environment import PACKAGE_FOLDER

OBJECTS_MAX = 64
"""Maximum number of iterators and their wrappers that are searched for generators."""

_COPYING_FUNCTIONS = ("dict", "join", "len", "list", "set", "sorted", "sum", "tuple")
_PATH_ENDS = ("JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD", "RETURN_V", "RAISE_", "RERAISE")
_CREATIONS = ("BUILD_", "LIST_", "DICT_", "SET_", "MAP_ADD", "END_FOR", "LOAD_CONST")
_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))


class GeneratorFacts(NamedTuple):
    """What a generator can do after a ``yield``.

    Attributes:
        can_change: it can change the object of a variable that was assigned before that ``yield``,
            and that is connected with the item. Any call without a result counts as a change.
        changes_directly: it does so with an assignment or a method, not in another function.
        assigns: it does so with an assignment to an entry or an attribute.
        has_own_use: it reads a changed object afterwards, or looks it up to yield it again.
        can_recur: a changed object does not always come from a literal or a call.
        is_opaque: code that is not analyzed can refill its items. It yields one variable again and
            again, or it uses a class with ``__next__``.
        calls_kept: it makes its items from an object that it keeps, and that a call can change.
        yields_results: it yields the result of a call, which can be the same object each time.
    """

    can_change: bool = False
    changes_directly: bool = False
    assigns: bool = False
    has_own_use: bool = False
    can_recur: bool = False
    is_opaque: bool = False
    calls_kept: bool = False
    yields_results: bool = False

    @property
    def can_complete(self) -> bool:
        """Whether a change after a ``yield`` can have no other purpose than completing the item."""
        return self.can_change and not (self.has_own_use or self.can_recur)


def find_facts(iterator: Any) -> GeneratorFacts:
    """Return the combined facts of the user's generators in a started iterator."""
    return GeneratorFacts(*map(any, zip(*_iter_facts(iterator), strict=True)))


def _iter_facts(iterator: Any) -> Iterator[GeneratorFacts]:
    found = [iterator]
    # This is a breadth-first search, so the list grows during the loop.
    for value in islice(found, OBJECTS_MAX):
        if type(value) is GeneratorType and _is_users(value.gi_code):
            yield from map(_analyze, (value.gi_code, *_iter_named_generators(value)))
        elif _is_opaque(value):
            yield GeneratorFacts(is_opaque=True)
        elif type(value) is map:
            yield GeneratorFacts(yields_results=True)
        if type(value) is FunctionType:
            found += value.__closure__ or ()
        elif type(value) is not tuple or len(value) <= OBJECTS_MAX:
            found += filter(_can_wrap_generator, gc.get_referents(value))


def _iter_named_generators(generator: GeneratorType[Any, Any, Any]) -> Iterator[CodeType]:
    """Yield the code of the global generator functions to which a generator can delegate later."""
    namespace = getattr(generator.gi_frame, "f_globals", {})
    for value in map(namespace.get, generator.gi_code.co_names):
        if type(value) is FunctionType and value.__code__.co_flags & inspect.CO_GENERATOR:
            yield value.__code__


def _is_users(code: CodeType) -> bool:
    return not code.co_filename.startswith(PACKAGE_FOLDER)


def _is_opaque(value: Any) -> bool:
    method = getattr(type(value), "__next__", None)
    if type(method) is not FunctionType or not _is_users(method.__code__):
        return False
    return str(method.__module__).partition(".")[0] not in sys.stdlib_module_names


def _can_wrap_generator(value: Any) -> bool:
    kind = type(value)
    return kind in (tuple, CellType, FrameType, FunctionType) or hasattr(kind, "__next__")


@lru_cache(maxsize=256)
def _analyze(code: CodeType) -> GeneratorFacts:
    steps = [*decode(code)]
    # Only a sub-generator's own code shows what ``yield from`` produces.
    pauses = [at for at, step in enumerate(steps) if step.opname in ("YIELD_VALUE", "YIELD_FROM")]
    yields = {at: _find_operands(steps, at) for at in pauses if not _is_delegation(steps, at)}
    scalars = _find_scalars(steps)
    targets = {at: _find_targets(steps, at) for at in range(1, len(steps)) if _is_effect(steps, at)}
    effects = {at: names - scalars for at, names in targets.items() if names - scalars}
    successors = _list_successors(code, steps)
    # This maps each variable to the instructions that can see its value from before a yield.
    reached = {
        name: _find_reached(steps, successors, pauses, name)
        for name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars)
    }
    yielded = set().union(*yields.values())
    # After ``yield row; current = row``, the second variable has such a value too.
    for at, (source, step) in enumerate(pairwise(steps)):
        if any(
            at in reached[name] for name in yielded.intersection(list_variables(source, "LOAD"))
        ):
            for name in list_variables(step, "STORE"):
                reached[name] |= _find_reached(steps, successors, [at + 1], name)
    connected = _find_connected(steps, yielded, effects)
    changes = {
        at: {name for name in effects[at] & connected if at in reached[name]} for at in effects
    }
    changes = {at: names for at, names in changes.items() if names}
    changed = set().union(*changes.values())
    is_direct = any(_is_direct(steps, at) for at in changes)
    aliases = _find_aliases(steps, changed, yielded, effects)
    aliases |= _find_new_containers(steps, changed, reached)
    kept = {name for at, names in yields.items() for name in names if at in reached[name]}
    # If the generator makes a change itself, a function that gets the object is its reader.
    updates = {at: names for at, names in effects.items() if _is_direct(steps, at) or not is_direct}
    # The code of a nested function can read its variables at any time.
    is_read = not aliases.isdisjoint((*code.co_cellvars, *code.co_freevars)) or any(
        _find_reads(steps, updates, name) & reached[name] for name in aliases
    )
    return GeneratorFacts(
        can_change=bool(changed),
        changes_directly=is_direct,
        assigns=any(steps[at].opname != "POP_TOP" for at in changes),
        has_own_use=is_read
        or any(_yields_lookup(steps, at, yields[at] & changed) for at in yields),
        can_recur=not _are_always_new(steps, (changed & yielded) or changed),
        is_opaque=any(_repeats_item(steps, at, reached) for at in yields),
        calls_kept=any(_is_called(steps, at, name) for name in kept for at in reached[name]),
        yields_results=any(_yields_result(steps, at) for at in yields),
    )


def _yields_result(steps: list[dis.Instruction], at: int) -> bool:
    """Return whether a ``yield`` takes a call's result, directly or through a variable."""
    source = steps[at - 1]
    names = {*list_variables(source, "LOAD")}
    assigned = (
        value
        for value, step in pairwise(steps)
        if not names.isdisjoint(list_variables(step, "STORE"))
    )
    return any(value.opname.startswith("CALL") for value in (source, *assigned))


def _repeats_item(steps: list[dis.Instruction], at: int, reached: dict[str, set[int]]) -> bool:
    """Return whether a ``yield`` takes a variable, or its attribute, that needs no assignment."""
    first, *others = list_statement(steps, at)
    is_kept = any(at in reached[name] for name in list_variables(first, "LOAD"))
    is_attribute = all(step.opname == "LOAD_ATTR" for step in others)
    return is_attribute and (is_kept or first.opname == "LOAD_GLOBAL")


def _find_scalars(steps: list[dis.Instruction]) -> set[str]:
    """Return the variables that start as a number or a string, so that ``+=`` changes no object."""
    scalars: set[str] = set()
    others: set[str] = set()
    for source, step in pairwise(steps):
        if source.opname in ("LOAD_CONST", "LOAD_SMALL_INT") and source.argval is not None:
            scalars.update(list_variables(step, "STORE"))
        elif not is_in_place(source):
            others.update(list_variables(step, "STORE"))
    return scalars - others


def _find_aliases(
    steps: list[dis.Instruction], changed: set[str], yielded: set[str], effects: dict[int, set[str]]
) -> set[str]:
    """Return the variables through which a generator can reach the objects that it changes."""
    aliases = {*changed}
    for at, step in enumerate(steps):
        if assigned := {*list_variables(step, "STORE")} or effects.get(at):
            operands = _find_operands(steps, at)
            # This finds ``previous`` in ``previous = entry`` and ``previous.append(entry)``.
            if operands & changed:
                aliases |= assigned
            # This finds ``entry`` in ``lines = entry["lines"]``.
            if assigned & changed and at not in effects:
                aliases |= (operands & yielded) - _find_whole_operands(steps, at)
    return aliases


def _find_new_containers(
    steps: list[dis.Instruction], changed: set[str], reached: dict[str, set[int]]
) -> set[str]:
    """Return variables such as ``lines`` in ``lines = []; entry = {"lines": lines}``."""
    containers: set[str] = set()
    operands: set[str] = set()
    for at, step in enumerate(steps):
        assigned = list_variables(step, "STORE")
        if steps[at - 1].opname.startswith(("BUILD_", "LIST_")):
            containers.update(assigned)
        if not changed.isdisjoint(assigned):
            operands |= {name for name in _find_operands(steps, at) if at not in reached[name]}
    return containers & operands


def _find_reads(steps: list[dis.Instruction], updates: dict[int, set[str]], name: str) -> set[int]:
    """Return the loads of a variable that can use the content of its object for something else."""
    reads = {at for at, step in enumerate(steps) if name in list_variables(step, "LOAD")}
    for at, step in enumerate(steps):
        is_alias = bool(list_variables(step, "STORE") and list_variables(steps[at - 1], "LOAD"))
        # This finds ``yield sessions[user]``. Only a run shows whether that member recurs.
        is_member = step.opname == "YIELD_VALUE" and is_subscript(steps[at - 1])
        is_member = is_member and bool(list_variables(steps[at - 2], "LOAD"))
        if name in updates.get(at, ()) or is_alias or is_member or "POP_JUMP" in step.opname:
            statement = list_statement(steps, at)
            if not any(list_variables(one, "STORE") for one in statement):
                reads -= {*range(at - len(statement), at)}
    return reads


def _is_direct(steps: list[dis.Instruction], end: int) -> bool:
    """Return whether an effect is an assignment, or a call of a variable's method."""
    if steps[end].opname != "POP_TOP":
        return True
    return bool(list_variables(list_statement(steps, end)[0], "LOAD"))


def _yields_lookup(steps: list[dis.Instruction], end: int, names: set[str]) -> bool:
    """Return whether a ``yield`` always follows a lookup of one of the variables."""
    for at in reversed(range(end)):
        if steps[at].opcode in _JUMPS or steps[at].is_jump_target:
            break
        if not names.isdisjoint(list_variables(steps[at], "STORE")):
            return _is_lookup(steps, at)
    return False


def _is_lookup(steps: list[dis.Instruction], store: int) -> bool:
    """Return whether an assignment takes an existing member of a container."""
    value = _list_assigned_value(steps, store)
    if not value or not value[-1].opname.startswith("CALL"):
        return bool(value) and is_subscript(value[-1])
    return any(step.argval in LOOKUPS for step in value)


def _list_assigned_value(steps: list[dis.Instruction], store: int) -> list[dis.Instruction]:
    # The operator ``:=`` duplicates its value before it stores it.
    end = store - 1 if steps[store - 1].opname in ("COPY", "DUP_TOP") else store
    return list_statement([*steps[:end], steps[store]], end)


def _find_connected(
    steps: list[dis.Instruction], yielded: set[str], effects: dict[int, set[str]]
) -> set[str]:
    """Return the yielded variables, and those that share a statement's object with one of them."""
    connected = {*yielded}
    for at, step in enumerate(steps):
        if assigned := {*list_variables(step, "STORE")}:
            # This finds ``current = entry`` and ``lines = entry["lines"]``.
            connected |= assigned if yielded & _find_operands(steps, at) else set()
        elif at in effects and all(one.argval != "add" for one in list_statement(steps, at)):
            # This finds ``sessions[user] = session``. A set cannot contain a mutable item.
            assigned = effects[at]
            connected |= assigned if yielded & _find_whole_operands(steps, at) else set()
        # This finds ``entry = {"lines": lines}`` and ``entry["lines"] = lines``.
        if assigned & yielded:
            connected |= _find_whole_operands(steps, at)
    return connected


def _is_delegation(steps: list[dis.Instruction], at: int) -> bool:
    return steps[at].opname == "YIELD_FROM" or steps[at - 1].opname == "SEND"


def _are_always_new(steps: list[dis.Instruction], names: set[str]) -> bool:
    """Return whether the variables get only literals, and results of calls other than lookups."""
    for at, step in enumerate(steps):
        if names.isdisjoint(list_variables(step, "STORE")):
            continue
        source = _list_assigned_value(steps, at)[-1].opname
        if not source.startswith((*_CREATIONS, "CALL")) or _is_lookup(steps, at):
            return False
    return True


def _list_successors(code: CodeType, steps: list[dis.Instruction]) -> list[list[int]]:
    """Return the indices of the instructions that can follow each instruction."""
    indices = {step.offset: at for at, step in reversed([*enumerate(steps)])}
    # Before Python 3.11, a jump instruction leads to each exception handler.
    handlers = getattr(dis.Bytecode(code), "exception_entries", ())
    successors = []
    for at, step in enumerate(steps):
        offsets = [entry.target for entry in handlers if entry.start <= step.offset < entry.end]
        if step.opcode in _JUMPS:
            offsets.append(step.argval)
        following = [indices[offset] for offset in offsets]
        if not step.opname.startswith(_PATH_ENDS) and at + 1 < len(steps):
            following.append(at + 1)
        successors.append(following)
    return successors


def _find_reached(
    steps: list[dis.Instruction], successors: list[list[int]], yields: list[int], name: str
) -> set[int]:
    """Return the instructions that can run after a ``yield``, before a variable is assigned."""
    reached: set[int] = set()
    pending = [following for at in yields for following in successors[at]]
    while pending:
        at = pending.pop()
        if at not in reached and name not in list_variables(steps[at], "STORE"):
            reached.add(at)
            pending += successors[at]
    return reached


def _find_operands(steps: list[dis.Instruction], end: int) -> set[str]:
    """Return the variables that a statement uses, unless it only copies or measures them."""
    statement = list_statement(steps, end)
    return {
        name
        for earlier, step in pairwise([steps[end], *statement])
        if earlier.argval not in _COPYING_FUNCTIONS
        for name in list_variables(step, "LOAD") + list_variables(step, "STORE")
    }


def _find_whole_operands(steps: list[dis.Instruction], end: int) -> set[str]:
    """Return the variables that a statement uses, other than for an entry or an attribute."""
    statement = [*list_statement(steps, end), steps[end], steps[end]]
    return {
        name
        for step, second, third in zip(statement, statement[1:], statement[2:], strict=False)
        if second.opname not in ("LOAD_ATTR", "LOAD_METHOD") and not is_subscript(third)
        for name in list_variables(step, "LOAD")
    }


def _is_called(steps: list[dis.Instruction], at: int, name: str) -> bool:
    """Return whether an instruction loads a variable for a call, or for one of its attributes."""
    if name not in list_variables(steps[at], "LOAD"):
        return False
    if steps[at + 1].opname in ("LOAD_ATTR", "LOAD_METHOD"):
        return True
    return _find_consumer(steps, at, len(steps) - 1).startswith(("CALL", "PRECALL"))


def _find_consumer(steps: list[dis.Instruction], load: int, end: int) -> str:
    """Return the name of the instruction that takes a loaded value. The search stops at ``end``."""
    depth = 0
    for step in steps[load + 1 : end]:
        depth += count_pushed(step)
        # These instructions leave the depth unchanged, but do not touch the stack.
        if depth <= 0 and step.opname not in ("KW_NAMES", "EXTENDED_ARG", "NOP"):
            return step.opname
    return steps[end].opname


def _find_targets(steps: list[dis.Instruction], end: int) -> set[str]:
    """Return the variables whose objects a statement can change."""
    statement = list_statement(steps, end)
    loads = [list_variables(step, "LOAD") for step in statement]
    if steps[end].opname in STORES and not is_accumulation(steps, end):
        # The value is computed first, and the container's variable is the next one on the stack.
        depths = accumulate(map(count_pushed, statement))
        start = max((at for at, depth in enumerate(depths) if depth == 1), default=-1)
        loads = loads[start + 1 :]
    # A method changes its own object, but a function can change any of its arguments.
    if loads and loads[0]:
        return {*loads[0]}
    return {name for names in loads for name in names}


def _is_effect(steps: list[dis.Instruction], at: int) -> bool:
    """Return whether an instruction ends a statement whose purpose can be to change an object."""
    step = steps[at]
    if step.opname == "POP_TOP":
        return steps[at - 1].opname.startswith("CALL")
    # Adding a constant to a variable changes a number or a string, and so no shared object.
    if is_in_place(step):
        return steps[at - 1].opname not in ("LOAD_CONST", "LOAD_SMALL_INT")
    return step.opname in STORES
