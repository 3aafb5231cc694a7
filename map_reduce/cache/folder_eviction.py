"""Keeps the cache folder within its size limit by evicting entries (``eviction_order.py``).

A nearly full disk does not cause eviction, since any entry might hold the results of paid calls.
New entries are rejected instead. Only automatic results are deleted, to make room for paid ones.

Processes share an estimate of the folder's size without locking, so a stopped process cannot block
the others. The file ``usage`` has one byte for every 4 KiB, and each new entry appends to it. The
folder is measured only if the estimate reaches the limit, or has not been corrected for a day.
"""

from __future__ import annotations

import errno
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from map_reduce.cache.eviction_order import EvictionOrder
from map_reduce.cache.store import FRACTION_AFTER_EVICTION
from map_reduce.dht.blocks.disk_space import RESERVE_FRACTION_MAX, DiskSpace
from map_reduce.messages.entry_names import EntryKind, call_results_age, entry_kind, is_use_record
from map_reduce.system.files import allocated_bytes, discard_file, lock_file, open_descriptor

UNIT_BYTES = 4096
"""Disk space that one byte of the ``usage`` file represents."""

FREE_BYTES_MIN = 1 << 30
"""Disk space that the cache leaves free. On a small disk, it leaves a tenth instead."""

MEASURE_INTERVAL_S = 86400.0
"""Maximum time between two measurements of the cache folder's size.

The estimate can drift after a power failure, if files are deleted manually, or if several hosts
append to it concurrently.
"""

AUTOMATIC_SUFFIX = ".i"
"""Suffix of the folder with a key's automatic results, which have their own time of last use."""

NO_ROOM_PAUSE_S = 10.0
"""How long to reject automatic results without measuring again, if paid results fill the cache."""

MISSING_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)
"""Error numbers that indicate a deleted file. NFS reports ESTALE if another host deleted it."""


class StoredKey(NamedTuple):
    """A cache key's folder, with its time of last use and the disk usage of each file.

    The disk usage of the folder itself is attributed to the first file.
    """

    used_at_s: float
    path: str
    files: dict[str, int]


@contextmanager
def suppress_missing() -> Iterator[None]:
    """Suppress the errors that indicate a deleted file or folder."""
    try:
        yield
    except OSError as error:
        if error.errno not in MISSING_ERRNOS:
            raise


def stored_keys(keys: Path) -> Iterator[StoredKey]:
    """Yield the folder of each cache key, skipping folders that are deleted during the scan."""
    return _read_keys(keys, os.listdir(keys))


def _read_keys(keys: Path, folder_names: Iterable[str]) -> Iterator[StoredKey]:
    for key in folder_names:
        path = os.path.join(keys, key)
        with suppress_missing():
            status = os.stat(path)
            files = {}
            for name in os.listdir(path):
                with suppress_missing():
                    files[name] = _disk_bytes(os.lstat(os.path.join(path, name)))
            if files:
                files[next(iter(files))] += _disk_bytes(status)
            yield StoredKey(status.st_mtime, path, files)


def _disk_bytes(status: os.stat_result) -> int:
    # Some file systems report the allocated blocks of a new file with a delay.
    return max(allocated_bytes(status), _round_up_to_units(status.st_size) * UNIT_BYTES)


def _round_up_to_units(size_bytes: int) -> int:
    return -(-size_bytes // UNIT_BYTES)


def usable_bytes(disk: DiskSpace) -> float:
    """Return how much of a disk's free space the cache can use. The result can be negative."""
    return disk.free_bytes - min(FREE_BYTES_MIN, RESERVE_FRACTION_MAX * disk.total_bytes)


class FolderSpace:
    """Tracks the cache folder's size, and evicts entries to free space for new ones.

    It is safe to use from multiple threads and processes.

    Args:
        folder: the folder in which the size estimate is stored.
        keys: the parent folder of all key folders.
        measure: a function that returns the total and free space of a folder's disk.
    """

    def __init__(
        self, folder: Path, keys: Path, limit_bytes: int, measure: Callable[[Path], DiskSpace]
    ) -> None:
        self._usage = folder / "usage"
        # This file is locked during an eviction, and touched afterwards.
        self._measured = folder / "measured"
        # This file grows by one byte for each evicted file of paid call results.
        self._evictions = folder / "answer-evictions"
        self._keys = keys
        self._limit_bytes = limit_bytes
        self._measure = measure
        self._lock = threading.Lock()
        self._no_room_until_s = -math.inf

    def reserve(self, size_bytes: int, is_new_key: bool, name: str = "") -> None:
        """Reserve space for the named entry, evicting others if needed. Raises OSError."""
        kind = entry_kind(name)
        is_automatic = kind == "automatic" or is_use_record(name)
        units = _round_up_to_units(size_bytes) + is_new_key
        needed = units * UNIT_BYTES
        if needed > self._limit_bytes:
            raise OSError(errno.EFBIG, "an entry is larger than the limit, MR_CACHE_MB_MAX")
        with self._lock, open(self._usage, "ab", buffering=0, opener=open_descriptor) as usage:
            if self._is_stale():
                self._evict(usage.fileno(), self._limit_bytes, keeps_paid=is_automatic)
            used = os.fstat(usage.fileno()).st_size * UNIT_BYTES
            if used + needed > self._limit_bytes:
                target = int(FRACTION_AFTER_EVICTION * (self._limit_bytes - needed))
                if is_automatic:
                    has_evicted = self._evict_for_automatic(usage.fileno(), target, needed)
                else:
                    has_evicted = self._evict(usage.fileno(), target, needed)
                # While another process evicts, the limit can be exceeded by a margin. Automatic
                # results get only half of it, so that they cannot cause a paid one to be rejected.
                fraction = FRACTION_AFTER_EVICTION ** (0.5 if is_automatic else 1)
                if not has_evicted and used * fraction > self._limit_bytes:
                    raise OSError(errno.EBUSY, "it is full, and another process is making room")
            if kind == "answers" and not self.fits_on_disk(needed):
                self._free_disk_space(usage.fileno(), needed)
            if not self.fits_on_disk(needed):
                raise OSError(errno.ENOSPC, "its disk is nearly full")
            usage.write(bytes(units))

    def _evict_for_automatic(self, usage: int, target_bytes: int, needed_bytes: int) -> bool:
        """Like :meth:`_evict`, but keep all paid results. Raises OSError if they leave no room."""
        if time.monotonic() >= self._no_room_until_s:
            if not self._evict(usage, target_bytes, keeps_paid=True):
                return False
            if os.fstat(usage).st_size * UNIT_BYTES + needed_bytes <= self._limit_bytes:
                return True
            self._no_room_until_s = time.monotonic() + NO_ROOM_PAUSE_S
        raise OSError(errno.ENOSPC, "results of steps with call limits fill MR_CACHE_MB_MAX")

    def _free_disk_space(self, usage: int, needed_bytes: int) -> None:
        """Delete automatic results until the disk has ``needed_bytes`` of usable space."""
        folder_names = [name for name in os.listdir(self._keys) if name.endswith(AUTOMATIC_SUFFIX)]
        order = _list_eviction_units(_read_keys(self._keys, folder_names))
        for (key, name), _, size_bytes in order.sort(time.time(), 0):
            if self.fits_on_disk(needed_bytes):
                break
            _delete_entries(key, [name])
            os.truncate(self._usage, max(0, os.fstat(usage).st_size - size_bytes // UNIT_BYTES))

    def fits_on_disk(self, size_bytes: int = 2 * UNIT_BYTES) -> bool:
        """Return whether the disk has enough free space for ``size_bytes`` more. Raises OSError.

        The default is the size of the smallest entry under a new key.
        """
        return usable_bytes(self._measure(self._keys)) >= size_bytes

    def record_merge(self, part_sizes: Iterable[int], size_bytes: int) -> None:
        """Update the size estimate after several files were merged into one. Raises OSError."""
        change = _round_up_to_units(size_bytes) - sum(map(_round_up_to_units, part_sizes))
        with self._lock, open(self._usage, "ab", opener=open_descriptor) as usage:
            os.truncate(self._usage, max(0, os.fstat(usage.fileno()).st_size + change))

    def count_result_evictions(self) -> int:
        """Return the number of paid result files evicted since the cache was last cleared."""
        try:
            # Open the file, because that makes NFS refresh its size.
            with open(self._evictions, "rb") as file:
                return os.fstat(file.fileno()).st_size
        except OSError:
            return 0

    def recompute_size(self) -> None:
        """Recompute the size estimate after entries were deleted. Raises OSError."""
        with self._lock, open(self._usage, "ab", opener=open_descriptor) as usage:
            self._evict(usage.fileno(), None)

    def _is_stale(self) -> bool:
        try:
            return abs(time.time() - self._measured.stat().st_mtime) > MEASURE_INTERVAL_S
        except FileNotFoundError:
            return True

    def _evict(
        self,
        usage: int,
        target_bytes: int | None,
        needed_bytes: int = 0,
        *,
        keeps_paid: bool = False,
    ) -> bool:
        """Evict entries until the folder fits in ``target_bytes``, and correct the size estimate.

        Return False if another process is already evicting.

        Args:
            needed_bytes: the size of the entry that is about to be stored.
            keeps_paid: whether to keep all paid results. They are also kept if the new entry would
                fit without the automatic results.
        """
        with open(self._measured, "ab", opener=open_descriptor) as lock:
            try:
                lock_file(lock.fileno())
            except BlockingIOError:
                return False
            except OSError:
                # The file system does not support locks. That is acceptable, because concurrent
                # evictions choose nearly the same keys.
                pass
            units_before = os.fstat(usage).st_size
            keys = sorted(stored_keys(self._keys))
            used = sum(sum(key.files.values()) for key in keys)
            if target_bytes is not None and used > target_bytes:
                order = _list_eviction_units(keys)
                keeps_paid |= order.is_excess_automatic(used + needed_bytes - self._limit_bytes)
                units = order.sort(time.time(), used, keeps_paid=keeps_paid)
                used -= self._delete(units, used - target_bytes)
            added_meanwhile = max(0, os.fstat(usage).st_size - units_before)
            os.truncate(self._usage, _round_up_to_units(used) + added_meanwhile)
            os.utime(self._measured)
        return True

    def _delete(
        self, units: Iterable[tuple[tuple[StoredKey, str], EntryKind, int]], wanted_bytes: int
    ) -> int:
        """Evict at least ``wanted_bytes`` of entries, and return the number of bytes freed."""
        freed_bytes = 0
        for (key, name), kind, size_bytes in units:
            if freed_bytes >= wanted_bytes:
                break
            freed_bytes += size_bytes
            _delete_entries(key, [name] if name else [*key.files])
            if kind == "answers":
                with open(self._evictions, "ab", opener=open_descriptor) as evictions:
                    evictions.write(b"\0")
        return freed_bytes


def _list_eviction_units(keys: Iterable[StoredKey]) -> EvictionOrder[tuple[StoredKey, str]]:
    """Return the units of eviction for the given cache keys.

    Each file of call results is a separate unit. A key without call results is a single unit.
    """
    order = EvictionOrder[tuple[StoredKey, str]]()
    for key in keys:
        kinds = {name: entry_kind(name) for name in key.files}
        if answers := [name for name, kind in kinds.items() if kind in ("answers", "automatic")]:
            for name in answers:
                order.add(
                    (key, name), kinds[name], key.used_at_s, key.files[name], call_results_age(name)
                )
        elif kinds:
            # Empty folders are skipped, because they are about to receive their first entry.
            kind: EntryKind = "note" if {*kinds.values()} == {"note"} else "other"
            size_bytes = sum(key.files.values())
            record_bytes = sum(size for name, size in key.files.items() if is_use_record(name))
            order.add((key, ""), kind, key.used_at_s, size_bytes, record_bytes=record_bytes)
    return order


def _delete_entries(key: StoredKey, names: Iterable[str]) -> None:
    """Delete the named entries of a key, and the key's folder if it is then empty.

    The folder is not deleted outright, because another run might have added call results since it
    was listed.
    """
    # Other processes can modify the folder concurrently.
    with suppress(OSError):
        status = os.stat(key.path)
        for name in names:
            discard_file(os.path.join(key.path, name))
        # Restore the folder's timestamps, because an eviction does not count as a use.
        os.utime(key.path, ns=(status.st_atime_ns, status.st_mtime_ns))
        os.rmdir(key.path)
