"""Finds what a function's code can reach: the paths that it names, and its memoized loaders.

Compiled code opens files unobserved, such as the weights in ``InferenceSession("model.onnx")``. The
code names such a file in a literal or a variable, or in parts: a folder, and a name inside it.
"""

from __future__ import annotations

import gc
import os
import re
import sys
from collections.abc import Iterable, Iterator
from functools import cache, partial
from importlib.machinery import EXTENSION_SUFFIXES
from inspect import getattr_static
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any

from map_reduce.analysis.bytecode import (
    NameUse,
    find_dotted_names,
    find_rebound_names,
    global_names,
    inner_code,
    list_operands_by_line,
)
from map_reduce.analysis.variables import list_stored_keys, list_value_constants
from map_reduce.execution.files.named_paths import PATH_CHARACTERS_MAX
from map_reduce.pickling.ownership import (
    PER_WORKER_MODULE,
    THIS_LIBRARY,
    is_user_class,
    is_user_module,
)

ELEMENTS_MAX = 100
"""Length beyond which a sequence is data, rather than a list of settings."""

JOINS_MAX = 10_000
"""Maximum number of combinations of a folder and a name that are tried."""

_MEMO = type(cache(len))
_READING_NAME = re.compile(r"open|load|imread|read_\w+")
_STREAM_MODULES = ("json", "marshal", "pickle", "plistlib", "tomllib", "yaml")
"""The modules whose ``load`` takes only an open stream."""

_BUFFERS = ("BytesIO", "StringIO", "io")
_OBSERVED_READERS = frozenset(("open", "read_bytes", "read_text"))
_UNOBSERVED_READERS = re.compile(
    r"ctypes|cv2|deltalake|duckdb|fiona|geopandas|lance\w*|lmdb|osgeo|pandas|polars|pyarrow"
    r"|pyspark|rasterio|tensorflow|from_pretrained|popen|system|(create_)?subprocess\w*"
)
"""The names of packages and functions that read folders in compiled code or a child process."""

_PACKAGES_WITHOUT_READERS = frozenset(
    (THIS_LIBRARY, "aiohttp", "msgspec", "numpy", "orjson", "regex", "tiktoken", "yaml")
)
"""Common packages whose compiled code reads no folders."""

_WRITING_NAMES = frozenset(("makedirs", "mkdir", "touch", "write_text", "write_bytes"))
_WRITING_MODES = frozenset(kind + rest for kind in "awx" for rest in ("", "b", "t", "+", "b+"))


class FunctionCode:
    """The user's code that a function can call, and the strings that this code names.

    Args:
        is_set_up: whether the function runs once. A function that runs for each item presumably
            reads only a part of a folder or of a list of paths, so these do not count for it.

    Attributes:
        functions: the user's functions, starting with the outermost one.
        texts: the strings that the code names, except those that are only keys.
        words: the names, attributes and literal strings in the code.
        memos: the functions that are decorated with ``functools.cache`` or ``lru_cache``.
        set_ups: the ``per_worker`` functions. Their code is not searched.
    """

    def __init__(self, function: object, *, is_set_up: bool = False) -> None:
        self._is_set_up = is_set_up
        self.words: set[str] = set()
        self._output_words: set[str] = set()
        self._names: set[str] = set()
        count = -1
        # An attribute or a key counts if any of the code mentions it, and can lead to more code.
        while count < len(self.words):
            count = len(self.words)
            self._search(function)
        # A loop over a dict can pass a key to a reader, but {"input": text} is more common.
        if (paths := {*filter(os.path.exists, self._keys)}) and self.can_read_unobserved():
            self.texts |= paths

    def list_paths(self) -> list[str]:
        """Return the existing paths that the code names, except for its logs and its outputs."""
        names = {text.strip("/") for text in self.texts | self._keys} - {""}
        extensions = [name for name in names if name.startswith(".") and name[1:].isalnum()]
        files = {name + extension for name in names for extension in extensions}
        names |= files
        found = [(text, text) for text in sorted(self.texts | files) if os.path.exists(text)]
        found += [(folder, "") for folder in sorted(self._code_folders | self._keys)]
        outputs = {"", *self._outputs, *(text.strip("/") for text in self._outputs)}
        paths = []
        folders = set()
        # This is a breadth-first search, so the list grows during the loop.
        for path, name in found:
            inner = []
            if os.path.isdir(path):
                if (real := os.path.realpath(path)) in folders:
                    continue
                folders.add(real)
                if len(folders) * len(names) <= JOINS_MAX:
                    joined = ((os.path.join(path, one), one) for one in sorted(names - {".", ".."}))
                    inner = [pair for pair in joined if os.path.exists(pair[0])]
                    found += inner
                if inner or not self._is_set_up or _is_general_folder(real):
                    continue
            if name not in outputs and not path.endswith(".log"):
                paths.append(path)
        return paths

    def list_folders(self) -> list[str]:
        """Return the existing folders that the code names, even at the end of a query."""
        names = self.texts - self._outputs
        names |= {os.path.dirname(re.split("['\" ]", text)[-1]) for text in names}
        names |= {os.path.join(folder, name) for folder in self._code_folders for name in names}
        return [
            name
            for name in sorted(filter(os.path.isdir, names))
            if not _is_general_folder(os.path.realpath(name))
        ]

    def list_readers(self) -> set[str]:
        """Return the names in the code that suggest that it opens a file for reading."""
        readers = set()
        for function in self.functions:
            # The code of the user's own helpers is searched instead.
            helpers = {one.__name__ for one in self.functions if one is not function} - {"open"}
            if _get_package(function.__globals__.get("load")) in _STREAM_MODULES:
                helpers.add("load")
            for code in inner_code(function.__code__):
                readers |= {*_iter_readers(code)} - helpers
        return readers

    def can_read_unobserved(self) -> bool:
        """Return whether the code shows that it can pass a path to compiled code or a process."""
        has_reader = any(map(_UNOBSERVED_READERS.fullmatch, self._names))
        return has_reader or not _OBSERVED_READERS.issuperset(self.list_readers())

    def uses_compiled_package(self) -> bool:
        """Return whether the code names an installed package that has loaded an extension."""
        packages = self._names - sys.stdlib_module_names - _PACKAGES_WITHOUT_READERS
        return any(
            name.partition(".")[0] in packages
            and str(getattr_static(module, "__file__", "")).endswith(tuple(EXTENSION_SUFFIXES))
            for name, module in [*sys.modules.items()]
        )

    def builds_paths(self) -> bool:
        """Return whether the code can join a folder and a name."""
        has_separator = any("/" in text or os.sep in text for text in self.texts)
        return has_separator or not self._names.isdisjoint(("path", "pathlib", "posixpath"))

    def with_set_ups(self) -> list[FunctionCode]:
        """Return this code, and the code of each ``per_worker`` function that it can call."""
        return [self, *(FunctionCode(one.__wrapped__, is_set_up=True) for one in self.set_ups)]

    def list_base_names(self) -> set[str]:
        """Return the last component of each string that the code names."""
        return {*map(os.path.basename, self.texts)}

    def _search(self, function: object) -> None:
        self.functions: list[FunctionType] = []
        self.memos: list[Any] = []
        self.set_ups: list[Any] = []
        self.texts: set[str] = set()
        self._keys: set[str] = set()
        self._outputs: set[str] = set()
        self._code_folders: set[str] = set()
        reached: list[tuple[str, Any]] = [("", function)]
        seen = set()
        for word, value in reached:
            self._names.add(_get_package(value))
            if issubclass(type(value), str | PurePath):
                self._add_text(word, os.fspath(value))
            elif id(value) not in seen:
                seen.add(id(value))
                reached += self._list_parts(value)

    def _add_text(self, word: str, text: str) -> None:
        if len(text) > PATH_CHARACTERS_MAX or "\n" in text or "\0" in text:
            return
        if word == "__file__":
            self._code_folders.add(os.path.dirname(text))
            return
        texts = {text, os.path.expanduser(text), os.environ.get(text, text)}
        self.texts |= texts
        if word in self._output_words:
            self._outputs |= texts

    def _list_parts(self, value: Any) -> Iterable[tuple[str, Any]]:
        """Return the values inside a value, with their names, without running the user's code."""
        kind = type(value)
        if kind is FunctionType:
            return self._list_variables(value)
        if kind.__module__ == PER_WORKER_MODULE:
            self.set_ups.append(value)
            return ()
        if kind is _MEMO:
            self.memos.append(value)
            return [("", value.__wrapped__)]
        if kind is partial:
            return [*_without_names([value.func, *value.args]), *value.keywords.items()]
        if kind in (MethodType, staticmethod, classmethod, property):
            return _without_names(gc.get_referents(value))
        if str(kind.__module__).partition(".")[0] == THIS_LIBRARY:
            parts = [*gc.get_referents(value), *getattr(value, "__dict__", {}).values()]
            return _without_names(one for one in parts if callable(one) or type(one) is tuple)
        if issubclass(kind, dict):
            if self._is_set_up and dict.__len__(value) <= ELEMENTS_MAX:
                self._keys.update(key for key in dict.keys(value) if type(key) is str)
            return [(key, dict.get(value, key)) for key in self.words]
        if kind in (list, tuple, set, frozenset):
            elements = value if len(value) <= ELEMENTS_MAX else ()
            return _without_names(elements if self._is_set_up else filter(callable, elements))
        return self._iter_attributes(value) if _has_user_attributes(value) else ()

    def _list_variables(self, function: FunctionType) -> list[tuple[str, Any]]:
        module = sys.modules.get(function.__module__)
        if module is not None and not is_user_module(module):
            return [("", getattr(function, "__wrapped__", None))]
        self.functions.append(function)
        code = function.__code__
        found = [(name, function.__globals__.get(name)) for name in global_names(code)]
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            # Unlike cell_contents, this does not raise if the cell is empty.
            found += [(name, value) for value in gc.get_referents(cell)]
        arguments = code.co_varnames[: code.co_argcount]
        found += zip(arguments[::-1], (function.__defaults__ or ())[::-1], strict=False)
        found += (function.__kwdefaults__ or {}).items()
        for part in inner_code(code):
            literals = [*_iter_literals(part.co_consts)]
            values = {*_iter_literals(list_value_constants(part))}
            # The word in reply["output"] or ask(input=text) names a file only by chance.
            keys = {*filter(str.isidentifier, literals)} - values
            self._keys |= keys.intersection(_iter_literals(list_stored_keys(part)))
            found += [(text, os.environ.get(text) if text in keys else text) for text in literals]
            # A module that the function imports itself is not among its globals.
            found += [(name, sys.modules.get(name)) for name in part.co_names]
            self.words.update(part.co_names, literals)
            self._names.update(name.partition(".")[0] for name in part.co_names)
            self._output_words |= _find_output_words(part)
        return found

    def _iter_attributes(self, value: Any) -> Iterator[tuple[str, Any]]:
        is_class = issubclass(type(value), type)
        for name in ("__init__", "__post_init__") if is_class else ("__call__",):
            yield name, getattr_static(value, name, None)
        for name in sorted(self.words):
            found = getattr_static(value, name, None)
            is_field = type(found) is MemberDescriptorType or type(found).__name__ == "_tuplegetter"
            if is_field and not is_class:
                try:
                    found = found.__get__(value)
                except AttributeError:
                    continue
            yield name, found


def assigns_shared_variable(function: FunctionType) -> bool:
    """Return whether a function can keep a value in a global or a closure, like a lazy loader."""
    code = function.__code__
    shared = frozenset(code.co_freevars)
    uses = {use for part in inner_code(code) for _, use in find_dotted_names(part, shared)}
    is_rebound = not find_rebound_names(code).isdisjoint({*global_names(code), *shared})
    return is_rebound or not uses.isdisjoint((NameUse.SETS, NameUse.CHANGES_ITEM))


def _without_names(values: Iterable[Any]) -> list[tuple[str, Any]]:
    return [("", value) for value in values]


def _has_user_attributes(value: Any) -> bool:
    kind = type(value)
    if issubclass(kind, ModuleType):
        return is_user_module(value)
    if issubclass(kind, type):
        return is_user_class(value)
    return kind.__name__ in ("Namespace", "SimpleNamespace") or is_user_class(kind)


def _get_package(value: Any) -> str:
    """Return the package of a module, a function, a class, or an object's class."""
    kind = type(value)
    if kind is ModuleType:
        return str(vars(value).get("__name__")).partition(".")[0]
    is_definition = kind in (FunctionType, BuiltinFunctionType, type) or "cython" in kind.__name__
    return str((value if is_definition else kind).__module__).partition(".")[0]


def _iter_readers(code: CodeType) -> Iterator[str]:
    """Yield the globals and attributes with a reader's name, unless they get a stream."""
    for operands in list_operands_by_line(code):
        if _is_writing_line({*_iter_literals(operands)}):
            continue
        words = ["", *(one for one in operands if type(one) is str), ""]
        for owner, name, argument in zip(words, words[1:], words[2:], strict=False):
            is_stream = (name == "load" and owner in _STREAM_MODULES) or argument in _BUFFERS
            if _READING_NAME.fullmatch(name) and name in code.co_names and not is_stream:
                yield name


def _iter_literals(constants: Iterable[Any]) -> Iterator[str]:
    for constant in constants:
        if type(constant) is str:
            yield constant
        elif type(constant) in (tuple, frozenset):
            yield from _iter_literals(constant)


def _find_output_words(code: CodeType) -> set[str]:
    """Return the names and literals in the lines that write a file, or create a folder."""
    return {word for words in filter(_is_writing_line, _iter_lines(code)) for word in words}


def _iter_lines(code: CodeType) -> Iterator[set[str]]:
    return ({*_iter_literals(operands)} for operands in list_operands_by_line(code))


def _is_writing_line(words: set[str]) -> bool:
    return bool(words & _WRITING_NAMES or ("open" in words and words & _WRITING_MODES))


def _is_general_folder(folder: str) -> bool:
    """Return whether a folder holds more than a model: the project, or everyone's files."""
    is_above = os.path.join(os.getcwd(), "").startswith(os.path.join(folder, ""))
    return is_above or folder in ("/tmp", "/var/tmp", "/dev/shm", os.path.expanduser("~"))
