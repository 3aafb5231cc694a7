"""Finds the changes that an installed console command has made to its own package's state.

After ``pip install .``, the user's program is an installed package, and the script consists only of
the few lines that call its ``main``. A *command* is such a package: its code is running, and it
imports this library. Tools that merely run the user's code, such as pytest, do not import it.

Nodes import the package like any other installed package, so its data files, extension modules and
cache keys are unaffected. Its *state* is the data that a job's functions can reach by name.

- All state that differs from a fresh import (``fresh_import.py``) is sent, and is part of the
  cache key.
- Workers create their own values for anything that cannot be pickled, so they also keep their own
  flags that record whether those values are initialized.
- Workers compare the unsent state with their own, and warn about differences
  (``pickling/comparison.py``). A cached run may not need any worker, so the script compares it too.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib
import inspect
import io
import itertools
import os
import sys
import types
import zlib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from map_reduce.analysis.bytecode import find_lazily_initialised, find_rebound_names
from map_reduce.pickling.comparison import (
    ENTRIES_MAX,
    digest_state,
    digest_variable,
    warn_about_difference,
)
from map_reduce.pickling.ownership import THIS_LIBRARY
from map_reduce.pickling.pickler import Pickler
from map_reduce.shipping.fresh_import import call_in_new_process
from map_reduce.shipping.used_names import AttributePath, names_and_strings_in

_Variables = dict[AttributePath, Any]
_Digests = dict[AttributePath, tuple[int, int | None]]

_CONSTANT_TYPES = (type(None), bool, int, float, str, bytes, tuple)

_WRAPPED_ATTRIBUTES = ("__wrapped__", "callback", "func")
"""Attributes in which ``functools``, click and ``cached_property`` store a decorated function."""


class Command:
    """An installed package that is running as the user's program and uses this library.

    Args:
        frames: the stack frames that are executing the package's code.
        modules: the package's loaded modules.
    """

    def __init__(
        self, package: str, frames: Iterable[types.FrameType], modules: Iterable[types.ModuleType]
    ) -> None:
        self._package = package
        self._frames = [*frames]
        self._variables: dict[str, list[tuple[AttributePath, Any]]] = defaultdict(list)
        for module in modules:
            for path, value in _iter_variables(module):
                self._variables[path[-1]].append((path, value))

    def find_constants(self, names: Iterable[str]) -> _Variables:
        """Return the reassigned constants that are reachable from code that uses ``names``."""
        reached, codes = self._find_reachable(names)
        on_demand = {name for code in codes for name in _filled_on_demand(code)}
        assigned = _list_assigned_names(self._list_own_code()) - on_demand
        return {
            path: value
            for path, value in reached.items()
            if path[-1] in assigned and _differs_from_source(path, value)
        }

    def find_changes(self, names: Collection[str]) -> _Variables:
        """Return the modified package variables that workers need for code that uses ``names``."""
        reached, codes = self._find_reachable(names)
        on_demand = {name for code in codes for name in _filled_on_demand(code)}
        constants = self.find_constants(names)
        rest = self._select_changed(
            _select_data(reached, constants), _list_defining_modules(reached)
        )
        all_changes = constants | rest
        unpicklable = {path for path, value in all_changes.items() if _digest_pickle(value) is None}
        if not unpicklable and any(path[-1] not in on_demand for path in rest):
            return all_changes
        # Workers must create the remaining values themselves. Omit the program's "initialized"
        # flags, which would make workers believe that the values already exist.
        called = {path[-1] for path in reached}
        flags = {
            name
            for code in codes
            if code.co_name in called and find_rebound_names(code)
            if self._find_reachable(code.co_names)[0].keys() & {*rest, *unpicklable}
            for name in find_rebound_names(code)
        }
        return {path: value for path, value in constants.items() if path[-1] not in flags}

    def _select_changed(self, data: _Variables, modules: tuple[str, ...]) -> _Variables:
        """Return the variables in ``data`` that the program has changed since importing them."""
        codes = self._find_reachable(self._variables)[1] if data else ()
        assigned = _list_assigned_names(codes)
        changed = {
            path: value
            for path, value in data.items()
            # A value that defines its own hash, such as a string, can change only through
            # assignment.
            if inspect.getattr_static(type(value), "__hash__") in (None, object.__hash__)
            or path[-1] in assigned
            or _differs_from_source(path, value)
        }
        first = _digest_fresh_import(self._package, modules) if changed else {}
        changed = {
            path: value
            for path, value in changed.items()
            if first and first.get(path) != _digest(value, self._package)
        }
        # A value that differs between two fresh imports, such as a random generator, is
        # process-specific and does not count as a change.
        second = _digest_fresh_import(self._package, modules, number=2) if changed else {}
        return {path: changed[path] for path in changed if first.get(path) == second.get(path)}

    def digest_variables(self, names: Iterable[str]) -> dict[AttributePath, int]:
        """Return digests of the variables that are reachable from code that uses these names."""
        return {
            path: digest_variable(value, self._package)
            for path, value in self._find_reachable(names)[0].items()
            if not issubclass(type(value), types.ModuleType)
        }

    def find_unsent(self, names: Iterable[str], *, is_inline: bool) -> _Variables:
        """Return the reachable variables that workers will not receive, although they changed.

        A variable has changed if its value differs from the value after a fresh import. Warns about
        each variable unless the run is inline. If the fresh import fails, returns all variables
        that might differ.
        """
        names = {*names}
        sent = self.find_changes(names)
        reached = self._find_reachable(names)[0]
        data = _select_data(reached, sent)
        candidates = {path: value for path, value in data.items() if not callable(value)}
        imported = (
            _digest_fresh_import(self._package, _list_defining_modules(reached))
            if candidates
            else {}
        )
        if not imported:
            return candidates
        unsent = {
            path: value
            for path, value in candidates.items()
            if path not in imported or imported[path][0] != digest_state(value, self._package)
        }
        for path in () if is_inline else sorted(unsent):
            warn_about_difference(path)
        return unsent

    def warn_about_constants(self, name: str, initializer_name: str) -> None:
        """Warn about the reassigned constants that the named function or class uses.

        Skips the constants that it assigns itself, and those that the initializer uses. Also skips
        proxies, because a warning must not run user code.
        """
        reached, codes = self._find_reachable([name], skip_proxies=True)
        own_code = self._list_own_code(skip_proxies=True)
        assigned = _list_assigned_names(own_code) - _list_assigned_names(codes)
        sent = self._find_reachable([initializer_name], skip_proxies=True)[0]
        for path in sorted(reached.keys() - sent.keys()):
            if path[-1] in assigned and _differs_from_source(path, reached[path]):
                warn_about_difference(path)

    def _find_reachable(
        self, names: Iterable[str], *, skip_proxies: bool = False
    ) -> tuple[_Variables, set[types.CodeType]]:
        """Return the package's variables and code objects that are reachable from these names."""
        todo = [*names]
        seen = set()
        reached: _Variables = {}
        codes: set[types.CodeType] = set()
        while todo:
            name = todo.pop()
            if name not in seen:
                seen.add(name)
                for path, value in self._variables.get(name, ()):
                    reached[path] = value
                    new = {*_iter_code(value, self._package, skip_proxies)} - codes
                    codes |= new
                    todo += (word for code in new for word in names_and_strings_in(code))
        return reached, codes

    def _list_own_code(self, *, skip_proxies: bool = False) -> set[types.CodeType]:
        """Return the code of the running functions and of the functions they refer to by name."""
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
        return running.union(*(_iter_code(value, self._package, skip_proxies) for value in named))


def find_commands(running: Mapping[str, list[types.FrameType]]) -> list[Command]:
    """Return a :class:`Command` for each running package that uses this library.

    ``running`` maps each package to its stack frames.
    """
    # Copy the dict first, because another thread can import a module while tuple() iterates.
    names = _group_by_package(tuple(sys.modules.copy()))
    modules = {package: _list_modules(names.get(package, ())) for package in running}
    return [
        Command(package, frames, modules[package])
        for package, frames in running.items()
        if any(THIS_LIBRARY in _imported_roots(frame.f_code) for frame in frames)
        or any(map(_uses_this_library, modules[package]))
    ]


def _list_assigned_names(codes: Iterable[types.CodeType]) -> set[str]:
    return {name for code in codes for name in find_rebound_names(code)}


def _select_data(reached: _Variables, sent: _Variables) -> _Variables:
    """Return the variables that are not sent and whose values might differ from a fresh import."""
    return {
        path: value
        for path, value in reached.items()
        if not (path in sent or issubclass(type(value), types.ModuleType))
        if _differs_from_source(path, value)
        or not (_is_definition(value) or path[1:] in _read_constants(sys.modules[path[0]]))
    }


def _is_definition(value: Any) -> bool:
    return issubclass(type(value), type) or hasattr(type(value), "__get__")


def _list_defining_modules(reached: _Variables) -> tuple[str, ...]:
    return tuple(
        sorted({path[0] for path in reached if type(reached[path]) is not types.ModuleType})
    )


def _digest(value: Any, package: str) -> tuple[int, int | None]:
    return digest_state(value, package), _digest_pickle(value)


class _OrderedPickler(Pickler):
    """A pickler whose output does not depend on set ordering or on which strings are shared."""

    def persistent_id(self, value: Any) -> int | list[int] | None:
        if type(value) is str:
            return zlib.crc32(value.encode("utf-8", "surrogatepass"))
        if type(value) is types.FunctionType:
            return digest_state(value, "")
        is_set = type(value) in (set, frozenset)
        return sorted(digest_state(member, "") for member in value) if is_set else None


def _digest_pickle(value: Any) -> int | None:
    """Return a digest of a value's pickle, or None if it cannot be pickled.

    Unlike ``digest_state``, this also covers objects from other packages.
    """
    file = io.BytesIO()
    try:
        _OrderedPickler(file).dump(value)
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        return None
    return zlib.crc32(file.getbuffer())


@functools.cache
def _digest_fresh_import(package: str, modules: tuple[str, ...], number: int = 1) -> _Digests:
    """Import the modules in a new process, and return digests of their variables.

    Results are cached, so pass a different ``number`` to start another process. The result is empty
    if the import fails.
    """
    apps = getattr(sys.modules.get("django.apps"), "apps", None)
    needs_django = getattr(apps, "ready", False) and "DJANGO_SETTINGS_MODULE" in os.environ
    digest = functools.partial(_digest_imported, package, modules, needs_django)
    return call_in_new_process(digest, package, *modules) or {}


def _digest_imported(package: str, modules: tuple[str, ...], needs_django: bool) -> _Digests:
    # Django models cannot be imported before django.setup() has run.
    if needs_django:
        importlib.import_module("django").setup()
    return {
        path: _digest(value, package)
        for module in [*map(importlib.import_module, modules)]
        for path, value in _iter_variables(module)
    }


def _list_modules(names: Iterable[str]) -> list[types.ModuleType]:
    return [
        module
        for name in names
        if type(module := sys.modules.get(name)) is types.ModuleType and module.__name__ == name
    ]


# Every pickle and fingerprint needs this. There can be thousands of names, and they rarely change.
@functools.lru_cache(maxsize=1)
def _group_by_package(names: tuple[str, ...]) -> Mapping[str, list[str]]:
    groups = defaultdict(list)
    for name in names:
        groups[_root_of(name)].append(name)
    return groups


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
    """Return a cheap superset of the top-level packages that the code imports."""
    return {_root_of(name) for name in code.co_names}


def _root_of(module: object) -> str:
    return str(module).partition(".")[0]


def _iter_variables(module: types.ModuleType) -> Iterator[tuple[AttributePath, Any]]:
    """Yield a module's global variables and the attributes of the classes it defines."""
    for name, value in [*vars(module).items()]:
        if not name.startswith("__"):
            yield (module.__name__, name), value
            if issubclass(type(value), type) and value.__module__ == module.__name__:
                for inner, member in [*vars(value).items()]:
                    if not inner.startswith("__"):
                        yield (module.__name__, name, inner), member


def _iter_code(
    value: Any, package: str, skip_proxies: bool, depth: int = 5
) -> Iterator[types.CodeType]:
    """Yield the package's code objects found in a function, class, instance or container."""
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
        is_skipped = skip_proxies and _is_proxy(kind)
        attributes = {} if is_skipped else object.__getattribute__(value, "__dict__")
        parts += (attributes[name] for name in _WRAPPED_ATTRIBUTES if name in attributes)
    if kind is types.FunctionType and _root_of(value.__globals__.get("__name__")) == package:
        yield value.__code__
        for cell in value.__closure__ or ():
            # Reading an empty cell raises ValueError.
            with contextlib.suppress(ValueError):
                parts.append(cell.cell_contents)
    elif _root_of(kind.__module__) == package:
        parts.append(kind)
    for part in parts if depth else ():
        # Skip a class's own instances, such as enum members, which lead back to the class.
        if not (issubclass(kind, type) and type(part) is value):
            yield from _iter_code(part, package, skip_proxies, depth - 1)


def _is_proxy(kind: type) -> bool:
    """Return whether reading an instance's ``__dict__`` runs Python code."""
    descriptor = inspect.getattr_static(kind, "__dict__", None)
    return type(descriptor) not in (types.GetSetDescriptorType, types.MemberDescriptorType)


_filled_on_demand = functools.lru_cache(maxsize=1 << 12)(find_lazily_initialised)


def _differs_from_source(path: AttributePath, value: Any) -> bool:
    """Return whether a variable's value differs from the literal that its source code assigns."""
    constants = _read_constants(sys.modules[path[0]])
    if path[1:] not in constants:
        return False
    return not _equals_literal(value, constants[path[1:]])


def _equals_literal(value: Any, literal: Any) -> bool:
    """Return whether a value has a literal's types and contents, without running user code."""
    kind = type(literal)
    if type(value) is not kind:
        return False
    if kind is dict:
        return _equals_literal([*value.items()], [*literal.items()])
    if kind in (tuple, list, set):
        return len(value) == len(literal) and all(map(_equals_literal, value, literal))
    # Unlike ==, repr distinguishes 0.0 from -0.0.
    return repr(value) == repr(literal) if kind in (float, complex) else bool(value == literal)


@functools.cache
def _read_constants(module: types.ModuleType) -> _Variables:
    try:
        return dict(_iter_constants(ast.parse(inspect.getsource(module)).body))
    except (OSError, TypeError, SyntaxError):  # The source is not available.
        return {}


def _iter_constants(body: list[ast.stmt]) -> Iterator[tuple[AttributePath, Any]]:
    """Yield the module or class variables that are assigned exactly once, to a literal."""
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
