"""Runs a job's functions in the script's working folder, if the node can access that folder.

The script sends a *stamp* of its folder with the functions. A worker process belongs to a single
job, so it can change its working folder permanently, before any user code runs. The node's own
process never changes its working folder.

Equal paths do not prove that two folders are the same. Neither do equal device and inode numbers,
because machines that were created from the same image share them. Timestamps identify input files,
but not folders, because every new file changes them. So a folder is identified by its inode and by
where that inode is stored: on a device of this running system, or on a file server.

If the node cannot access the folder, the worker stays in its current one, and ``relative_paths.py``
reports it as soon as that affects a function.

**A function that changes the folder and then raises** usually skips its own code to change back,
which would break all later calls in that worker. So a worker wraps ``os.chdir``, which attaches the
previous folder to its caller's frame. If that frame appears in an error's traceback, the change is
undone. The frame of a function that has returned is in no traceback, so the changes of successful
calls, set-ups and initializers stay. So do those of a function that has no code to change back.
Calls that do not use ``os.chdir`` cost nothing.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import _GeneratorContextManager, suppress
from itertools import islice
from types import FrameType
from typing import Any

from map_reduce.system import machine
from map_reduce.util.job_local import is_in_script

FolderStamp = tuple[str, int, str, str]
"""A folder's path ("" if it was deleted), inode, device name, and file server ("" if none)."""

ENTRIES_MAX = 1000
"""Maximum number of names in the script's folder whose digests are sent with a job."""

_ENTER_GENERATOR = _GeneratorContextManager.__enter__.__code__


def current_folder() -> str:
    """Return the path of this process's working folder, or "" if it was deleted."""
    try:
        return os.fsdecode(os.getcwdb())
    except OSError:
        return ""


def get_folder_stamp() -> FolderStamp:
    """Return the stamp that identifies this process's working folder."""
    try:
        status = os.stat(os.curdir)
    except OSError:
        # The current user has no permission to access the folder.
        return current_folder(), 0, "", ""
    return (
        current_folder(),
        status.st_ino,
        get_device_name(status.st_dev),
        machine.find_file_server(status.st_dev),
    )


def digest_name(name: str) -> bytes:
    """Return a short digest of a file name, so that the script need not reveal the name itself."""
    import hashlib

    return hashlib.blake2b(os.fsencode(name), digest_size=8).digest()


def digest_folder_entries() -> frozenset[bytes]:
    """Return the digests of the names in the working folder, or of some names if there are many."""
    try:
        with os.scandir() as entries:
            return frozenset(digest_name(entry.name) for entry in islice(entries, ENTRIES_MAX))
    except OSError:
        return frozenset()


def enter_folder(stamp: FolderStamp) -> str:
    """Change to the script's working folder. Return "" on success, or else the reason for
    failure."""
    path = stamp[0]
    try:
        # If this process is already in the folder, it does not matter whether the folder was
        # deleted or has an inaccessible parent.
        if _matches_stamp(os.curdir, stamp):
            return ""
        if not path:
            return "the script's working folder was deleted"
        if _matches_stamp(path, stamp):
            os.chdir(path)
            os.environ["PWD"] = path
            return ""
        os.stat(path)
    except PermissionError:
        return f"the user of its workers has no permission to enter the script's folder {path}"
    except OSError:
        return f"it does not see the script's folder {path}"
    if path == current_folder():
        return "the node was started there, and cannot confirm that the script has the same files"
    return f"its folder {path} is not the script's folder of that name"


def _matches_stamp(path: str, stamp: FolderStamp) -> bool:
    try:
        status = os.stat(path)
    except OSError:
        return False
    _, inode, device, server = stamp
    return status.st_ino == inode and (
        get_device_name(status.st_dev) == device
        or (machine.find_file_server(status.st_dev) == server != "")
    )


def get_device_name(device: int) -> str:
    """Return a name for a device that is unique across machines."""
    return f"{machine.identity()} {device}"


def as_relative_path(value: object) -> str:
    """Return ``value`` as a string if it is a relative path, or else "" (as for a descriptor)."""
    if not isinstance(value, str | bytes | os.PathLike):
        return ""
    path = os.fsdecode(value)
    # Names in angle brackets, such as "<string>", are not real files.
    return "" if os.path.isabs(path) or path.startswith(("/", "<")) else path


@functools.cache
def track_folder_changes() -> None:
    """Permanently wrap ``os.chdir`` in this process, so that :func:`restore_folder` can work."""
    home = sys.modules[os.chdir.__module__]
    tracked = _TrackedChdir(os.chdir)
    if os.chdir in os.supports_fd:
        os.supports_fd.add(tracked)
    os.chdir = tracked
    # Pickle finds the function in the module that defines it, which is ``posix`` or ``nt``.
    vars(home)["chdir"] = tracked


def restore_folder(error: BaseException | None) -> None:
    """Undo the changes of the working folder by the functions that ``error`` has aborted.

    Only this thread's changes are undone, because calls in other threads may still be running.
    """
    for frame in _list_aborted_frames(error):
        previous = frame.f_trace
        if isinstance(previous, _PreviousFolder) and previous.thread_id == threading.get_ident():
            # The outermost frame made the first change.
            previous.restore()
            return


def _list_aborted_frames(error: BaseException | None) -> Iterator[FrameType]:
    """Yield the frames of an error and of the errors that it wraps, outermost first."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        traceback = error.__traceback__
        while traceback is not None:
            yield traceback.tb_frame
            traceback = traceback.tb_next
        error = error.__context__


class _PreviousFolder:
    """The working folder before a frame's first ``os.chdir``.

    It is stored as the frame's trace function, which is the only writable attribute that lives as
    long as the frame. A reference to the frame would instead keep the function's local variables
    alive, and with them its unflushed files.
    """

    def __init__(self, path: str, trace: Callable[..., Any] | None) -> None:
        self.thread_id = threading.get_ident()
        self._path = path
        self.trace = trace

    def __call__(self, frame: FrameType, event: str, argument: object) -> None:
        """Forward an event to the original trace function, such as a debugger's."""
        if self.trace is not None:
            self.trace(frame, event, argument)

    def restore(self) -> None:
        """Change back to the folder. An error can be reported twice, so this works only once."""
        if self._path:
            # If the folder was deleted, the function's own error is still the one to report.
            with suppress(OSError):
                os.chdir(self._path)
        self._path = ""


class _TrackedChdir:
    """A wrapper of ``os.chdir`` that attaches the previous folder to the caller's frame.

    Like a built-in function, it is pickled by name and is never bound as a method.
    """

    __wrapped__: Callable[..., None]

    def __init__(self, chdir: Callable[..., None]) -> None:
        functools.update_wrapper(self, chdir)

    def __call__(self, path: Any) -> None:
        previous = current_folder()
        self.__wrapped__(path)
        caller = sys._getframe(1)
        if (frame := _find_responsible_frame(caller)) is None:
            return
        # Imported lazily, because few functions change the folder.
        from map_reduce.analysis.bytecode import uses_name_after

        mark = frame.f_trace
        if not uses_name_after(caller.f_code, "chdir", caller.f_lasti):
            # The function has no further code to change back, so it means this change to stay.
            if isinstance(mark, _PreviousFolder):
                frame.f_trace = mark.trace
        elif not isinstance(mark, _PreviousFolder):
            frame.f_trace = _PreviousFolder(previous, mark)

    def __reduce__(self) -> str:
        return "chdir"


def _find_responsible_frame(caller: FrameType) -> FrameType | None:
    """Return the frame whose failure undoes an ``os.chdir`` in ``caller``, or None to keep it."""
    # An inline run behaves like a plain loop, even if this process has also loaded a job.
    if is_in_script():
        return None
    # The library's frames outlive a single call, and an event loop interleaves its calls.
    is_library = str(caller.f_globals.get("__name__")).startswith("map_reduce.")
    asyncio = sys.modules.get("asyncio.events")
    if is_library or (asyncio is not None and asyncio._get_running_loop() is not None):
        return None
    # The generator of a ``contextmanager`` changes the folder on behalf of a ``with`` statement.
    outer = caller.f_back
    if outer is not None and outer.f_code is _ENTER_GENERATOR:
        return outer.f_back
    return caller
