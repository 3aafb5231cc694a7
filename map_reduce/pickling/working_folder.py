"""Runs a job's functions in the script's working folder, if the node can access that folder.

The script sends a *stamp* of its folder with the functions. A worker process belongs to a single
job, so it can change its working folder permanently, before any user code runs. The node's own
process never changes its working folder.

Equal paths do not prove that two folders are the same. Neither do equal device and inode numbers,
because machines that were created from the same image share them. Timestamps identify input files,
but not folders, because every new file changes them. So a folder is identified by its inode and by
where that inode is stored: on a device of this running system, or on a file server.

If the node cannot access the folder, the worker stays in its current one, and ``relative_paths.py``
warns as soon as that affects a function.
"""

from __future__ import annotations

import os

from map_reduce.system import machine

FolderStamp = tuple[str, int, str, str]
"""A folder's path ("" if it was deleted), inode, device name, and file server ("" if none)."""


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
