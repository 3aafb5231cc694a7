"""Runs a job's functions in the script's working folder, if their node sees that folder.

The script sends a *stamp* of its folder with the functions. A worker process belongs to one job, so
it can enter the folder for good, before any user code runs. The node's own process never moves.

The same path is no proof of the same folder. Neither are the same device and inode, because
machines that were made from one image share them. A folder's times do not help as those of an input
file do: each new file changes them. So a folder is known by its inode, and by where that is stored:
on a device of this running system, or on a file server.

If the node does not see the folder, the process stays where it is, and ``relative_paths.py`` warns
as soon as that matters.
"""

from __future__ import annotations

import os

from map_reduce.system import machine

FolderStamp = tuple[str, int, str, str]
"""The path of a folder ("" if it was deleted), its inode, its device, and its file server or ""."""


def current_folder() -> str:
    """Return the path of this process's working folder; "" if it was deleted."""
    try:
        return os.fsdecode(os.getcwdb())
    except OSError:
        return ""


def stamp_folder() -> FolderStamp:
    """Describe the working folder of this process."""
    try:
        status = os.stat(os.curdir)
    except OSError:  # this user cannot enter it
        return current_folder(), 0, "", ""
    return (
        current_folder(),
        status.st_ino,
        name_device(status.st_dev),
        machine.find_file_server(status.st_dev),
    )


def enter_folder(stamp: FolderStamp) -> str:
    """Make the script's folder the working folder. Return why that is impossible, or ""."""
    path = stamp[0]
    try:
        if _is_stamped(os.curdir, stamp):  # then it may be deleted, or below a closed folder
            return ""
        if not path:
            return "the script's working folder was deleted"
        if _is_stamped(path, stamp):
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


def _is_stamped(path: str, stamp: FolderStamp) -> bool:
    try:
        status = os.stat(path)
    except OSError:
        return False
    _, inode, device, server = stamp
    return status.st_ino == inode and (
        name_device(status.st_dev) == device
        or (machine.find_file_server(status.st_dev) == server != "")
    )


def name_device(device: int) -> str:
    """Return a name for a device that no other machine uses."""
    return f"{machine.identity()} {device}"


def as_relative_path(value: object) -> str:
    """Return a relative path as text; "" for all other values, such as a file descriptor."""
    if not isinstance(value, str | bytes | os.PathLike):
        return ""
    path = os.fsdecode(value)
    return "" if os.path.isabs(path) or path.startswith(("/", "<")) else path  # as "<string>"
