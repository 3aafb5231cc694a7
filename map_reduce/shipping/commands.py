"""Finds the state that an installed command has given to its own package.

After ``pip install .``, the user's program is an installed package, and the script is only the few
lines that call its ``main``. Such a *command* is a package whose code is running, and that imports
this library. Tools that merely run the user's code, such as pytest, do not import it.

Nodes import the package like any installed one, so its data files, its compiled parts and its keys
in the cache stay as they are. Of the variables that a job's functions can reach by name:

- Those that the command has certainly changed are sent, and count for the cache. The command's code
  assigns to them, and their source gives them another constant.
- All others are compared in the worker, which warns of differences (``pickling/comparison.py``).
  A run with a cache may need no worker, so the script compares them too (``fresh_import.py``).
"""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib
import inspect
import itertools
import os
import sys
import types
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from map_reduce.pickling.comparison import ENTRIES_MAX, digest_state, warn_of_difference
from map_reduce.pickling.ownership import THIS_LIBRARY
from map_reduce.shipping.fresh_import import call_in_new_process
from map_reduce.shipping.used_names import AttributePath, names_and_strings_in
from map_reduce.util.bytecode import find_filled_on_demand, find_rebound_names

_CONSTANT_TYPES = (type(None), bool, int, float, str, bytes, tuple)

_WRAPPED_ATTRIBUTES = ("__wrapped__", "callback", "func")
"""Where decorators keep a function: those of ``functools``, click's and ``cached_property``."""


class Command:
    """A running package that uses this library.

    Args:
        frames: the package's frames on the stack.
    """

    def __init__(self, package: str, frames: Iterable[types.FrameType]) -> None:
        self._package = package
        self._frames = [*frames]
        self._variables: dict[str, list[tuple[AttributePath, Any]]] = defaultdict(list)
        for module in _list_modules(package):
            for path, value in _iter_variables(module):
                self._variables[path[-1]].append((path, value))

    def find_changes(self, names: Iterable[str]) -> dict[AttributePath, Any]:
        """Return the variables that code with these names can reach, and that the command has
        certainly changed."""
        reached, codes = self._reach(names)
        assigned = {name for code in self._list_own_code() for name in _rebound_names(code)}
        assigned -= {name for code in codes for name in _filled_on_demand(code)}
        return {
            path: value
            for path, value in reached.items()
            if path[-1] in assigned and _differs_from_source(path, value)
        }

    def digest_variables(self, names: Iterable[str]) -> dict[AttributePath, int]:
        """Return digests of the data that code with these names can reach."""
        return {
            path: digest_state(value, self._package)
            for path, value in self._reach(names)[0].items()
            if not issubclass(type(value), types.ModuleType)
        }

    def find_unsent(self, names: Iterable[str], *, is_inline: bool) -> dict[AttributePath, Any]:
        """Return the data that code with these names can reach, that differs from what an import
        makes, and that workers do not get. Warn of each, unless the run is inline.

        If the import fails, return all data that may differ.
        """
        names = {*names}
        sent, reached = self.find_changes(names), self._reach(names)[0]
        modules = {
            path[0] for path, value in reached.items() if type(value) is not types.ModuleType
        }
        in_doubt = {
            path: value
            for path, value in reached.items()
            if not (path in sent or callable(value) or issubclass(type(value), types.ModuleType))
            if path[1:] not in _read_constants(sys.modules[path[0]])
            or _differs_from_source(path, value)
        }
        imported = _import_afresh(self._package, tuple(sorted(modules))) if in_doubt else None
        if imported is None:
            return in_doubt
        unsent = {
            path: value
            for path, value in in_doubt.items()
            if imported.get(path) != digest_state(value, self._package)
        }
        for path in () if is_inline else sorted(unsent):
            warn_of_difference(path)
        return unsent

    def _reach(self, names: Iterable[str]) -> tuple[dict[AttributePath, Any], set[types.CodeType]]:
        """Return the variables and the code of the package that these names lead to."""
        todo, seen = [*names], set()
        reached: dict[AttributePath, Any] = {}
        codes: set[types.CodeType] = set()
        while todo:
            name = todo.pop()
            if name not in seen:
                seen.add(name)
                for path, value in self._variables.get(name, ()):
                    reached[path] = value
                    new = {*_iter_code(value, self._package)} - codes
                    codes |= new
                    todo += (word for code in new for word in names_and_strings_in(code))
        return reached, codes

    def _list_own_code(self) -> set[types.CodeType]:
        """Return the running functions, and the functions that these name."""
        running = {
            frame.f_code
            for frame in self._frames
            if frame.f_code.co_name != "<module>" or frame.f_globals["__name__"] == "__main__"
        }
        named = (
            value
            for code in running
            for name in code.co_names
            for _, value in self._variables.get(name, ())
        )
        return running | {code for value in named for code in _iter_code(value, self._package)}


def find_commands(running: Mapping[str, list[types.FrameType]]) -> list[Command]:
    """Return the commands among these installed packages, which are given with their frames."""
    return [
        Command(package, frames)
        for package, frames in running.items()
        if any(THIS_LIBRARY in _imported_roots(frame.f_code) for frame in frames)
        or any(map(_uses_this_library, _list_modules(package)))
    ]


@functools.cache
def _import_afresh(package: str, modules: tuple[str, ...]) -> dict[AttributePath, int] | None:
    apps = getattr(sys.modules.get("django.apps"), "apps", None)
    needs_django = getattr(apps, "ready", False) and "DJANGO_SETTINGS_MODULE" in os.environ
    digest = functools.partial(_digest_imported, package, modules, needs_django)
    return call_in_new_process(digest, package, *modules)


def _digest_imported(
    package: str, modules: tuple[str, ...], needs_django: bool
) -> dict[AttributePath, int]:
    if needs_django:  # models cannot be imported before that
        importlib.import_module("django").setup()
    return {
        path: digest_state(value, package)
        for module in [*map(importlib.import_module, modules)]
        for path, value in _iter_variables(module)
    }


def _list_modules(package: str) -> list[types.ModuleType]:
    prefix = f"{package}."
    return [
        module
        for name, module in sys.modules.copy().items()
        if (name == package or name.startswith(prefix)) and type(module) is types.ModuleType
        if module.__name__ == name
    ]


@functools.cache
def _uses_this_library(module: types.ModuleType) -> bool:
    for _, value in _iter_variables(module):
        kind = type(value)
        if kind is types.ModuleType:
            home = value.__name__
        else:
            home = (value if issubclass(kind, type | types.FunctionType) else kind).__module__
        if _root_of(home) == THIS_LIBRARY or (
            kind is types.FunctionType and THIS_LIBRARY in _imported_roots(value.__code__)
        ):
            return True
    return False


def _imported_roots(code: types.CodeType) -> set[str]:
    """Return more than these, but without decoding the code."""
    return {_root_of(name) for name in code.co_names}


def _root_of(module: object) -> str:
    return str(module).partition(".")[0]


def _iter_variables(module: types.ModuleType) -> Iterator[tuple[AttributePath, Any]]:
    """Yield the globals of a module, and the attributes of the classes that it defines."""
    for name, value in [*vars(module).items()]:
        if not name.startswith("__"):
            yield (module.__name__, name), value
            if issubclass(type(value), type) and value.__module__ == module.__name__:
                for inner, member in [*vars(value).items()]:
                    if not inner.startswith("__"):
                        yield (module.__name__, name, inner), member


def _iter_code(value: Any, package: str, depth: int = 5) -> Iterator[types.CodeType]:
    """Yield the package's code in a function, a class, an object's class or a table of those."""
    kind = type(value)
    parts: list[Any] = []
    if issubclass(kind, type):
        bases = (base for base in value.__mro__ if _root_of(base.__module__) == package)
        parts += (member for base in bases for member in vars(base).values())
    elif kind in (dict, list, tuple):
        members = value.values() if kind is dict else value
        parts += filter(callable, itertools.islice(members, ENTRIES_MAX))
    elif kind in (staticmethod, classmethod, types.MethodType):
        parts.append(value.__func__)
    elif kind is property:
        parts.append(value.fget)
    elif kind is functools.partial:
        parts.append(value.func)
    elif kind.__dictoffset__ and kind is not types.ModuleType:
        attributes = object.__getattribute__(value, "__dict__")
        parts += (attributes[name] for name in _WRAPPED_ATTRIBUTES if name in attributes)
    if kind is types.FunctionType and _root_of(value.__globals__.get("__name__")) == package:
        yield value.__code__
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # the cell is not filled yet
                parts.append(cell.cell_contents)
    elif _root_of(kind.__module__) == package:
        parts.append(kind)
    for part in parts if depth else ():
        if not (issubclass(kind, type) and type(part) is value):  # such as a member of an enum
            yield from _iter_code(part, package, depth - 1)


_rebound_names = functools.lru_cache(maxsize=1 << 12)(find_rebound_names)
_filled_on_demand = functools.lru_cache(maxsize=1 << 12)(find_filled_on_demand)


def _differs_from_source(path: AttributePath, value: Any) -> bool:
    """Whether the source gives this variable one constant, and the value is another."""
    constants = _read_constants(sys.modules[path[0]])
    if path[1:] not in constants:
        return False
    constant = constants[path[1:]]
    return type(value) is not type(constant) or repr(value) != repr(constant)


@functools.cache
def _read_constants(module: types.ModuleType) -> dict[AttributePath, Any]:
    try:
        return dict(_iter_constants(ast.parse(inspect.getsource(module)).body))
    except (OSError, TypeError, SyntaxError):  # it has no source
        return {}


def _iter_constants(body: list[ast.stmt]) -> Iterator[tuple[AttributePath, Any]]:
    """Yield the variables of a module or a class that get a constant, and nothing else."""
    scopes = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
    nodes = [node for item in body if not isinstance(item, scopes) for node in ast.walk(item)]
    bound = Counter(
        node.id for node in nodes if isinstance(node, ast.Name) and type(node.ctx) is ast.Store
    )
    for item in body:
        if isinstance(item, ast.ClassDef):
            yield from (((item.name, *path), value) for path, value in _iter_constants(item.body))
        elif isinstance(item, ast.Assign | ast.AnnAssign) and item.value is not None:
            try:
                value = ast.literal_eval(item.value)
            except (ValueError, TypeError):
                continue
            for target in item.targets if isinstance(item, ast.Assign) else [item.target]:
                is_single = isinstance(target, ast.Name) and bound[target.id] == 1
                if is_single and type(value) in _CONSTANT_TYPES:
                    yield (ast.unparse(target),), value
