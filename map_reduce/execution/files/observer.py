"""Adds the files that the user's code accesses, directly or through packages, to the open logs.

Python's and the packages' own files do not count. Neither do the settings and credentials that a
package looks up by itself, in the system's folders and in the hidden files of the home folder.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, partial
from itertools import product
from types import CodeType, FrameType
from typing import Any
from urllib.parse import unquote, urlsplit

from map_reduce.execution.files.earlier_reads import Site
from map_reduce.execution.files.file_log import OPEN_LOGS, Access, FileLog, paused
from map_reduce.messages.call_cache import FileRole, FileState
from map_reduce.pickling import PROCESS, file_calls
from map_reduce.pickling.file_calls import CALLERS_OF_FUNCTIONS, QUERY_FUNCTIONS, FileCall
from map_reduce.pickling.ownership import THIS_LIBRARY, install_folders, is_user_module
from map_reduce.util.environment import PACKAGE_FOLDER

_DEVICE_FOLDERS = ("/proc/", "/sys/", "/dev/")
_SYSTEM_FOLDERS = ("/etc/", "/run/", "/var/run/", "/usr/lib", "/usr/share/", "/usr/bin/", "/lib")

_WRITING_FUNCTIONS = ("remove", "unlink", "rmdir", "truncate", "rename", "replace")

_SQLITE_WRITES = (9, 18, 23)
"""The authorizer's codes of DELETE, INSERT and UPDATE, which also cover changes of the schema."""

_IO_MODULES = tuple(
    CALLERS_OF_FUNCTIONS + name for name in ("inputs", "outputs", "reduce", "saving", "shuffle")
)
"""The modules that use packages for a task's own input and output."""

_SET_UP_MODULE = "map_reduce.workers.values"

_thread_logs: list[FileLog] = []


def observing() -> AbstractContextManager[object]:
    """Make the logs that are opened in the block see file calls. A worker keeps the wrappers."""
    if not PROCESS.is_worker:
        return file_calls.listening(_record_call)
    observe_from_now_on()
    return nullcontext()


def is_observing() -> bool:
    """Return whether this process is working for a cached run."""
    return file_calls.has_listener(_record_call)


@cache
def observe_from_now_on() -> None:
    """Like :func:`observing`, for the rest of a worker's life."""
    file_calls.add_listener(_record_call)


@contextmanager
def recording_threads(log: FileLog) -> Iterator[None]:
    """Make a thread-safe log record the threads that the user's code starts, which have no log."""
    _thread_logs.append(log)
    try:
        yield
    finally:
        _thread_logs.remove(log)


def add_remote_files(
    read: Sequence[FileState], written: Iterable[str], function: object, caller: FrameType
) -> None:
    """Add the files of a call that ``caller`` has made in a GPU process to the open logs."""
    site = _find_site(caller)
    if site and (code := getattr(function, "__code__", None)):
        site = ((code, 0), *site)
    for log in OPEN_LOGS.get(tuple(_thread_logs)):
        log.add_states(read)
        # The user's code can keep the call's result in a memo, like the content of a file.
        if site:
            log.add_site(site, read)
        for path in written:
            log.add_write(path)


def _record_call(call: FileCall) -> Callable[[Any], object] | None:
    logs = OPEN_LOGS.get(tuple(_thread_logs))
    if not logs or call.name in ("getcwd", "chdir", "chmod", "utime"):
        return None
    with paused():
        site = _find_site(call.caller)
        return None if site is None else _add_to_logs(call, logs, site)


def _add_to_logs(
    call: FileCall, logs: tuple[FileLog, ...], site: Site
) -> Callable[[Any], object] | None:
    def read(path: str, access: Access, role: FileRole = FileRole.OTHER) -> None:
        if not _is_ignored(path, call):
            for log in logs:
                log.add_read(path, role, site, access)

    def write(*paths: str) -> None:
        for log in logs:
            for path in paths:
                log.add_write(path)

    path = call.paths[-1]
    if call.name in _WRITING_FUNCTIONS:
        return lambda _: write(*call.paths)
    if call.name in ("mkdir", "link", "symlink"):
        return lambda _: write(path)
    if call.name in ("listdir", "scandir"):
        read(path, "read", FileRole.LISTED)
    elif call.name == "connect" and (path := _find_database(path)):
        files = path, f"{path}-wal"
        for file in files:
            read(file, "read")
        return lambda connection: connection.set_authorizer(partial(_authorize, logs, site, files))
    elif call.name == "open" and _is_only_written(call):
        for log in logs:
            log.add_write(path, is_append=_is_appended(call))
    elif call.name == "open" and _is_file_or_missing(path):
        read(path, "update" if _is_updated(call) else "read")
    elif call.name in QUERY_FUNCTIONS and _is_file_or_missing(path):
        read(path, "test")
    return None


def _find_site(frame: FrameType | None) -> Site | None:
    """Return the positions of the user's frames, or None if no job's function makes the call."""
    site: list[tuple[CodeType, int]] = []
    callee = ""
    while frame is not None:
        module = file_calls.get_frame_module(frame)
        if module.partition(".")[0] == THIS_LIBRARY:
            return tuple(site) if site or _calls_job_function(module, callee) else None
        if module not in sys.modules or _is_user_module(sys.modules[module]):
            site.append((frame.f_code, frame.f_lasti))
        elif not site and module.startswith((*file_calls.SOURCE_READERS, "logging.handlers")):
            return None
        callee = module
        frame = frame.f_back
    return tuple(site)


def _calls_job_function(module: str, callee: str) -> bool:
    """Return whether this library has called another module's function for the user.

    The library accesses its own files through the standard library. If such a function is a step,
    as in ``map(os.stat)``, its item names the file.
    """
    is_package = bool(callee) and callee.partition(".")[0] not in sys.stdlib_module_names
    is_caller = module.startswith(CALLERS_OF_FUNCTIONS) and not module.startswith(_IO_MODULES)
    return module == _SET_UP_MODULE or (is_package and is_caller)


_is_user_module = cache(is_user_module)


def _is_ignored(path: str, call: FileCall) -> bool:
    absolute = os.path.join(os.path.abspath(path), "")
    own, settings, downloads = _list_ignored_folders()
    if absolute.startswith(own):
        return True
    is_setting = absolute.startswith(settings) and not absolute.startswith(downloads)
    return is_setting and not file_calls.is_user_call(call.caller)


@cache
def _list_ignored_folders() -> tuple[tuple[str, ...], tuple[str, ...], str]:
    """Return the prefixes of the packages' own files, of their settings, and of downloads."""
    own = *install_folders(), os.path.dirname(os.__file__), PACKAGE_FOLDER
    hidden = os.path.join(os.path.expanduser("~"), ".")
    folders = tuple(os.path.join(folder, "") for folder in own)
    return (*folders, *_DEVICE_FOLDERS), (*_SYSTEM_FOLDERS, hidden), f"{hidden}cache"


def _is_file_or_missing(path: str) -> bool:
    try:
        return stat.S_ISREG(os.stat(path).st_mode)
    except OSError:
        return True
    except ValueError:
        return False


def _get_mode(call: FileCall) -> Any:
    """Return the mode of ``open``, or the flags of ``os.open``."""
    if len(call.arguments) > 1:
        return call.arguments[1]
    return call.keywords.get("flags", call.keywords.get("mode", "r"))


def _is_only_written(call: FileCall) -> bool:
    """Return whether a file is opened without an interest in its earlier content."""
    if isinstance(mode := _get_mode(call), int):
        return bool(mode & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL))
    return "r" not in str(mode)


def _is_appended(call: FileCall) -> bool:
    return (
        bool(mode & os.O_APPEND) if isinstance(mode := _get_mode(call), int) else "a" in str(mode)
    )


def _is_updated(call: FileCall) -> bool:
    return bool(mode & os.O_RDWR) if isinstance(mode := _get_mode(call), int) else "+" in str(mode)


def _find_database(name: str) -> str:
    """Return the file of a SQLite database, or "" if it is in memory."""
    is_uri = name.startswith("file:")
    path = unquote(urlsplit(name).path) if is_uri else name
    return "" if path == ":memory:" or (is_uri and "mode=memory" in name) else path


def _authorize(logs: tuple[FileLog, ...], site: Site, files: tuple[str, ...], *request: Any) -> int:
    """Allow every statement, and record the database as written if one can change it."""
    action, table, _, database, _ = request
    if action in _SQLITE_WRITES and database == "main":
        for log, file in product(logs, files):
            # Readers often run CREATE TABLE IF NOT EXISTS, which changes nothing.
            if table in ("sqlite_master", "sqlite_schema"):
                log.add_read(file, FileRole.OTHER, site, "update")
            else:
                log.add_write(file, is_append=True)
    return 0
