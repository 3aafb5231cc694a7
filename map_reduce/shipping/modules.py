"""Collects the source code of the user modules that a job needs.

A module's imports are extracted from its bytecode, so no code has to run. Modules that the script
has not imported yet are looked up on the import path.
"""

from __future__ import annotations

import functools
import importlib.machinery
import marshal
import os
import sys
import types
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from map_reduce.analysis.bytecode import ImportStatement, find_imports, inner_code
from map_reduce.pickling.constants import STREAM_PATHS
from map_reduce.pickling.introspection import unwrap
from map_reduce.pickling.module_loader import ModuleSource
from map_reduce.pickling.ownership import MAIN_NAMES, is_user_file, is_user_module, package_folders
from map_reduce.shipping.monkeypatches import added_builtins, added_frame_methods, frame_classes
from map_reduce.shipping.used_names import AttributePath, names_and_strings_in


class _ModuleText(NamedTuple):
    """A module's code and source text, as read from disk."""

    code: types.CodeType
    compressed_code: bytes
    compressed_source: bytes
    imports: tuple[ImportStatement, ...]
    """All import statements in the module, including those inside functions."""


class UsedModules:
    """The names of the modules that pickled functions use."""

    def __init__(self) -> None:
        self.installed: set[str] = set()
        """Top-level packages that must be installed on the nodes."""
        self.own: set[str] = set()
        """User modules that are sent as source code and executed by workers."""
        self.pickled: set[str] = set()
        """Modules that define the pickled objects, so workers import them while unpickling."""
        self.patched: set[str] = set()
        """Installed modules that the script has modified, and modules that it has created."""


class ModuleSources:
    """Collects the modules that one job needs."""

    def __init__(self) -> None:
        self.sourceless: dict[str, types.ModuleType] = {}
        """Required modules that cannot be rebuilt from a source file."""
        self.imported: set[str] = set()
        """Names of the modules that the collected modules import."""
        self.others: set[str] = set()
        """Required modules that are not user modules, or that the script cannot find."""
        self._found: dict[str, ModuleSource] = {}
        self._needed: deque[str] = deque()
        self._codes: list[types.CodeType] = []

    def require(self, name: str) -> None:
        """Add a module, its parent packages, and everything they import."""
        parts = name.split(".")
        self._needed.extend(".".join(parts[: count + 1]) for count in range(len(parts)))
        while self._needed:
            self._add(self._needed.popleft())

    def has(self, name: str) -> bool:
        return name in self._found or name in self.sourceless

    def has_source(self, name: str) -> bool:
        return name in self._found

    def list_names(self) -> list[str]:
        """Return the names of the collected modules that have source code."""
        return [*self._found]

    def loaded(self) -> list[types.ModuleType]:
        """Return the collected source modules that the script has imported, in import order."""
        if not self._found:
            return []
        modules = sys.modules.copy()
        return [modules[name] for name in filter(self._found.__contains__, modules)]

    def require_imports(self, code: types.CodeType, package: str) -> Iterator[str]:
        """Add the modules that a function imports at run time, and yield their names."""
        self._codes.append(code)
        for part in inner_code(code):
            for statement in find_imports(part):
                for name in statement.modules(package):
                    self.require(name)
                    yield name

    def added_attributes(self) -> Iterator[tuple[AttributePath, Any]]:
        """Yield the monkeypatched built-ins and data frame methods that the collected code uses.

        For example, ``gettext.install`` adds a built-in, and ``tqdm.pandas`` adds data frame
        methods.
        """
        kinds = [*frame_classes()]
        builtins = added_builtins()
        if not kinds and not builtins:
            return
        names = {
            name for code in self._codes for part in inner_code(code) for name in part.co_names
        }
        yield from ((("builtins", name), builtins[name]) for name in names & builtins.keys())
        yield from added_frame_methods(names)

    def stream_paths(self) -> list[str]:
        """Return the standard stream paths, such as /dev/stdout, that appear in the code."""
        strings = " ".join(
            text for code in self._codes for text in names_and_strings_in(code) if "/" in text
        )
        return [path for path in STREAM_PATHS if path in strings]

    def collect(self, contents: Mapping[str, Mapping[str, bytes]]) -> list[ModuleSource]:
        """Return all collected modules, starting with the already imported ones in import order.

        Args:
            contents: the pickled globals of each sourceless module.
        """
        sourceless = [
            ModuleSource(
                name,
                getattr(module, "__file__", None),
                package_folders(module) or None,
                b"",
                b"",
                contents.get(name, {}),
                is_loaded=True,
            )
            for name, module in self.sourceless.items()
        ]
        sources = [*self._found.values(), *sourceless]
        imported = filter({source.name for source in sources}.__contains__, [*sys.modules])
        order = {name: number for number, name in enumerate(imported)}
        return sorted(sources, key=lambda source: order.get(source.name, len(order)))

    def _add(self, name: str) -> None:
        if name in self._found or name in self.sourceless or name in MAIN_NAMES:
            return
        module = sys.modules.get(name)
        if module is None:
            spec = _find_spec(name)
            if spec is None or not _is_own_spec(spec):
                self.others.add(name)
                return
            file = spec.origin
            folders = spec.submodule_search_locations
        else:
            if not is_user_module(module):
                self.others.add(name)
                return
            spec = module.__spec__
            file = getattr(module, "__file__", None)
            folders = package_folders(module) or None
        compressed = b"", b""
        if file is not None:
            module_text = (
                None if spec is None else _read_module(name, spec.loader, _file_stamp(file))
            )
            if module_text is None or (
                module is not None and not _matches_source(module, module_text.code)
            ):
                if module is not None:
                    self.sourceless[name] = module
                return
            self._codes.append(module_text.code)
            self._follow_imports(module_text, name if folders else name.rpartition(".")[0])
            compressed = module_text.compressed_code, module_text.compressed_source
        elif not folders:
            # A module with neither a file nor folders was created at run time.
            self.sourceless[name] = module  # type: ignore[assignment]
            return
        listed = None if folders is None else [os.path.abspath(folder) for folder in folders]
        self._found[name] = ModuleSource(name, file, listed, *compressed, {}, module is not None)

    def _follow_imports(self, module_text: _ModuleText, package: str) -> None:
        names = [name for statement in module_text.imports for name in statement.modules(package)]
        self._needed.extend(names)
        self.imported.update(names)


def read_own_source(name: str) -> str | None:
    """Return a user module's source code without importing the module.

    Returns ``""`` if it has no source, and None if it is not a user module.
    """
    module = sys.modules.get(name)
    spec = _find_spec(name) if module is None else getattr(module, "__spec__", None)
    if not (is_user_module(module) or (module is None and spec and _is_own_spec(spec))):
        return None
    text = spec and spec.origin and _read_module(name, spec.loader, _file_stamp(spec.origin))
    return (
        zlib.decompress(text.compressed_source).decode() if text and text.compressed_source else ""
    )


def _find_spec(name: str) -> importlib.machinery.ModuleSpec | None:
    """Like ``importlib.util.find_spec``, but without importing the parent packages."""
    parent, _, _ = name.rpartition(".")
    path = None
    if parent:
        if (package := sys.modules.get(parent)) is not None:
            path = package_folders(package)
        elif (spec := _find_spec(parent)) is not None:
            path = spec.submodule_search_locations
        if not path:
            return None
    for finder in sys.meta_path:
        find = getattr(finder, "find_spec", None)
        if find is not None and (found_spec := find(name, path, None)) is not None:
            return found_spec  # type: ignore[no-any-return]
    return None


def _is_own_spec(spec: importlib.machinery.ModuleSpec) -> bool:
    if spec.has_location:
        return spec.origin is not None and is_user_file(spec.name, spec.origin)
    # Built-in modules have no search locations.
    folders = spec.submodule_search_locations or ()
    return bool(folders) and all(
        is_user_file(spec.name, os.path.join(folder, "__init__.py")) for folder in folders
    )


def _file_stamp(file: str) -> tuple[int, int]:
    """Return a file's modification time and size, or those of the archive that contains it."""
    while True:
        try:
            status = os.stat(file)
            return status.st_mtime_ns, status.st_size
        except OSError:
            file, former = os.path.dirname(file), file
            if file == former:
                return 0, 0


@functools.lru_cache(maxsize=1 << 13)
def _read_module(name: str, loader: Any, stamp: tuple[int, int]) -> _ModuleText | None:
    """Return a module's code and source, or None if its loader cannot provide them."""
    if not hasattr(loader, "get_code") or not hasattr(loader, "get_source"):
        return None
    try:
        code, text = loader.get_code(name), loader.get_source(name)
    except (ImportError, OSError, SyntaxError, UnicodeDecodeError):
        # The file has changed or was always invalid. Importing the module reports the error.
        return None
    if code is None:
        return None
    imports = tuple(statement for part in inner_code(code) for statement in find_imports(part))
    compressed_source = b"" if text is None else zlib.compress(text.encode(), 1)
    compressed_code = zlib.compress(marshal.dumps(code), 1)
    return _ModuleText(code, compressed_code, compressed_source, imports)


def _matches_source(module: types.ModuleType, code: types.CodeType) -> bool:
    """Return whether a loaded module's functions still match the code in its file."""
    written = {part for part in inner_code(code) if part is not code}
    namespace = vars(module)
    for value in [*namespace.values()]:
        members = [*vars(value).values()] if isinstance(value, type) else [value]
        for member in members:
            function = unwrap(member) if callable(member) else member
            if (
                isinstance(function, types.FunctionType)
                and function.__globals__ is namespace
                and function.__code__.co_filename == code.co_filename
                and function.__code__ not in written
            ):
                return False
    return True
