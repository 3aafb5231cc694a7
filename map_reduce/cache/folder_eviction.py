"""Keeps the cache folder within its limit, by evicting entries (``eviction_order.py``).

Nothing is evicted for a disk that is nearly full, since any entry can have been paid for. New
entries are refused instead.

Processes share an estimate of the folder's size without a lock, so a stopped process cannot block
others: the file ``usage`` has one byte for each 4 KiB, and each new entry appends to it. The folder
is measured only if the estimate reaches the limit, or has not been corrected for a day.
"""

from __future__ import annotations

import errno
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from map_reduce.cache.eviction_order import EvictionOrder
from map_reduce.cache.store import SHARE_AFTER_EVICTION
from map_reduce.dht.blocks.disk_space import KEEP_SHARE_MAX, DiskSpace
from map_reduce.messages.entry_names import EntryKind, answer_age, entry_kind
from map_reduce.system.files import allocated_bytes, discard_file, lock_file, open_descriptor

UNIT_BYTES = 4096
"""The bytes that one byte of the estimate stands for."""

FREE_BYTES_MIN = 1 << 30
"""The cache stores nothing in this last part of its disk, or in the last tenth of a small one."""

MEASURE_INTERVAL_S = 86400.0
"""A loss of power, files deleted by hand, or hosts that append at the same moment can make the
estimate wrong."""

GONE_ERRORS = (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)
"""NFS reports ESTALE if another host has deleted a file."""


class StoredKey(NamedTuple):
    """The folder of a key: when it was last used, and the disk space of each of its files. The
    first file also counts for the folder itself."""

    used_at_s: float
    path: str
    files: dict[str, int]


@contextmanager
def unless_gone() -> Iterator[None]:
    """Leave the block if its file or folder is gone."""
    try:
        yield
    except OSError as error:
        if error.errno not in GONE_ERRORS:
            raise


def stored_keys(keys: Path) -> Iterator[StoredKey]:
    """Yield the folders of all keys, except those that are deleted meanwhile."""
    for key in os.listdir(keys):
        path = os.path.join(keys, key)
        with unless_gone():
            status = os.stat(path)
            files = {}
            for name in os.listdir(path):
                with unless_gone():
                    files[name] = _disk_bytes(os.lstat(os.path.join(path, name)))
            if files:
                files[next(iter(files))] += _disk_bytes(status)
            yield StoredKey(status.st_mtime, path, files)


def _disk_bytes(status: os.stat_result) -> int:
    # Some file systems report the blocks of a new file late.
    return max(allocated_bytes(status), _units(status.st_size) * UNIT_BYTES)


def _units(size_bytes: int) -> int:
    return -(-size_bytes // UNIT_BYTES)


class FolderSpace:
    """Makes room for new entries. Safe to use from many threads and processes.

    Args:
        folder: where the estimate is kept.
        keys: the folder with the folders of all keys.
        measure: returns the space of a folder's disk.
    """

    def __init__(
        self, folder: Path, keys: Path, limit_bytes: int, measure: Callable[[Path], DiskSpace]
    ) -> None:
        self._usage = folder / "usage"
        self._measured = folder / "measured"  # locked during an eviction, and touched after it
        self._evictions = folder / "answer-evictions"  # has one byte for each file
        self._keys = keys
        self._limit_bytes = limit_bytes
        self._measure = measure
        self._lock = threading.Lock()

    def reserve(self, size_bytes: int, is_new_key: bool) -> None:
        """Make room for a file, and count it. Raises OSError if there is none."""
        units = _units(size_bytes) + is_new_key
        needed = units * UNIT_BYTES
        if needed > self._limit_bytes:
            raise OSError(errno.EFBIG, "an entry is larger than the limit, MR_CACHE_MB_MAX")
        with self._lock, open(self._usage, "ab", buffering=0, opener=open_descriptor) as usage:
            if self._is_stale():
                self._evict(usage.fileno(), self._limit_bytes)
            used = os.fstat(usage.fileno()).st_size * UNIT_BYTES
            if used + needed > self._limit_bytes:
                target = int(SHARE_AFTER_EVICTION * (self._limit_bytes - needed))
                has_evicted = self._evict(usage.fileno(), target)
                if not has_evicted and used * SHARE_AFTER_EVICTION > self._limit_bytes:
                    raise OSError(errno.EBUSY, "it is full, and another process is making room")
            if not self.fits_on_disk(needed):
                raise OSError(errno.ENOSPC, "its disk is nearly full")
            usage.write(bytes(units))

    def fits_on_disk(self, size_bytes: int = 2 * UNIT_BYTES) -> bool:
        """Whether the disk has room, by default for a new key's smallest entry. Raises OSError."""
        disk = self._measure(self._keys)
        kept_bytes = min(FREE_BYTES_MIN, KEEP_SHARE_MAX * disk.total_bytes)
        return disk.free_bytes - size_bytes >= kept_bytes

    def note_merge(self, part_sizes: Iterable[int], size_bytes: int) -> None:
        """Correct the estimate after files were replaced by one. Raises OSError."""
        change = _units(size_bytes) - sum(map(_units, part_sizes))
        with self._lock, open(self._usage, "ab", opener=open_descriptor) as usage:
            os.truncate(self._usage, max(0, os.fstat(usage.fileno()).st_size + change))

    def count_answer_evictions(self) -> int:
        """Return how often answers were evicted since the cache was last cleared."""
        try:
            with open(self._evictions, "rb") as file:  # NFS checks the size when a file is opened
                return os.fstat(file.fileno()).st_size
        except OSError:
            return 0

    def correct(self) -> None:
        """Measure the folder, after entries were deleted. Raises OSError."""
        with self._lock, open(self._usage, "ab", opener=open_descriptor) as usage:
            self._evict(usage.fileno(), None)

    def _is_stale(self) -> bool:
        try:
            return abs(time.time() - self._measured.stat().st_mtime) > MEASURE_INTERVAL_S
        except FileNotFoundError:
            return True

    def _evict(self, usage: int, target_bytes: int | None) -> bool:
        """Delete entries until the rest fits, and correct the estimate. Returns False if another
        process is doing so."""
        with open(self._measured, "ab", opener=open_descriptor) as lock:
            try:
                lock_file(lock.fileno())
            except BlockingIOError:
                return False
            except OSError:
                pass  # the file system has no locks; two evictions choose about the same keys
            units_before = os.fstat(usage).st_size
            keys = sorted(stored_keys(self._keys))
            used = sum(sum(key.files.values()) for key in keys)
            if target_bytes is not None and used > target_bytes:
                used -= self._delete(keys, used - target_bytes, used)
            added_meanwhile = max(0, os.fstat(usage).st_size - units_before)
            os.truncate(self._usage, _units(used) + added_meanwhile)
            os.utime(self._measured)
        return True

    def _delete(self, keys: Iterable[StoredKey], wanted_bytes: int, used_bytes: int) -> int:
        """Delete at least ``wanted_bytes``, and return the number of bytes freed."""
        freed_bytes = 0
        for (key, name), kind, size_bytes in _list_units(keys).sort(time.time(), used_bytes):
            if freed_bytes >= wanted_bytes:
                break
            freed_bytes += size_bytes
            _delete_entries(key, [name] if name else key.files)
            if kind == "answers":
                with open(self._evictions, "ab", opener=open_descriptor) as evictions:
                    evictions.write(b"\0")
        return freed_bytes


def _list_units(keys: Iterable[StoredKey]) -> EvictionOrder[tuple[StoredKey, str]]:
    """Answers are evicted file by file. Other entries go together with their whole key."""
    order = EvictionOrder[tuple[StoredKey, str]]()
    for key in keys:
        kinds = {name: entry_kind(name) for name in key.files}
        if answers := [name for name, kind in kinds.items() if kind == "answers"]:
            for name in answers:
                order.add((key, name), "answers", key.used_at_s, key.files[name], answer_age(name))
        elif kinds:  # an empty folder is about to get its first entry
            kind: EntryKind = "note" if {*kinds.values()} == {"note"} else "other"
            order.add((key, ""), kind, key.used_at_s, sum(key.files.values()))
    return order


def _delete_entries(key: StoredKey, names: Iterable[str]) -> None:
    """Delete only these: another run can have added answers since the folder was listed."""
    with suppress(OSError):  # others can be at work in the folder
        status = os.stat(key.path)
        for name in names:
            discard_file(os.path.join(key.path, name))
        os.utime(key.path, ns=(status.st_atime_ns, status.st_mtime_ns))  # this was not a use
        os.rmdir(key.path)  # if it is empty
