"""Stores the cache in a per-user folder, which hosts can share (``docs/internals/cache.md``).

    entries-1/keys/KEY/NAME   an entry; the mtime of the folder KEY is the time of its last use
    entries-1/keys/KEY.i/     the key's automatic results, with their own time of last use
    entries-1/new-EPOCH/      entries that are being written; the epoch 0 uses new/
    entries-1/checked         the state of those folders when no entry was found to be outdated

The number in ``entries-1`` is the version of this format.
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
    AUTOMATIC_SUFFIX,
    MISSING_ERRNOS,
    FolderSpace,
    StoredKey,
    stored_keys,
    suppress_missing,
    usable_bytes,
)
from map_reduce.cache.store import (
    CacheListing,
    EntryOwner,
    EntryRanges,
    JobUsage,
    LastFailure,
    is_entry_name,
    is_key,
    short_label,
    sum_by_label,
)
from map_reduce.dht.blocks.disk_space import DiskSpace, measure
from map_reduce.errors import ConfigError
from map_reduce.messages.cache import CacheEntry
from map_reduce.messages.entry_names import holds_automatic_results, is_use_record
from map_reduce.messages.epoch import WORK_EPOCH, is_earlier_key, is_outdated
from map_reduce.system.files import (
    DELETABLE,
    delete_file,
    discard_file,
    is_open_to_others,
    make_private_command,
    open_descriptor,
    read_at,
    remove_tree,
    replace_equal_file,
    sync_path,
    user_id,
)
from map_reduce.system.paths import to_extended_folder_path

log = logging.getLogger(__name__)

T = TypeVar("T")

FORMAT_VERSION = 1
MEMO_FOLDER, MEMO_FILES = "files", "memo.sqlite*"
"""The subfolder and the files in which clients cache the digests of input files.

``MR_CACHE_FOLDER`` can point to a folder with unrelated contents, so clearing the cache deletes
nothing else from this subfolder.
"""

ABANDONED_AFTER_S = 3600.0
"""An unfinished entry is considered abandoned if it has not been written for this long.

A lock could not detect this, because on some network file systems locks are local to one host.
"""


class FolderStore:
    """A ``CacheStore`` in a folder, which is created when the first entry is stored.

    Args:
        limit_mb: the maximum disk space for entries, in MiB.
        measure: a function that returns the total and free space of a folder's disk.
    """

    def __init__(
        self, folder: Path, limit_mb: int, measure: Callable[[Path], DiskSpace] = measure
    ) -> None:
        self._root = folder
        self._folder = Path(to_extended_folder_path(folder), f"entries-{FORMAT_VERSION}")
        self._keys = self._folder / "keys"
        self._new = self._folder / f"new-{WORK_EPOCH}"
        self._limit_bytes = limit_mb << 20
        self._space = FolderSpace(self._folder, self._keys, self._limit_bytes, measure)
        self._sync = DelayedSync()
        # The first warning acquires this lock and never releases it, so only one is logged.
        self._warned = threading.Lock()
        self._has_swept = False
        self.last_failure = LastFailure()

    def find(
        self, keys: Iterable[str], *, is_automatic: bool = False
    ) -> dict[str, list[CacheEntry]]:
        found: dict[str, list[CacheEntry]] = {}
        try:
            for folder in (self._root, self._folder, self._keys):
                # Opening a folder makes NFS discard its cached lookups of missing names.
                os.scandir(folder).close()
            self._check_private()
            for key in filter(is_key, keys):
                for suffix, is_use in (("", not is_automatic), (AUTOMATIC_SUFFIX, True)):
                    with suppress_missing():
                        if entries := self._list_key_entries(key, suffix, is_use):
                            found.setdefault(key, []).extend(entries)
        except FileNotFoundError:
            # Nothing has been stored yet.
            return {}
        except OSError as error:
            self._warn("read", error)
        return found

    def _list_key_entries(
        self, key: str, suffix: str, is_use: bool, listings_left: int = 8
    ) -> list[CacheEntry]:
        folder = os.path.join(self._keys, key + suffix)
        names = sorted(filter(is_entry_name, os.listdir(folder)))
        if is_use:
            # A read-only cache is still usable, so errors are ignored.
            with suppress(OSError):
                # An explicit time is more precise than the file system's own clock.
                os.utime(folder, (time.time(),) * 2)
        sizes = {}
        for name in names:
            with suppress_missing():
                sizes[name] = os.stat(os.path.join(folder, name)).st_size - HEADER_BYTES
        if len(sizes) < len(names) and listings_left:
            # A merged file has replaced some of the listed entries, so list the folder again.
            return self._list_key_entries(key, suffix, is_use, listings_left - 1)
        return [CacheEntry(key, name, size) for name, size in sizes.items() if size >= 0]

    def fetch(self, entry: CacheEntry, path: Path) -> Path | None:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            # Copy the entry, because a new file gets the group and permissions that workers need.
            with open(path, "wb") as target:
                if self._copy(entry, target):
                    return path
        except OSError as error:
            self._report_read_error(entry, error)
        with suppress(OSError):
            discard_file(path)
        return None

    def read(self, entry: CacheEntry) -> bytes | None:
        target = io.BytesIO()
        try:
            return target.getvalue() if self._copy(entry, target) else None
        except OSError as error:
            self._report_read_error(entry, error)
            return None

    def _copy(self, entry: CacheEntry, target: BinaryIO) -> bool:
        """Copy an entry to ``target``, and return whether it is intact. Raises OSError."""
        self._check_private()
        stored = self._path_of(entry)
        # The open file remains readable even if the entry is evicted.
        with open(stored, "rb", opener=DELETABLE) as file:
            if read_entry(entry.key, entry.name, file, target):
                return True
            log.info("the cache entry %s is damaged; deleting it", stored)
            # Do not delete a new entry that has replaced the damaged one in the meantime.
            if os.path.samestat(os.fstat(file.fileno()), os.stat(stored)):
                discard_file(stored)
        return False

    def _path_of(self, entry: CacheEntry) -> str:
        if not (is_key(entry.key) and is_entry_name(entry.name)):
            raise FileNotFoundError(errno.ENOENT, "no entry can have this name")
        return os.path.join(self._keys, _folder_name(entry.key, entry.name), entry.name)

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
                self._report_read_error(entry, error)
        return results

    def _report_read_error(self, entry: CacheEntry, error: OSError) -> None:
        if error.errno in MISSING_ERRNOS:
            log.debug("the cache entry %s/%s is gone", entry.key, entry.name)
        else:
            self._warn("read", error)

    def put(self, key: str, name: str, path: Path, owner: EntryOwner) -> bool:
        try:
            if not (is_key(key) and is_entry_name(name)):
                raise ValueError(f"{key!r} and {name!r} are not the key and name of an entry")
            self._store(key, name, path, owner.label)
        except OSError as error:
            if isinstance(error, FileNotFoundError):
                # The cache was cleared, or the job's files have been deleted.
                log.info("an entry was not stored in the cache: %s", error)
            else:
                self._warn("write to", error)
            if os.path.exists(path):
                self.last_failure.record(f"cannot write to {self._root}: {error.strerror or error}")
            return False
        finally:
            with suppress(OSError):
                discard_file(path)
        return True

    def _store(self, key: str, name: str, path: Path, label: str) -> None:
        self._prepare()
        folder = self._keys / _folder_name(key, name)
        self._space.reserve(
            HEADER_BYTES + path.stat().st_size, is_new_key=not folder.exists(), name=name
        )
        with self._write_temporary_entry(key, name, path, label) as new:
            folder.mkdir(mode=0o700, exist_ok=True)
            replace_equal_file(new, folder / name)
        self._sync.add(folder / name, folder, self._keys)

    @contextmanager
    def _write_temporary_entry(self, key: str, name: str, path: Path, label: str) -> Iterator[Path]:
        """Write an entry to a temporary file, and yield its path for the caller to rename.

        The file is closed first, so that other hosts see its contents.
        """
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
        except OSError as error:
            # For example, the cache is read-only, or another process has merged the same files.
            log.info("cannot merge cache entries: %s", error)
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
        with self._write_temporary_entry(key, name, path, label) as new:
            sync_path(new)
            # This raises an error if one of the input files has been deleted.
            sizes = [os.stat(part).st_size for part in paths]
            replace_equal_file(new, target)
        sync_path(target.parent)
        for part in paths:
            discard_file(part)
        self._space.record_merge(sizes, HEADER_BYTES + path.stat().st_size)

    def delete(self, entries: Sequence[CacheEntry]) -> None:
        for entry in entries:
            discard_file(self._path_of(entry))

    def limit_bytes(self) -> int:
        return self._limit_bytes

    def count_result_evictions(self) -> int:
        return self._space.count_result_evictions()

    def has_outdated(self) -> bool:
        # Each write changes the folder for its epoch's new entries. So the keys need a scan only if
        # another epoch has written since the last scan.
        checked = self._folder / "checked"
        try:
            self._check_private()
            others = sorted({*self._folder.glob("new*")} - {self._new})
            state = ascii([(path.name, path.stat().st_mtime_ns) for path in others]).encode()
            with suppress_missing():
                if not others or checked.read_bytes() == state:
                    return False
            if any(self._iter_outdated()):
                return True
            with open(checked, "wb", opener=open_descriptor) as file:
                file.write(state)
        except OSError as error:
            log.debug("cannot check the cache for outdated entries: %s", error)
        return False

    def _iter_outdated(self) -> Iterator[Path]:
        """Yield the file of each outdated entry. Raises OSError."""
        for folder in filter(is_earlier_key, os.listdir(self._keys)):
            with suppress_missing():
                names = os.listdir(self._keys / folder)
                yield from (self._keys / folder / one for one in names if is_outdated(folder, one))

    def list_full_disks(self) -> list[str]:
        try:
            return [] if self._space.fits_on_disk() else [str(self._root)]
        except OSError:
            # put() creates a missing folder, and reports any other problem.
            return []

    def _prepare(self) -> None:
        """Create the cache's folders if they are missing, for example after it was cleared."""
        if not (self._new.is_dir() and self._keys.is_dir()):
            self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
            _check_private(self._root)
            for folder in (self._folder, self._keys, self._new):
                folder.mkdir(mode=0o700, exist_ok=True)
                _check_private(self._folder)
                self._sync.add(folder.parent)
        self._check_private()
        if not self._has_swept:
            self._has_swept = True
            self._delete_leftovers()

    def _delete_leftovers(self) -> None:
        """Delete the unfinished entries that killed processes have left behind."""
        for path in self._folder.glob("new*/*"):
            with suppress(OSError):
                if time.time() - path.stat().st_mtime > ABANDONED_AFTER_S:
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
        """Return the cache's usage by job. Raises ConfigError if the folder cannot be read."""
        jobs: list[JobUsage] = []
        with self._wrap_os_errors("read"):
            jobs += (usage for _, _, usage in self._labelled_entries())
        return CacheListing(sum_by_label(jobs), self._limit_bytes, str(self._root))

    def clear(self, label: str | None = None) -> None:
        """Delete the entries of the jobs with this label, or all entries of all format versions.

        Raises:
            ConfigError: the entries cannot be deleted.
        """
        with self._wrap_os_errors("clear"):
            if label is None:
                _check_private(self._root)
                for folder in [*self._root.glob("entries-[0-9]")]:
                    _delete_folder(folder)
                for path in [*(self._root / MEMO_FOLDER).glob(MEMO_FILES)]:
                    delete_file(path)
                # The folder is kept if it contains other files.
                with suppress(OSError):
                    (self._root / MEMO_FOLDER).rmdir()
                return
            for key, name, usage in self._labelled_entries():
                if usage.label == short_label(label):
                    _delete_entry(Path(key.path, name))
            self._space.recompute_size()

    def clear_outdated(self) -> None:
        """Delete the entries of earlier epochs. Raises ConfigError if that fails."""
        with self._wrap_os_errors("clear"):
            self._check_private()
            for path in self._iter_outdated():
                _delete_entry(path)
            self._space.recompute_size()

    def _labelled_entries(self) -> Iterator[tuple[StoredKey, str, JobUsage]]:
        self._check_private()
        for key in stored_keys(self._keys):
            for name, disk_bytes in key.files.items():
                with suppress_missing():
                    # Close the entry first, because Windows keeps a deleted file while it is open.
                    with open(os.path.join(key.path, name), "rb", opener=DELETABLE) as file:
                        label = read_label(file)
                    entries = 0 if is_use_record(name) else 1
                    usage = JobUsage(label, entries, disk_bytes, key.used_at_s)
                    if is_outdated(os.path.basename(key.path), name):
                        usage = usage._replace(outdated_entries=entries, outdated_bytes=disk_bytes)
                    yield key, name, usage

    @contextmanager
    def _wrap_os_errors(self, verb: str) -> Iterator[None]:
        try:
            # The folder is missing if nothing has been stored yet.
            with suppress(FileNotFoundError):
                yield
        except OSError as error:
            raise ConfigError(
                f"cannot {verb} the cache in {self._root}: {error.strerror}"
            ) from error


def _delete_entry(path: Path) -> None:
    delete_file(path)
    # The folder is kept if it contains other entries.
    with suppress(OSError):
        path.parent.rmdir()


def _folder_name(key: str, name: str) -> str:
    return key + AUTOMATIC_SUFFIX if holds_automatic_results(name) else key


def diagnose_folder(folder: Path, probe: str = "") -> str:
    """Return why this process cannot store entries in a cache folder, or "" if it can.

    Args:
        probe: see ``GetCacheState``.
    """
    try:
        _check_private(folder)
        if not (folder / probe).exists():
            return f"{folder} is not the folder that this client sees; mount the shared disk there"
        if usable_bytes(measure(folder)) <= 0:
            return f"the disk of {folder} is nearly full"
    except OSError as error:
        return f"cannot write to {folder}: {error.strerror}"
    return ""


def _check_private(folder: Path) -> None:
    """Raise OSError if other users could write entries to the folder.

    Reading a cache entry can execute code.
    """
    status = folder.stat()
    if status.st_uid != user_id():
        raise OSError(errno.EPERM, f"{folder} belongs to another user")
    if is_open_to_others(folder, status, stat.S_IWGRP | stat.S_IWOTH):
        command = make_private_command(folder, "700")
        raise OSError(errno.EPERM, f"other users can write to it; run `{command}`")


def _delete_folder(folder: Path) -> None:
    """Delete a folder that running jobs might be using.

    The folder is renamed first, after which those jobs create a new one.
    """
    with suppress(FileNotFoundError):
        doomed = folder.with_name(f".{folder.name}.deleted")
        # Remove the leftovers of an interrupted command.
        shutil.rmtree(doomed, ignore_errors=True)
        try:
            folder.rename(doomed)
        except PermissionError:
            # Windows cannot rename a folder that contains an open file.
            doomed = folder
        remove_tree(to_extended_folder_path(doomed))
        # If anything remains, this call raises an error that says why.
        shutil.rmtree(doomed)
