"""Decides by the free space of its disks whether a node accepts new data.

There are two thresholds::

    free space  ├─── plenty ───┤── nearly full: a warning ──┤─ full: no new blocks or tasks ─┤ 0
                               warn                         keep

The space that is kept free is for records, which are small and must not fail, and for running
work. A full disk takes data again once a quarter more than this is free, so that the state does
not change with every file.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from map_reduce.system.files import disk_bytes
from map_reduce.util.hints import describe_full_disk, format_mib

KEEP_SHARE_MAX = 0.1
"""At most this part of a small disk is kept free."""

WARN_SHARE = 0.05

WARN_BYTES_MAX = 2 << 30
"""A warning appears if less than this part of the disk is free, or less than this many bytes on a
large one, and always below twice the space that is kept free."""

RESUME_FACTOR = 1.25
"""A full disk accepts data again once the space that is kept free is there this many times."""


class DiskSpace(NamedTuple):
    """The space of one file system."""

    total_bytes: int
    free_bytes: int


def measure(folder: Path) -> DiskSpace:
    """The space of the folder's disk. Raises OSError, also if nothing can be written there: a disk
    becomes read-only after an error, and a folder vanishes with its mount."""
    space = DiskSpace(*disk_bytes(folder))
    if not os.access(folder, os.W_OK):
        raise OSError(errno.EROFS, "it is read-only")
    return space


class DiskSpaceMonitor:
    """Watches the free space on the disks of some folders. Safe to use from many threads.

    Args:
        keep_mb: MiB that are kept free.
        measure: returns the space of a folder's disk.
        restore: recreates temporary folders that were deleted. It is called before each decision.
    """

    def __init__(
        self,
        folders: Sequence[Path],
        keep_mb: int,
        measure: Callable[[Path], DiskSpace] = measure,
        restore: Callable[[], None] = lambda: None,
    ) -> None:
        self._restore = restore
        self._folders = folders
        self._keep_bytes = keep_mb << 20
        self._measure = measure
        self._full: frozenset[Path] = frozenset()
        self.make_room: Callable[[], None] = lambda: None
        """Deletes dispensable data if room is short. It is called before each decision."""

    def refusal(self, more_bytes: int = 0) -> str:
        """Return why new data of this size is refused, or "" if it is accepted."""
        try:
            self._restore()
        except OSError as error:
            return f"nothing can be written to the temporary folder: {error}; restart this node"
        self.make_room()
        for folder in self._folders:
            try:
                disk = self._measure(folder)
            except OSError as error:
                return (
                    f"nothing can be written to {folder}: {error.strerror}; check that its disk "
                    "is mounted and working, then restart this node"
                )
            keep_bytes = self._kept_free(disk)
            if folder in self._full:
                keep_bytes = int(RESUME_FACTOR * keep_bytes)
            if disk.free_bytes - more_bytes < keep_bytes:
                if not more_bytes:
                    self._full |= {folder}
                return describe_full_disk(folder, disk.free_bytes, keep_bytes, more_bytes)
            self._full -= {folder}
        return ""

    def shortage(self) -> str:
        """Return a warning about disks that are full or nearly full, or ""."""
        if refusal := self.refusal():
            return refusal
        for folder in self._folders:
            disk = self._disk(folder)
            if self._spare(disk) < 0:
                free = format_mib(disk.free_bytes)
                return f"the disk of {folder} is nearly full: {free} are free"
        return ""

    def spare_bytes(self) -> int:
        """How much can be written before a disk is nearly full."""
        return min(self._spare(self._disk(folder)) for folder in self._folders)

    def free_bytes(self) -> int:
        """Free bytes of the disk that has the least."""
        return self.fullest().free_bytes

    def fullest(self) -> DiskSpace:
        """The space of the disk that has the least free bytes."""
        disks = map(self._disk, self._folders)
        return min(disks, key=lambda disk: disk.free_bytes, default=DiskSpace(0, 0))

    def check(self, more_bytes: int = 0) -> None:
        """Raise OSError if no new data of this size is taken."""
        if refusal := self.refusal(more_bytes):
            raise OSError(refusal)

    def _disk(self, folder: Path) -> DiskSpace:
        try:
            return self._measure(folder)
        except OSError:  # as refusal says
            return DiskSpace(0, 0)

    def _spare(self, disk: DiskSpace) -> int:
        warn_bytes = min(int(WARN_SHARE * disk.total_bytes), WARN_BYTES_MAX)
        return disk.free_bytes - max(warn_bytes, 2 * self._kept_free(disk))

    def _kept_free(self, disk: DiskSpace) -> int:
        return min(self._keep_bytes, int(KEEP_SHARE_MAX * disk.total_bytes))
