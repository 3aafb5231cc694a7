"""Chooses and creates a node's data folder, which must not be writable by other users.

Small Kubernetes clusters (kind, k3s, minikube) create world-writable volumes, and a container's
user cannot change their mode. On such a volume, a node stores its data in a private subfolder.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

from map_reduce.errors import ConfigError
from map_reduce.system.files import is_open_to_others, make_private_command, user_id
from map_reduce.util.fs import make_storage_error

INNER_NAME = "node"


def choose_data_folder(folder: Path) -> Path:
    """Return the folder in which a node stores its data: ``folder`` or a private subfolder.

    Existing data never moves. The subfolder stays in use even if the volume's mode changes later,
    and so does ``folder`` if it already contains data.
    """
    inner = folder / INNER_NAME
    if inner.is_dir() and not inner.is_symlink():
        return inner
    if (folder / "records").exists() or not os.path.ismount(folder):
        return folder
    return inner if folder.stat().st_mode & stat.S_IWOTH else folder


def make_private(folder: Path) -> None:
    """Create a data folder with mode 0700, or check the owner and mode of an existing folder.

    An existing folder can be group-writable, as container volumes often are. It must not be
    world-writable, because any user could then modify the node's blocks and records.

    Raises:
        ConfigError: the folder cannot be created, is owned by neither this user nor root, or is
            world-writable. The message explains how to fix this.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        status = folder.stat()
    except OSError as error:
        raise make_storage_error("data", folder, error) from error
    me = user_id()
    # A node that runs as root accepts a folder with any owner.
    if me and status.st_uid not in (0, me):
        raise ConfigError(
            f"cannot keep data in {folder}: it belongs to user {status.st_uid}, and this node runs "
            f"as user {me}; change its owner with chown, or choose another data folder "
            "(MR_DATA_FOLDER)"
        )
    if is_open_to_others(folder, status, stat.S_IWOTH):
        raise ConfigError(
            f"cannot keep data in {folder}: every user of this machine can write to it; run "
            f"{make_private_command(folder, 'o-w')}, or choose a new folder inside it "
            "(MR_DATA_FOLDER)"
        )


def exclude_other_users(folder: Path) -> None:
    """Remove other users' access to a data folder, whose blocks hold the jobs' data and passwords.

    The blocks' own modes follow the umask, because workers can run as another user. The folder's
    group keeps its access only if the folder is set up for sharing, as for those workers.
    """
    mode = stat.S_IMODE(folder.stat().st_mode)
    is_shared = mode & (stat.S_ISGID | stat.S_IWGRP)
    # A container's volume can belong to root.
    with suppress(OSError):
        folder.chmod(mode & ~(0o007 if is_shared else 0o077))
