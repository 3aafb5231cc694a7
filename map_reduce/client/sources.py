"""Collect what nodes need of a script: the user's modules, and its changes of installed packages.

The imports of a module are read from its code, so nothing has to run. Modules that the script has
not imported yet are found on the import path.
"""

from __future__ import annotations

import abc
import builtins
import codecs
import dis
import encodings
import functools
import gc
import importlib.machinery
import linecache
import marshal
import opcode
import os
import re
import signal
import sys
import threading
import types
import zlib
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from map_reduce.messages.identifiers import digest_of
from map_reduce.pickling import STREAM_PATHS, rebuild
from map_reduce.pickling.arrival import FUTURE_FLAGS, ModuleSource
from map_reduce.pickling.changes import has_plain_state
from map_reduce.pickling.objects import (
    MAINS,
    NEEDED_BY_IT,
    THIS_LIBRARY,
    folders_of,
    is_own,
    is_own_file,
    unwrapped,
)
from map_reduce.pickling.pickler import Reference, dispatched_by, owner_of
from map_reduce.tuples import NamedTuple
from map_reduce.util import environment
from map_reduce.util.lazy import Late
from map_reduce.util.machine import frame_of

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    import inspect
else:
    inspect = Late("inspect")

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


@functools.lru_cache(maxsize=1 << 14)
def names_in(code: types.CodeType) -> frozenset[str]:
    """Return the names and the strings in the code, and in all code that is defined in it."""
    names = {name for part in inner_code(code) for name in part.co_names}
    return frozenset(names | _texts_in([(None, code)]))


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


class _ModuleText(NamedTuple):
    """A module as it is on disk."""

    code: types.CodeType
    packed_code: bytes
    packed_text: bytes
    imports: tuple[Import, ...]
    """All import statements, also those inside its functions."""


class ModuleSources:
    """Collects the modules that one job needs."""

    def __init__(self) -> None:
        self.without: dict[str, types.ModuleType] = {}
        """Needed modules that cannot be made again from a source file."""
        self.imported: set[str] = set()
        """Modules that other modules import."""
        self._found: dict[str, ModuleSource] = {}
        self._needed: deque[str] = deque()
        self._codes: list[types.CodeType] = []

    def need(self, name: str) -> None:
        """Add a module, with the packages above it and everything that these import."""
        parts = name.split(".")
        self._needed.extend(".".join(parts[: count + 1]) for count in range(len(parts)))
        while self._needed:
            self._add(self._needed.popleft())

    def has(self, name: str) -> bool:
        return name in self._found or name in self.without

    def has_source(self, name: str) -> bool:
        return name in self._found

    def loaded(self) -> list[types.ModuleType]:
        """Return the modules with a source that the script has imported, in its order."""
        return [module for name, module in [*sys.modules.items()] if name in self._found]

    def need_imports(self, code: types.CodeType, package: str) -> Iterator[str]:
        """Add the modules that a function imports when it runs, and yield their names."""
        self._codes.append(code)
        for part in inner_code(code):
            for statement in imports_of(part):
                for name in statement.modules(package):
                    self.need(name)
                    yield name

    def added(self) -> Iterator[tuple[PlaceInData, Any]]:
        """Yield what the code uses of things that something has added: to Python's own names, as
        ``gettext.install`` does, and to data frames, as ``tqdm.pandas`` does."""
        kinds, builtins = [*_kinds_of_frames()], _added_builtins()
        if not kinds and not builtins:
            return
        names = {
            name for code in self._codes for part in inner_code(code) for name in part.co_names
        }
        yield from ((("builtins", name), builtins[name]) for name in names & builtins.keys())
        for kind in kinds:
            package = kind.__module__.partition(".")[0]
            for name in names & vars(kind).keys():
                value = vars(kind)[name]
                maker = getattr(value, "_ns", None) or getattr(value, "_accessor", None) or value
                if str(getattr(maker, "__module__", package)).partition(".")[0] != package:
                    yield (kind.__module__, kind.__name__, name), value

    def stream_paths(self) -> list[str]:
        """Return the paths of standard streams, such as /dev/stdout, that the code names."""
        texts = " ".join(text for code in self._codes for text in names_in(code) if "/" in text)
        return [path for path in STREAM_PATHS if path in texts]

    def found(self, contents: Mapping[str, Mapping[str, bytes]]) -> list[ModuleSource]:
        """Return all modules; those that the script has imported come first, in its order.

        Args:
            contents: of the modules without a source.
        """
        made = [
            ModuleSource(
                name,
                getattr(module, "__file__", None),
                folders_of(module) or None,
                b"",
                b"",
                contents.get(name, {}),
                True,
            )
            for name, module in self.without.items()
        ]
        order = {name: number for number, name in enumerate([*sys.modules])}
        found = [*self._found.values(), *made]
        return sorted(found, key=lambda one: order.get(one.name, len(order)))

    def _add(self, name: str) -> None:
        if name in self._found or name in self.without or name in MAINS:
            return
        module = sys.modules.get(name)
        if module is None:
            spec = _spec_of(name)
            if spec is None or not _is_own_spec(spec):
                return
            file, folders = spec.origin, spec.submodule_search_locations
        else:
            if not is_own(module):
                return
            spec = module.__spec__
            file, folders = getattr(module, "__file__", None), folders_of(module) or None
        packed = b"", b""
        if file is not None:
            read = None if spec is None else _read(name, spec.loader, _stamp(file))
            if read is None or (module is not None and not _is_as_written(module, read.code)):
                if module is not None:
                    self.without[name] = module
                return
            self._codes.append(read.code)
            self._follow(read, name if folders else name.rpartition(".")[0])
            packed = read.packed_code, read.packed_text
        elif not folders:
            self.without[name] = module  # type: ignore[assignment]  # made at run time
            return
        listed = None if folders is None else [os.path.abspath(folder) for folder in folders]
        self._found[name] = ModuleSource(name, file, listed, *packed, {}, module is not None)

    def _follow(self, read: _ModuleText, package: str) -> None:
        names = [one for statement in read.imports for one in statement.modules(package)]
        self._needed.extend(names)
        self.imported.update(names)


def _spec_of(name: str) -> importlib.machinery.ModuleSpec | None:
    """Return where a module would be imported from. Unlike ``importlib.util.find_spec``, this does
    not import the packages above it."""
    above, _, _ = name.rpartition(".")
    path = None
    if above:
        if (package := sys.modules.get(above)) is not None:
            path = folders_of(package)
        elif (spec := _spec_of(above)) is not None:
            path = spec.submodule_search_locations
        if not path:
            return None
    for finder in sys.meta_path:
        find = getattr(finder, "find_spec", None)
        if find is not None and (found := find(name, path, None)) is not None:
            return found  # type: ignore[no-any-return]
    return None


def _is_own_spec(spec: importlib.machinery.ModuleSpec) -> bool:
    if spec.has_location:
        return spec.origin is not None and is_own_file(spec.name, spec.origin)
    folders = spec.submodule_search_locations or ()  # none: a built-in module
    return bool(folders) and all(
        is_own_file(spec.name, os.path.join(folder, "__init__.py")) for folder in folders
    )


def _stamp(file: str) -> tuple[int, int]:
    """Return a stamp that changes with the file; for a module in an archive, with the archive."""
    while True:
        try:
            found = os.stat(file)
            return found.st_mtime_ns, found.st_size
        except OSError:
            file, former = os.path.dirname(file), file
            if file == former:
                return 0, 0


@functools.lru_cache(maxsize=1 << 13)
def _read(name: str, loader: Any, stamp: tuple[int, int]) -> _ModuleText | None:
    """Return the module's code and text; None if its loader does not provide them."""
    if not hasattr(loader, "get_code") or not hasattr(loader, "get_source"):
        return None
    try:
        code, text = loader.get_code(name), loader.get_source(name)
    except (ImportError, OSError, SyntaxError, UnicodeDecodeError):
        return None  # the file has changed since, or was always wrong: the import reports it
    if code is None:
        return None
    imports = tuple(one for part in inner_code(code) for one in imports_of(part))
    packed_text = b"" if text is None else zlib.compress(text.encode(), 1)
    packed_code = zlib.compress(marshal.dumps(code), 1)
    return _ModuleText(code, packed_code, packed_text, imports)


def _is_as_written(module: types.ModuleType, code: types.CodeType) -> bool:
    """Whether the functions of a module are still those in its file."""
    written = {part for part in inner_code(code) if part is not code}
    namespace = vars(module)
    for value in [*namespace.values()]:
        members = [*vars(value).values()] if isinstance(value, type) else [value]
        for member in members:
            function = unwrapped(member) if callable(member) else member
            if (
                isinstance(function, types.FunctionType)
                and function.__globals__ is namespace
                and function.__code__.co_filename == code.co_filename
                and function.__code__ not in written
            ):
                return False
    return True


def digest_of_imports() -> bytes:
    """Return a digest of the installed packages that the script has imported, and of what else the
    result of importing them depends on; b"" if that takes no time."""
    others = [root for name in [*sys.modules] if (root := name.partition(".")[0]) not in _ANYWAY]
    if len(others) < FEW_MODULES:
        return b""
    own = {root for root in {*others} if is_own(sys.modules.get(root))}
    packages = {*others} - own
    variables = environment.variables_taken(whole=False)
    return digest_of(repr((sorted(packages), sorted(own), sorted(variables.items()))).encode())


def slow_imports(functions: bytes) -> bytes:
    """Return the names of installed packages that the pickled functions name, if importing them
    takes seconds: b"scipy torch"."""
    if len(sys.modules) < MANY_MODULES:
        return b""
    modules = Counter(name.partition(".")[0] for name in [*sys.modules])
    large = {root: count for root, count in modules.items() if count >= FEW_MODULES}
    named = {
        root: count
        for root, count in large.items()
        if root not in _ANYWAY and not is_own(sys.modules.get(root)) and root.encode() in functions
    }
    return " ".join(sorted(named)).encode() if sum(named.values()) >= MANY_MODULES else b""


FEW_MODULES, MANY_MODULES = 20, 700
"""Importing fewer modules takes no time; importing many takes seconds."""
_ANYWAY = sys.stdlib_module_names | NEEDED_BY_IT | {THIS_LIBRARY, "cffi", "_cffi_backend"}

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

MISSING = object()
"""The value of a place where nothing is."""

READS, CHANGES_ITEM, SETS, SETS_BY_NAME, ALIASES = range(5)
"""What code does with a dotted name. If it reads the name, it may call a method of that name. If it
gives the object another name, it may change the object through that one."""


def changed_by_script() -> Iterator[tuple[PlaceInData, Any]]:
    """Yield the places in installed packages that the script's code changes, and their values."""
    main = sys.modules["__main__"]
    used = [(vars(main), code) for code in _code_of(main)]
    codes = [*used, *_functions_beside(main)]
    imported = _imported_containers(part for _, code in codes for part in inner_code(code))
    paths = {(id(known), *found): known for known, code in _scopes(codes) for found in _paths(code)}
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
            yield from _set_by_name(known, path, _texts_in(codes))
            continue
        if use and path == ("sys", "modules"):
            yield path, Reference(rebuild.with_modules, (_other_names(_texts_in(codes)),))
        if not use and _SETS_UP.match(path[-1]):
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


def _scopes(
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


def assigned_by_script() -> set[str]:
    """Return the attributes of modules to which the script's code assigns, such as "db.engine"."""
    main = sys.modules["__main__"]
    return {
        ".".join((module.__name__, *path[1:]))
        for known, code in _scopes((vars(main), code) for code in _code_of(main))
        for path, use in _paths(code)
        if use == SETS and type(module := known.get(path[0])) is types.ModuleType
    }


def modules_of_script(names: Iterable[str] = ()) -> list[types.ModuleType]:
    """Return the loaded modules of the user that the script imports, has in a global variable or
    names in a string, and those with these names; of packages also their loaded modules."""
    main = sys.modules["__main__"]
    named = {*names}
    for code in _code_of(main):
        named |= names_in(code)
    for value in [*vars(main).values()]:
        if issubclass(type(value), types.ModuleType):
            named.add(value.__name__)
        elif issubclass(type(value), type | types.FunctionType):
            named.add(value.__module__)
    roots = {str(name).partition(".")[0] for name in named} - MAINS
    loaded = [*sys.modules.items()]
    return [one for name, one in loaded if name.partition(".")[0] in roots and is_own(one)]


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


_SETS_UP = re.compile(r"(set|register|add|use|enable|disable|activate|install)(?!.*(seed|state))")
"""Matches names of functions that set up a module."""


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


def _texts_in(codes: Iterable[tuple[Any, types.CodeType]]) -> set[str]:
    """Return the constants in the code that can be names of attributes or modules."""
    constants = [one for _, code in codes for part in inner_code(code) for one in part.co_consts]
    texts = {text for one in constants for text in (one if type(one) is tuple else (one,))}
    return {text for text in texts if type(text) is str and not text.startswith("__")}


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
            elif _SETS_UP.match(name):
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


def _added_builtins() -> dict[str, Any]:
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


def _kinds_of_frames() -> Iterator[type]:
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


# ---------------------------------------------------------------- the script's code


def _code_of(main: types.ModuleType) -> Iterator[types.CodeType]:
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
    for code in () if texts else _code_of(main):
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


def _functions_beside(main: types.ModuleType) -> Iterator[tuple[Mapping[str, Any], types.CodeType]]:
    """Yield the functions of the user's modules that the script has imported, with their globals:
    the script may have called one that sets up a package."""
    modules = {
        value.__name__ if issubclass(type(value), types.ModuleType) else value.__module__
        for value in [*vars(main).values()]
        if issubclass(type(value), types.ModuleType | types.FunctionType)
    }
    for code in _code_of(main):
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
        elif len(path) > 1 or _SETS_UP.match(path[0]):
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
