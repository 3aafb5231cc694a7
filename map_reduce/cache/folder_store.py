"""Keeps the cache in a folder of one user, which hosts can share (``docs/internals/cache.md``).

    entries-1/keys/KEY/NAME   an entry; the time of the folder KEY is that of its last use
    entries-1/new/            entries that are being written

The number is the version of this format.
"""

from __future__ import annotations

import errno
import io
import logging
import os
import shutil
import stat
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, TypeVar

from map_reduce.cache.delayed_sync import DelayedSync
from map_reduce.cache.entry_file import HEADER_BYTES, read_entry, read_label, write_entry
from map_reduce.cache.folder_eviction import (
    GONE_ERRORS,
    FolderSpace,
    StoredKey,
    stored_keys,
    unless_gone,
)
from map_reduce.cache.store import (
    CacheListing,
    EntryOwner,
    EntryRanges,
    JobUsage,
    is_entry_name,
    is_key,
    short_label,
    sum_by_label,
)
from map_reduce.dht.blocks.disk_space import DiskSpace, measure
from map_reduce.errors import ConfigError
from map_reduce.messages.cache import CacheEntry
from map_reduce.system.files import (
    DELETABLE,
    advise_closing,
    delete_file,
    discard_file,
    is_open_to_others,
    open_descriptor,
    read_at,
    remove_tree,
    replace_equal_file,
    sync_path,
    user_id,
)
from map_reduce.system.paths import long_folder

log = logging.getLogger(__name__)

T = TypeVar("T")

FORMAT_VERSION = 1
MEMO_FOLDER, MEMO_FILES = "files", "memo.sqlite*"
"""Where clients remember the digests of input files. ``MR_CACHE_FOLDER`` can name a folder with
other things in it, so nothing else is deleted there."""

LEFTOVER_S = 3600.0
"""A new file that nobody has written to for this long has lost its writer. A lock could not tell
that, since some network file systems keep locks within one host."""


class FolderStore:
    """A ``CacheStore`` in a folder, which is made when the first entry is stored.

    Args:
        limit_mb: MiB of disk space that the entries can take.
        measure: returns the space of a folder's disk.
    """

    def __init__(
        self, folder: Path, limit_mb: int, measure: Callable[[Path], DiskSpace] = measure
    ) -> None:
        self._root = folder
        self._folder = Path(long_folder(folder), f"entries-{FORMAT_VERSION}")
        self._keys, self._new = self._folder / "keys", self._folder / "new"
        self._limit_bytes = limit_mb << 20
        self._space = FolderSpace(self._folder, self._keys, self._limit_bytes, measure)
        self._sync = DelayedSync()
        self._warned = threading.Lock()  # taken by the first warning, and never released
        self._has_swept = False

    def find(self, keys: Iterable[str]) -> dict[str, list[CacheEntry]]:
        found = {}
        try:
            for folder in (self._root, self._folder, self._keys):
                os.scandir(folder).close()  # NFS then forgets which names were missing in it
            self._check_private()
            for key in filter(is_key, keys):
                with unless_gone():
                    if entries := self._entries_of(key):
                        found[key] = entries
        except FileNotFoundError:
            return {}  # nothing has been stored yet
        except OSError as error:
            self._warn("read", error)
        return found

    def _entries_of(self, key: str, listings_left: int = 8) -> list[CacheEntry]:
        folder = os.path.join(self._keys, key)
        names = sorted(filter(is_entry_name, os.listdir(folder)))
        with suppress(OSError):  # a read-only cache still serves
            os.utime(folder, (time.time(),) * 2)  # finer than the file system's own clock
        sizes = {}
        for name in names:
            with unless_gone():
                sizes[name] = os.stat(os.path.join(folder, name)).st_size - HEADER_BYTES
        if len(sizes) < len(names) and listings_left:
            return self._entries_of(key, listings_left - 1)  # a merged file has replaced some
        return [CacheEntry(key, name, size) for name, size in sizes.items() if size >= 0]

    def fetch(self, entry: CacheEntry, path: Path) -> Path | None:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with open(path, "wb") as target:  # a copy gets the group and mode that workers need
                if self._copy(entry, target):
                    return path
        except OSError as error:
            self._report_unread(entry, error)
        with suppress(OSError):
            discard_file(path)
        return None

    def read(self, entry: CacheEntry) -> bytes | None:
        target = io.BytesIO()
        try:
            return target.getvalue() if self._copy(entry, target) else None
        except OSError as error:
            self._report_unread(entry, error)
            return None

    def _copy(self, entry: CacheEntry, target: BinaryIO) -> bool:
        """Copy an entry's bytes, and return whether they are intact. Raises OSError."""
        self._check_private()
        stored = self._path_of(entry)
        with open(stored, "rb", opener=DELETABLE) as file:  # it outlasts its eviction
            if read_entry(entry.key, entry.name, file, target):
                return True
            log.info("the cache entry %s is damaged; deleting it", stored)
            if os.path.samestat(os.fstat(file.fileno()), os.stat(stored)):
                discard_file(stored)
        return False

    def _path_of(self, entry: CacheEntry) -> str:
        if not (is_key(entry.key) and is_entry_name(entry.name)):
            raise FileNotFoundError(errno.ENOENT, "no entry can have this name")
        return os.path.join(self._keys, entry.key, entry.name)

    def read_ranges(
        self, ranges: EntryRanges, *, best_copy: bool = False
    ) -> dict[CacheEntry, list[bytes]]:
        def read(entry: CacheEntry, file: BinaryIO) -> list[bytes]:
            descriptor = file.fileno()
            return [read_at(descriptor, size, HEADER_BYTES + at) for at, size in ranges[entry]]

        return self._read_each(ranges, read)

    def read_labels(self, entries: Sequence[CacheEntry]) -> dict[CacheEntry, str]:
        return self._read_each(entries, lambda _, file: read_label(file))

    def _read_each(
        self, entries: Iterable[CacheEntry], read: Callable[[CacheEntry, BinaryIO], T]
    ) -> dict[CacheEntry, T]:
        results: dict[CacheEntry, T] = {}
        for entry in entries:
            try:
                if not results:
                    self._check_private()
                with open(self._path_of(entry), "rb", buffering=0, opener=DELETABLE) as file:
                    results[entry] = read(entry, file)
            except OSError as error:
                self._report_unread(entry, error)
        return results

    def _report_unread(self, entry: CacheEntry, error: OSError) -> None:
        if error.errno in GONE_ERRORS:
            log.debug("the cache entry %s/%s is gone", entry.key, entry.name)
        else:
            self._warn("read", error)

    def put(self, key: str, name: str, path: Path, owner: EntryOwner) -> bool:
        try:
            if not (is_key(key) and is_entry_name(name)):
                raise ValueError(f"{key!r} and {name!r} are not the key and name of an entry")
            self._store(key, name, path, owner.label)
        except FileNotFoundError as error:  # the cache was cleared, or the job's files are gone
            log.info("an entry was not stored in the cache: %s", error)
            return False
        except OSError as error:
            self._warn("write to", error)
            return False
        finally:
            with suppress(OSError):
                discard_file(path)
        return True

    def _store(self, key: str, name: str, path: Path, label: str) -> None:
        self._prepare()
        folder = self._keys / key
        self._space.reserve(HEADER_BYTES + path.stat().st_size, is_new_key=not folder.exists())
        with self._writing(key, name, path, label) as new:
            folder.mkdir(mode=0o700, exist_ok=True)
            replace_equal_file(new, folder / name)
        self._sync.add(folder / name, folder, self._keys)

    @contextmanager
    def _writing(self, key: str, name: str, path: Path, label: str) -> Iterator[Path]:
        """Write and close a new entry, so that other hosts see its bytes. The block renames it."""
        new = self._new / os.urandom(12).hex()
        try:
            with open(path, "rb") as source, open(new, "xb", opener=open_descriptor) as file:
                write_entry(key, name, label, source, file)
            yield new
        except BaseException:
            discard_file(new)
            raise

    def replace(self, parts: Sequence[CacheEntry], name: str, path: Path) -> bool:
        try:
            self._replace(parts, name, path)
        except OSError as error:  # such as a read-only cache, or a merge in another process
            log.info("entries of the cache were not merged: %s", error)
            return False
        finally:
            with suppress(OSError):
                discard_file(path)
        return True

    def _replace(self, parts: Sequence[CacheEntry], name: str, path: Path) -> None:
        self._prepare()
        key = parts[0].key
        paths = [*map(self._path_of, parts)]
        target = Path(self._path_of(CacheEntry(key, name, 0)))
        with open(paths[0], "rb", opener=DELETABLE) as file:
            label = read_label(file)
        with self._writing(key, name, path, label) as new:
            sync_path(new)
            sizes = [os.stat(part).st_size for part in paths]  # raises if a part is gone
            replace_equal_file(new, target)
        sync_path(target.parent)
        for part in paths:
            discard_file(part)
        self._space.note_merge(sizes, HEADER_BYTES + path.stat().st_size)

    def limit_bytes(self) -> int:
        return self._limit_bytes

    def count_answer_evictions(self) -> int:
        return self._space.count_answer_evictions()

    def list_full_disks(self) -> list[str]:
        try:
            return [] if self._space.fits_on_disk() else [str(self._root)]
        except OSError:  # `put` makes a missing folder, and reports any other problem
            return []

    def _prepare(self) -> None:
        """Make the folders, also after the cache was cleared."""
        if not (self._new.is_dir() and self._keys.is_dir()):
            self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
            _check_private(self._root)
            for folder in (self._folder, self._keys, self._new):
                folder.mkdir(mode=0o700, exist_ok=True)
                self._sync.add(folder.parent)
        self._check_private()
        if not self._has_swept:
            self._has_swept = True
            self._delete_leftovers()

    def _delete_leftovers(self) -> None:
        """Delete the unfinished entries of processes that were killed."""
        for path in self._new.iterdir():
            with suppress(OSError):
                if time.time() - path.stat().st_mtime > LEFTOVER_S:
                    discard_file(path)

    def _check_private(self) -> None:
        _check_private(self._root)
        _check_private(self._folder)

    def _warn(self, verb: str, error: OSError) -> None:
        if self._warned.acquire(blocking=False):
            log.warning(
                "cannot %s the cache in %s: %s. The job continues, but its work may be repeated. "
                "Set MR_CACHE_FOLDER to use another folder",
                verb,
                self._root,
                error.strerror or error,
            )

    def listing(self) -> CacheListing:
        """Return what the cache holds. Raises ConfigError if its folder cannot be read."""
        jobs: list[JobUsage] = []
        with self._reporting("read"):
            jobs += (usage for _, _, usage in self._labelled_entries())
        return CacheListing(sum_by_label(jobs), self._limit_bytes, str(self._root))

    def clear(self, label: str | None = None) -> None:
        """Delete the entries of the jobs with this label, or everything, also in other formats.
        Raises ConfigError if that fails."""
        with self._reporting("clear"):
            if label is None:
                _check_private(self._root)
                for folder in [*self._root.glob("entries-[0-9]")]:
                    _delete_folder(folder)
                for path in [*(self._root / MEMO_FOLDER).glob(MEMO_FILES)]:
                    delete_file(path)
                with suppress(OSError):  # it has other files
                    (self._root / MEMO_FOLDER).rmdir()
                return
            for key, name, usage in self._labelled_entries():
                if usage.label == short_label(label):
                    delete_file(Path(key.path, name))
                    with suppress(OSError):  # it has other entries
                        os.rmdir(key.path)
            self._space.correct()

    def _labelled_entries(self) -> Iterator[tuple[StoredKey, str, JobUsage]]:
        self._check_private()
        for key in stored_keys(self._keys):
            for name, disk_bytes in key.files.items():
                with (
                    unless_gone(),
                    open(os.path.join(key.path, name), "rb", opener=DELETABLE) as file,
                ):
                    yield key, name, JobUsage(read_label(file), 1, disk_bytes, key.used_at_s)

    @contextmanager
    def _reporting(self, verb: str) -> Iterator[None]:
        try:
            with suppress(FileNotFoundError):  # nothing has been stored yet
                yield
        except OSError as error:
            raise ConfigError(
                f"cannot {verb} the cache in {self._root}: {error.strerror}"
            ) from error


def _check_private(folder: Path) -> None:
    """Raise OSError if others could put entries there: reading an entry can run code."""
    status = folder.stat()
    if status.st_uid != user_id():
        raise OSError(errno.EPERM, f"{folder} belongs to another user")
    if is_open_to_others(folder, status, stat.S_IWGRP | stat.S_IWOTH):
        command = advise_closing(folder, "700")
        raise OSError(errno.EPERM, f"other users can write to it; run `{command}`")


def _delete_folder(folder: Path) -> None:
    """Delete a folder in which jobs can be at work. Once it is renamed, they make a new one."""
    with suppress(FileNotFoundError):
        doomed = folder.with_name(f".{folder.name}.deleted")
        shutil.rmtree(doomed, ignore_errors=True)  # what an interrupted command has left
        try:
            folder.rename(doomed)
        except PermissionError:  # Windows renames no folder with an open file
            doomed = folder
        remove_tree(long_folder(doomed))
        shutil.rmtree(doomed)  # it tells why something has stayed
