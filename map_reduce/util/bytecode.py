"""Answers questions about bytecode: which globals, imports and arguments does code use, and what
does it set?

Instructions change with each version of Python, so no other module reads them. This one leaves the
decoding to :mod:`dis`, and uses the values that ``dis`` reports. Raw bytes only tell it quickly
which operations there are.

A function reads one code object, unless it says that it includes the code that is defined in it.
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

_AROUND_IMPORTS = (
    *("RESUME", "GEN_START", "RETURN_GENERATOR", "MAKE_CELL", "COPY_FREE_VARS", "NOP"),
    *("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT", "IMPORT_", "SWAP", "ROT_TWO"),
    *("STORE_FAST", "STORE_DEREF", "STORE_GLOBAL", "POP_TOP"),
)
"""The beginnings of the names of the instructions that start a function, or make up an import."""

IMPORTING_FUNCTIONS = frozenset(("import_module", "__import__"))

_FUNCTION_FLAG = 0x1

_SPECIAL_FLAGS = 0x4 | 0x8 | 0x20 | 0x80 | 0x200
"""The code has ``*args`` or ``**kwargs``, or is a generator or a coroutine."""

_IGNORED_FLAGS = 0x10 | 0x1000000 | 0x4000000
"""The code is nested, its annotations are postponed, it has a docstring."""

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

_FILLERS = ("NOP", "NOT_TAKEN")
"""Operations that do nothing. The compiler leaves some of them for the sake of line numbers."""

_JOINED = {
    "LOAD_FAST_LOAD_FAST": ("LOAD_FAST", "LOAD_FAST"),
    "LOAD_FAST_BORROW_LOAD_FAST_BORROW": ("LOAD_FAST_BORROW", "LOAD_FAST_BORROW"),
    "STORE_FAST_LOAD_FAST": ("STORE_FAST", "LOAD_FAST"),
    "STORE_FAST_STORE_FAST": ("STORE_FAST", "STORE_FAST"),
}
"""Pairs of operations that the compiler joins if they are on one line."""

_KEY_BYTES_MAX = 80
"""The longest code of a key in ``table[key] = value`` that is followed to the assignment."""

_global_names_cache: WeakKeyDictionary[types.CodeType, Mapping[str, None]] = WeakKeyDictionary()


class ImportStatement(NamedTuple):
    """An import statement: ``level`` counts the dots before the name."""

    level: int
    name: str
    names: tuple[str, ...]

    def modules(self, package: str) -> Iterator[str]:
        """Yield the modules that the statement could import, each with the packages above it."""
        base = self.name
        if self.level:
            above = package.rsplit(".", self.level - 1)[0]
            base = f"{above}.{base}" if base else above
        parts = base.split(".")
        yield from (".".join(parts[: count + 1]) for count in range(len(parts)))
        yield from (f"{base}.{name}" for name in self.names if name != "*")


class NameUse(enum.Enum):
    """What code does with a dotted name."""

    READS = enum.auto()
    """It may call a method of that name."""
    CHANGES_ITEM = enum.auto()
    SETS = enum.auto()
    """It assigns to the last attribute, or deletes it."""
    SETS_BY_NAME = enum.auto()
    """It passes the object to ``setattr`` or ``vars``, or takes its ``__dict__``."""
    ALIASES = enum.auto()
    """It gives the object another name, and may change the object through that one."""


class CodeFacts(NamedTuple):
    """What code does, without its file, its line numbers and its docstring."""

    outline: tuple[Any, ...]
    """All but the constants, as plain data. It must not change: keys of the cache depend on it."""
    constants: tuple[Any, ...]
    words: frozenset[str]
    """The names and the strings that it uses."""
    paths: tuple[tuple[str, ...], ...]
    """The globals that it reads, each with the attributes that it takes at once: ``a.b.c``."""
    imported: tuple[str | None, ...]
    """The names that it passes to ``import_module``; None for one that is computed."""


@functools.lru_cache(maxsize=32)  # it is slow, and several questions follow each other
def _decode(code: types.CodeType) -> Sequence[dis.Instruction]:
    return [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]


def _has_imports(code: types.CodeType) -> bool:
    return dis.opmap["IMPORT_NAME"] in code.co_code[::2]


def _variables_of(step: dis.Instruction) -> tuple[str, ...]:
    """Return the variable of an instruction, or the two of a joined one."""
    return step.argval if type(step.argval) is tuple else (step.argval,)


def inner_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield the code object and all code objects that are defined in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from inner_code(constant)


def is_function_body(code: types.CodeType) -> bool:
    """Whether this is the code of a function, and not that of a module or a class."""
    return bool(code.co_flags & _FUNCTION_FLAG)


def global_names(code: types.CodeType) -> Mapping[str, None]:
    """Return the names of the globals that this code uses, and all code that is defined in it."""
    names = _global_names_cache.get(code)
    if names is None:
        steps = (step for part in inner_code(code) for step in _decode(part))
        names = dict.fromkeys(step.argval for step in steps if step.opname in _GLOBAL_ACCESSES)
        _global_names_cache[code] = names
    return names


def uses_argument(code: types.CodeType, name: str) -> bool:
    """Whether a function, or code that is defined in it, names this argument."""
    return name in code.co_cellvars or any(
        name in _variables_of(step) for step in _decode(code) if "FAST" in step.opname
    )


def has_loop(code: types.CodeType) -> bool:
    """Whether the code jumps back. Since Python 3.12, an ``except`` clause can do that too."""
    return any(step.opcode in _JUMPS and step.argval <= step.offset for step in _decode(code))


def has_calls(code: types.CodeType) -> bool:
    return any("CALL" in step.opname for step in _decode(code))


def has_arithmetic(code: types.CodeType) -> bool:
    """Whether code applies an operator to two values. Taking an item does not count."""
    names = (operation.name for operation in _list_operations(code))
    taking = ("BINARY_SUBSCR", "BINARY_SLICE")
    return any(name.startswith(("BINARY_", "INPLACE_")) and name not in taking for name in names)


def can_set_items(code: types.CodeType) -> bool:
    """Whether code can put a value into a dict or a list that it received."""
    methods = {"update", "setdefault", "append", "extend", "insert"}
    return not methods.isdisjoint(code.co_names) or any(
        step.opname.startswith(("STORE_SUBSCR", "STORE_SLICE", "INPLACE_"))
        or (step.opname == "BINARY_OP" and step.argrepr.endswith("="))
        for step in _decode(code)
    )


def is_same_function(code: types.CodeType, other: types.CodeType) -> bool:
    """Whether two functions without constants differ only in their own names and in those of their
    local variables."""

    def interface(of: types.CodeType) -> tuple[object, ...]:
        arguments = of.co_argcount, of.co_kwonlyargcount, of.co_flags & ~_IGNORED_FLAGS
        return arguments, of.co_names, of.co_freevars, of.co_cellvars

    def operations(of: types.CodeType) -> list[tuple[str, int | None]]:
        return [(step.opname, step.arg) for step in _decode(of)]

    return interface(code) == interface(other) and operations(code) == operations(other)


def find_returned_calls(code: types.CodeType) -> list[tuple[str, ...]] | None:
    """Return the names such as ``a.b`` in a function's statements ``return a.b(…)``, where ``a`` is
    a global or free variable. None if it can return anything but these and the constant None."""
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
    """Whether the instruction at this offset is a ``raise`` statement."""
    return code.co_code[offset] == dis.opmap["RAISE_VARARGS"]


@functools.lru_cache(maxsize=256)
def is_in_place_addition(code: types.CodeType, offset: int) -> bool:
    """Whether the instruction at this offset is ``+=``."""
    return any(
        step.opname == "INPLACE_ADD" or (step.opname, step.argrepr) == ("BINARY_OP", "+=")
        for step in _decode(code)
        if step.offset == offset
    )


@functools.lru_cache(maxsize=1 << 14)
def find_imports(code: types.CodeType) -> tuple[ImportStatement, ...]:
    """Return the import statements, lazy ones included."""
    steps = _decode(code) if _has_imports(code) else []
    return tuple(
        _read_import(steps, at) for at, step in enumerate(steps) if step.opname == "IMPORT_NAME"
    )


def find_leading_imports(code: types.CodeType) -> Iterator[str]:
    """Yield the modules that every call of a function imports: those of the absolute imports with
    which it begins, outside of any ``try``."""
    steps = _decode_leading(code) if _has_imports(code) else []
    for at, step in enumerate(steps):
        if not step.opname.startswith(_AROUND_IMPORTS):
            return
        if step.opname == "IMPORT_NAME":
            if (statement := _read_import(steps, at)).level:
                return
            yield statement.name


def find_leading_globals(code: types.CodeType) -> Iterator[tuple[tuple[str, ...], bool]]:
    """Yield the names such as ``a.b.c`` that begin with a global and that every call of a function
    reads, each with whether the function is certain to call it."""
    steps = _decode_leading(code)
    for start, step in enumerate(steps):
        if step.opname == "LOAD_GLOBAL":
            end = _skip_attributes(steps, start + 1)
            is_called = _find_call(steps, start, end) is not None
            yield tuple(part.argval for part in steps[start:end]), is_called


def _skip_attributes(steps: Sequence[dis.Instruction], at: int) -> int:
    while at < len(steps) and steps[at].opname in _ATTRIBUTE_LOADS:
        at += 1
    return at


def _find_call(steps: Sequence[dis.Instruction], start: int, end: int) -> int | None:
    """Return the position of the call whose result replaces the value that these steps load."""
    # The depth of the stack, from this value on. It can include a second slot, for the call.
    depth = loaded = sum(dis.stack_effect(step.opcode, step.arg) for step in steps[start:end])
    for at, step in enumerate(steps[end:], end):
        depth += dis.stack_effect(step.opcode, step.arg)
        if depth <= loaded and step.opname != "PRECALL":
            is_call = step.opname.startswith("CALL") and "INTRINSIC" not in step.opname
            return at if is_call and depth == 1 else None
    return None


def _decode_leading(code: types.CodeType) -> Sequence[dis.Instruction]:
    """Return the instructions before the first branch, loop, ``try``, ``with`` or ``yield``."""
    steps = _decode(code)
    # From Python 3.11 on, `try` has no instruction. A generator has a handler of another kind.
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
    """Return the variables that absolute imports set, each with the way to its value: a module,
    and then attributes."""
    steps = _decode(code) if _has_imports(code) else []
    variables = []
    path: tuple[str, ...] = ()
    for at, step in enumerate(steps):
        if step.opname == "IMPORT_NAME":
            statement = _read_import(steps, at)
            path = () if statement.names else (statement.name.partition(".")[0],)
        elif step.opname == "IMPORT_FROM":  # ``import a.b.c as d`` takes one name after the other
            path = (statement.name, step.argval) if statement.names else (*path, step.argval)
        elif step.opname.startswith("STORE_") and path:
            if not statement.level:
                variables.append((_variables_of(step)[0], path))
            path = ()
    return tuple(variables)


@functools.lru_cache(maxsize=1 << 14)
def find_dotted_names(
    code: types.CodeType, variables: frozenset[str] = frozenset()
) -> tuple[tuple[tuple[str, ...], NameUse], ...]:
    """Return the names such as ``a.b.c`` that begin with a global, each with its use.

    Args:
        variables: local and free variables that count as globals.
    """
    return tuple(dict.fromkeys(_iter_dotted_names(_decode(code), variables)))


def _iter_dotted_names(
    steps: Sequence[dis.Instruction], variables: Collection[str]
) -> Iterator[tuple[tuple[str, ...], NameUse]]:
    by_name = -1  # where the first argument of setattr or vars begins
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
    """Return the name of the global, or of one of these variables, that an instruction loads."""
    if step.opname in ("LOAD_NAME", "LOAD_GLOBAL"):
        return str(step.argval)
    if variables and (step.opname == "LOAD_DEREF" or "LOAD_FAST" in step.opname):
        name = _variables_of(step)[-1]
        return name if name in variables else None
    return None


def _assigned_attribute(steps: Sequence[dis.Instruction], at: int) -> str | None:
    """Return the attribute that code which has just loaded an object sets, deletes or adds to."""
    if steps[at].opname in _ATTRIBUTE_CHANGES:
        return str(steps[at].argval)
    if steps[at].opname in ("COPY", "DUP_TOP") and steps[at + 1].opname in _ATTRIBUTE_LOADS:
        return str(steps[at + 1].argval)
    return None


def _changes_item(steps: Sequence[dis.Instruction], start: int) -> bool:
    """Whether code that has just loaded an object changes an item of it, or of an item of it.

    Other code that ends in the same operation has used the object up before, or loads more after
    it: ``mine[key] = table[key]`` loads ``mine`` after the item of ``table``.
    """
    end = start
    while steps[end].opname not in _ITEM_CHANGES:
        if steps[end].opname in _STATEMENT_ENDS or end + 1 == len(steps):
            return False
        end += 1
        if steps[end].offset - steps[start].offset > _KEY_BYTES_MAX:
            return False
    depth = 1  # of the stack, from this object on
    for step in steps[start:end]:
        if depth < 1:
            return False
        if step.opname in ("COPY", "DUP_TOP_TWO") and depth == 2:  # ``table[key] += 1``
            return True
        depth += dis.stack_effect(step.opcode, step.arg, jump=False)
    return depth == 2


@functools.lru_cache(maxsize=1 << 14)
def find_filled_on_demand(code: types.CodeType) -> frozenset[str]:
    """Return the variables that a function tests and then fills, as in ``if db is None: db = …``;
    also those of code that is defined in it."""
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
                if is_read_again or {*arguments} <= {"self", "cls"}:  # not a setter
                    variables |= tested & {step.argval}
            elif step.opname == "STORE_SUBSCR" and steps[at - 3].argval not in arguments:
                variables |= tested & {steps[at - 2].argval, steps[at - 1].argval}
    return frozenset(variables)


def read_code(code: types.CodeType) -> CodeFacts:
    """Return the facts that a fingerprint needs."""
    steps = _without_class_notes([step for step in _decode(code) if step.opname not in _FILLERS])
    constants = tuple(
        code.co_consts[step.arg or 0] for step in steps if step.opcode in dis.hasconst
    )
    words = {step.argval for step in steps if step.opcode in dis.hasname}
    for constant in constants:
        members = constant if type(constant) in (tuple, frozenset) else (constant,)
        words.update(text for text in members if type(text) is str)
    paths = tuple(dict.fromkeys(_iter_read_globals(steps)))
    imported = tuple(_iter_imported_by_call(steps))
    return CodeFacts(_outline(code, steps), constants, frozenset(words), paths, imported)


def _without_class_notes(steps: list[dis.Instruction]) -> list[dis.Instruction]:
    """Leave out how the body of a class stores its docstring and its line number."""
    stores = {
        at
        for at, step in enumerate(steps)
        if step.opname == "STORE_NAME" and step.argval in ("__doc__", "__firstlineno__")
        if steps[at - 1].opname in _CONSTANT_LOADS
    }
    return [step for at, step in enumerate(steps) if not {at, at + 1} & stores]


def _outline(code: types.CodeType, steps: Sequence[dis.Instruction]) -> tuple[Any, ...]:
    """Return the operations, with their numbers instead of their offsets, and the signature."""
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
    if step.opname in _JOINED:
        return [*zip(_JOINED[step.opname], step.argval, strict=True)]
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


def _iter_imported_by_call(steps: Sequence[dis.Instruction]) -> Iterator[str | None]:
    steps = [step for step in steps if step.opname != "PUSH_NULL"]
    for at, step in enumerate(steps):
        is_load = step.opname.startswith("LOAD_") and step.opcode not in dis.hasconst
        if is_load and step.argval in IMPORTING_FUNCTIONS:
            name, *after = steps[at + 1 : at + 3]
            is_literal = name.opname == "LOAD_CONST" and type(name.argval) is str
            is_alone = bool(after) and "CALL" in after[0].opname
            yield name.argval if is_literal and is_alone else None


KeyPath = tuple[str | int | None, ...]
"""The way to a part of a value: positions, and then at most one name. ``()`` is the whole value.
If it ends with None, nothing in that part is used, only that it is there."""


class PartUse(NamedTuple):
    """Code uses the part of a value at ``path``.

    Attributes:
        callee: if the part is only passed to a function, the global or free variable that has it.
        argument: the position of the part among the arguments of that call.
    """

    path: KeyPath
    callee: str = ""
    is_global: bool = False
    argument: int = 0


class _Operation(NamedTuple):
    """An instruction, or half of a joined one, under the same name in all versions of Python.

    Attributes:
        operands: if it only replaces some values on the stack by one, their number; else None.
        moves: the instructions that can come next, each as its distance and the growth of the
            stack on that way.
    """

    name: str
    value: Any
    operands: int | None
    is_jump_target: bool
    moves: tuple[tuple[int, int], ...] = ()


_PLAIN_NAMES = {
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
_WITHOUT_READING = ("STORE_FAST", "STORE_DEREF", "DELETE_FAST", "MAKE_CELL", "LOAD_CLOSURE")
_POSITIONS_MAX = 8


def find_part_uses(
    code: types.CodeType, variable: str, path: KeyPath = (), ignored: Collection[int] = ()
) -> set[PartUse]:
    """Return all that a function, and the code in it, can do with the value of a variable.

    Every instruction that reads the variable counts, wherever it is, so it does not matter whether
    the variable gets another value. What is not known to take only a part takes the whole. Access
    through the frame, as by ``locals()``, is not seen.

    Args:
        path: the way to the variable's value, with which all results begin.
        ignored: the ``loads`` of a :class:`RowUnion`.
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
            if operation.value != name or operation.name in (*_WITHOUT_READING, "LOAD_CONST"):
                continue
            if operation.name == ("LOAD_DEREF" if is_cell else "LOAD_FAST"):
                if at not in ignored:
                    uses.add(_follow_value(code, operations, at, path, aliases))
            elif operation.name not in ("LOAD_FAST", "LOAD_ATTR"):  # the first makes a closure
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
    steps = [step for step in _decode(code) if step.opname not in (*_FILLERS, "PRECALL")]
    offsets = [step.offset for step in steps]
    jumps = {
        at: bisect.bisect_left(offsets, step.argval)
        for at, step in enumerate(steps)
        if step.opcode in _JUMPS
    }
    targets = {*jumps.values()}
    divided = [*map(_divide, steps)]
    starts = [0, *itertools.accumulate(map(len, divided))]
    operations: list[_Operation] = []
    for at, (step, parts) in enumerate(zip(steps, divided, strict=True)):
        for number, (name, value) in enumerate(parts):
            name = _PLAIN_NAMES.get(name, name)
            operands = _OPERANDS.get(name)
            is_checked = operands is not None and len(parts) == 1
            if is_checked and dis.stack_effect(step.opcode, step.arg) != 1 - (operands or 0):
                operands = None  # it prepares a call
            elif name.startswith("BUILD_") and value:
                operands = None
            if len(parts) > 1:
                moves = [(1, 1 if name == "LOAD_FAST" else -1)] if step.opname in _JOINED else []
            else:
                moves = _list_moves(step, starts[jumps[at]] - starts[at] if at in jumps else None)
            is_target = at in targets and not number
            operations.append(_Operation(name, value, operands, is_target, tuple(moves)))
    return [*operations, *[_Operation("", None, None, True)] * 2]


def _divide(step: dis.Instruction) -> list[tuple[str, Any]]:
    """Return the name and the value of each operation in an instruction."""
    if step.opname in _JOINED:
        return [*zip(_JOINED[step.opname], step.argval, strict=True)]
    if step.opname == "BINARY_OP" and step.argrepr in _OPERATORS:
        return [(_OPERATORS[step.argrepr], None)]
    if step.opname == "LOAD_COMMON_CONSTANT":  # some versions report only its number
        return [(step.opname, None if step.argrepr == "None" else ...)]
    if type(step.argval) is tuple and step.opcode in dis.haslocal:
        return [(step.opname, name) for name in step.argval]
    return [(step.opname, step.argval)]


def _list_moves(step: dis.Instruction, jump: int | None) -> list[tuple[int, int]]:
    growth = functools.partial(dis.stack_effect, step.opcode, step.arg)
    if step.opname == "CALL":  # Python 3.11 counts the arguments for PRECALL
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
    """Return the use of the value that an operation loads. Add variables that get a part of it."""
    at = start + 1
    while (operations[at].name, operations[at + 1].name) == ("LOAD_CONST", "BINARY_SUBSCR"):
        if type(key := operations[at].value) not in (str, int):
            return PartUse(path)
        path = (*path, key)
        at = at + 2
        if type(key) is str:
            return PartUse(path)
    if len(path) > _POSITIONS_MAX:
        return PartUse(path)
    first, second = operations[at : at + 2]
    if first.name in ("STORE_FAST", "STORE_DEREF", "UNPACK_SEQUENCE"):
        is_unpacked = first.name == "UNPACK_SEQUENCE"
        stores = operations[at + 1 : at + 1 + first.value] if is_unpacked else [first]
        if not (stores and all(_stores_own_variable(code, store) for store in stores)):
            return PartUse(path)
        paths = [(*path, number) for number in range(len(stores))] if is_unpacked else [path]
        aliases += zip((store.value for store in stores), paths, strict=True)
        return PartUse((*paths[0], None))
    if first.name.endswith(("IF_NONE", "IF_NOT_NONE")) or (
        (first.name, first.value, second.name) == ("LOAD_CONST", None, "IS_OP")
    ):
        return PartUse((*path, None))
    if first.name == "CONTAINS_OP" and not operations[start].is_jump_target:
        if _is_text(name := operations[start - 1]):
            return PartUse((*path, name.value))
    elif (first.name, first.value) == ("LOAD_ATTR", "get") and first.operands is None:
        if _is_text(second) and _find_argument(operations, at + 2) == 0:
            return PartUse((*path, second.value))
    elif (argument := _find_argument(operations, at)) >= 0:
        callee = _find_callee(operations, start, argument)
        if callee.name in ("LOAD_GLOBAL", "LOAD_DEREF"):
            return PartUse(path, callee.value, callee.name == "LOAD_GLOBAL", argument)
    return PartUse(path)


def _is_text(operation: _Operation) -> bool:
    return operation.name == "LOAD_CONST" and type(operation.value) is str


def _stores_own_variable(code: types.CodeType, store: _Operation) -> bool:
    if store.value in code.co_freevars:
        return False
    return store.name == ("STORE_DEREF" if store.value in code.co_cellvars else "STORE_FAST")


def _find_argument(operations: Sequence[_Operation], at: int) -> int:
    """Return which argument of a call the top of the stack is; less than 0 if that is unknown."""
    above = 0
    while (operands := operations[at].operands) is not None and operands <= above:
        above = above + 1 - operands
        at = at + 1
    return int(operations[at].value) - 1 - above if operations[at].name == "CALL" else -1


def _find_callee(operations: Sequence[_Operation], at: int, arguments: int) -> _Operation:
    """Return the operation that gives the function of a call, if this many plain arguments come
    before ``at``. Otherwise return one without a name."""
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
    """A function always returns some parts of its first argument as one dict, which it does not
    look at: ``{**pair[0], **pair[1], "a": 1}``, ``left | right``, or only ``pair[0]``.

    Attributes:
        operands: those of the parts that are not unpacked with ``**``. All this holds only if they
            are dicts, since another object can do anything with the other operand of ``|``.
        loads: the operations that begin the parts.
    """

    parts: frozenset[KeyPath]
    operands: frozenset[KeyPath]
    loads: frozenset[int]


def find_row_union(code: types.CodeType) -> RowUnion | None:
    """Return the parts that a function returns as one dict; None if it can return anything else."""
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
        if returns := _follow_to_returns(operations, end + is_added, dict_ends):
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
    """Return where the code is certain to load the first argument, or a part of it by positions:
    for the first operation of each such place, the one after its last, and the part."""
    stores = Counter(one.value for one in operations if one.name == "STORE_FAST")
    stores.update(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
    stores.update(2 * code.co_cellvars)  # inner code can assign to these
    variables: dict[str, KeyPath] = {code.co_varnames[0]: ()}
    loaded = {}
    for start, load in enumerate(operations):
        if load.name != "LOAD_FAST" or load.value not in variables or stores[load.value] > 1:
            continue
        path = variables[load.value]
        end = start + 1
        while (operations[end].name, operations[end + 1].name) == ("LOAD_CONST", "BINARY_SUBSCR"):
            path = (*path, operations[end].value)
            end = end + 2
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


def _follow_to_returns(
    operations: Sequence[_Operation], start: int, dict_ends: Collection[int]
) -> set[int]:
    """Return the operations that return the dict which is on top of the stack at ``start``; none
    if anything happens to it before, except that it is united with further dicts.

    Args:
        dict_ends: the operations at which a dict is on top of the stack.
    """
    returns = set()
    seen = set()
    ways = [(start, 0)]  # each with the number of the values above the dict
    while ways:
        if (way := ways.pop()) in seen:
            continue
        seen.add(way)
        at, above = way
        name, value, operands, is_jump_target, moves = operations[at]
        unites = (name, value) == ("DICT_UPDATE", 1) or (name == "BINARY_OR" and at in dict_ends)
        if above:
            is_safe = (unites and above == 1) or all(above + growth > 0 for _, growth in moves)
        else:
            is_safe = not is_jump_target and (operands == 0 or name in (*_PURE_LOADS, _RETURN))
        if name == _RETURN and is_safe and not above:
            returns.add(at)
        elif is_safe and moves and all(far > 0 for far, _ in moves) and not name.startswith(_EXITS):
            ways += ((at + far, above + growth) for far, growth in moves)
        else:
            return set()
    return returns


def find_rebound_names(code: types.CodeType) -> set[str]:
    """Return the globals, free variables and attributes to which this code assigns, or code that is
    defined in it."""
    return {
        step.argval
        for part in inner_code(code)
        for step in _decode(part)
        if step.opname in ("STORE_GLOBAL", "STORE_ATTR")
        or (step.opname == "STORE_DEREF" and step.argval in code.co_freevars)
    }
