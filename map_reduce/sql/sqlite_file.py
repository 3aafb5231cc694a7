"""Checks that a worker sees the same SQLite file as the script."""

from __future__ import annotations

import os
from dataclasses import dataclass

from map_reduce.errors import InputMissingError
from map_reduce.sql.failures import ReadError
from map_reduce.system import machine
from map_reduce.system.files import file_identity

CLUSTER_HINT = (
    "SQLite works only if all workers share the script's file. Use "
    'ServerInterface("embedded"), or a database server such as PostgreSQL'
)


@dataclass(frozen=True)
class SqliteFile:
    """The identity of a file. Another machine can have a different file with the same path."""

    path: str
    machine_id: str
    device: int
    inode: int
    version: tuple[int, int]

    @classmethod
    def find(cls, path: str) -> SqliteFile:
        """Identify a file. Raise InputMissingError if it is missing, as SQLite would create it."""
        if not os.path.isfile(path):
            raise InputMissingError(
                f"the SQLite file {path!r} does not exist. A relative path follows three slashes, "
                "as in 'sqlite:///file.db', and an absolute path adds its own"
            )
        status = os.stat(path)
        device, inode = file_identity(status)
        return cls(path, machine.identity(), device, inode, (status.st_size, status.st_mtime_ns))

    def check_visible(self) -> None:
        """Raise ReadError unless the path names this file in this process too."""
        if not (os.path.isfile(self.path) and self._is_same(SqliteFile.find(self.path))):
            raise ReadError(f"this worker does not see the file {self.path!r}. {CLUSTER_HINT}")

    def _is_same(self, other: SqliteFile) -> bool:
        is_same_device = (self.machine_id, self.device) == (other.machine_id, other.device)
        # Each machine assigns its own device number to a shared file system.
        return self.inode == other.inode and (is_same_device or self.version == other.version)
