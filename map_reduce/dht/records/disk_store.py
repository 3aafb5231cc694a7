"""Persists a replica's Paxos state, so that the replica keeps its identity across restarts.

Each change is appended to a journal. If many requests are waiting for the disk, one of them syncs
all appends so far, and the next one syncs all later appends (group commit). A journal that has
grown to several times its live content is compacted: it is written under a new name, synced, and
renamed. This also happens at every startup, which removes a torn tail and persists the new
incarnation before other nodes learn of it.

After a failed write, for example on a full disk, the journal's content is unknown. The store is
unusable until the replica's entire state has been written to a new journal (``renew``).

A corrupt journal is logged and moved aside, and the replica starts empty with **a new identity**.
Its earlier promises are unknown, so it must not respond as the old replica. The other members then
replace the old replica. A missing journal has the same effect.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from map_reduce.dht.records.journal_format import (
    ENTRIES_AT,
    MARK_AT,
    DamagedJournal,
    JournalContents,
    JournalHeader,
    decode,
    encode_entry,
    encode_mark,
    encode_start,
)
from map_reduce.dht.records.paxos import Held
from map_reduce.dht.records.store import new_identity
from map_reduce.errors import ConfigError
from map_reduce.util.fs import File, Folder, OsFolder, make_storage_error

log = logging.getLogger(__name__)
JOURNAL = "journal"
NEW = "journal.new"
SET_ASIDE = "journal.damaged"

COMPACT_FACTOR = 4
"""Ratio of a journal's size to its live content above which the journal is compacted."""

COMPACT_BYTES_MIN = 1 << 20
"""Size that a journal must exceed before it is compacted."""


def open_records(path: Path, make_room: Callable[[], object] = lambda: None) -> DiskRecordStore:
    """Open the record store in a folder on disk.

    Args:
        make_room: frees disk space. It is called after the folder is locked, and before any write.

    Raises:
        ConfigError: the folder cannot be created, read or written, or another node is using it.
    """
    try:
        folder = OsFolder(path)
        try:
            make_room()
        except OSError:
            # Close the folder to release its lock.
            folder.close()
            raise
        return DiskRecordStore(folder)
    except OSError as error:
        raise make_storage_error("records", path, error) from error


class DiskRecordStore:
    """A RecordStore that keeps a journal in a dedicated folder.

    Args:
        now_ns: the new incarnation. It is increased if necessary to exceed the journal's last one.
    """

    waits_for_disk = True

    def __init__(self, folder: Folder, *, now_ns: int | None = None) -> None:
        self._folder = folder
        self._changed = threading.Condition()
        self._failure: OSError | None = None
        self._syncing = self._closed = False
        # The number of entries that have been appended, and how many of them are durable.
        self._appended = self._synced = 0
        self._sizes: dict[str, int] = {}
        try:
            journal = self._read_journal()
            before = JournalHeader(new_identity(), 0) if journal is None else journal.header
            incarnation = max(before.incarnation + 1, now_ns or time.time_ns())
            self._header = JournalHeader(before.identity, incarnation)
            self._held = {entry.name: entry for entry in journal.held} if journal else {}
            self._file = self._rewrite()
        except BaseException:
            # Close the folder to release its lock.
            folder.close()
            raise

    @property
    def identity(self) -> int:
        return self._header.identity

    @property
    def incarnation(self) -> int:
        """The node's incarnation, which is greater than any earlier one in the journal."""
        return self._header.incarnation

    def held(self) -> tuple[Held, ...]:
        with self._changed:
            return tuple(self._held.values())

    def append(self, held: Held) -> int:
        data = encode_entry(held)
        with self._changed:
            self._check()
            try:
                self._file.append(data)
                self._held.pop(held.name, None)
                self._live_bytes -= self._sizes.pop(held.name, 0)
                if not held.is_empty:
                    self._held[held.name] = held
                    self._live_bytes += len(data)
                    self._sizes[held.name] = len(data)
                self._size_bytes += len(data)
                self._appended += 1
                if self._size_bytes > max(COMPACT_BYTES_MIN, COMPACT_FACTOR * self._live_bytes):
                    self._compact()
            except OSError as error:
                self._failure = error
                self._changed.notify_all()
                raise
            return self._appended

    def sync(self, position: int) -> None:
        with self._changed:
            self._changed.wait_for(
                lambda: not self._syncing or self._synced >= position or self._failure is not None
            )
            if self._synced >= position:
                return
            self._check()
            self._syncing = True
            file = self._file
            appended = self._appended
            size_bytes = self._size_bytes
        synced = failure = None
        # Sync without the lock, so that other threads can keep appending.
        try:
            file.sync()
            file.overwrite(MARK_AT, encode_mark(size_bytes))
            synced = appended
        except OSError as error:
            failure = error
            raise
        finally:
            with self._changed:
                self._syncing = False
                self._synced = synced or self._synced
                self._failure = self._failure or failure
                self._changed.notify_all()

    def renew(self, held: Iterable[Held]) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._syncing)
            if self._closed:
                self._check()
            before = self._held
            self._held = {entry.name: entry for entry in held}
            old = self._file
            try:
                self._file = self._rewrite()
            except OSError:
                self._held = before
                raise
            old.close()
            self._failure = None
            self._synced = self._appended
            self._changed.notify_all()

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._failure = self._failure or OSError("the record store was closed")
            self._changed.wait_for(lambda: not self._syncing)
            self._file.close()
            self._folder.close()

    def _check(self) -> None:
        if self._failure is not None:
            raise OSError(*self._failure.args) from self._failure

    def _compact(self) -> None:
        self._changed.wait_for(lambda: not self._syncing)
        self._check()
        old = self._file
        self._file = self._rewrite()
        old.close()
        self._synced = self._appended
        self._changed.notify_all()

    def _read_journal(self) -> JournalContents | None:
        """Return the journal's contents, or None if the journal is missing or corrupt.

        A corrupt journal is moved aside.
        """
        data = self._folder.read(JOURNAL)
        if data is None:
            return None
        try:
            journal = decode(data)
        except DamagedJournal as damage:
            self._folder.rename(JOURNAL, SET_ASIDE)
            self._folder.sync()
            log.error(
                "the records in %s are damaged: %s; they were moved to %s, and this node starts "
                "again without records, as a new replica",
                self._folder,
                damage,
                SET_ASIDE,
            )
            return None
        except ConfigError as error:
            raise ConfigError(f"cannot read the records in {self._folder}: {error}") from error
        if journal.cut_bytes:
            log.info(
                "the last %d bytes of the records in %s were incomplete, and were removed",
                journal.cut_bytes,
                self._folder,
            )
        return journal

    def _rewrite(self) -> File:
        """Write the current records to a new journal, and atomically replace the old journal."""
        entries = {name: encode_entry(held) for name, held in self._held.items()}
        size_bytes = ENTRIES_AT + sum(map(len, entries.values()))
        file = self._folder.create(NEW)
        try:
            file.append(encode_start(self._header))
            for entry in entries.values():
                file.append(entry)
            file.overwrite(MARK_AT, encode_mark(size_bytes))
            file.sync()
            self._folder.rename(NEW, JOURNAL)
            self._folder.sync()
        except BaseException:
            # Close the new file. The caller keeps its handle to the old journal.
            file.close()
            raise
        self._sizes = {name: len(entry) for name, entry in entries.items()}
        self._size_bytes = size_bytes
        self._live_bytes = sum(self._sizes.values())
        return file
