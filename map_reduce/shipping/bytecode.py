"""Reads from bytecode which names a function imports, reads and sets."""

from __future__ import annotations

import dis
import functools
import opcode
import re
import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

OPTIMIZED = 1  # ``inspect.CO_OPTIMIZED``: the code of a function


_IMPORT_NAME = opcode.opmap["IMPORT_NAME"]


_EXTENDED_ARG = opcode.opmap["EXTENDED_ARG"]


_SMALL_INT = opcode.opmap.get("LOAD_SMALL_INT")

AttributePath = tuple[str, ...]
"""An installed module, and the names that lead from it to a changed attribute."""

MISSING = object()
"""The value of a place where nothing is."""

READS, CHANGES_ITEM, SETS, SETS_BY_NAME, ALIASES = range(5)
"""What code does with a dotted name. If it reads the name, it may call a method of that name. If it
gives the object another name, it may change the object through that one."""

SETUP_FUNCTION_NAME = re.compile(
    r"(set|register|add|use|enable|disable|activate|install)(?!.*(seed|state))"
)
"""Matches names of functions that set up a module."""

_CACHE = 0

_STORING = ("STORE_NAME", "STORE_GLOBAL", "STORE_DEREF", "STORE_FAST", "STORE_FAST_LOAD_FAST")

_STORES = re.compile(
    re.escape(bytes([_EXTENDED_ARG]))
    + b"*[%s]" % re.escape(bytes(opcode.opmap[name] for name in _STORING if name in opcode.opmap))
)

_LOAD_NAME = opcode.opmap["LOAD_NAME"]

_PUSH_NULL = opcode.opmap.get("PUSH_NULL")

_SETS_ITEM = {opcode.opmap[name] for name in ("STORE_SUBSCR", "DELETE_SUBSCR")}

_COPIES = {opcode.opmap.get(name) for name in ("COPY", "DUP_TOP_TWO")}

_SHIFTS = {
    opcode.opmap[name]: int(sys.version_info >= shifted_since)
    for name, shifted_since in {
        "LOAD_NAME": (4,),
        "LOAD_GLOBAL": (3, 11),
        "LOAD_ATTR": (3, 12),
        "LOAD_METHOD": (4,),
        "STORE_ATTR": (4,),
        "DELETE_ATTR": (4,),
    }.items()
    if name in opcode.opmap
}
"""By how many bits the argument is shifted that is the number of a name."""

_KEY_OPERATIONS_MAX = 40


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


def inner_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield the code object and all code objects that are defined in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from inner_code(constant)


def find_imports(code: types.CodeType) -> Iterator[ImportStatement]:
    """Yield the import statements of this code object, without those of functions defined in it."""
    operations = code.co_code[::2]
    at = operations.find(_IMPORT_NAME)
    while at >= 0:
        number, before = _operand(code, operations, at)
        names, before = _constant(code, operations, before)
        level, _ = _constant(code, operations, before)
        yield ImportStatement(level, code.co_names[number], names or ())
        at = operations.find(_IMPORT_NAME, at + 1)


def _operand(code: types.CodeType, operations: bytes, at: int) -> tuple[int, int]:
    """Return the argument of an instruction, and the position of the previous instruction."""
    arguments = code.co_code[1::2]
    number, shift = arguments[at], 8
    at -= 1
    while at >= 0 and operations[at] == _EXTENDED_ARG:
        number |= arguments[at] << shift
        at, shift = at - 1, shift + 8
    return number, at


def _constant(code: types.CodeType, operations: bytes, at: int) -> tuple[Any, int]:
    number, before = _operand(code, operations, at)
    return (number if operations[at] == _SMALL_INT else code.co_consts[number]), before


def iter_scopes(
    codes: Iterable[tuple[Mapping[str, Any], types.CodeType]],
) -> Iterator[tuple[Mapping[str, Any], types.CodeType]]:
    """Yield the code with its globals, and each function with the names that it imports itself."""
    for globals_, code in codes:
        yield globals_, code
        for part in inner_code(code):
            if part.co_flags & OPTIMIZED and (local := dict(_imported_variables(part))):
                yield {**globals_, **local}, part


def _imported_variables(code: types.CodeType) -> Iterator[tuple[str, Any]]:
    """Yield the variables that a function's import statements set, with their values."""
    if _IMPORT_NAME not in code.co_code[::2]:
        return
    statements = find_imports(code)
    module: Any = None
    value: Any = MISSING
    for instruction in dis.get_instructions(code):
        if instruction.opname == "IMPORT_NAME":
            statement = next(statements)
            name = statement.name if statement.names else statement.name.partition(".")[0]
            module = value = None if statement.level else sys.modules.get(name)
        elif instruction.opname == "IMPORT_FROM":
            is_nested = not statement.names  # ``import a.b.c as d``
            value = getattr(value if is_nested else module, "__dict__", {}).get(instruction.argval)
        elif instruction.opname.startswith("STORE_") and value is not MISSING:
            if value is not None:
                yield (
                    instruction.argval
                    if isinstance(instruction.argval, str)
                    else instruction.argval[0],
                    value,
                )
            value = MISSING


def string_constants(codes: Iterable[tuple[Any, types.CodeType]]) -> set[str]:
    """Return the constants in the code that can be names of attributes or modules."""
    constants = [
        constant for _, code in codes for part in inner_code(code) for constant in part.co_consts
    ]
    texts = {
        text
        for constant in constants
        for text in (constant if type(constant) is tuple else (constant,))
    }
    return {text for text in texts if type(text) is str and not text.startswith("__")}


def attribute_paths(code: types.CodeType) -> tuple[tuple[AttributePath, int], ...]:
    """Return the dotted names in the code, and what it does with them."""
    return _cached_paths(code, len(sys.modules))  # its imports can have run since


@functools.lru_cache(maxsize=1 << 14)
def _cached_paths(code: types.CodeType, modules: int) -> tuple[tuple[AttributePath, int], ...]:
    return tuple(dict.fromkeys(path for part in inner_code(code) for path in _paths_in(part)))


def _paths_in(code: types.CodeType) -> Iterator[tuple[AttributePath, int]]:
    operations, arguments = code.co_code[::2], code.co_code[1::2]
    by_name = -1  # where the first argument of setattr or vars is
    local = _local_imports(code)
    if local:  # treat these variables like globals
        operations = bytes(
            _LOAD_NAME if at in local else opcode_ for at, opcode_ in enumerate(operations)
        )
    for match in _DOTTED.finditer(operations):
        path, high = [], 0
        for at in range(*match.span()):
            operation, argument = operations[at], high << 8 | arguments[at]
            high = argument if operation == _EXTENDED_ARG else 0
            if at in local:
                path.append(local[at])
            elif operation in _SHIFTS:
                path.append(code.co_names[argument >> _SHIFTS[operation]])
        if match.start() == by_name or "__dict__" in path:
            yield (
                tuple(path[: path.index("__dict__")] if "__dict__" in path else path),
                SETS_BY_NAME,
            )
        if path in (["setattr"], ["vars"]):
            by_name = match.end() + (operations[match.end()] == _PUSH_NULL)
        if len(path) > 1 and not match["sets"] and _STORES.match(operations, match.end()):
            yield tuple(path), ALIASES
        if match["sets"]:
            yield tuple(path), SETS
        elif match["item"] is not None and _changes_item(operations, arguments, match.end()):
            yield tuple(path), CHANGES_ITEM
        elif len(path) > 1 or SETUP_FUNCTION_NAME.match(path[0]):
            yield tuple(path), READS


def _local_imports(code: types.CodeType) -> dict[int, str]:
    """Return the instructions that load a variable which an import can have set, with its name."""
    if not code.co_flags & OPTIMIZED:
        return {}
    if not code.co_freevars and _IMPORT_NAME not in code.co_code[::2]:
        return {}
    names = {*code.co_freevars, *(name for name, _ in _imported_variables(code))}
    return {
        instruction.offset // 2: name
        for instruction in dis.get_instructions(code)
        if instruction.opname == "LOAD_DEREF" or "LOAD_FAST" in instruction.opname
        if (
            name := instruction.argval
            if isinstance(instruction.argval, str)
            else instruction.argval[-1]
        )
        in names
    }


def _changes_item(operations: bytes, arguments: bytes, start: int) -> bool:
    """Whether code that has just loaded an object changes an item of it, or of an item of it.

    Other code that ends in the same operation has used the object up before, or loads more after
    it: ``mine[key] = table[key]`` loads ``mine`` after the item of ``table``.
    """
    depth, high = 1, 0  # of the stack, from this object on
    for at in range(start, len(operations)):
        operation, argument = operations[at], high << 8 | arguments[at]
        high = argument if operation == _EXTENDED_ARG else 0
        if operation in _SETS_ITEM or depth < 1:
            return depth == 2
        if operation in _COPIES and depth == 2:  # ``table[key] += 1``
            return True
        if operation not in (_CACHE, _EXTENDED_ARG):
            stack_argument = argument if operation >= opcode.HAVE_ARGUMENT else None
            depth += opcode.stack_effect(operation, stack_argument, jump=False)
    return False


def _compile_dotted_pattern() -> re.Pattern[bytes]:
    """Return what matches the operations of ``a.b.c``, and of statements that set it, delete it or
    change one of its items."""

    def one_of(*names: str) -> bytes:
        numbers = [opcode.opmap.get(name, 256) for name in names]
        codes = [bytes([number]) for number in numbers if number < 256]  # only compilers use others
        return b"[" + b"".join(map(re.escape, codes)) + b"]"

    large, cache = one_of("EXTENDED_ARG") + b"*", b"\\0*"
    start = one_of("LOAD_NAME", "LOAD_GLOBAL") + cache
    attribute = large + one_of("LOAD_ATTR", "LOAD_METHOD") + cache
    added_to = one_of("COPY", "DUP_TOP") + attribute
    sets = b"(?P<sets>" + large + one_of("STORE_ATTR", "DELETE_ATTR") + b"|" + added_to + b"|)"
    changes = one_of("STORE_SUBSCR", "DELETE_SUBSCR")
    ends = one_of(
        *("POP_TOP", "RETURN_VALUE", "STORE_ATTR", "DELETE_ATTR"),
        *("STORE_NAME", "STORE_FAST", "STORE_GLOBAL"),
    )
    key = ends.replace(b"[", b"[^", 1) + b"{0,%d}?" % _KEY_OPERATIONS_MAX
    item = b"(?P<item>(?=" + key + changes + b"))?"
    return re.compile(large + start + b"(?:" + attribute + b")*" + sets + item, re.DOTALL)


_DOTTED = _compile_dotted_pattern()


@functools.lru_cache(maxsize=1 << 14)
def names_and_strings_in(code: types.CodeType) -> frozenset[str]:
    """Return the names and the strings in the code, and in all code that is defined in it."""
    names = {name for part in inner_code(code) for name in part.co_names}
    return frozenset(names | string_constants([(None, code)]))
