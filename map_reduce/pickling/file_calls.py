"""Reports the calls through which Python code accesses files.

While there are listeners, ``open``, several ``os`` functions and ``sqlite3.connect`` are wrapped.
Files that C extensions or child processes open directly are not detected. An audit hook would miss
``os.path.exists``, and would slow down code that uses no files, because every ``id()`` call raises
an audit event.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from types import BuiltinFunctionType, FrameType
from typing import Any, NamedTuple

from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.ownership import BuiltinWrapper, is_user_module, unwrap_watched
from map_reduce.pickling.process_state import PROCESS

QUERY_FUNCTIONS = ("stat", "lstat", "access", "getcwd")

CALLERS_OF_FUNCTIONS = "map_reduce.execution."
"""The prefix of the modules that call the user's functions, such as ``os.stat`` in a ``map``."""

_PATH_PARAMETERS: Mapping[str, tuple[str, ...]] = {
    **dict.fromkeys((*QUERY_FUNCTIONS, "open", "listdir", "scandir", "chdir", "mkdir"), ("path",)),
    **dict.fromkeys(("rmdir", "remove", "unlink", "chmod", "utime", "truncate"), ("path",)),
    **dict.fromkeys(("rename", "replace", "link"), ("src", "dst")),
    "symlink": ("", "dst"),
}
"""The leading parameters of each watched ``os`` function. "" marks a parameter to ignore."""

_OWNERS = (
    *("builtins", "io", "_io", "os", "posix", "bz2", "tarfile"),
    *("pathlib:_NormalAccessor", "glob:_StringGlobber"),
    *("sqlite3", "sqlite3.dbapi2", "_sqlite3"),
)
"""Modules and classes that hold references to the watched functions in some Python version."""

_OWNED_NAMES = frozenset((*_PATH_PARAMETERS, "connect", "_builtin_open", "bltn_open"))
"""The names of these references. Inline mode replaces them for each task, so it cannot search."""

_PATH_MODULES = frozenset(("os", "posixpath", "genericpath", "pathlib", "glob", "logging"))
"""Modules that use paths only on behalf of their callers."""

SOURCE_READERS = ("importlib._bootstrap", "_frozen_importlib", "linecache")


class FileCall(NamedTuple):
    """A call that is about to access files.

    Attributes:
        paths: its paths, except for descriptors and paths that are relative to a descriptor.
    """

    name: str
    paths: list[str]
    arguments: tuple[Any, ...]
    keywords: Mapping[str, Any]
    caller: FrameType | None


Listener = Callable[[FileCall], Callable[[Any], object] | None]
"""Runs before each call. It can return a function that gets the result of a successful call."""

_listeners: list[Listener] = []
_lock = threading.Lock()
_known_modules: set[str] = set()
_user_modules: set[str] = set()


def add_listener(listener: Listener) -> None:
    """Report this process's file calls to a listener from now on."""
    with _lock:
        if not _listeners:
            _wrap_functions()
            when_imported({"sqlite3": lambda _: _wrap_functions() if _listeners else None})
        _listeners.append(listener)


def has_listener(listener: Listener) -> bool:
    return listener in _listeners


@contextmanager
def listening(listener: Listener) -> Iterator[None]:
    """Like :func:`add_listener`, but only within the block, for a process that is the user's."""
    add_listener(listener)
    try:
        yield
    finally:
        with _lock:
            _listeners.remove(listener)
            if not _listeners:
                _replace_functions({_wrap(*one): one[0] for one in _list_functions()})


def _list_functions() -> list[tuple[Any, tuple[str, ...]]]:
    """Return each built-in function to watch, with its path parameters."""
    found = [(getattr(os, name), names) for name, names in _PATH_PARAMETERS.items()]
    found.append((open, ("file",)))
    if connect := getattr(sys.modules.get("sqlite3"), "connect", None):
        found.append((connect, ("database",)))
    return [(unwrap_watched(one), names) for one, names in found]


def _wrap_functions() -> None:
    wrappers = {one[0]: _wrap(*one) for one in _list_functions()}
    for feature in ("fd", "dir_fd", "follow_symlinks", "effective_ids"):
        supported = getattr(os, f"supports_{feature}")
        supported.update([wrappers[function] for function in wrappers if function in supported])
    _replace_functions(wrappers)


def _list_owners() -> Iterator[tuple[object, Mapping[str, Any]]]:
    """Yield objects, each with its attributes that can be a watched function."""
    for module, _, inner in (name.partition(":") for name in _OWNERS):
        owner = getattr(sys.modules.get(module), inner, None) if inner else sys.modules.get(module)
        held = getattr(owner, "__dict__", {})
        yield owner, {name: held[name] for name in _OWNED_NAMES if name in held}
    for name in {*sys.modules} - _known_modules:
        if is_user_module(sys.modules.get(name)):
            _user_modules.add(name)
        _known_modules.add(name)
    # The user's modules can choose any name, as in `from os import listdir as ls`.
    for owner in map(sys.modules.get, [*_user_modules]):
        yield owner, dict(getattr(owner, "__dict__", {}))


def _replace_functions(replacements: Mapping[Any, Any]) -> None:
    for owner, attributes in _list_owners():
        for name, value in attributes.items():
            function = value.__func__ if type(value) is staticmethod else value
            if type(function) in (BuiltinFunctionType, _Watched) and function in replacements:
                setattr(owner, name, replacements[function])


class _Watched(BuiltinWrapper):
    """A wrapper that reports the calls of a built-in function.

    Like a built-in function, it is pickled by name and is never bound as a method.
    """

    __name__: str

    def __init__(self, function: Callable[..., Any], parameters: tuple[str, ...]) -> None:
        functools.update_wrapper(self, function)
        self._parameters = parameters

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        paths = [*self._iter_paths(arguments, keywords)]
        call = FileCall(self.__name__, paths, arguments, keywords, sys._getframe().f_back)
        callbacks = [listener(call) for listener in _listeners] if paths else ()
        result = self.__wrapped__(*arguments, **keywords)
        for callback in filter(None, callbacks):
            callback(result)
        return result

    def __reduce__(self) -> str:
        return self.__name__

    def _iter_paths(self, arguments: tuple[Any, ...], keywords: Mapping[str, Any]) -> Iterator[str]:
        for index, name in enumerate(self._parameters):
            given = arguments[index] if index < len(arguments) else keywords.get(name)
            if not name or keywords.get(f"{name}_dir_fd", keywords.get("dir_fd")) is not None:
                continue
            if given is None or isinstance(given, str | bytes | os.PathLike):
                path = os.curdir if given is None else os.fsdecode(given)
                # Names in angle brackets, such as "<string>", are not real files.
                if path and not path.startswith("<"):
                    yield path


_wrap = functools.cache(_Watched)


def get_frame_module(frame: FrameType | None) -> str:
    return "" if frame is None else str(frame.f_globals.get("__name__", ""))


def _is_user_code(module: str) -> bool:
    return module == "__main__" or module in PROCESS.files or module not in sys.modules


def is_user_call(frame: FrameType | None) -> bool:
    """Return whether a file call was made by the user's own code, or as a job's function."""
    while frame is not None and get_frame_module(frame).partition(".")[0] in _PATH_MODULES:
        # In relpath, the working folder cancels out of the result.
        if frame.f_code.co_name == "relpath":
            return False
        frame = frame.f_back
    module = get_frame_module(frame)
    return _is_user_code(module) or module.startswith(CALLERS_OF_FUNCTIONS)


def reads_source(frame: FrameType | None) -> bool:
    """Return whether a file is being accessed to import a package or to format a traceback."""
    while frame is not None and not _is_user_code(module := get_frame_module(frame)):
        if module.startswith(SOURCE_READERS):
            return True
        frame = frame.f_back
    return False
