"""Warns if a function uses a relative path on a node that cannot enter the script's folder.

Only worker processes of such nodes import this module. They wrap the functions through which Python
code reaches files: ``open``, some of ``os``, and ``sqlite3.connect``. Compiled libraries and child
processes that open a file by themselves go unnoticed. An audit hook would not see
``os.path.exists``, and would slow down code that uses no file: each ``id()`` is an event.

These uses do not concern the answer, and cause no warning:

- Installed packages look for files of their own while they are imported, and ask whether a text
  happens to be the name of a file.
- The script's modules get their state from the script after the import. So a file that they miss on
  this node makes no difference.
- User code, or the setup of an mrjob program, has entered a folder of its own choice.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from types import BuiltinFunctionType, FrameType, ModuleType
from typing import Any

from map_reduce.errors import shortened
from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.process_state import PROCESS
from map_reduce.pickling.working_folder import as_relative_path, current_folder
from map_reduce.util.user_warnings import warn

_ASKING = ("stat", "lstat", "access", "getcwd")

_PATH_PARAMETERS: Mapping[str, tuple[str, ...]] = {
    **dict.fromkeys((*_ASKING, "open", "listdir", "scandir", "chdir", "mkdir"), ("path",)),
    **dict.fromkeys(("rmdir", "remove", "unlink", "chmod", "utime", "truncate"), ("path",)),
    **dict.fromkeys(("rename", "replace", "link"), ("src", "dst")),
    "symlink": ("", "dst"),
}
"""The first parameters of functions of ``os``; "" if one does not start at the working folder."""

_OWNERS = (
    *("builtins", "io", "_io", "os", "posix", "bz2", "tarfile"),
    *("pathlib:_NormalAccessor", "glob:_StringGlobber"),
)
"""Modules and classes that have these functions under some name, in some version of Python."""

_PATH_MODULES = frozenset(("os", "posixpath", "genericpath", "pathlib", "glob", "logging"))
"""Modules that ask about a path only for their caller."""

_SOURCE_READERS = ("importlib._bootstrap", "_frozen_importlib", "linecache")

_CALLERS_OF_FUNCTIONS = "map_reduce.execution."

_DATABASES_WITHOUT_FOLDER = (":memory:", "file::memory:", "file:/")


@functools.cache
def watch_relative_paths() -> None:
    """Watch this process for the rest of its life."""
    watched = [_Watched(getattr(os, name), names) for name, names in _PATH_PARAMETERS.items()]
    for ability in ("fd", "dir_fd", "follow_symlinks", "effective_ids"):
        able = getattr(os, f"supports_{ability}")
        able.update([wrapper for wrapper in watched if wrapper.__wrapped__ in able])
    _install([*watched, _Watched(open, ("file",))], _OWNERS)
    when_imported({"sqlite3": _watch_sqlite})


def _watch_sqlite(sqlite3: ModuleType) -> None:
    _install([_Watched(sqlite3.connect, ("database",))], ("sqlite3", "sqlite3.dbapi2", "_sqlite3"))


def _install(wrappers: Iterable[_Watched], owners: Iterable[str]) -> None:
    by_function = {wrapper.__wrapped__: wrapper for wrapper in wrappers}
    for module, _, inner in (name.partition(":") for name in owners):
        owner = getattr(sys.modules.get(module), inner, None) if inner else sys.modules.get(module)
        for name, value in [*getattr(owner, "__dict__", {}).items()]:
            function = value.__func__ if type(value) is staticmethod else value
            if type(function) is BuiltinFunctionType and function in by_function:
                setattr(owner, name, by_function[function])


class _Watched:
    """Stands for a built-in function. Like that, it pickles by name and never becomes a method."""

    __wrapped__: Callable[..., Any]
    __name__: str

    def __init__(self, function: Callable[..., Any], parameters: tuple[str, ...]) -> None:
        functools.update_wrapper(self, function)
        self._parameters = parameters

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        path = "" if PROCESS.relative_path else self._find_path(arguments, keywords)
        if not path or not self._matters(path, sys._getframe().f_back):
            return self.__wrapped__(*arguments, **keywords)
        if not PROCESS.is_importing:
            _warn_of(path)
        result = self.__wrapped__(*arguments, **keywords)
        if PROCESS.is_importing:  # only now is it certain that the module received a file
            _warn_of(path)
        return result

    def __reduce__(self) -> str:
        return self.__name__

    def _find_path(self, arguments: tuple[Any, ...], keywords: Mapping[str, Any]) -> str:
        """Return the first argument that starts at the working folder, or ""."""
        for place, name in enumerate(self._parameters):
            given = arguments[place] if place < len(arguments) else keywords.get(name)
            path = as_relative_path(os.curdir if given is None else given)
            if path and name and keywords.get(f"{name}_dir_fd", keywords.get("dir_fd")) is None:
                return path
        return ""

    def _matters(self, path: str, caller: FrameType | None) -> bool:
        name = self.__name__
        if name == "connect":
            return not path.startswith(_DATABASES_WITHOUT_FOLDER) and "mode=memory" not in path
        if PROCESS.is_importing and name != "open":
            return False
        return _asks_for_user(caller) if name in _ASKING else not _reads_source(caller)


def _module_of(frame: FrameType | None) -> str:
    return "" if frame is None else str(frame.f_globals.get("__name__", ""))


def _is_users(module: str) -> bool:
    return module == "__main__" or module in PROCESS.files or module not in sys.modules


def _asks_for_user(frame: FrameType | None) -> bool:
    """Whether user code asks, or a job's function is itself one such as ``os.path.exists``."""
    while frame is not None and _module_of(frame).partition(".")[0] in _PATH_MODULES:
        if frame.f_code.co_name == "relpath":  # the working folder cancels out
            return False
        frame = frame.f_back
    module = _module_of(frame)
    return _is_users(module) or module.startswith(_CALLERS_OF_FUNCTIONS)


def _reads_source(frame: FrameType | None) -> bool:
    """Whether the call is part of the import of an installed package, or of a traceback."""
    while frame is not None and not _is_users(module := _module_of(frame)):
        if module.startswith(_SOURCE_READERS):
            return True
        frame = frame.f_back
    return False


def _warn_of(path: str) -> None:
    if current_folder() == PROCESS.node_folder:
        PROCESS.relative_path = path
        used = "its working directory" if path == os.curdir else f"the relative path {path!r}"
        text = f"a function uses {shortened(used, 200)}. {PROCESS.explain_node_folder()}"
        warn(text, subject="relative paths", of_process=True)
