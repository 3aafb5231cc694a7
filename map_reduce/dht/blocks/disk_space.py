"""Decides whether a node accepts new data, based on the free space on its disks.

There are two thresholds::

    free space  ├─── plenty ───┤── nearly full: a warning ──┤─ full: no new blocks or tasks ─┤ 0
                               warn                         keep

The reserve below ``keep`` is for running work, and for records, which are small and must not fail.
A full disk accepts data again only once 25% more than the reserve is free, so that its state does
not flip with every file.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from map_reduce.system.files import disk_bytes
from map_reduce.util.hints import describe_full_disk, format_mib

RESERVE_FRACTION_MAX = 0.1
"""Maximum fraction of a disk to keep in reserve. This limit matters only on small disks."""

WARN_FRACTION = 0.05

WARN_BYTES_MAX = 2 << 30
"""Upper limit for the free space threshold that triggers a low disk space warning.

The threshold is ``WARN_FRACTION`` of the disk, capped at this value, but at least twice the
reserve.
"""

RESUME_FACTOR = 1.25
"""Multiple of the reserved space that must be free before a full disk accepts data again."""


class DiskSpace(NamedTuple):
    """The total and free space of a file system."""

    total_bytes: int
    free_bytes: int


def measure(folder: Path) -> DiskSpace:
    """Return the total and free space of the disk that contains a folder.

    Raises OSError if the folder cannot be measured or is not writable. A disk can become read-only
    after an error, and a folder disappears when its disk is unmounted.
    """
    space = DiskSpace(*disk_bytes(folder))
    if not os.access(folder, os.W_OK):
        raise OSError(errno.EROFS, "it is read-only")
    return space


class DiskSpaceMonitor:
    """Monitors the free space on the disks that contain the given folders. Thread-safe.

    Args:
        keep_mb: the space to keep in reserve, in MiB.
        measure: returns the total and free space of a folder's disk.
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
        """Callback that deletes expendable data if space is low. It runs before each space check.
        """

    def refusal(self, more_bytes: int = 0) -> str:
        """Return the reason for rejecting new data of this size, or "" if it is accepted."""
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
            keep_bytes = self._reserved_bytes(disk)
            if folder in self._full:
                keep_bytes = int(RESUME_FACTOR * keep_bytes)
            if disk.free_bytes - more_bytes < keep_bytes:
                if not more_bytes:
                    self._full |= {folder}
                return describe_full_disk(folder, disk.free_bytes, keep_bytes, more_bytes)
            self._full -= {folder}
        return ""

    def describe_shortage(self) -> str:
        """Return a warning about disks that are full or nearly full, or ""."""
        if refusal := self.refusal():
            return refusal
        for folder in self._folders:
            disk = self._disk(folder)
            if self._compute_spare_bytes(disk) < 0:
                free = format_mib(disk.free_bytes)
                return f"the disk of {folder} is nearly full: {free} are free"
        return ""

    def spare_bytes(self) -> int:
        """Return how many bytes can be written before any of the disks is nearly full."""
        return min(self._compute_spare_bytes(self._disk(folder)) for folder in self._folders)

    def free_bytes(self) -> int:
        """Return the number of free bytes on the fullest disk."""
        return self.measure_fullest_disk().free_bytes

    def measure_fullest_disk(self) -> DiskSpace:
        """Return the total and free space of the disk with the fewest free bytes."""
        disks = map(self._disk, self._folders)
        return min(disks, key=lambda disk: disk.free_bytes, default=DiskSpace(0, 0))

    def check(self, more_bytes: int = 0) -> None:
        """Raise OSError if new data of this size cannot be accepted."""
        if refusal := self.refusal(more_bytes):
            raise OSError(refusal)

    def _disk(self, folder: Path) -> DiskSpace:
        try:
            return self._measure(folder)
        except OSError:
            # Treat the disk as full. The error itself is reported by ``refusal()``.
            return DiskSpace(0, 0)

    def _compute_spare_bytes(self, disk: DiskSpace) -> int:
        warn_bytes = min(int(WARN_FRACTION * disk.total_bytes), WARN_BYTES_MAX)
        return disk.free_bytes - max(warn_bytes, 2 * self._reserved_bytes(disk))

    def _reserved_bytes(self, disk: DiskSpace) -> int:
        return min(self._keep_bytes, int(RESERVE_FRACTION_MAX * disk.total_bytes))
