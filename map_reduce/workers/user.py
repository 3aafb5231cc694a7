"""Runs worker processes as another user than their node.

A node that runs as root, as in many containers, can run its workers as a user who owns nothing.
Then user code cannot read the node's keys, token and memory, and can only end worker processes.
Node and workers share files:

    the node's folders   open to the group of that user for reading: input blocks, fetched files
    a process's folder   belongs to that user, whose attempts write outputs and traces there
    an output            is first moved away, and accepted only if it is a plain file

The group should contain only this user: other members could also read blocks.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from map_reduce.system import refuse_on_windows


class WorkerUser(NamedTuple):
    """The user that worker processes run as."""

    name: str
    uid: int
    gid: int
    home: str

    @classmethod
    def named(cls, name: str) -> WorkerUser | None:
        """Find a user by name. Returns None for "": workers then run as the node's user.

        Raises:
            ConfigError: there is no such user, or this process cannot switch users.
        """
        if not name:
            return None
        refuse_on_windows("worker_user (MR_WORKER_USER)")
        import pwd  # late: few nodes have such a user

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
        """Let this user pass through some folders without listing them, and read others: the
        folders themselves and everything that is created there later.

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

    def give(self, folder: Path) -> None:
        """Give the folder of a process, or a file in it, to this user."""
        os.chown(folder, self.uid, self.gid)

    def take_back(self, path: Path) -> None:
        """Make an attempt's output the node's file, after it was moved out of the process's reach.

        Raises:
            OSError: it is not a plain file of this user, which suggests an attack.
        """
        status = os.lstat(path)
        if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1 or status.st_uid != self.uid:
            path.unlink()
            raise OSError(f"the output {path.name} is not a file of user {self.name}")
        os.chown(path, 0, self.gid)
        path.chmod(0o640)
