"""Checks the relative paths that a function uses on a node that cannot enter the script's folder.

A path is an error if it starts with a name that the script's folder has and the node's folder does
not. So is listing a folder without such a name. Any other path causes only a warning, because it
can be a scratch file, or a copy that the user has put on each node.

Only the workers of such nodes import this module. It wraps the functions through which Python code
accesses files: ``open``, several ``os`` functions, and ``sqlite3.connect``. Files that C extensions
or child processes open directly are not detected. An audit hook would miss ``os.path.exists``, and
would slow down code that uses no files, because every ``id()`` call raises an audit event.

The following accesses do not affect the result, so they are ignored:

- Installed packages look for their own files on import, and test whether a string happens to be a
  file name.
- The user's modules receive their state from the script after the import. So it does not matter if
  they fail to find a file on this node.
- User code, or the setup of an mrjob program, has deliberately changed the working folder.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from types import BuiltinFunctionType, FrameType, ModuleType
from typing import Any

from map_reduce.errors import FunctionError, shortened
from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.process_state import PROCESS
from map_reduce.pickling.working_folder import as_relative_path, current_folder, digest_name
from map_reduce.util.user_warnings import warn

_QUERY_FUNCTIONS = ("stat", "lstat", "access", "getcwd")

_PATH_PARAMETERS: Mapping[str, tuple[str, ...]] = {
    **dict.fromkeys((*_QUERY_FUNCTIONS, "open", "listdir", "scandir", "chdir", "mkdir"), ("path",)),
    **dict.fromkeys(("rmdir", "remove", "unlink", "chmod", "utime", "truncate"), ("path",)),
    **dict.fromkeys(("rename", "replace", "link"), ("src", "dst")),
    "symlink": ("", "dst"),
}
"""The leading parameters of each watched ``os`` function. "" marks a parameter to ignore."""

_OWNERS = (
    *("builtins", "io", "_io", "os", "posix", "bz2", "tarfile"),
    *("pathlib:_NormalAccessor", "glob:_StringGlobber"),
)
"""Modules and classes that hold references to the watched functions in some Python version."""

_PATH_MODULES = frozenset(("os", "posixpath", "genericpath", "pathlib", "glob", "logging"))
"""Modules that query paths only on behalf of their callers."""

_SOURCE_READERS = ("importlib._bootstrap", "_frozen_importlib", "linecache")

_CALLERS_OF_FUNCTIONS = "map_reduce.execution."

_DATABASES_WITHOUT_FOLDER = (":memory:", "file::memory:", "file:/")


class ForeignFolderError(FunctionError):
    """Raised if a function needs a file of the script's folder. Another node might see it."""

    _is_unskippable = True


@functools.cache
def watch_relative_paths() -> None:
    """Permanently wrap this process's file functions, so that they check relative paths."""
    watched = [_Watched(getattr(os, name), names) for name, names in _PATH_PARAMETERS.items()]
    for feature in ("fd", "dir_fd", "follow_symlinks", "effective_ids"):
        supported = getattr(os, f"supports_{feature}")
        supported.update([wrapper for wrapper in watched if wrapper.__wrapped__ in supported])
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
    """A wrapper that checks the arguments of a built-in function for relative paths.

    Like a built-in function, it is pickled by name and is never bound as a method.
    """

    __wrapped__: Callable[..., Any]
    __name__: str

    def __init__(self, function: Callable[..., Any], parameters: tuple[str, ...]) -> None:
        functools.update_wrapper(self, function)
        self._parameters = parameters

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        path = self._find_path(arguments, keywords)
        caller = sys._getframe().f_back
        if not path or not self._affects_result(path, caller):
            return self.__wrapped__(*arguments, **keywords)
        if not PROCESS.is_importing:
            is_listing = self.__name__ in ("listdir", "scandir") and _is_user_query(caller)
            _require_scripts_file(path, is_listing)
            _warn_about_path(path)
        result = self.__wrapped__(*arguments, **keywords)
        # During imports, warn only if the call succeeded, which means that the module found a file.
        if PROCESS.is_importing:
            _warn_about_path(path)
        return result

    def __reduce__(self) -> str:
        return self.__name__

    def _find_path(self, arguments: tuple[Any, ...], keywords: Mapping[str, Any]) -> str:
        """Return the first argument that is relative to the working folder, or ""."""
        for index, name in enumerate(self._parameters):
            given = arguments[index] if index < len(arguments) else keywords.get(name)
            path = as_relative_path(os.curdir if given is None else given)
            if path and name and keywords.get(f"{name}_dir_fd", keywords.get("dir_fd")) is None:
                return path
        return ""

    def _affects_result(self, path: str, caller: FrameType | None) -> bool:
        name = self.__name__
        if name == "connect":
            return not path.startswith(_DATABASES_WITHOUT_FOLDER) and "mode=memory" not in path
        if PROCESS.is_importing and name != "open":
            return False
        return _is_user_query(caller) if name in _QUERY_FUNCTIONS else not reads_source(caller)


def _get_frame_module(frame: FrameType | None) -> str:
    return "" if frame is None else str(frame.f_globals.get("__name__", ""))


def _is_user_code(module: str) -> bool:
    return module == "__main__" or module in PROCESS.files or module not in sys.modules


def _is_user_query(frame: FrameType | None) -> bool:
    """Return whether a path query was made on behalf of the user.

    The caller must be either user code, or this library running a function such as ``os.stat`` as a
    job's function.
    """
    while frame is not None and _get_frame_module(frame).partition(".")[0] in _PATH_MODULES:
        # In relpath, the working folder cancels out of the result.
        if frame.f_code.co_name == "relpath":
            return False
        frame = frame.f_back
    module = _get_frame_module(frame)
    return _is_user_code(module) or module.startswith(_CALLERS_OF_FUNCTIONS)


def reads_source(frame: FrameType | None) -> bool:
    """Return whether a file is being accessed to import a package or to format a traceback."""
    while frame is not None and not _is_user_code(module := _get_frame_module(frame)):
        if module.startswith(_SOURCE_READERS):
            return True
        frame = frame.f_back
    return False


def _describe_use(path: str) -> str:
    used = "its working directory" if path == os.curdir else f"the relative path {path!r}"
    return f"a function uses {shortened(used, 200)}"


def _require_scripts_file(path: str, is_listing: bool) -> None:
    """Raise ForeignFolderError if a path refers to something that only the script's folder has."""
    if current_folder() != (folder := PROCESS.node_folder) or not PROCESS.folder_entries:
        return
    name = os.path.normpath(path).partition(os.sep)[0]
    if name == os.curdir:
        is_missing = is_listing and not PROCESS.folder_entries <= _digest_names(folder)
    else:
        is_known = digest_name(name) in PROCESS.folder_entries
        is_missing = is_known and not os.path.lexists(os.path.join(folder, name))
    if is_missing:
        raise ForeignFolderError(
            f"{_describe_use(path)}, but the script has files there that this node does not have. "
            f"{PROCESS.explain_node_folder()}"
        )


def _digest_names(folder: str) -> set[bytes]:
    try:
        return {*map(digest_name, os.listdir(folder))}
    except OSError:
        return set()


def _warn_about_path(path: str) -> None:
    if not PROCESS.relative_path and current_folder() == PROCESS.node_folder:
        PROCESS.relative_path = path
        text = f"{_describe_use(path)}. {PROCESS.explain_node_folder()}"
        warn(text, subject="relative paths", of_process=True)
