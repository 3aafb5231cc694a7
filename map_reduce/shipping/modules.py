"""Collect what nodes need of a script: the user's modules, and its changes of installed packages.

The imports of a module are read from its code, so nothing has to run. Modules that the script has
not imported yet are found on the import path.
"""

from __future__ import annotations

import functools
import importlib.machinery
import marshal
import os
import sys
import types
import zlib
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from map_reduce.messages.identifiers import digest_of
from map_reduce.pickling import STREAM_PATHS
from map_reduce.pickling.arrival import ModuleSource
from map_reduce.pickling.objects import (
    MAINS,
    NEEDED_BY_IT,
    THIS_LIBRARY,
    folders_of,
    is_own,
    is_own_file,
    unwrapped,
)
from map_reduce.shipping.bytecode import (
    SETS,
    Import,
    PlaceInData,
    _paths,
    code_of,
    imports_of,
    inner_code,
    scopes,
    texts_in,
)
from map_reduce.shipping.monkeypatches import added_builtins, kinds_of_frames
from map_reduce.util import environment


@functools.lru_cache(maxsize=1 << 14)
def names_in(code: types.CodeType) -> frozenset[str]:
    """Return the names and the strings in the code, and in all code that is defined in it."""
    names = {name for part in inner_code(code) for name in part.co_names}
    return frozenset(names | texts_in([(None, code)]))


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
        kinds, builtins = [*kinds_of_frames()], added_builtins()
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


def assigned_by_script() -> set[str]:
    """Return the attributes of modules to which the script's code assigns, such as "db.engine"."""
    main = sys.modules["__main__"]
    return {
        ".".join((module.__name__, *path[1:]))
        for known, code in scopes((vars(main), code) for code in code_of(main))
        for path, use in _paths(code)
        if use == SETS and type(module := known.get(path[0])) is types.ModuleType
    }


def modules_of_script(names: Iterable[str] = ()) -> list[types.ModuleType]:
    """Return the loaded modules of the user that the script imports, has in a global variable or
    names in a string, and those with these names; of packages also their loaded modules."""
    main = sys.modules["__main__"]
    named = {*names}
    for code in code_of(main):
        named |= names_in(code)
    for value in [*vars(main).values()]:
        if issubclass(type(value), types.ModuleType):
            named.add(value.__name__)
        elif issubclass(type(value), type | types.FunctionType):
            named.add(value.__module__)
    roots = {str(name).partition(".")[0] for name in named} - MAINS
    loaded = [*sys.modules.items()]
    return [one for name, one in loaded if name.partition(".")[0] in roots and is_own(one)]
