"""Finds what the script has changed in installed packages."""

from __future__ import annotations

import abc
import builtins
import codecs
import encodings
import functools
import gc
import opcode
import re
import signal
import sys
import threading
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from map_reduce.pickling import rebuild
from map_reduce.pickling.changes import has_plain_state
from map_reduce.pickling.objects import (
    MAINS,
    THIS_LIBRARY,
    is_own,
)
from map_reduce.pickling.pickler import Reference, dispatched_by, owner_of
from map_reduce.shipping.bytecode import (
    ALIASES,
    MISSING,
    READS,
    SETS,
    SETS_BY_NAME,
    SETS_UP,
    PlaceInData,
    _cells,
    _paths,
    code_of,
    functions_beside,
    imports_of,
    inner_code,
    scopes,
    texts_in,
)
from map_reduce.util.lazy import Late

TYPE_CHECKING = False  # as in ``util/environment.py``

if TYPE_CHECKING:
    import inspect
else:
    inspect = Late("inspect")


_OF_THE_PROCESS = frozenset(
    ("sys", "os", "posix", "builtins", "threading", "signal", "_thread", "multiprocessing", "gc")
)
"""Modules whose attributes describe one process. ``pickling/changes.py`` copies the exceptions."""

_ALSO_OF_SCRIPTS = ("sys", "os")
"""Those of them in which scripts set attributes, too, but for these:"""

_OF_ITS_INTERPRETER = frozenset(
    (
        *("stdin", "stdout", "stderr", "__stdin__", "__stdout__", "__stderr__", "environ"),
        *("argv", "orig_argv", "path", "modules", "meta_path", "path_hooks", "ps1", "ps2"),
        *("path_importer_cache", "excepthook", "displayhook", "unraisablehook", "breakpointhook"),
        "tracebacklimit",
    )
)

_COPIED = frozenset(("locale", "decimal", "numpy", "pandas", "socket", "warnings", "random", "csv"))
"""Modules whose settings ``pickling/changes.py`` copies."""

_CHANGES = frozenset(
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


def changed_by_script() -> Iterator[tuple[PlaceInData, Any]]:
    """Yield the places in installed packages that the script's code changes, and their values."""
    main = sys.modules["__main__"]
    used = [(vars(main), code) for code in code_of(main)]
    codes = [*used, *functions_beside(main)]
    imported = _imported_containers(part for _, code in codes for part in inner_code(code))
    paths = {(id(known), *found): known for known, code in scopes(codes) for found in _paths(code)}
    for (_, path, use), known in paths.items():
        if use == ALIASES and (found := _place(known, path, READS, imported)) is not None:
            if type(found[1]) in _CONTAINERS:
                yield found
            elif has_plain_state(found[1]):
                imported.setdefault(id(found[1]), found[0])
    for (_, path, use), known in paths.items():
        if use == ALIASES:
            continue
        if use == SETS_BY_NAME:
            yield from _set_by_name(known, path, texts_in(codes))
            continue
        if use and path == ("sys", "modules"):
            yield path, Reference(rebuild.with_modules, (_other_names(texts_in(codes)),))
        if not use and SETS_UP.match(path[-1]):
            yield from _set_up_by(known, path)
        owner = path if use else path[:-1]  # the last name can be a method's
        found = _place(known, owner, use, imported) if owner else None
        if found is None:
            continue
        place, value = found
        if use == SETS or (type(value) in _CONTAINERS and (use or path[-1] in _CHANGES)):
            yield place, value
        elif not use and issubclass(type(value), type):
            yield from _registered(place, value)
        elif path[-1] == "register" and (dispatched := dispatched_by(value)) is not None:
            mine = {kind: one for kind, one in dispatched[1].items() if _is_by_user(one)}
            yield place, Reference(rebuild.with_others, (value, mine))

    names = {name for _, code in used for part in inner_code(code) for name in part.co_names}
    if hasattr(sys, "ps1") and not _cells(main):  # what was typed before is not known
        names |= {"codecs", "register", "signal"} | _REGISTRIES.keys()
    if "codecs" in names and not names.isdisjoint(("register", "register_error")):
        yield ("codecs", "register"), Reference(rebuild.with_codecs, _codecs())
    if "signal" in names:
        handlers = {int(one): signal.getsignal(one) for one in _SIGNALS}
        handlers = {number: one for number, one in handlers.items() if _is_by_user(one)}
        if handlers:
            yield ("signal", "signal"), Reference(rebuild.with_handlers, (handlers,))
    for name in names & _REGISTRIES.keys():
        for module, held in _REGISTRIES[name]:
            if (value := getattr(sys.modules.get(module), held, None)) is not None:
                yield (module, held), _entries((module, held), value)


_SIGNALS = (signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGUSR1, signal.SIGUSR2)
"""Signals that functions can send to their own process, to limit their time."""


def _imported_containers(codes: Iterable[types.CodeType]) -> dict[int, PlaceInData]:
    """Return where installed modules have the containers that code imports by name, by ``id``."""
    return {
        id(value): (statement.name, name)
        for code in codes
        for statement in imports_of(code)
        if type(module := sys.modules.get(statement.name)) is types.ModuleType
        for name in statement.names
        if type(value := vars(module).get(name)) in _CONTAINERS  # getattr can import a package
    }


def _set_up_by(names: Mapping[str, Any], path: PlaceInData) -> Iterator[tuple[PlaceInData, Any]]:
    """Yield what this function of an installed module may have set."""
    found = _place(names, path, READS, {})
    if found is None or found[0][0] in _COPIED:
        return
    (module, *inner), function = found
    function = getattr(function, "__func__", function) if len(inner) > 1 else function
    names = vars(sys.modules[module]) if module in sys.modules else {}
    getter = re.sub("^set", "get", inner[-1]) if inner else ""
    get = names.get(getter) if len(inner) == 1 else None
    if callable(get) and getter != inner[-1] and _only_reads(get):
        try:
            value = get()
        except Exception:  # noqa: BLE001  it wants to know what to get
            return
        yield (module, *inner), Reference(rebuild.set_again, (function, get, value))
    elif issubclass(type(function), types.MethodType):
        held = [name for name, value in [*names.items()] if value is function.__self__]
        yield from (((module, name), function.__self__) for name in held)
    else:
        yield from _named_by(function)


def _set_by_name(
    names: Mapping[str, Any], path: PlaceInData, texts: set[str]
) -> Iterator[tuple[PlaceInData, Any]]:
    """Yield the attributes of this module or class that have one of these texts as their name."""
    found = _place(names, path, READS, {})
    if found is not None and issubclass(type(found[1]), type | types.ModuleType):
        place, owner = found
        for name in texts & vars(owner).keys():
            yield (*place, name), vars(owner)[name]


def _other_names(texts: set[str]) -> dict[str, types.ModuleType | None]:
    """Return the modules that have one of these texts as a further name; None for a name that
    cannot be imported, because the script prevents it."""
    found = {name: sys.modules[name] for name in texts & sys.modules.keys()}
    return {name: one for name, one in found.items() if getattr(one, "__name__", "") != name}


def _only_reads(function: Any) -> bool:
    """Whether it calls nothing else. So it does not open a connection or ask for a password."""
    if type(function) is types.FunctionType:
        code = function.__code__.co_code[::2]
        return not any("CALL" in opcode.opname[operation] for operation in {*code})
    return type(function) is types.BuiltinFunctionType


def _named_by(function: Any, depth: int = 2) -> Iterator[tuple[PlaceInData, Any]]:
    """Yield the containers that this function's code names, in its module and in others and their
    classes, and those that such functions name which it calls."""
    owner = owner_of(getattr(function, "__globals__", {}))
    code = getattr(function, "__code__", None)
    if owner is None or code is None or not depth or is_own(owner):
        return
    used = frozenset(code.co_names)
    holders: list[Any] = [owner, *(vars(owner).get(name) for name in used)]
    for holder in (*holders, *(function.__defaults__ or ())):
        if issubclass(type(holder), types.ModuleType):
            place: PlaceInData = (holder.__name__,)
        elif issubclass(type(holder), type):
            place = (holder.__module__, *holder.__qualname__.split("."))
            yield from _registered(place, holder)
        else:
            continue
        if _is_left_alone(place[0]) or is_own(sys.modules.get(place[0])):
            continue
        for name in used & vars(holder).keys():
            value = vars(holder)[name]
            kind = type(value)
            is_own_kind = holder is owner and kind.__module__ == owner.__name__
            if kind in (*_CONTAINERS, threading.local) or (is_own_kind and has_plain_state(value)):
                yield (*place, name), value
            elif SETS_UP.match(name):
                yield from _named_by(getattr(value, "__func__", value), depth - 1)


def _codecs() -> tuple[list[Any], dict[str, Any]]:
    """Return the functions that search for codecs, and the handlers of errors by name."""
    searches, handlers = _registries_of_codecs()
    usual = type(codecs.strict_errors)
    return searches[1:], {k: v for k, v in [*handlers.items()] if type(v) is not usual}


@functools.cache
def _registries_of_codecs() -> tuple[list[Any], dict[str, Any]]:
    """Return Python's own list and dict. No function of Python does, so the garbage collector finds
    them, which takes a while if there are millions of objects."""
    search, strict = encodings.search_function, codecs.lookup_error("strict")
    searches: list[Any] = []
    handlers: dict[str, Any] = {}
    for held in gc.get_referrers(search, strict):
        if type(held) is list and held[0] is search:
            searches = held
        elif type(held) is dict and "surrogateescape" in held:
            handlers = held
    return searches, handlers


def added_builtins() -> dict[str, Any]:
    """Return the builtins that Python does not have by itself, or not with this value."""
    of_console = ("_", "get_ipython") if hasattr(sys, "ps1") else ()
    return {
        name: value
        for name, value in [*vars(builtins).items()]
        if _BUILTINS.get(name, _BUILTINS) is not value
        and not name.startswith("__")
        and name not in of_console
    }


_CONSTANTS = ("None", "True", "False", "Ellipsis", "NotImplemented", "IOError", "EnvironmentError")

_BUILTINS = {
    name: value
    for name, value in vars(builtins).items()
    if name in _CONSTANTS
    or (
        getattr(value, "__module__", None) in ("builtins", "io", "_io", "_sitebuiltins")
        and getattr(value, "__name__", name) == name
    )
}
"""Those that Python has by itself."""

_REGISTRIES = {
    "copyreg": (("copyreg", "dispatch_table"),),
    "register_adapter": (("sqlite3", "adapters"),),
    "register_converter": (("sqlite3", "converters"),),
}
"""Functions that change a dict of their module, with these dicts."""


def kinds_of_frames() -> Iterator[type]:
    """Yield the classes of loaded packages to which others add methods."""
    for module, names in _OF_FRAMES.items():
        loaded = sys.modules.get(module)
        yield from (kind for name in names if (kind := getattr(loaded, name, None)) is not None)


_OF_FRAMES = {
    "pandas": ("DataFrame", "Series", "Index"),
    "pandas.core.groupby": ("DataFrameGroupBy", "SeriesGroupBy"),
    "polars": ("DataFrame", "Series", "Expr", "LazyFrame"),
    "xarray": ("DataArray", "Dataset"),
}


def replaced(module: types.ModuleType, code: types.CodeType) -> Iterator[tuple[PlaceInData, Any]]:
    """Yield the attributes of an installed module and its classes that this code uses, and that the
    user's own objects have replaced."""
    names = {name for part in inner_code(code) for name in part.co_names}
    if module.__name__ in _ALSO_OF_SCRIPTS:
        names -= _OF_ITS_INTERPRETER
    elif _is_left_alone(module.__name__):
        return
    for name in names & vars(module).keys():
        value = vars(module)[name]
        if _is_by_user(value):
            yield (module.__name__, name), value
        elif issubclass(type(value), type) and value.__module__ != "builtins":
            for inner in names & vars(value).keys():
                if _is_by_user(member := vars(value)[inner]):
                    yield (module.__name__, name, inner), member


def _is_left_alone(module: str) -> bool:
    root = module.partition(".")[0]
    return root in _OF_THE_PROCESS or root == THIS_LIBRARY


def _is_by_user(value: Any) -> bool:
    """Whether the user's code has made this object."""
    if issubclass(type(value), types.MethodType):
        return _is_by_user(value.__self__) or _is_by_user(value.__func__)
    if issubclass(type(value), classmethod | staticmethod):
        value = value.__func__
    if issubclass(type(value), types.FunctionType):
        return is_own(owner_of(value.__globals__))  # functools.wraps changes __module__
    if issubclass(type(value), type):
        return is_own(sys.modules.get(value.__module__ or ""))
    kind = type(value).__module__
    return kind == "unittest.mock" or is_own(sys.modules.get(kind))


def _registered(place: PlaceInData, kind: type) -> Iterator[tuple[PlaceInData, Any]]:
    """Yield the dicts of a class that hold the user's own functions or classes."""
    for name, held in [*vars(kind).items()]:
        if type(held) is dict and any(map(_is_by_user, [*held.values()])):
            yield (*place, name), _entries((*place, name), held)
    if issubclass(type(kind), abc.ABCMeta):
        found = [reference() for reference in abc._get_dump(kind)[0]]  # type: ignore[attr-defined]
        added = [one for one in found if one is not None and _is_registered(one)]
        if added:
            yield place, Reference(rebuild.with_subclasses, (kind, added))


def _is_registered(kind: type) -> bool:
    """Whether the script may have registered this class with an abstract one of Python's."""
    root = kind.__module__.partition(".")[0]
    return _is_by_user(kind) or (root != "builtins" and root in sys.stdlib_module_names)


def _entries(place: PlaceInData, value: Any) -> Any:
    """Return what adds the user's own entries to a dict; other values as they are."""
    mine = {k: v for k, v in [*value.items()] if _is_by_user(v)} if type(value) is dict else {}
    return Reference(rebuild.with_entries, (place, mine)) if mine else value


def _place(
    names: Mapping[str, Any], path: PlaceInData, use: int, imported: Mapping[int, PlaceInData]
) -> tuple[PlaceInData, Any] | None:
    """Return the place to which a path of the script's names leads, and its value.

    If code sets or deletes something that is not there, it is MISSING.
    """
    value: Any = names.get(path[0])
    if issubclass(type(value), type):
        place: PlaceInData = (value.__module__, *value.__qualname__.split("."))
    elif issubclass(type(value), types.ModuleType):
        place = (value.__name__,)
    elif id(value) in imported:
        place = imported[id(value)]
    elif issubclass(type(value), types.FunctionType) and use == READS:
        place = (value.__module__, value.__name__)
    else:
        return None
    module = sys.modules.get(place[0])
    if module is None or place[0] in MAINS:
        return None
    if _is_left_alone(place[0]) and not (
        use == SETS and place[0] in _ALSO_OF_SCRIPTS and path[-1] not in _OF_ITS_INTERPRETER
    ):
        return None
    if is_own(module) and use != SETS:
        return None
    for number, name in enumerate(path[1:], 2):
        try:
            value = _attribute(value, name, use == SETS, number == len(path))
        except Exception:  # noqa: BLE001  a user's __getattr__ can raise anything
            return None
        if value is MISSING:
            is_deleted = (
                use == SETS and number == len(path) and not is_own(sys.modules.get(place[0]))
            )
            return ((*place, name), MISSING) if is_deleted else None
        place = (value.__name__,) if issubclass(type(value), types.ModuleType) else (*place, name)
        if issubclass(type(value), staticmethod | classmethod):
            break
    return None if is_own(sys.modules.get(place[0])) else (place, value)


def _attribute(owner: Any, name: str, is_set: bool, is_last: bool) -> Any:
    """Return an attribute, or MISSING. Code of the object runs only if it also runs to set it."""
    if type(owner) is types.ModuleType and name in vars(owner):
        there = vars(owner)[name]
    else:
        there = inspect.getattr_static(owner, name, MISSING)
    if there is MISSING:
        by_code = is_last and not issubclass(type(owner), type | types.ModuleType)
    else:
        by_code = hasattr(type(there), "__set__")
    return getattr(owner, name, MISSING) if is_set and by_code else there
