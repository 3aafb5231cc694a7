"""Keeps new result files from being more accessible than the files that they replace or join."""

from __future__ import annotations

import stat
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from map_reduce.system.files import read_acl, set_group_and_acl

_GROUP = 0o070
_OTHERS = 0o007


class Permissions(NamedTuple):
    """The mode, the group and the access control list (ACL) of a file."""

    mode: int
    group: int
    acl: bytes

    @classmethod
    def of(cls, path: Path, folders: Iterable[Path] = ()) -> Permissions:
        """Return a file's permissions, without those that one of its ``folders`` withholds."""
        status = path.stat()
        own = cls(stat.S_IMODE(status.st_mode), status.st_gid, read_acl(path))
        for folder in map(cls.of, folders):
            closed = sum(bits for bits in (_GROUP, _OTHERS) if not folder.mode & bits & 0o111)
            if closed:
                own = own.intersect(folder._replace(mode=0o777 & ~closed))
        return own

    @property
    def is_public(self) -> bool:
        """Whether every user can read the file."""
        return self.mode & 0o044 == 0o044 and not self.acl

    def intersect(self, other: Permissions) -> Permissions:
        """Return permissions that give no user more than either of the two."""
        mode = self.mode & other.mode
        if (self.group, self.acl) == (other.group, other.acl):
            return self._replace(mode=mode)
        return self._replace(mode=mode & self._mask_for_any_group() & other._mask_for_any_group())

    def apply(self, path: Path) -> None:
        """Give a file these permissions, or fewer if it cannot get the group. Raises OSError."""
        mode = self.mode
        own = Permissions.of(path)
        is_alike = (own.group, own.acl) == (self.group, self.acl)
        if not (is_alike or set_group_and_acl(path, self.group, self.acl)):
            mode = self.intersect(own._replace(mode=0o777)).mode
        # Some file systems, such as FAT, have a single mode for all files and reject any change.
        if stat.S_IMODE(path.stat().st_mode) != mode:
            path.chmod(mode)

    def _mask_for_any_group(self) -> int:
        """Return the mode bits that are safe in a file with another group or ACL."""
        everyone = 0 if self.acl else self.mode >> 3 & self.mode & _OTHERS
        return 0o700 | everyone << 3 | everyone
