"""Finds the installed packages without which every call of a user's function is certain to fail.

There are two such cases:

- The function starts by importing the package. Or it starts by importing a user module that the
  script has not loaded, and that module starts by importing the package.
- A user module starts by importing the package, and the function reads the imported name before its
  first branch, either directly or in a function that it calls there. The import alone is not
  enough, because workers skip failing statements in modules that the script has loaded
  (``module_loader.py``).

Any other statement could make a package importable. So imports that follow such a statement are
ignored, as are imports inside a called function. The user modules that the script has loaded run
first in a worker. If one of them contains more than definitions, only its own leading imports
count. If two of them do, no imports count.
"""

from __future__ import annotations

import ast
import inspect
import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache, partial
from typing import Any

from map_reduce.analysis.bytecode import find_leading_globals, find_leading_imports
from map_reduce.execution.pipeline import spreading
from map_reduce.pickling.ownership import MAIN_NAMES, is_user_module
from map_reduce.shipping.modules import UsedModules, read_own_source

_FALSE_IN_WORKERS = ("__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING")


def find_required_imports(function: object, used: UsedModules) -> Iterator[tuple[str, str]]:
    """Yield each installed top-level module that ``function`` needs, with the import's location."""
    while isinstance(function, partial | types.MethodType):
        if isinstance(function, types.MethodType):
            function = function.__func__
        elif function.func is spreading.call_with or function.func is spreading.await_with:
            function = function.args[0]
        else:
            function = function.func
    if isinstance(function, types.FunctionType):
        names = find_leading_imports(function.__code__)
        imported = [*_follow_imports(names, function.__qualname__, set())]
        if imported and _runs_code(used.own):
            imported = []
        for top, location in (*imported, *_follow_globals(function, used.own, set())):
            is_stand_in = getattr(sys.modules.get(top), "__name__", top) != top
            if top in used.installed and not is_stand_in:
                yield top, location


def _follow_imports(
    names: Iterable[str], location: str, seen: set[str]
) -> Iterator[tuple[str, str]]:
    for top in (name.partition(".")[0] for name in names):
        if (source := read_own_source(top)) is None:
            yield top, location
            continue
        if top not in sys.modules and top not in seen:
            inner = [module for module, _ in _parse_leading_imports(source)]
            yield from _follow_imports(inner, f"the module {top}", seen | {top})
        return


def _follow_globals(
    function: types.FunctionType, own: set[str], seen: set[object]
) -> Iterator[tuple[str, str]]:
    namespace = function.__globals__
    name = function.__globals__.get("__name__", "")
    if function in seen or not is_user_module(sys.modules.get(name)):
        return
    seen.add(function)
    imported = {} if name in MAIN_NAMES else _find_imported_globals(name, namespace)
    for (first, *attributes), is_called in find_leading_globals(function.__code__):
        if first in imported and not _runs_code(own - {name}):
            yield imported[first], f"the module {name}"
        value = namespace.get(first)
        for attribute in attributes:
            value = vars(value).get(attribute) if type(value) is types.ModuleType else None
        if (
            is_called
            and type(value) is types.FunctionType
            and not _is_generator_or_coroutine(value)
        ):
            yield from _follow_globals(value, own, seen)


def _is_generator_or_coroutine(function: types.FunctionType) -> bool:
    flags = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
    return bool(function.__code__.co_flags & flags)


def _find_imported_globals(name: str, namespace: Mapping[str, Any]) -> dict[str, str]:
    """Map each global that is bound by a module's leading imports to its top-level package."""
    imported: dict[str, str] = {}
    for module, variables in _parse_leading_imports(read_own_source(name) or ""):
        top = module.partition(".")[0]
        if read_own_source(top) is not None:
            break
        imported |= {key: top for key in variables if _find_package(namespace.get(key)) == top}
    return imported


def _find_package(value: Any) -> str:
    """Return the package of a module, class or function, or "" for a value that is sent as data."""
    if issubclass(type(value), types.ModuleType):
        return str(value.__name__).partition(".")[0]
    is_named = issubclass(type(value), type | types.FunctionType | types.BuiltinFunctionType)
    if is_named and getattr(sys.modules.get(value.__module__), value.__name__, None) is value:
        return str(value.__module__).partition(".")[0]
    return ""


def _runs_code(own: set[str]) -> bool:
    return not all(
        _has_only_definitions(read_own_source(name) or "") for name in own if name in sys.modules
    )


@lru_cache(maxsize=256)
def _has_only_definitions(source: str) -> bool:
    """Return whether a module contains only imports, functions, classes and plain constants."""
    try:
        return all(map(_is_definition, ast.parse(source).body))
    except SyntaxError:
        # A parser warning is raised as SyntaxError if the script turns warnings into errors.
        return False


def _is_definition(node: ast.stmt) -> bool:
    if isinstance(node, ast.If):
        return ast.unparse(node.test) in _FALSE_IN_WORKERS and not node.orelse
    if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
        return node.value is None or _is_definition(ast.Expr(node.value))
    if isinstance(node, ast.Expr | ast.Assign):
        return not any(
            isinstance(part, ast.Call | ast.Attribute | ast.Subscript) for part in ast.walk(node)
        )
    return isinstance(
        node, ast.Import | ast.ImportFrom | ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
    )


@lru_cache(maxsize=256)
def _parse_leading_imports(source: str) -> tuple[tuple[str, tuple[str, ...]], ...]:
    """Return the absolute imports at the start of a module, each with the names that it binds."""
    imports: list[tuple[str, tuple[str, ...]]] = []
    try:
        statements = ast.parse(source).body
    except SyntaxError:
        # A parser warning is raised as SyntaxError if the script turns warnings into errors.
        return ()
    for node in statements:
        # Skip lazy imports (Python 3.15 and later), which do not run when the module is loaded.
        if getattr(node, "is_lazy", False):
            continue
        if isinstance(node, ast.Import):
            imports += [(it.name, (it.asname or it.name.partition(".")[0],)) for it in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            imports.append((node.module, tuple(it.asname or it.name for it in node.names)))
        elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            break
    return tuple(imports)
