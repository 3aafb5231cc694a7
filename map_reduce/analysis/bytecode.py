"""Bytecode analysis: finds the globals, imports and arguments that code uses, and what it assigns.

Instructions change with every Python version, so only this package reads them. This module relies
on :mod:`dis` for decoding and for argument values. Raw bytes are used only to check quickly which
opcodes are present.

Each function analyses a single code object, unless its docstring says that it includes nested code.
"""

from __future__ import annotations

import bisect
import dis
import enum
import functools
import itertools
import math
import types
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

_PROLOGUE_AND_IMPORT_OPS = (
    *("RESUME", "GEN_START", "RETURN_GENERATOR", "MAKE_CELL", "COPY_FREE_VARS", "NOP"),
    *("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT", "IMPORT_", "SWAP", "ROT_TWO"),
    *("STORE_FAST", "STORE_DEREF", "STORE_GLOBAL", "POP_TOP"),
)
"""Opcode name prefixes that can occur in a function's prologue or in an import statement."""

IMPORTING_FUNCTIONS = frozenset(("import_module", "__import__"))

_FUNCTION_FLAG = 0x1

_SPECIAL_FLAGS = 0x4 | 0x8 | 0x20 | 0x80 | 0x200
"""Code flags for ``*args``, ``**kwargs``, generators and coroutines."""

_IGNORED_FLAGS = 0x10 | 0x1000000 | 0x4000000
"""Code flags to ignore when comparing code.

These are the flags for nested code, postponed annotations, and the presence of a docstring.
"""

_GLOBAL_ACCESSES = ("LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL")
_CONSTANT_LOADS = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")
_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD")
_ATTRIBUTE_CHANGES = ("STORE_ATTR", "DELETE_ATTR")
_ITEM_CHANGES = ("STORE_SUBSCR", "DELETE_SUBSCR")
_VARIABLE_STORES = (
    *("STORE_NAME", "STORE_GLOBAL", "STORE_DEREF"),
    *("STORE_FAST", "STORE_FAST_LOAD_FAST"),
)
_STATEMENT_ENDS = (
    *("POP_TOP", "RETURN_VALUE", "STORE_NAME", "STORE_FAST", "STORE_GLOBAL"),
    *_ATTRIBUTE_CHANGES,
)
_RETURN = "RETURN_VALUE"
_EXITS = (_RETURN, "RETURN_CONST", "RAISE_VARARGS", "YIELD_")
_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))

_NO_OPS = ("NOP", "NOT_TAKEN")
"""No-op instructions. The compiler keeps some of them to preserve line numbers."""

_SUPERINSTRUCTIONS = {
    "LOAD_FAST_LOAD_FAST": ("LOAD_FAST", "LOAD_FAST"),
    "LOAD_FAST_BORROW_LOAD_FAST_BORROW": ("LOAD_FAST_BORROW", "LOAD_FAST_BORROW"),
    "STORE_FAST_LOAD_FAST": ("STORE_FAST", "LOAD_FAST"),
    "STORE_FAST_STORE_FAST": ("STORE_FAST", "STORE_FAST"),
}
"""Maps each superinstruction to the two operations that it combines.

The compiler fuses the operations only if they are on the same line.
"""

_KEY_BYTES_MAX = 80
"""Maximum bytecode length of the key expression for ``table[key] = value`` to be recognised."""

_global_names_cache: WeakKeyDictionary[types.CodeType, Mapping[str, None]] = WeakKeyDictionary()


class ImportStatement(NamedTuple):
    """An import statement found in bytecode. ``level`` is the number of leading dots."""

    level: int
    name: str
    names: tuple[str, ...]

    def modules(self, package: str) -> Iterator[str]:
        """Yield the modules that the statement could import, including their parent packages."""
        base = self.name
        if self.level:
            above = package.rsplit(".", self.level - 1)[0]
            base = f"{above}.{base}" if base else above
        parts = base.split(".")
        yield from (".".join(parts[: count + 1]) for count in range(len(parts)))
        yield from (f"{base}.{name}" for name in self.names if name != "*")


class NameUse(enum.Enum):
    """How code uses a dotted name such as ``a.b.c``."""

    READS = enum.auto()
    """The code reads the name, possibly to call a method."""
    CHANGES_ITEM = enum.auto()
    SETS = enum.auto()
    """The code assigns or deletes the last attribute of the dotted name."""
    SETS_BY_NAME = enum.auto()
    """The code passes the object to ``setattr`` or ``vars``, or accesses its ``__dict__``."""
    ALIASES = enum.auto()
    """The code binds the object to another name, through which it might modify the object."""


class CodeFacts(NamedTuple):
    """A summary of a code object that excludes its file name, line numbers and docstring."""

    outline: tuple[Any, ...]
    """The operations and signature as plain data, without the constants.

    Cache keys depend on this format, so it must not change.
    """
    constants: tuple[Any, ...]
    words: frozenset[str]
    """The names and string constants that the code uses."""
    paths: tuple[tuple[str, ...], ...]
    """The globals that the code reads, each with its chain of attribute accesses: ``a.b.c``."""
    imported: tuple[str | None, ...]
    """The module names that the code passes to ``import_module``, with None for a computed name."""


_PATH_ENDS = ("JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD", "RETURN_", "RAISE_", "RERAISE")
"""Prefixes of the instructions that never continue with the next one."""


# Decoding is slow, and the same code object is often analysed several times in a row.
@functools.lru_cache(maxsize=32)
def _decode(code: types.CodeType) -> Sequence[dis.Instruction]:
    return [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]


def _has_imports(code: types.CodeType) -> bool:
    return dis.opmap["IMPORT_NAME"] in code.co_code[::2]


def _accessed_variables(step: dis.Instruction) -> tuple[str, ...]:
    """Return the variable that an instruction accesses, or both variables of a superinstruction."""
    return step.argval if type(step.argval) is tuple else (step.argval,)


def inner_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield a code object and, recursively, all code objects nested in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from inner_code(constant)


def can_store_outside(code: types.CodeType) -> bool:
    """Return whether code assigns a global, a cell or an attribute, or imports a module."""
    names = "STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR", "IMPORT_NAME"
    return any(dis.opmap[name] in code.co_code[::2] for name in names)


def is_function_body(code: types.CodeType) -> bool:
    """Return whether a code object belongs to a function, rather than to a module or class body."""
    return bool(code.co_flags & _FUNCTION_FLAG)


def global_names(code: types.CodeType) -> Mapping[str, None]:
    """Return the names of the globals that a code object uses, including in nested code."""
    names = _global_names_cache.get(code)
    if names is None:
        steps = (step for part in inner_code(code) for step in _decode(part))
        names = dict.fromkeys(step.argval for step in steps if step.opname in _GLOBAL_ACCESSES)
        _global_names_cache[code] = names
    return names


def list_operands_by_line(code: types.CodeType) -> list[list[Any]]:
    """Return the names and constants that each line uses, without those of nested code."""
    starts = dict(dis.findlinestarts(code))
    lines: dict[int | None, list[Any]] = {}
    line = None
    for step in _decode(code):
        line = starts.get(step.offset, line)
        lines.setdefault(line, []).append(step.argval)
    return [*lines.values()]


def uses_argument(code: types.CodeType, name: str) -> bool:
    """Return whether a function, or any code nested in it, refers to the argument ``name``."""
    return name in code.co_cellvars or any(
        name in _accessed_variables(step) for step in _decode(code) if "FAST" in step.opname
    )


def has_loop(code: types.CodeType) -> bool:
    """Return whether the code contains a backward jump.

    Since Python 3.12, an ``except`` clause can also compile to a backward jump.
    """
    return any(step.opcode in _JUMPS and step.argval <= step.offset for step in _decode(code))


def has_calls(code: types.CodeType) -> bool:
    return any("CALL" in step.opname for step in _decode(code))


def has_arithmetic(code: types.CodeType) -> bool:
    """Return whether the code applies a binary operator, other than indexing or slicing."""
    names = (operation.name for operation in _list_operations(code))
    indexing = ("BINARY_SUBSCR", "BINARY_SLICE")
    return any(name.startswith(("BINARY_", "INPLACE_")) and name not in indexing for name in names)


def has_identity_test(code: types.CodeType) -> bool:
    """Return whether code has a test with ``is`` or ``is not`` that does not end with a literal."""
    return any(
        step.opname == "IS_OP" and operand.opname not in _CONSTANT_LOADS
        for operand, step in itertools.pairwise(_decode(code))
    )


def find_consumers(code: types.CodeType, argument: str) -> set[str]:
    """Return the names of the functions that appear to get an argument as their main input.

    The result includes "iter" for any iteration, and "[]" for a constant index or slice. This is a
    heuristic, so a caller must let the user overrule it.
    """
    operations = [one for one in _list_operations(code) if one.name != "PUSH_NULL"]
    consumers = set()
    for at, load in enumerate(operations):
        if load.name not in ("LOAD_FAST", "LOAD_DEREF") or load.value != argument:
            continue
        previous = operations[at - 1]
        following = operations[at + 1]
        if (
            following.name in ("GET_ITER", "CONTAINS_OP", "LIST_EXTEND")
            or following.value in ("count", "index", "sort")
            or operations[at - 2].value in ("map", "filter", "nlargest", "nsmallest")
        ):
            consumers.add("iter")
        elif following.name == "LOAD_CONST" and any(
            one.name.endswith(("_SUBSCR", "_SLICE")) for one in operations[at + 2 : at + 4]
        ):
            consumers.add("[]")
        elif previous.name in ("LOAD_GLOBAL", "LOAD_ATTR") and following.name != "LOAD_FAST":
            consumers.add(previous.value)
    return consumers


def can_set_items(code: types.CodeType) -> bool:
    """Return whether the code might store a value in a dict or list that was passed to it."""
    methods = {"update", "setdefault", "append", "extend", "insert"}
    return not methods.isdisjoint(code.co_names) or any(
        step.opname.startswith(("STORE_SUBSCR", "STORE_SLICE", "INPLACE_"))
        or (step.opname == "BINARY_OP" and step.argrepr.endswith("="))
        for step in _decode(code)
    )


def is_same_function(code: types.CodeType, other: types.CodeType) -> bool:
    """Return whether two functions are identical apart from their names and local variable names.

    Constants are not compared, so the functions must not use any.
    """

    def interface(of: types.CodeType) -> tuple[object, ...]:
        arguments = of.co_argcount, of.co_kwonlyargcount, of.co_flags & ~_IGNORED_FLAGS
        return arguments, of.co_names, of.co_freevars, of.co_cellvars

    def operations(of: types.CodeType) -> list[tuple[str, int | None]]:
        return [(step.opname, step.arg) for step in _decode(of)]

    return interface(code) == interface(other) and operations(code) == operations(other)


def find_returned_calls(code: types.CodeType) -> list[tuple[str, ...]] | None:
    """Return the dotted names of the callees in a function's ``return a.b(…)`` statements.

    ``a`` must be a global or a free variable. Return None if the function can return anything other
    than the result of such a call or the constant None.
    """
    steps = _decode(code)
    callees = {}
    for start, step in enumerate(steps):
        if _loaded_global(step, code.co_freevars):
            end = _skip_attributes(steps, start + 1)
            call = _find_call(steps, start - (steps[start - 1].opname == "PUSH_NULL"), end)
            if call and not any(part.is_jump_target for part in steps[start + 1 : call + 1]):
                callees[call] = tuple(part.argval for part in steps[start:end])
    returned = []
    for at, step in enumerate(steps):
        if step.opname in (_RETURN, "RETURN_CONST"):
            source = at - 1 if step.opname == _RETURN and not step.is_jump_target else at
            if source in callees:
                returned.append(callees[source])
            elif steps[source].argrepr != "None":
                return None
    return returned


def is_raise(code: types.CodeType, offset: int) -> bool:
    """Return whether the instruction at ``offset`` is a ``raise`` statement."""
    return code.co_code[offset] == dis.opmap["RAISE_VARARGS"]


@functools.lru_cache(maxsize=256)
def uses_name_after(code: types.CodeType, name: str, offset: int) -> bool:
    """Return whether the code can go on from ``offset`` to use this name, without an exception."""
    targets = {offset}
    is_reached = False
    for step in _decode(code):
        is_reached |= any(target <= step.offset for target in targets)
        targets = {target for target in targets if target > step.offset}
        if not is_reached:
            continue
        if step.argval == name:
            return True
        if step.opcode in _JUMPS and step.argval > step.offset and "SETUP" not in step.opname:
            targets.add(step.argval)
        is_reached = not step.opname.startswith(_PATH_ENDS)
    return False


@functools.lru_cache(maxsize=256)
def is_in_place_addition(code: types.CodeType, offset: int) -> bool:
    """Return whether the instruction at ``offset`` is a ``+=`` operation."""
    return any(
        step.opname == "INPLACE_ADD" or (step.opname, step.argrepr) == ("BINARY_OP", "+=")
        for step in _decode(code)
        if step.offset == offset
    )


@functools.lru_cache(maxsize=1 << 14)
def find_imports(code: types.CodeType) -> tuple[ImportStatement, ...]:
    """Return the import statements in a code object, including lazy imports."""
    steps = _decode(code) if _has_imports(code) else []
    return tuple(
        _read_import(steps, at) for at, step in enumerate(steps) if step.opname == "IMPORT_NAME"
    )


def find_leading_imports(code: types.CodeType) -> Iterator[str]:
    """Yield the modules that a function imports on every call.

    These come from the absolute imports at the start of its body, outside any ``try`` block.
    """
    steps = _decode_leading_instructions(code) if _has_imports(code) else []
    for at, step in enumerate(steps):
        if not step.opname.startswith(_PROLOGUE_AND_IMPORT_OPS):
            return
        if step.opname == "IMPORT_NAME":
            if (statement := _read_import(steps, at)).level:
                return
            yield statement.name


def find_leading_globals(code: types.CodeType) -> Iterator[tuple[tuple[str, ...], bool]]:
    """Yield the dotted global names, such as ``a.b.c``, that a function reads on every call.

    Each name is paired with a flag that says whether the function is certain to call it.
    """
    steps = _decode_leading_instructions(code)
    for start, step in enumerate(steps):
        if step.opname == "LOAD_GLOBAL":
            end = _skip_attributes(steps, start + 1)
            is_called = _find_call(steps, start, end) is not None
            yield tuple(part.argval for part in steps[start:end]), is_called


def find_unconditional_names(code: types.CodeType) -> Iterator[str]:
    """Yield the attributes and strings that code loads before any branch, loop or ``try`` block."""
    # In Python 3.10, a try block starts with a jump instruction instead.
    try_offsets = {entry.start for entry in getattr(dis.Bytecode(code), "exception_entries", ())}
    for step in _decode(code):
        if step.offset in try_offsets or step.opcode in _JUMPS:
            return
        if step.opname in (*_ATTRIBUTE_LOADS, *_CONSTANT_LOADS) and type(step.argval) is str:
            yield step.argval


def _skip_attributes(steps: Sequence[dis.Instruction], at: int) -> int:
    while at < len(steps) and steps[at].opname in _ATTRIBUTE_LOADS:
        at += 1
    return at


def _find_call(steps: Sequence[dis.Instruction], start: int, end: int) -> int | None:
    """Return the index of the instruction that calls the value loaded by ``steps[start:end]``."""
    # Track the stack depth relative to the loaded value. Loading a callable can push two slots.
    depth = loaded = sum(dis.stack_effect(step.opcode, step.arg) for step in steps[start:end])
    for at, step in enumerate(steps[end:], end):
        depth += dis.stack_effect(step.opcode, step.arg)
        if depth <= loaded and step.opname != "PRECALL":
            is_call = step.opname.startswith("CALL") and "INTRINSIC" not in step.opname
            return at if is_call and depth == 1 else None
    return None


def _decode_leading_instructions(code: types.CodeType) -> Sequence[dis.Instruction]:
    """Return the instructions before the first branch, loop, ``try``, ``with`` or ``yield``."""
    steps = _decode(code)
    # Since Python 3.11, `try` compiles to an exception table entry instead of an instruction.
    # Generators have an implicit entry too, but its handler does not start with PUSH_EXC_INFO.
    handlers = {step.offset for step in steps if step.opname == "PUSH_EXC_INFO"}
    table = getattr(dis.Bytecode(code), "exception_entries", ()) if handlers else ()
    tried_from = min((row.start for row in table if row.target in handlers), default=math.inf)
    for at, step in enumerate(steps):
        if step.offset >= tried_from or step.opcode in _JUMPS or step.opname.startswith(_EXITS):
            return steps[:at]
    return steps


def _read_import(steps: Sequence[dis.Instruction], at: int) -> ImportStatement:
    level, names, module = (step.argval for step in steps[at - 2 : at + 1])
    return ImportStatement(level, module, names or ())


@functools.lru_cache(maxsize=1 << 14)
def find_imported_variables(code: types.CodeType) -> tuple[tuple[str, tuple[str, ...]], ...]:
    """Return the variables that absolute imports bind, each with the path to its value.

    A path consists of a module name followed by attribute names.
    """
    steps = _decode(code) if _has_imports(code) else []
    variables = []
    path: tuple[str, ...] = ()
    for at, step in enumerate(steps):
        if step.opname == "IMPORT_NAME":
            statement = _read_import(steps, at)
            path = () if statement.names else (statement.name.partition(".")[0],)
        elif step.opname == "IMPORT_FROM":
            # `import a.b.c as d` compiles to one IMPORT_FROM for each name after the first.
            path = (statement.name, step.argval) if statement.names else (*path, step.argval)
        elif step.opname.startswith("STORE_") and path:
            if not statement.level:
                variables.append((_accessed_variables(step)[0], path))
            path = ()
    return tuple(variables)


@functools.lru_cache(maxsize=1 << 14)
def find_dotted_names(
    code: types.CodeType, variables: frozenset[str] = frozenset()
) -> tuple[tuple[tuple[str, ...], NameUse], ...]:
    """Return the dotted names, such as ``a.b.c``, that start with a global, and how each is used.

    Args:
        variables: local and free variables to treat as globals.
    """
    return tuple(dict.fromkeys(_iter_dotted_names(_decode(code), variables)))


def _iter_dotted_names(
    steps: Sequence[dis.Instruction], variables: Collection[str]
) -> Iterator[tuple[tuple[str, ...], NameUse]]:
    # The index of the instruction that starts the first argument of setattr() or vars().
    by_name = -1
    for start, step in enumerate(steps):
        if (first := _loaded_global(step, variables)) is None:
            continue
        end = _skip_attributes(steps, start + 1)
        path = first, *(part.argval for part in steps[start + 1 : end])
        assigned = _assigned_attribute(steps, end)
        if assigned is not None:
            path = (*path, assigned)
        if "__dict__" in path:
            yield path[: path.index("__dict__")], NameUse.SETS_BY_NAME
        elif start == by_name:
            yield path, NameUse.SETS_BY_NAME
        if path in (("setattr",), ("vars",)):
            by_name = end + (steps[end].opname == "PUSH_NULL")
        if len(path) > 1 and steps[end].opname in _VARIABLE_STORES:
            yield path, NameUse.ALIASES
        if assigned is not None:
            yield path, NameUse.SETS
        else:
            yield path, NameUse.CHANGES_ITEM if _changes_item(steps, end) else NameUse.READS


def _loaded_global(step: dis.Instruction, variables: Collection[str]) -> str | None:
    """Return the name that an instruction loads, if it is a global or one of ``variables``."""
    if step.opname in ("LOAD_NAME", "LOAD_GLOBAL"):
        return str(step.argval)
    if variables and (step.opname == "LOAD_DEREF" or "LOAD_FAST" in step.opname):
        name = _accessed_variables(step)[-1]
        return name if name in variables else None
    return None


def _assigned_attribute(steps: Sequence[dis.Instruction], at: int) -> str | None:
    """Return the attribute name that the instruction at ``at`` modifies, or None.

    Assignments, deletions and augmented assignments count as modifications.
    """
    if steps[at].opname in _ATTRIBUTE_CHANGES:
        return str(steps[at].argval)
    if steps[at].opname in ("COPY", "DUP_TOP") and steps[at + 1].opname in _ATTRIBUTE_LOADS:
        return str(steps[at + 1].argval)
    return None


def _changes_item(steps: Sequence[dis.Instruction], start: int) -> bool:
    """Return whether the code assigns or deletes a (nested) item of the object it just loaded.

    The stack depth distinguishes this from other code that ends in the same instruction. Such code
    has either consumed the object already, or loads more values after it: ``mine[key] =
    table[key]`` loads ``mine`` after the item of ``table``.
    """
    end = start
    while steps[end].opname not in _ITEM_CHANGES:
        if steps[end].opname in _STATEMENT_ENDS or end + 1 == len(steps):
            return False
        end += 1
        if steps[end].offset - steps[start].offset > _KEY_BYTES_MAX:
            return False
    # Track the stack depth relative to the loaded object.
    depth = 1
    for step in steps[start:end]:
        if depth < 1:
            return False
        # An augmented assignment such as `table[key] += 1` duplicates the object and the key.
        if step.opname in ("COPY", "DUP_TOP_TWO") and depth == 2:
            return True
        depth += dis.stack_effect(step.opcode, step.arg, jump=False)
    return depth == 2


@functools.lru_cache(maxsize=1 << 14)
def find_lazily_initialised(code: types.CodeType) -> frozenset[str]:
    """Return the variables that a function initialises lazily, as in ``if db is None: db = …``.

    Nested code is included.
    """
    variables: set[str] = set()
    for part in inner_code(code):
        read: set[str] = set()
        tested: set[str] = set()
        arguments = part.co_varnames[: part.co_argcount]
        steps = _decode(part)
        for at, step in enumerate(steps):
            if step.opname.startswith("LOAD_") and type(step.argval) is str:
                read.add(step.argval)
            elif "JUMP" in step.opname or step.opname == "CHECK_EXC_MATCH":
                tested |= read
            elif step.opname in ("STORE_GLOBAL", "STORE_ATTR", "STORE_DEREF"):
                is_read_again = any(later.argval == step.argval for later in steps[at + 1 :])
                # Exclude setters, which take an argument and do not read the variable again.
                if is_read_again or {*arguments} <= {"self", "cls"}:
                    variables |= tested & {step.argval}
            elif step.opname == "STORE_SUBSCR" and steps[at - 3].argval not in arguments:
                variables |= tested & {steps[at - 2].argval, steps[at - 1].argval}
    return frozenset(variables)


def read_code(code: types.CodeType) -> CodeFacts:
    """Return the summary of a code object from which its fingerprint is computed."""
    steps = _without_class_metadata([step for step in _decode(code) if step.opname not in _NO_OPS])
    constants = tuple(
        code.co_consts[step.arg or 0] for step in steps if step.opcode in dis.hasconst
    )
    words = {step.argval for step in steps if step.opcode in dis.hasname}
    for constant in constants:
        members = constant if type(constant) in (tuple, frozenset) else (constant,)
        words.update(text for text in members if type(text) is str)
    paths = tuple(dict.fromkeys(_iter_read_globals(steps)))
    imported = tuple(_iter_dynamic_imports(steps))
    return CodeFacts(_normalize_code(code, steps), constants, frozenset(words), paths, imported)


def _without_class_metadata(steps: list[dis.Instruction]) -> list[dis.Instruction]:
    """Remove the instructions with which a class body stores its docstring and line number."""
    stores = {
        at
        for at, step in enumerate(steps)
        if step.opname == "STORE_NAME" and step.argval in ("__doc__", "__firstlineno__")
        if steps[at - 1].opname in _CONSTANT_LOADS
    }
    return [step for at, step in enumerate(steps) if not {at, at + 1} & stores]


def _normalize_code(code: types.CodeType, steps: Sequence[dis.Instruction]) -> tuple[Any, ...]:
    """Return the operations and signature of a code object, with offsets converted to indexes."""
    operations: list[tuple[str, Any]] = []
    offsets: list[int] = []
    for step in steps:
        operations += (added := _describe_operations(step))
        offsets += [step.offset] * len(added)
    number_of = functools.partial(bisect.bisect_left, offsets)
    jumps = [number_of(step.argval) for step in steps if step.opcode in _JUMPS]
    handlers = [
        (number, number_of(entry.target), entry.depth, entry.lasti)
        for entry in getattr(dis.Bytecode(code), "exception_entries", ())
        for number in range(number_of(entry.start), number_of(entry.end))
    ]
    signature = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount
    names = code.co_name, code.co_varnames, code.co_freevars, code.co_cellvars
    return operations, (jumps, handlers), signature, names, code.co_flags & ~_IGNORED_FLAGS


def _describe_operations(step: dis.Instruction) -> list[tuple[str, Any]]:
    if step.opname in _SUPERINSTRUCTIONS:
        return [*zip(_SUPERINSTRUCTIONS[step.opname], step.argval, strict=True)]
    if step.opcode in dis.hasconst or step.opcode in _JUMPS:
        return [(step.opname, None)]
    if step.opcode in dis.hasname:
        return [(step.opname, step.argrepr)]
    return [(step.opname, step.argval if step.opcode in dis.haslocal else step.arg)]


def _iter_read_globals(steps: Sequence[dis.Instruction]) -> Iterator[tuple[str, ...]]:
    path: list[str] = []
    for step in steps:
        if path and step.opname in _ATTRIBUTE_LOADS:
            path.append(step.argval)
            continue
        if path:
            yield tuple(path)
        is_global = step.opname in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
        path = [step.argval] if is_global else []


def _iter_dynamic_imports(steps: Sequence[dis.Instruction]) -> Iterator[str | None]:
    steps = [step for step in steps if step.opname != "PUSH_NULL"]
    for at, step in enumerate(steps):
        is_load = step.opname.startswith("LOAD_") and step.opcode not in dis.hasconst
        if is_load and step.argval in IMPORTING_FUNCTIONS:
            name, *after = steps[at + 1 : at + 3]
            is_literal = name.opname == "LOAD_CONST" and type(name.argval) is str
            is_alone = bool(after) and "CALL" in after[0].opname
            yield name.argval if is_literal and is_alone else None


KeyPath = tuple[str | int | None, ...]
"""The path to a part of a value: integer indexes, followed by at most one string key.

``()`` is the whole value. A trailing None means that only the part's existence matters, and not its
contents.
"""


class PartUse(NamedTuple):
    """A use, found in bytecode, of the part of a value at ``path``.

    Attributes:
        callee: if the part is only passed to a function, the name of the global or free variable
            that holds this function.
        argument: the part's position among the arguments of that call.
    """

    path: KeyPath
    callee: str = ""
    is_global: bool = False
    argument: int = 0


class _Operation(NamedTuple):
    """A bytecode operation whose name is normalised across Python versions.

    A superinstruction is represented as two operations.

    Attributes:
        operands: the number of values that it pops, if its only effect on the stack is to replace
            them with one value. Otherwise None.
        moves: its possible successors, each as a relative index and the change in stack depth
            along that edge.
    """

    name: str
    value: Any
    operands: int | None
    is_jump_target: bool
    moves: tuple[tuple[int, int], ...] = ()


_CANONICAL_OPNAMES = {
    **dict.fromkeys(_CONSTANT_LOADS, "LOAD_CONST"),
    **dict.fromkeys(("LOAD_FAST_BORROW", "LOAD_FAST_CHECK"), "LOAD_FAST"),
    **dict.fromkeys(("CALL_FUNCTION", "CALL_METHOD"), "CALL"),
    "LOAD_METHOD": "LOAD_ATTR",
}
_OPERANDS = {
    **dict.fromkeys(("LOAD_CONST", "LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL"), 0),
    **dict.fromkeys(("BUILD_LIST", "BUILD_MAP"), 0),
    "LOAD_ATTR": 1,
    "BINARY_SUBSCR": 2,
}
_OPERATORS = {"[]": "BINARY_SUBSCR", "|": "BINARY_OR"}
_DICT_ENDS = ("BUILD_MAP", "BUILD_CONST_KEY_MAP", "DICT_UPDATE")
_PURE_LOADS = ("LOAD_CONST", "LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "PUSH_NULL")
_NON_READING_OPS = ("STORE_FAST", "STORE_DEREF", "DELETE_FAST", "MAKE_CELL", "LOAD_CLOSURE")
_POSITIONS_MAX = 8


def find_part_uses(
    code: types.CodeType, variable: str, path: KeyPath = (), ignored: Collection[int] = ()
) -> set[PartUse]:
    """Return every way in which a function, including nested code, can use a variable's value.

    The analysis is conservative. Every instruction that reads the variable counts, wherever it is,
    so reassigning the variable makes no difference. Any use that is not known to access only a part
    counts as a use of the whole value. Access through the frame, such as ``locals()``, is not
    detected.

    Args:
        path: the path to the variable's value, which prefixes every path in the result.
        ignored: the indexes of operations to ignore, from :attr:`RowUnion.loads`.
    """
    uses: set[PartUse] = set()
    seen: set[tuple[str, KeyPath]] = set()
    aliases = [(variable, path)]
    operations = _list_operations(code)
    while aliases:
        if (alias := aliases.pop()) in seen:
            continue
        seen.add(alias)
        name, path = alias
        is_cell = name in code.co_cellvars or name in code.co_freevars
        for at, operation in enumerate(operations):
            if operation.value != name or operation.name in (*_NON_READING_OPS, "LOAD_CONST"):
                continue
            if operation.name == ("LOAD_DEREF" if is_cell else "LOAD_FAST"):
                if at not in ignored:
                    uses.add(_follow_value(code, operations, at, path, aliases))
            elif operation.name not in ("LOAD_FAST", "LOAD_ATTR"):
                # LOAD_FAST is exempt because, for a cell variable, it only builds a closure.
                uses.add(PartUse(path))
        for inner in code.co_consts if is_cell else ():
            if isinstance(inner, types.CodeType) and name in inner.co_freevars:
                uses |= find_part_uses(inner, name, path)
    return {
        PartUse(use.path) if use.callee in code.co_cellvars and not use.is_global else use
        for use in uses
    }


@functools.lru_cache(maxsize=256)
def _list_operations(code: types.CodeType) -> Sequence[_Operation]:
    steps = [step for step in _decode(code) if step.opname not in (*_NO_OPS, "PRECALL")]
    offsets = [step.offset for step in steps]
    jumps = {
        at: bisect.bisect_left(offsets, step.argval)
        for at, step in enumerate(steps)
        if step.opcode in _JUMPS
    }
    targets = {*jumps.values()}
    divided = [*map(_split_instruction, steps)]
    starts = [0, *itertools.accumulate(map(len, divided))]
    operations: list[_Operation] = []
    for at, (step, parts) in enumerate(zip(steps, divided, strict=True)):
        for number, (name, value) in enumerate(parts):
            name = _CANONICAL_OPNAMES.get(name, name)
            operands = _OPERANDS.get(name)
            is_checked = operands is not None and len(parts) == 1
            if is_checked and dis.stack_effect(step.opcode, step.arg) != 1 - (operands or 0):
                # This load pushes an extra slot to prepare for a call.
                operands = None
            elif name.startswith("BUILD_") and value:
                operands = None
            if len(parts) > 1:
                moves = (
                    [(1, 1 if name == "LOAD_FAST" else -1)]
                    if step.opname in _SUPERINSTRUCTIONS
                    else []
                )
            else:
                moves = _list_successors(
                    step, starts[jumps[at]] - starts[at] if at in jumps else None
                )
            is_target = at in targets and not number
            operations.append(_Operation(name, value, operands, is_target, tuple(moves)))
    return [*operations, *[_Operation("", None, None, is_jump_target=True)] * 2]


def _split_instruction(step: dis.Instruction) -> list[tuple[str, Any]]:
    """Split an instruction into its operations, and return the name and argument of each."""
    if step.opname in _SUPERINSTRUCTIONS:
        return [*zip(_SUPERINSTRUCTIONS[step.opname], step.argval, strict=True)]
    if step.opname == "BINARY_OP" and step.argrepr in _OPERATORS:
        return [(_OPERATORS[step.argrepr], None)]
    # Some Python versions report only the constant's index as argval, so check argrepr.
    if step.opname == "LOAD_COMMON_CONSTANT":
        return [(step.opname, None if step.argrepr == "None" else ...)]
    if type(step.argval) is tuple and step.opcode in dis.haslocal:
        return [(step.opname, name) for name in step.argval]
    return [(step.opname, step.argval)]


def _list_successors(step: dis.Instruction, jump: int | None) -> list[tuple[int, int]]:
    growth = functools.partial(dis.stack_effect, step.opcode, step.arg)
    # In Python 3.11, stack_effect() attributes the arguments to PRECALL instead of CALL.
    if step.opname == "CALL":
        return [(1, -1 - step.argval)]
    moves = [] if jump is None else [(jump, growth(jump=True))]
    always_jumps = step.opname.startswith("JUMP_") and "_IF_" not in step.opname
    return moves if always_jumps else [*moves, (1, growth(jump=False))]


def _follow_value(
    code: types.CodeType,
    operations: Sequence[_Operation],
    start: int,
    path: KeyPath,
    aliases: list[tuple[str, KeyPath]],
) -> PartUse:
    """Return how the code uses the value that the operation at index ``start`` loads.

    Append to ``aliases`` any variables to which the value, or a part of it, is assigned.
    """
    at = start + 1
    while (operations[at].name, operations[at + 1].name) == ("LOAD_CONST", "BINARY_SUBSCR"):
        if type(key := operations[at].value) not in (str, int):
            return PartUse(path)
        path = (*path, key)
        at += 2
        if type(key) is str:
            return PartUse(path)
    if len(path) > _POSITIONS_MAX:
        return PartUse(path)
    first, second = operations[at : at + 2]
    if first.name in ("STORE_FAST", "STORE_DEREF", "UNPACK_SEQUENCE"):
        is_unpacked = first.name == "UNPACK_SEQUENCE"
        stores = operations[at + 1 : at + 1 + first.value] if is_unpacked else [first]
        if not (stores and all(_stores_local_variable(code, store) for store in stores)):
            return PartUse(path)
        paths = [(*path, number) for number in range(len(stores))] if is_unpacked else [path]
        aliases += zip((store.value for store in stores), paths, strict=True)
        return PartUse((*paths[0], None))
    if first.name.endswith(("IF_NONE", "IF_NOT_NONE")) or (
        (first.name, first.value, second.name) == ("LOAD_CONST", None, "IS_OP")
    ):
        return PartUse((*path, None))
    if first.name == "CONTAINS_OP" and not operations[start].is_jump_target:
        if _is_string_constant(name := operations[start - 1]):
            return PartUse((*path, name.value))
    elif (first.name, first.value) == ("LOAD_ATTR", "get") and first.operands is None:
        if _is_string_constant(second) and _find_argument(operations, at + 2) == 0:
            return PartUse((*path, second.value))
    elif (argument := _find_argument(operations, at)) >= 0:
        callee = _find_callee(operations, start, argument)
        if callee.name in ("LOAD_GLOBAL", "LOAD_DEREF"):
            return PartUse(path, callee.value, callee.name == "LOAD_GLOBAL", argument)
    return PartUse(path)


def _is_string_constant(operation: _Operation) -> bool:
    return operation.name == "LOAD_CONST" and type(operation.value) is str


def _stores_local_variable(code: types.CodeType, store: _Operation) -> bool:
    if store.value in code.co_freevars:
        return False
    return store.name == ("STORE_DEREF" if store.value in code.co_cellvars else "STORE_FAST")


def _find_argument(operations: Sequence[_Operation], at: int) -> int:
    """Return the call argument position of the top stack value, or a negative number if unknown."""
    above = 0
    while (operands := operations[at].operands) is not None and operands <= above:
        above += 1 - operands
        at += 1
    return int(operations[at].value) - 1 - above if operations[at].name == "CALL" else -1


def _find_callee(operations: Sequence[_Operation], at: int, arguments: int) -> _Operation:
    """Return the operation that loads a call's function, or a nameless operation if it is unknown.

    The search goes backward from index ``at``, past ``arguments`` simple arguments.
    """
    while not operations[at].is_jump_target:
        at -= 1
        operation = operations[at]
        if arguments and operation.operands is not None:
            arguments += operation.operands - 1
        elif arguments:
            break
        elif operation.name != "PUSH_NULL":
            return operation
    return operations[-1]


class RowUnion(NamedTuple):
    """Describes a function that merges parts of its first argument into the dict that it returns.

    The function does not otherwise read the merged parts.

    Examples are ``{**pair[0], **pair[1], "a": 1}``, ``left | right``, and just ``pair[0]``.

    Attributes:
        operands: the parts that are not unpacked with ``**``. The analysis holds only if these are
            dicts, because another type can do anything with the other operand of ``|``.
        loads: the index of the first operation that loads each part.
    """

    parts: frozenset[KeyPath]
    operands: frozenset[KeyPath]
    loads: frozenset[int]


def find_row_union(code: types.CodeType) -> RowUnion | None:
    """Return a :class:`RowUnion` if the code always returns a merged dict, and otherwise None."""
    if code.co_flags & _SPECIAL_FLAGS or not code.co_argcount:
        return None
    operations = _list_operations(code)
    loaded = _find_loaded_parts(code, operations)
    dict_ends = {at + 1 for at, one in enumerate(operations) if one.name in _DICT_ENDS}
    dict_ends.update(end for end, _ in loaded.values())
    dict_ends -= {at for at, one in enumerate(operations) if one.is_jump_target}
    unreached = {at for at, one in enumerate(operations) if one.name.startswith("RETURN_")}
    united = {}
    for start, (end, path) in loaded.items():
        taker = operations[end]
        is_unpacked = (taker.name, taker.value) == ("DICT_UPDATE", 1)
        is_added = is_unpacked or (taker.name == "BINARY_OR" and start in dict_ends)
        if returns := _trace_dict_to_returns(operations, end + is_added, dict_ends):
            united[start] = path, is_unpacked
            unreached -= returns
    if unreached or not united:
        return None
    parts = frozenset(path for path, _ in united.values())
    unpacked = {start for start, (_, is_unpacked) in united.items() if is_unpacked}
    operands = frozenset(
        path
        for start, (end, path) in loaded.items()
        if start in united.keys() - unpacked or operations[end].name == "BINARY_OR"
    )
    return RowUnion(parts, operands, frozenset(united))


def _find_loaded_parts(
    code: types.CodeType, operations: Sequence[_Operation]
) -> dict[int, tuple[int, KeyPath]]:
    """Find the operations that load the function's first argument, or an element such as ``x[0]``.

    Only loads whose result is certain are included.

    The result maps the index of each load's first operation to its end index (exclusive) and the
    path of the loaded part.
    """
    stores = Counter(one.value for one in operations if one.name == "STORE_FAST")
    stores.update(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
    # Count cell variables as reassigned, because nested code can assign to them.
    stores.update(2 * code.co_cellvars)
    variables: dict[str, KeyPath] = {code.co_varnames[0]: ()}
    loaded = {}
    for start, load in enumerate(operations):
        if load.name != "LOAD_FAST" or load.value not in variables or stores[load.value] > 1:
            continue
        path = variables[load.value]
        end = start + 1
        while (operations[end].name, operations[end + 1].name) == ("LOAD_CONST", "BINARY_SUBSCR"):
            path = (*path, operations[end].value)
            end += 2
        has_jumps = any(one.is_jump_target for one in operations[start + 1 : end + 1])
        if has_jumps or {*map(type, path)} - {int}:
            continue
        if (taker := operations[end]).name == "STORE_FAST":
            variables[taker.value] = path
        elif taker.name == "UNPACK_SEQUENCE":
            targets = operations[end + 1 : end + 1 + taker.value]
            if all(one.name == "STORE_FAST" for one in targets):
                variables.update((one.value, (*path, at)) for at, one in enumerate(targets))
        else:
            loaded[start] = end, path
    return loaded


def _trace_dict_to_returns(
    operations: Sequence[_Operation], start: int, dict_ends: Collection[int]
) -> set[int]:
    """Follow the dict on top of the stack at ``start`` to the operations that return it.

    The result contains the indexes of those operations.

    The result is empty if the code does anything with the dict first, other than merging more
    dicts.

    Args:
        dict_ends: the indexes of the operations at which a dict is on top of the stack.
    """
    returns = set()
    seen = set()
    # Each entry is an operation's index and the number of values above the dict on the stack.
    pending = [(start, 0)]
    while pending:
        if (state := pending.pop()) in seen:
            continue
        seen.add(state)
        at, above = state
        name, value, operands, is_jump_target, moves = operations[at]
        unites = (name, value) == ("DICT_UPDATE", 1) or (name == "BINARY_OR" and at in dict_ends)
        if above:
            is_safe = (unites and above == 1) or all(above + growth > 0 for _, growth in moves)
        else:
            is_safe = not is_jump_target and (operands == 0 or name in (*_PURE_LOADS, _RETURN))
        if name == _RETURN and is_safe and not above:
            returns.add(at)
        elif is_safe and moves and all(far > 0 for far, _ in moves) and not name.startswith(_EXITS):
            pending += ((at + far, above + growth) for far, growth in moves)
        else:
            return set()
    return returns


@functools.lru_cache(maxsize=1 << 12)
def find_rebound_names(code: types.CodeType) -> frozenset[str]:
    """Return the globals, free variables and attributes that the code or nested code assigns."""
    return frozenset(
        step.argval
        for part in inner_code(code)
        for step in _decode(part)
        if step.opname in ("STORE_GLOBAL", "STORE_ATTR")
        or (step.opname == "STORE_DEREF" and step.argval in code.co_freevars)
    )
