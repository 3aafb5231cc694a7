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

import functools
import os

FolderStamp = tuple[str, int, str, str]
"""The path of a folder ("" if it was deleted), its inode, its device, and its file server or ""."""

_NETWORK_FILE_SYSTEMS = frozenset(
    ("nfs", "nfs4", "cifs", "smb3", "ceph", "lustre", "gpfs", "beegfs", "fuse.glusterfs")
)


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
    return current_folder(), status.st_ino, name_device(status.st_dev), _find_server(status.st_dev)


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
    return f"its folder {path} is not the script's folder of that name"


def _is_stamped(path: str, stamp: FolderStamp) -> bool:
    try:
        status = os.stat(path)
    except OSError:
        return False
    _, inode, device, server = stamp
    return status.st_ino == inode and (
        name_device(status.st_dev) == device or (_find_server(status.st_dev) == server != "")
    )


def name_device(device: int) -> str:
    """Return a name for a device that no other machine uses."""
    boot = _read_system_file("/proc/sys/kernel/random/boot_id").strip()
    return f"{boot or os.uname().nodename} {device}"


@functools.cache
def _find_server(device: int) -> str:
    """Return the source of a network file system, such as "files:/home"; "" for other devices."""
    number = f"{os.major(device)}:{os.minor(device)}"
    for mount in _read_system_file("/proc/self/mountinfo").split("\n"):
        where, _, what = (part.split(" ") for part in mount.partition(" - "))
        if where[2:3] == [number] and what[0] in _NETWORK_FILE_SYSTEMS:
            return what[1]
    return ""


def _read_system_file(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read())
    except OSError:  # not Linux
        return ""


def as_relative_path(value: object) -> str:
    """Return a relative path as text; "" for all other values, such as a file descriptor."""
    if not isinstance(value, str | bytes | os.PathLike):
        return ""
    path = os.fsdecode(value)
    return "" if path.startswith(("/", "<")) else path  # "<string>" names code without a file
