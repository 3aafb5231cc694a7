"""Finds the monkeypatches that the script has applied to installed packages.

Nodes import installed packages themselves, so they would not see changes such as these::

    ImageFile.LOAD_TRUNCATED_IMAGES = True            sets an attribute
    nltk.data.path.append("corpora")                  changes a list
    yaml.SafeLoader.add_constructor("!at", place)     registers the user's own function
    requests.get = cached_get                         replaces a function
    del textwrap.indent                               deletes an attribute
    setattr(json, name, 5)                            sets an attribute with a computed name
    mimetypes.types_map[".log"] = "text/plain"        changes an item
    table = mimetypes.types_map                       allows changes through an alias
    torch.set_default_dtype(torch.float64)            calls a function that makes a change

The changed attributes are found by analyzing the script's code, and their current values are sent.
In the last case, the value is the result of ``get_default_dtype``. If there is no such getter, it
is the object whose method is called, or the globals that the called function refers to.

A function's code also shows which attributes it uses. Any of these that have been replaced by
user-defined objects, for example with ``unittest.mock.patch``, are sent as well.

This module inspects only ``type(value)``, because ``isinstance`` triggers the evaluation of lazy
objects such as Django's settings.
"""

from __future__ import annotations

import abc
import builtins
import codecs
import encodings
import functools
import gc
import inspect
import re
import signal
import sys
import threading
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from map_reduce.analysis.bytecode import NameUse, find_imports, has_calls, inner_code
from map_reduce.pickling import rebuild
from map_reduce.pickling.changes import has_plain_state
from map_reduce.pickling.introspection import dispatch_implementations, is_mock, owning_module
from map_reduce.pickling.ownership import MAIN_NAMES, THIS_LIBRARY, is_user_module, unwrap_watched
from map_reduce.pickling.pickler import DeferredCall
from map_reduce.shipping.script import imported_functions, notebook_cells, script_code
from map_reduce.shipping.used_names import (
    MISSING,
    SETUP_FUNCTION_NAME,
    AttributePath,
    attribute_paths,
    iter_scopes,
    string_constants,
)
from map_reduce.system import signals

_PROCESS_MODULES = frozenset(
    ("sys", "os", "posix", "builtins", "threading", "signal", "_thread", "multiprocessing", "gc")
)
"""Modules with process-specific attributes. ``process_settings.py`` copies a few of those."""

_PATCHABLE_PROCESS_MODULES = ("sys", "os")
"""Process-specific modules whose monkeypatches are sent to workers.

The attributes in ``_INTERPRETER_ATTRIBUTES`` are excluded.
"""

_INTERPRETER_ATTRIBUTES = frozenset(
    (
        *("stdin", "stdout", "stderr", "__stdin__", "__stdout__", "__stderr__", "environ"),
        *("argv", "orig_argv", "path", "modules", "meta_path", "path_hooks", "ps1", "ps2"),
        *("path_importer_cache", "excepthook", "displayhook", "unraisablehook", "breakpointhook"),
        "tracebacklimit",
    )
)

_SETTINGS_MODULES = frozenset(("locale", "decimal", "numpy", "pandas", "warnings", "random", "csv"))
"""Modules whose settings ``pickling/process_settings.py`` copies."""

MUTATING_METHODS = frozenset(
    (
        "add",
        "append",
        "extend",
        "insert",
        "setdefault",
        "update",
        "clear",
        "discard",
        "pop",
        "remove",
    )
)
_CONTAINERS = (list, dict, set)

_SIGNALS = signals.filter_supported_signals("SIGALRM", "SIGVTALRM", "SIGPROF", "SIGUSR1", "SIGUSR2")
"""Signals that user functions might send to their own process to implement timeouts."""

_CONSTANTS = ("None", "True", "False", "Ellipsis", "NotImplemented", "IOError", "EnvironmentError")

_BUILTINS = {
    name: unwrap_watched(value)
    for name, value in vars(builtins).items()
    if name in _CONSTANTS
    or (
        getattr(value, "__module__", None) in ("builtins", "io", "_io", "_sitebuiltins")
        and getattr(value, "__name__", name) == name
    )
}
"""Python's original built-ins, by name."""

_REGISTRIES = {
    "copyreg": (("copyreg", "dispatch_table"),),
    "register_adapter": (("sqlite3", "adapters"),),
    "register_converter": (("sqlite3", "converters"),),
}
"""Maps a name such as ``copyreg`` to the dicts that code using the name might modify.

Each dict is given as (module, attribute).
"""

_FRAME_CLASSES = {
    "pandas": ("DataFrame", "Series", "Index"),
    "pandas.core.groupby": ("DataFrameGroupBy", "SeriesGroupBy"),
    "polars": ("DataFrame", "Series", "Expr", "LazyFrame"),
    "xarray": ("DataArray", "Dataset"),
}


def find_script_changes() -> Iterator[tuple[AttributePath, Any]]:
    """Yield (path, value) for each attribute of an installed package that the script changes."""
    main = sys.modules["__main__"]
    used = [(vars(main), code) for code in script_code(main)]
    codes = [*used, *imported_functions(main)]
    imported = _imported_containers(part for _, code in codes for part in inner_code(code))
    paths = {
        (id(globals_), *resolved): globals_
        for globals_, code in iter_scopes(codes)
        for resolved in attribute_paths(code)
    }
    for (_, path, use), globals_ in paths.items():
        if (
            use is NameUse.ALIASES
            and (resolved := _resolve_path(globals_, path, NameUse.READS, imported)) is not None
        ):
            if type(resolved[1]) in _CONTAINERS:
                yield resolved
            elif has_plain_state(resolved[1]):
                imported.setdefault(id(resolved[1]), resolved[0])
    for (_, path, use), globals_ in paths.items():
        if use is NameUse.ALIASES:
            continue
        if use is NameUse.SETS_BY_NAME:
            yield from _iter_named_attributes(globals_, path, string_constants(codes))
            continue
        changes = use is not NameUse.READS
        if changes and path == ("sys", "modules"):
            yield (
                path,
                DeferredCall(
                    rebuild.add_module_aliases, (_module_aliases(string_constants(codes)),)
                ),
            )
        if not changes and SETUP_FUNCTION_NAME.match(path[-1]):
            yield from _find_setup_call_changes(globals_, path)
        # A path that is only read can end in a method that modifies its object, so check the
        # object.
        owner = path if changes else path[:-1]
        resolved = _resolve_path(globals_, owner, use, imported) if owner else None
        if resolved is None:
            continue
        target, value = resolved
        if use is NameUse.SETS or (
            type(value) in _CONTAINERS and (changes or path[-1] in MUTATING_METHODS)
        ):
            yield target, value
        elif not changes and issubclass(type(value), type):
            yield from _user_registrations(target, value)
        elif path[-1] == "register" and (dispatched := dispatch_implementations(value)) is not None:
            user_entries = {
                kind: item for kind, item in dispatched[1].items() if _is_user_object(item)
            }
            yield target, DeferredCall(rebuild.register_implementations, (value, user_entries))

    names = {name for _, code in used for part in inner_code(code) for name in part.co_names}
    # In a console, the history may be incomplete, so assume that anything was registered.
    if hasattr(sys, "ps1") and not notebook_cells(main):
        names |= {"codecs", "register", "signal"} | _REGISTRIES.keys()
    if "codecs" in names and not names.isdisjoint(("register", "register_error")):
        yield ("codecs", "register"), DeferredCall(rebuild.register_codecs, _get_codecs())
    if "signal" in names:
        handlers = {int(item): signal.getsignal(item) for item in _SIGNALS}
        handlers = {number: item for number, item in handlers.items() if _is_user_object(item)}
        if handlers:
            yield ("signal", "signal"), DeferredCall(rebuild.set_signal_handlers, (handlers,))
    for name in names & _REGISTRIES.keys():
        for module, attribute in _REGISTRIES[name]:
            if (value := getattr(sys.modules.get(module), attribute, None)) is not None:
                yield (module, attribute), _user_entries((module, attribute), value)


def _imported_containers(codes: Iterable[types.CodeType]) -> dict[int, AttributePath]:
    """Map the id of each container imported with ``from … import`` to its module and name."""
    return {
        id(value): (statement.name, name)
        for code in codes
        for statement in find_imports(code)
        if type(module := sys.modules.get(statement.name)) is types.ModuleType
        for name in statement.names
        # Use vars(), because getattr() can trigger a lazy import.
        if type(value := vars(module).get(name)) in _CONTAINERS
    }


def _find_setup_call_changes(
    names: Mapping[str, Any], path: AttributePath
) -> Iterator[tuple[AttributePath, Any]]:
    """Yield the values that calling an installed module's setup function might have changed."""
    resolved = _resolve_path(names, path, NameUse.READS, {})
    if resolved is None or resolved[0][0] in _SETTINGS_MODULES:
        return
    (module, *inner), function = resolved
    function = getattr(function, "__func__", function) if len(inner) > 1 else function
    names = vars(sys.modules[module]) if module in sys.modules else {}
    getter = re.sub("^set", "get", inner[-1]) if inner else ""
    get = names.get(getter) if len(inner) == 1 else None
    if callable(get) and getter != inner[-1] and _makes_no_calls(get):
        try:
            value = get()
        except Exception:  # noqa: BLE001  the getter may require arguments
            return
        yield (module, *inner), DeferredCall(rebuild.call_setter, (function, get, value))
    elif issubclass(type(function), types.MethodType):
        holders = [name for name, value in [*names.items()] if value is function.__self__]
        yield from (((module, name), function.__self__) for name in holders)
    else:
        yield from _containers_used_by(function)


def _iter_named_attributes(
    names: Mapping[str, Any], path: AttributePath, strings: set[str]
) -> Iterator[tuple[AttributePath, Any]]:
    """Yield the attributes of the module or class at ``path`` whose names are in ``strings``."""
    resolved = _resolve_path(names, path, NameUse.READS, {})
    if resolved is not None and issubclass(type(resolved[1]), type | types.ModuleType):
        owner_path, owner = resolved
        for name in strings & vars(owner).keys():
            yield (*owner_path, name), vars(owner)[name]


def _module_aliases(strings: set[str]) -> dict[str, types.ModuleType | None]:
    """Return the ``sys.modules`` entries named in ``strings`` that are aliases of other modules.

    The value is None for a name whose import the script has blocked.
    """
    modules = {name: sys.modules[name] for name in strings & sys.modules.keys()}
    return {name: item for name, item in modules.items() if getattr(item, "__name__", "") != name}


def _makes_no_calls(function: Any) -> bool:
    """Return whether a function is built in or calls no other functions.

    Such a function is assumed not to open a connection or prompt for a password.
    """
    if type(function) is types.FunctionType:
        return not has_calls(function.__code__)
    return type(function) is types.BuiltinFunctionType


def _containers_used_by(function: Any, depth: int = 2) -> Iterator[tuple[AttributePath, Any]]:
    """Yield the containers that an installed function refers to, since it might modify them.

    The containers can belong to the function's module, to other modules, or to classes. The setup
    functions that it calls are searched too.
    """
    owner = owning_module(getattr(function, "__globals__", {}))
    code = getattr(function, "__code__", None)
    if owner is None or code is None or not depth or is_user_module(owner):
        return
    used = frozenset(code.co_names)
    holders: list[Any] = [owner, *(vars(owner).get(name) for name in used)]
    for holder in (*holders, *(function.__defaults__ or ())):
        if issubclass(type(holder), types.ModuleType):
            holder_path: AttributePath = (holder.__name__,)
        elif issubclass(type(holder), type):
            holder_path = (holder.__module__, *holder.__qualname__.split("."))
            yield from _user_registrations(holder_path, holder)
        else:
            continue
        if _is_excluded(holder_path[0]) or is_user_module(sys.modules.get(holder_path[0])):
            continue
        for name in used & vars(holder).keys():
            value = vars(holder)[name]
            kind = type(value)
            is_own_kind = holder is owner and kind.__module__ == owner.__name__
            if kind in (*_CONTAINERS, threading.local) or (is_own_kind and has_plain_state(value)):
                yield (*holder_path, name), value
            elif SETUP_FUNCTION_NAME.match(name):
                yield from _containers_used_by(getattr(value, "__func__", value), depth - 1)


def _get_codecs() -> tuple[list[Any], dict[str, Any]]:
    """Return the custom codec search functions, and the custom error handlers by name."""
    searches, handlers = _find_codec_registries()
    usual = type(codecs.strict_errors)
    return searches[1:], {k: v for k, v in [*handlers.items()] if type(v) is not usual}


@functools.cache
def _find_codec_registries() -> tuple[list[Any], dict[str, Any]]:
    """Return the interpreter's list of codec search functions and its dict of error handlers.

    Python does not expose them, so they are found through the garbage collector. That is slow if
    there are millions of objects.
    """
    search = encodings.search_function
    strict = codecs.lookup_error("strict")
    searches: list[Any] = []
    handlers: dict[str, Any] = {}
    for container in gc.get_referrers(search, strict):
        if type(container) is list and container[0] is search:
            searches = container
        elif type(container) is dict and "surrogateescape" in container:
            handlers = container
    return searches, handlers


def added_builtins() -> dict[str, Any]:
    """Return the built-ins that have been added or replaced since Python started."""
    console_names = ("_", "get_ipython") if hasattr(sys, "ps1") else ()
    return {
        name: value
        for name, value in [*vars(builtins).items()]
        if _BUILTINS.get(name, _BUILTINS) is not unwrap_watched(value)
        and not name.startswith("__")
        and name not in console_names
        # Workers need the real function (``pickling/mocked_open.py``).
        and not (name == "open" and is_mock(value))
    }


def frame_classes() -> Iterator[type]:
    """Yield the loaded data frame classes, which other packages often extend with methods."""
    for module, names in _FRAME_CLASSES.items():
        loaded = sys.modules.get(module)
        yield from (kind for name in names if (kind := getattr(loaded, name, None)) is not None)


def added_frame_methods(names: set[str]) -> Iterator[tuple[AttributePath, Any]]:
    """Yield the attributes with these names that other packages added to data frame classes."""
    for kind in frame_classes():
        package = kind.__module__.partition(".")[0]
        for name in names & vars(kind).keys():
            value = vars(kind)[name]
            maker = getattr(value, "_ns", None) or getattr(value, "_accessor", None) or value
            if str(getattr(maker, "__module__", package)).partition(".")[0] != package:
                yield (kind.__module__, kind.__name__, name), value


def replaced_attributes(
    module: types.ModuleType, code: types.CodeType
) -> Iterator[tuple[AttributePath, Any]]:
    """Yield an installed module's attributes that ``code`` uses and that the user has replaced.

    Attributes of the module's classes are included.
    """
    names = {name for part in inner_code(code) for name in part.co_names}
    if module.__name__ in _PATCHABLE_PROCESS_MODULES:
        names -= _INTERPRETER_ATTRIBUTES
    elif _is_excluded(module.__name__):
        return
    for name in names & vars(module).keys():
        value = vars(module)[name]
        if _is_user_object(value):
            yield (module.__name__, name), value
        elif issubclass(type(value), type) and value.__module__ != "builtins":
            for inner in names & vars(value).keys():
                if _is_user_object(member := vars(value)[inner]):
                    yield (module.__name__, name, inner), member


def is_open_mocked() -> bool:
    """Return whether a mock has replaced the built-in ``open``, and does not just record calls."""
    if not is_mock(mock := builtins.open):
        return False
    return getattr(mock, "_mock_wraps", None) is not _BUILTINS.get("open")


def _is_excluded(module: str) -> bool:
    root = module.partition(".")[0]
    return root in _PROCESS_MODULES or root == THIS_LIBRARY


def _is_user_object(value: Any) -> bool:
    """Return whether an object is a mock or is defined by the user's code."""
    if issubclass(type(value), types.MethodType):
        return _is_user_object(value.__self__) or _is_user_object(value.__func__)
    if issubclass(type(value), classmethod | staticmethod):
        value = value.__func__
    if is_mock(value):
        return True
    if issubclass(type(value), types.FunctionType):
        # Check __globals__, because functools.wraps overwrites __module__.
        return is_user_module(owning_module(value.__globals__))
    if issubclass(type(value), type):
        return is_user_module(sys.modules.get(value.__module__ or ""))
    kind = type(value).__module__
    return kind == "unittest.mock" or is_user_module(sys.modules.get(kind))


def _user_registrations(path: AttributePath, kind: type) -> Iterator[tuple[AttributePath, Any]]:
    """Yield the user's registrations with a class: dict entries and virtual subclasses."""
    for name, container in [*vars(kind).items()]:
        if type(container) is dict and any(map(_is_user_object, [*container.values()])):
            yield (*path, name), _user_entries((*path, name), container)
    if issubclass(type(kind), abc.ABCMeta):
        subclasses = [reference() for reference in abc._get_dump(kind)[0]]  # type: ignore[attr-defined]
        added = [item for item in subclasses if item is not None and _is_registered(item)]
        if added:
            yield path, DeferredCall(rebuild.register_subclasses, (kind, added))


def _is_registered(kind: type) -> bool:
    """Return whether the script might have registered this class with a standard ABC."""
    root = kind.__module__.partition(".")[0]
    return _is_user_object(kind) or (root != "builtins" and root in sys.stdlib_module_names)


def _user_entries(path: AttributePath, value: Any) -> Any:
    """Return a deferred call that adds the user's entries to a dict.

    If ``value`` is not a dict with such entries, it is returned unchanged.
    """
    user_entries = (
        {k: v for k, v in [*value.items()] if _is_user_object(v)} if type(value) is dict else {}
    )
    return DeferredCall(rebuild.add_entries, (path, user_entries)) if user_entries else value


def _resolve_path(
    names: Mapping[str, Any],
    path: AttributePath,
    use: NameUse,
    imported: Mapping[int, AttributePath],
) -> tuple[AttributePath, Any] | None:
    """Resolve a dotted name in the script to an installed module's attribute path and its value.

    The value is MISSING if the code sets or deletes an attribute that does not currently exist.
    """
    value: Any = names.get(path[0])
    if issubclass(type(value), type):
        target: AttributePath = (value.__module__, *value.__qualname__.split("."))
    elif issubclass(type(value), types.ModuleType):
        target = (value.__name__,)
    elif id(value) in imported:
        target = imported[id(value)]
    elif issubclass(type(value), types.FunctionType) and use is NameUse.READS:
        target = (value.__module__, value.__name__)
    else:
        return None
    module = sys.modules.get(target[0])
    if module is None or target[0] in MAIN_NAMES:
        return None
    if _is_excluded(target[0]) and not (
        use is NameUse.SETS
        and target[0] in _PATCHABLE_PROCESS_MODULES
        and path[-1] not in _INTERPRETER_ATTRIBUTES
    ):
        return None
    if is_user_module(module) and use is not NameUse.SETS:
        return None
    for number, name in enumerate(path[1:], 2):
        try:
            value = _get_attribute(value, name, use is NameUse.SETS, number == len(path))
        except Exception:  # noqa: BLE001  a user's __getattr__ can raise anything
            return None
        if value is MISSING:
            is_deleted = (
                use is NameUse.SETS
                and number == len(path)
                and not is_user_module(sys.modules.get(target[0]))
            )
            return ((*target, name), MISSING) if is_deleted else None
        # A module starts a new path, unless it is the value that the script assigns.
        is_assigned = use is NameUse.SETS and number == len(path)
        is_module = issubclass(type(value), types.ModuleType)
        target = (value.__name__,) if is_module and not is_assigned else (*target, name)
        if issubclass(type(value), staticmethod | classmethod):
            break
    return None if is_user_module(sys.modules.get(target[0])) else (target, value)


def _get_attribute(owner: Any, name: str, is_set: bool, is_last: bool) -> Any:
    """Return an attribute's value, or MISSING.

    Descriptors and ``__getattr__`` are invoked only if the script's assignment could also have run
    the object's own code.
    """
    if type(owner) is types.ModuleType and name in vars(owner):
        static = vars(owner)[name]
    else:
        static = inspect.getattr_static(owner, name, MISSING)
    if static is MISSING:
        by_code = is_last and not issubclass(type(owner), type | types.ModuleType)
    else:
        by_code = hasattr(type(static), "__set__")
    return getattr(owner, name, MISSING) if is_set and by_code else static
