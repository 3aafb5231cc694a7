"""Checks the relative paths that a function uses on a node that cannot enter the script's folder.

A path is an error if it starts with a name that the script's folder has and the node's folder does
not. So is listing a folder without such a name. Any other path causes only a warning, because it
can be a scratch file, or a copy that the user has put on each node.

Only the workers of such nodes import this module. It sees the calls that ``file_calls.py`` reports.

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
from collections.abc import Callable

from map_reduce.errors import FunctionError, shortened
from map_reduce.pickling.file_calls import (
    QUERY_FUNCTIONS,
    FileCall,
    add_listener,
    is_user_call,
    reads_source,
)
from map_reduce.pickling.process_state import PROCESS
from map_reduce.pickling.working_folder import as_relative_path, current_folder, digest_name
from map_reduce.util.user_warnings import warn

_DATABASES_WITHOUT_FOLDER = (":memory:", "file::memory:", "file:/")


class ForeignFolderError(FunctionError):
    """Raised if a function needs a file of the script's folder. Another node might see it."""

    _is_unskippable = True


@functools.cache
def watch_relative_paths() -> None:
    """Check the relative paths in this process's file calls from now on."""
    add_listener(_check_call)


def _check_call(call: FileCall) -> Callable[[object], None] | None:
    path = next(filter(as_relative_path, call.paths), "")
    if not path or not _affects_result(path, call):
        return None
    # During imports, warn only if the call succeeds, which means that the module found a file.
    if PROCESS.is_importing:
        return lambda _: _warn_about_path(path)
    _require_scripts_file(path, call.name in ("listdir", "scandir") and is_user_call(call.caller))
    _warn_about_path(path)
    return None


def _affects_result(path: str, call: FileCall) -> bool:
    if call.name == "connect":
        return not path.startswith(_DATABASES_WITHOUT_FOLDER) and "mode=memory" not in path
    if PROCESS.is_importing and call.name != "open":
        return False
    is_query = call.name in QUERY_FUNCTIONS
    return is_user_call(call.caller) if is_query else not reads_source(call.caller)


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
