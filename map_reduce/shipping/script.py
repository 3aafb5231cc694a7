"""Finds the code of the running script, notebook or interactive console."""

from __future__ import annotations

import functools
import linecache
import marshal
import re
import sys
import threading
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.analysis.bytecode import NameUse, find_imports, inner_code, is_function_body
from map_reduce.pickling.module_loader import FUTURE_FLAGS
from map_reduce.pickling.ownership import MAIN_NAMES, THIS_LIBRARY, is_user_module
from map_reduce.shipping.used_names import (
    ScopedCode,
    attribute_paths,
    iter_scopes,
    names_and_strings_in,
)
from map_reduce.util.gc_pause import get_thread_frame

if TYPE_CHECKING:
    from map_reduce.shipping.commands import Command

CONSOLE_STATEMENTS_MAX = 500

_NON_COMMAND_PACKAGES = sys.stdlib_module_names | {THIS_LIBRARY, ""}


def script_code(main: types.ModuleType) -> Iterator[types.CodeType]:
    """Yield the code objects of the running script, notebook cells or console history."""
    texts = map(str, notebook_cells(main) or _console_history())
    yield from (code for text in texts if (code := _compile_cell(text)) is not None)
    frame = get_thread_frame(threading.main_thread().ident or 0)
    while frame is not None:
        if frame.f_globals is vars(main) and frame.f_code.co_name == "<module>":
            yield frame.f_code
        frame = frame.f_back


def running_commands() -> list[Command]:
    """Return the running installed programs that use this library (see ``commands.py``)."""
    running: dict[str, list[types.FrameType]] = {}
    for thread in {threading.main_thread().ident or 0, threading.get_ident()}:
        frame = get_thread_frame(thread)
        while frame is not None:
            # Unlike __name__, the spec has the module's real name under ``python -m`` too.
            name = getattr(frame.f_globals.get("__spec__"), "name", "")
            package = str(name).partition(".")[0]
            module = None if package in _NON_COMMAND_PACKAGES else sys.modules.get(package)
            if module is not None and not is_user_module(module):
                running.setdefault(package, []).append(frame)
            frame = frame.f_back
    if not running:
        return []
    # Imported lazily because a plain script does not need it.
    from map_reduce.shipping import commands

    return commands.find_commands(running)


class ScriptStatement(NamedTuple):
    """A top-level statement of the script that defines a global variable."""

    code: bytes
    """The statement's marshalled code object."""
    place: tuple[int, int]
    """The statement's position, as (cell number, line number)."""
    names: frozenset[str]
    """Names that the statement uses while it executes."""
    inner: frozenset[str]
    """Names that appear only in the statement's function bodies and string literals."""


def find_statement(name: str) -> ScriptStatement | None:
    """Return the last top-level statement of the script or notebook that defines this name.

    Returns None if the source is not available.
    """
    statements = (_parse_statements(*text).get(name) for text in reversed(_source_texts()))
    return next((item for item in statements if item is not None), None)


def find_expression(name: str) -> str | None:
    """Return the source of the last expression that the script assigns to this name."""
    # Imported lazily because this function is used only for error messages.
    import ast

    for _, text, _, _ in reversed(_source_texts()):
        try:
            body = ast.parse(text).body
        except SyntaxError:  # A notebook cell can contain %magic commands.
            continue
        for node in reversed(body):
            targets = node.targets if isinstance(node, ast.Assign) else []
            if any(isinstance(target, ast.Name) and target.id == name for target in targets):
                return ast.unparse(node.value)  # type: ignore[attr-defined]
    return None


def _source_texts() -> list[tuple[int, str, str, int]]:
    """Return (number, source, file name, compiler flags) for the script or each notebook cell."""
    main = sys.modules["__main__"]
    texts = [(number, str(cell), "<cell>", 0) for number, cell in enumerate(notebook_cells(main))]
    for code in () if texts else script_code(main):
        text = "".join(linecache.getlines(code.co_filename))
        texts.append((0, text, code.co_filename, code.co_flags & FUTURE_FLAGS))
    return texts


@functools.lru_cache(maxsize=1024)
def _parse_statements(
    number: int, text: str, file: str, flags: int
) -> Mapping[str, ScriptStatement]:
    # Imported lazily because it is rarely needed.
    import ast

    try:
        tree = ast.parse(text)
    except SyntaxError:
        return {}
    statements = {}
    for node in tree.body:
        targets = getattr(node, "targets", None) or [getattr(node, "target", node)]
        defined = [getattr(target, "id", getattr(target, "name", None)) for target in targets]
        if not isinstance(node, ast.ClassDef | ast.Assign | ast.AnnAssign) or defined == [None]:
            continue
        compiled = compile(ast.Module([node], []), file, "exec", flags, dont_inherit=True)
        immediate: set[str] = set()
        deferred: set[str] = set()
        for part in inner_code(compiled):
            runs_later = is_function_body(part) and part.co_name[0] != "<"
            (deferred if runs_later else immediate).update(part.co_names)
        annotations = [
            item.annotation for item in ast.walk(node) if isinstance(item, ast.AnnAssign)
        ]
        # Postponed annotations are not compiled, so take their names from the syntax tree.
        annotation_nodes = [part for annotation in annotations for part in ast.walk(annotation)]
        immediate |= {item.id for item in annotation_nodes if isinstance(item, ast.Name)}
        constants = [item.value for item in ast.walk(node) if isinstance(item, ast.Constant)]
        deferred |= {word for constant in constants for word in re.findall(r"\w+", str(constant))}
        marshalled = marshal.dumps(compiled)
        statement = ScriptStatement(
            marshalled, (number, node.lineno), frozenset(immediate), frozenset(deferred - immediate)
        )
        statements.update(dict.fromkeys(filter(None, defined), statement))
    return statements


def imported_functions(
    main: types.ModuleType,
) -> Iterator[ScopedCode]:
    """Yield (globals, code) for each function of the user modules that the script imports.

    The script may have called one of them to configure a package.
    """
    modules = {
        value.__name__ if issubclass(type(value), types.ModuleType) else value.__module__
        for value in [*vars(main).values()]
        if issubclass(type(value), types.ModuleType | types.FunctionType)
    }
    for code in script_code(main):
        modules.update(item.name for part in inner_code(code) for item in find_imports(part))
    for name in modules - MAIN_NAMES:
        module = sys.modules.get(name or "")
        if module is not None and is_user_module(module):
            for value in [*vars(module).values()]:
                if issubclass(type(value), types.FunctionType) and value.__module__ == name:
                    yield vars(module), value.__code__


def notebook_cells(main: types.ModuleType) -> list[Any]:
    """Return the source of the notebook cells that have been executed."""
    cells: Any = vars(main).get("In")
    return cells if issubclass(type(cells), list) and hasattr(sys, "ps1") else []


def _console_history() -> list[str]:
    """Return the most recent statements typed into the interactive console.

    Before Python 3.13, only individual lines are available. The lines can come from earlier
    sessions. That is harmless, because they are only used to determine which values might have
    changed.
    """
    if not hasattr(sys, "ps1"):
        return []
    kept = {**linecache.cache, **getattr(linecache, "_interactive_cache", {})}
    if typed := ["".join(entry[2]) for name, entry in kept.items() if "<python-input" in str(name)]:
        return typed[-CONSOLE_STATEMENTS_MAX:]
    if (readline := sys.modules.get("readline")) is None:
        return []
    last: int = readline.get_current_history_length()
    numbers = range(max(1, last - CONSOLE_STATEMENTS_MAX), last + 1)
    return [(readline.get_history_item(number) or "").strip() for number in numbers]


@functools.lru_cache(maxsize=1024)
def _compile_cell(cell: str) -> types.CodeType | None:
    try:
        return compile(cell, "<cell>", "exec")
    except SyntaxError:  # The cell can contain a top-level await.
        return None


def find_script_assignments() -> set[str]:
    """Return the module attributes that the script's code assigns to, such as "db.engine"."""
    main = sys.modules["__main__"]
    return {
        ".".join((module.__name__, *path[1:]))
        for globals_, code in iter_scopes((vars(main), code) for code in script_code(main))
        for path, use in attribute_paths(code)
        if use is NameUse.SETS and type(module := globals_.get(path[0])) is types.ModuleType
    }


def list_script_modules(names: Iterable[str] = ()) -> list[types.ModuleType]:
    """Return the loaded user modules that the script refers to, plus those listed in ``names``.

    The script refers to a module if it imports it, holds it in a global variable, or mentions it in
    a string. For a package, all loaded submodules are included.
    """
    main = sys.modules["__main__"]
    named = {*names}
    for code in script_code(main):
        named |= names_and_strings_in(code)
    for value in [*vars(main).values()]:
        if issubclass(type(value), types.ModuleType):
            named.add(value.__name__)
        elif issubclass(type(value), type | types.FunctionType):
            named.add(value.__module__)
    roots = {str(name).partition(".")[0] for name in named} - MAIN_NAMES
    loaded = sys.modules.copy().items()
    return [
        item for name, item in loaded if name.partition(".")[0] in roots and is_user_module(item)
    ]
