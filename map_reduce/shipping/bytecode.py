"""Reads from bytecode which names a function imports, reads and sets."""

from __future__ import annotations

import dis
import functools
import linecache
import marshal
import opcode
import re
import sys
import threading
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from map_reduce.pickling.arrival import FUTURE_FLAGS
from map_reduce.pickling.objects import (
    MAINS,
    is_own,
)
from map_reduce.util.gc_pause import frame_of

_OPTIMIZED = 1  # ``inspect.CO_OPTIMIZED``: the code of a function
_IMPORT_NAME = opcode.opmap["IMPORT_NAME"]
_EXTENDED_ARG = opcode.opmap["EXTENDED_ARG"]
_SMALL_INT = opcode.opmap.get("LOAD_SMALL_INT")


class Import(NamedTuple):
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


def imports_of(code: types.CodeType) -> Iterator[Import]:
    """Yield the import statements of this code object, without those of functions defined in it."""
    operations = code.co_code[::2]
    at = operations.find(_IMPORT_NAME)
    while at >= 0:
        number, before = _operand(code, operations, at)
        names, before = _constant(code, operations, before)
        level, _ = _constant(code, operations, before)
        yield Import(level, code.co_names[number], names or ())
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


# ----------------------------------------------------------------------
# Find what a script has changed in installed packages.
#
# Nodes import installed packages, so they do not see what the script did to them::
#
#     ImageFile.LOAD_TRUNCATED_IMAGES = True            sets an attribute
#     nltk.data.path.append("corpora")                  changes a list
#     yaml.SafeLoader.add_constructor("!at", place)     registers the user's own function
#     requests.get = cached_get                         replaces a function
#     del textwrap.indent                               deletes one
#     setattr(json, name, 5)                            sets one whose name the code may not tell
#     mimetypes.types_map[".log"] = "text/plain"        changes an item
#     table = mimetypes.types_map                       may change it through this variable
#     torch.set_default_dtype(torch.float64)            calls a function that does so
#
# The places of such changes are read from the script's code; their present values are sent. For the
# last kind, that is what ``get_default_dtype`` returns or, without such a function, the object
# whose method is called, or the globals that the code of the function names.
#
# The code of a function also tells which attributes it uses: those that the user's own objects have
# replaced, as ``unittest.mock.patch`` does, are sent as well.
#
# This looks at ``type(value)`` only: ``isinstance`` makes lazy objects, such as Django's
# settings, do their work.


PlaceInData = tuple[str, ...]
"""An installed module, and the names that lead from it to a changed attribute."""

MISSING = object()
"""The value of a place where nothing is."""

READS, CHANGES_ITEM, SETS, SETS_BY_NAME, ALIASES = range(5)
"""What code does with a dotted name. If it reads the name, it may call a method of that name. If it
gives the object another name, it may change the object through that one."""


def scopes(
    codes: Iterable[tuple[Mapping[str, Any], types.CodeType]],
) -> Iterator[tuple[Mapping[str, Any], types.CodeType]]:
    """Yield the code with its globals, and each function with the names that it imports itself."""
    for known, code in codes:
        yield known, code
        for part in inner_code(code):
            if part.co_flags & _OPTIMIZED and (local := dict(_imported_by(part))):
                yield {**known, **local}, part


def _imported_by(code: types.CodeType) -> Iterator[tuple[str, Any]]:
    """Yield the variables that a function's import statements set, with their values."""
    if _IMPORT_NAME not in code.co_code[::2]:
        return
    statements = imports_of(code)
    module: Any = None
    value: Any = MISSING
    for step in dis.get_instructions(code):
        if step.opname == "IMPORT_NAME":
            statement = next(statements)
            name = statement.name if statement.names else statement.name.partition(".")[0]
            module = value = None if statement.level else sys.modules.get(name)
        elif step.opname == "IMPORT_FROM":
            is_nested = not statement.names  # ``import a.b.c as d``
            value = getattr(value if is_nested else module, "__dict__", {}).get(step.argval)
        elif step.opname.startswith("STORE_") and value is not MISSING:
            if value is not None:
                yield step.argval if isinstance(step.argval, str) else step.argval[0], value
            value = MISSING


SETS_UP = re.compile(r"(set|register|add|use|enable|disable|activate|install)(?!.*(seed|state))")
"""Matches names of functions that set up a module."""


def texts_in(codes: Iterable[tuple[Any, types.CodeType]]) -> set[str]:
    """Return the constants in the code that can be names of attributes or modules."""
    constants = [one for _, code in codes for part in inner_code(code) for one in part.co_consts]
    texts = {text for one in constants for text in (one if type(one) is tuple else (one,))}
    return {text for text in texts if type(text) is str and not text.startswith("__")}


# ---------------------------------------------------------------- the script's code


def code_of(main: types.ModuleType) -> Iterator[types.CodeType]:
    """Yield the code of the script while it runs, or of a notebook's cells."""
    texts = map(str, _cells(main) or _typed())
    yield from (code for text in texts if (code := _compiled(text)) is not None)
    frame = frame_of(threading.main_thread().ident or 0)
    while frame is not None:
        if frame.f_globals is vars(main) and frame.f_code.co_name == "<module>":
            yield frame.f_code
        frame = frame.f_back


class Statement(NamedTuple):
    """A statement of the script that gives a global variable its value."""

    code: bytes
    """Marshalled."""
    place: tuple[int, int]
    """The numbers of the cell and the line."""
    names: frozenset[str]
    """Names that it uses when it runs."""
    inner: frozenset[str]
    """Names in its functions and texts."""


def statement_of(name: str) -> Statement | None:
    """Return the last statement at the top of the script, or of a notebook's cells, that defines
    this name; None if its text is not known."""
    found = (_statements(*text).get(name) for text in reversed(_texts()))
    return next((one for one in found if one is not None), None)


def expression_of(name: str) -> str | None:
    """Return the text of the last expression whose value the script gives to this name."""
    import ast  # only for messages

    for _, text, _, _ in reversed(_texts()):
        try:
            body = ast.parse(text).body
        except SyntaxError:  # a notebook's %magic
            continue
        for node in reversed(body):
            targets = node.targets if isinstance(node, ast.Assign) else []
            if any(isinstance(target, ast.Name) and target.id == name for target in targets):
                return ast.unparse(node.value)  # type: ignore[attr-defined]
    return None


def _texts() -> list[tuple[int, str, str, int]]:
    """Return the texts of the script or of a notebook's cells, each with its number, its file and
    the flags with which it was compiled."""
    main = sys.modules["__main__"]
    texts = [(number, str(cell), "<cell>", 0) for number, cell in enumerate(_cells(main))]
    for code in () if texts else code_of(main):
        text = "".join(linecache.getlines(code.co_filename))
        texts.append((0, text, code.co_filename, code.co_flags & FUTURE_FLAGS))
    return texts


@functools.lru_cache(maxsize=1024)
def _statements(number: int, text: str, file: str, flags: int) -> Mapping[str, Statement]:
    import ast  # seldom needed

    try:
        tree = ast.parse(text)
    except SyntaxError:
        return {}
    found = {}
    for node in tree.body:
        targets = getattr(node, "targets", None) or [getattr(node, "target", node)]
        defined = [getattr(target, "id", getattr(target, "name", None)) for target in targets]
        if not isinstance(node, ast.ClassDef | ast.Assign | ast.AnnAssign) or defined == [None]:
            continue
        compiled = compile(ast.Module([node], []), file, "exec", flags, True)
        at_once: set[str] = set()
        later: set[str] = set()
        for part in inner_code(compiled):
            runs_later = part.co_flags & _OPTIMIZED and part.co_name[0] != "<"
            (later if runs_later else at_once).update(part.co_names)
        notes = [one.annotation for one in ast.walk(node) if isinstance(one, ast.AnnAssign)]
        within = [part for note in notes for part in ast.walk(note)]
        at_once |= {one.id for one in within if isinstance(one, ast.Name)}  # they can be postponed
        texts = [one.value for one in ast.walk(node) if isinstance(one, ast.Constant)]
        later |= {word for text in texts for word in re.findall(r"\w+", str(text))}
        packed = marshal.dumps(compiled)
        made = Statement(
            packed, (number, node.lineno), frozenset(at_once), frozenset(later - at_once)
        )
        found.update(dict.fromkeys(filter(None, defined), made))
    return found


def functions_beside(main: types.ModuleType) -> Iterator[tuple[Mapping[str, Any], types.CodeType]]:
    """Yield the functions of the user's modules that the script has imported, with their globals:
    the script may have called one that sets up a package."""
    modules = {
        value.__name__ if issubclass(type(value), types.ModuleType) else value.__module__
        for value in [*vars(main).values()]
        if issubclass(type(value), types.ModuleType | types.FunctionType)
    }
    for code in code_of(main):
        modules.update(one.name for part in inner_code(code) for one in imports_of(part))
    for name in modules - MAINS:
        module = sys.modules.get(name or "")
        if module is not None and is_own(module):
            for value in [*vars(module).values()]:
                if issubclass(type(value), types.FunctionType) and value.__module__ == name:
                    yield vars(module), value.__code__


def _cells(main: types.ModuleType) -> list[Any]:
    """Return the texts of a notebook's cells that have run."""
    cells: Any = vars(main).get("In")
    return cells if issubclass(type(cells), list) and hasattr(sys, "ps1") else []


TYPED_MAX = 500


def _typed() -> list[str]:
    """Return the last statements that were typed into a console; before Python 3.13 the last lines.

    The lines can be those of former sessions. That does no harm: they only tell which values may
    have changed."""
    if not hasattr(sys, "ps1"):
        return []
    kept = {**linecache.cache, **getattr(linecache, "_interactive_cache", {})}
    if typed := ["".join(entry[2]) for name, entry in kept.items() if "<python-input" in str(name)]:
        return typed[-TYPED_MAX:]
    if (readline := sys.modules.get("readline")) is None:
        return []
    last: int = readline.get_current_history_length()
    numbers = range(max(1, last - TYPED_MAX), last + 1)
    return [(readline.get_history_item(number) or "").strip() for number in numbers]


@functools.lru_cache(maxsize=1024)
def _compiled(cell: str) -> types.CodeType | None:
    try:
        return compile(cell, "<cell>", "exec")
    except SyntaxError:  # it awaits something
        return None


def _paths(code: types.CodeType) -> tuple[tuple[PlaceInData, int], ...]:
    """Return the dotted names in the code, and what it does with them."""
    return _cached_paths(code, len(sys.modules))  # its imports can have run since


@functools.lru_cache(maxsize=1 << 14)
def _cached_paths(code: types.CodeType, modules: int) -> tuple[tuple[PlaceInData, int], ...]:
    return tuple(dict.fromkeys(path for part in inner_code(code) for path in _paths_in(part)))


def _paths_in(code: types.CodeType) -> Iterator[tuple[PlaceInData, int]]:
    operations, arguments = code.co_code[::2], code.co_code[1::2]
    by_name = -1  # where the first argument of setattr or vars is
    local = _local_imports(code)
    if local:  # treat these variables like globals
        operations = bytes(_LOAD_NAME if at in local else one for at, one in enumerate(operations))
    for found in _DOTTED.finditer(operations):
        path, high = [], 0
        for at in range(*found.span()):
            operation, argument = operations[at], high << 8 | arguments[at]
            high = argument if operation == _EXTENDED_ARG else 0
            if at in local:
                path.append(local[at])
            elif operation in _SHIFTS:
                path.append(code.co_names[argument >> _SHIFTS[operation]])
        if found.start() == by_name or "__dict__" in path:
            yield (
                tuple(path[: path.index("__dict__")] if "__dict__" in path else path),
                SETS_BY_NAME,
            )
        if path in (["setattr"], ["vars"]):
            by_name = found.end() + (operations[found.end()] == _PUSH_NULL)
        if len(path) > 1 and not found["sets"] and _STORES.match(operations, found.end()):
            yield tuple(path), ALIASES
        if found["sets"]:
            yield tuple(path), SETS
        elif found["item"] is not None and _changes_item(operations, arguments, found.end()):
            yield tuple(path), CHANGES_ITEM
        elif len(path) > 1 or SETS_UP.match(path[0]):
            yield tuple(path), READS


def _local_imports(code: types.CodeType) -> dict[int, str]:
    """Return the instructions that load a variable which an import can have set, with its name."""
    if not code.co_flags & _OPTIMIZED:
        return {}
    if not code.co_freevars and _IMPORT_NAME not in code.co_code[::2]:
        return {}
    names = {*code.co_freevars, *(name for name, _ in _imported_by(code))}
    return {
        step.offset // 2: name
        for step in dis.get_instructions(code)
        if step.opname == "LOAD_DEREF" or "LOAD_FAST" in step.opname
        if (name := step.argval if isinstance(step.argval, str) else step.argval[-1]) in names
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
            given = argument if operation >= opcode.HAVE_ARGUMENT else None
            depth += opcode.stack_effect(operation, given, jump=False)
    return False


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


def _dotted() -> re.Pattern[bytes]:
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


_DOTTED = _dotted()
