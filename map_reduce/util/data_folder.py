"""The data folder of a node, to which no other user may write.

Small Kubernetes clusters (kind, k3s, minikube) make volumes that all users can write to, and a
container's user cannot change that. There a node stores its data in a closed folder inside.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

from map_reduce.errors import ConfigError
from map_reduce.system.files import advise_closing, is_open_to_others, user_id
from map_reduce.util.fs import make_storage_error

INNER_NAME = "node"


def choose_data_folder(folder: Path) -> Path:
    """Return the folder in which a node stores its data: the given folder, or one inside it.

    Data inside stays there, even if the mode of the volume changes later. Data directly in the
    folder also stays where it is.
    """
    inner = folder / INNER_NAME
    if inner.is_dir() and not inner.is_symlink():
        return inner
    if (folder / "records").exists() or not os.path.ismount(folder):
        return folder
    return inner if folder.stat().st_mode & stat.S_IWOTH else folder


def make_private(folder: Path) -> None:
    """Make the folder, closed to other users. Others can read a folder that already exists.

    A group can write to it, because volumes of containers often come this way. Any other user who
    could write there could change this node's blocks and records.

    Raises:
        ConfigError: the folder cannot be made, or belongs to a user other than this one and root,
            or all users can write to it; the message says what to do.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        status = folder.stat()
    except OSError as error:
        raise make_storage_error("data", folder, error) from error
    me = user_id()
    if me and status.st_uid not in (0, me):  # root accepts the folder of any user
        raise ConfigError(
            f"cannot keep data in {folder}: it belongs to user {status.st_uid}, and this node runs "
            f"as user {me}; change its owner with chown, or choose another data folder "
            "(MR_DATA_FOLDER)"
        )
    if is_open_to_others(folder, status, stat.S_IWOTH):
        raise ConfigError(
            f"cannot keep data in {folder}: every user of this machine can write to it; run "
            f"{advise_closing(folder, 'o-w')}, or choose a new folder inside it (MR_DATA_FOLDER)"
        )
