"""Runs worker processes as a different user from their node.

A node that runs as root, as is common in containers, can run its workers as an unprivileged user.
User code then cannot read the node's keys, token or memory, and can kill only worker processes.
The node and its workers exchange files as follows:

    node's folders    readable by the user's group: input blocks and fetched files
    worker's folder   owned by the user; attempts write their outputs and traces there
    output file       moved out of the worker's folder, then accepted only if it is a regular file

The group should contain only this user, because any other member could also read the blocks.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from map_reduce.system import reject_on_windows


class WorkerUser(NamedTuple):
    """The user that worker processes run as."""

    name: str
    uid: int
    gid: int
    home: str

    @classmethod
    def named(cls, name: str) -> WorkerUser | None:
        """Look up a user by name. Return None for "", which means that workers use the node's user.

        Raises:
            ConfigError: the user does not exist, or this process cannot switch users.
        """
        if not name:
            return None
        reject_on_windows("worker_user (MR_WORKER_USER)")
        # Imported lazily, because few nodes have a worker user.
        import pwd

        from map_reduce.errors import ConfigError

        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            raise ConfigError(f"worker_user (MR_WORKER_USER): there is no user {name!r}") from None
        if entry.pw_uid == 0:
            raise ConfigError("worker_user (MR_WORKER_USER) must not be root")
        if os.geteuid() != 0:
            raise ConfigError(
                f"worker_user (MR_WORKER_USER) is {name!r}, but only a node that runs as root can "
                "run its workers as another user"
            )
        return cls(name, entry.pw_uid, entry.pw_gid, entry.pw_dir)

    @property
    def environment(self) -> dict[str, str]:
        return {"USER": self.name, "LOGNAME": self.name, "HOME": self.home}

    def share(self, through: Iterable[Path], readable: Iterable[Path]) -> None:
        """Grant this user access to the node's folders.

        Args:
            through: folders that the user can traverse but not list.
            readable: folders that the user can read, along with everything created in them later.

        Raises:
            ConfigError: this process's umask would make new files unreadable.
        """
        from map_reduce.errors import ConfigError

        umask = os.umask(0o077)
        os.umask(umask)
        if umask & 0o040:
            raise ConfigError(
                f"with umask {umask:03o}, the group of worker_user {self.name!r} cannot read the "
                "node's files; start the node with umask 027"
            )
        for folder in through:
            folder.chmod(0o711)
        for folder in readable:
            os.chown(folder, -1, self.gid)
            folder.chmod(0o2750)

    def chown_to_user(self, folder: Path) -> None:
        """Make this user the owner of a worker's folder, or of a file in it."""
        os.chown(folder, self.uid, self.gid)

    def reclaim(self, path: Path) -> None:
        """Transfer ownership of an attempt's output to the node.

        The file must already have been moved out of the worker's folder.

        Raises:
            OSError: the path is not a regular file owned by this user, which suggests an attack.
        """
        status = os.lstat(path)
        if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1 or status.st_uid != self.uid:
            path.unlink()
            raise OSError(f"the output {path.name} is not a file of user {self.name}")
        os.chown(path, 0, self.gid)
        path.chmod(0o640)
