"""Stores the Paxos state of a replica on disk, so that it is the same replica after a restart.

Each change is appended to a journal. If many requests wait for the disk, one of them synchronises
it for all appends so far, then the next one for all later appends (group commit). A journal that
has grown to several times its content is rewritten: under another name, synchronised, then renamed.
Each start does this, too, which cuts off a torn tail and stores the new incarnation before other
nodes hear of it.

After a failed write, for example on a full disk, the journal's content is unknown. It is not
trusted until all that the replica knows has been written to a new journal (``renew``).

A damaged journal is moved aside and logged, and the replica starts empty under **a new identity**:
its earlier promises are unknown, so it must not answer as the old replica. The other members then
replace the old one. A missing journal has the same effect.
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

log = logging.getLogger("map_reduce.records.disk_store")
JOURNAL = "journal"
NEW = "journal.new"
SET_ASIDE = "journal.damaged"

COMPACT_FACTOR = 4
"""A journal is rewritten if it is larger than its content by this factor,"""

COMPACT_BYTES_MIN = 1 << 20
"""and larger than this."""


def open_records(path: Path, make_room: Callable[[], object] = lambda: None) -> DiskRecordStore:
    """Open the record store in a folder on disk.

    Args:
        make_room: called before anything is written, when no other node uses the folder.

    Raises:
        ConfigError: the folder cannot be created, read or written, or another node uses it.
    """
    try:
        folder = OsFolder(path)
        try:
            make_room()
        except OSError:  # otherwise the folder would stay locked
            folder.close()
            raise
        return DiskRecordStore(folder)
    except OSError as error:
        raise make_storage_error("records", path, error) from error


class DiskRecordStore:
    """A RecordStore in its own folder.

    Args:
        now_ns: the new incarnation, raised if needed to exceed the last one in the journal.
    """

    waits_for_disk = True

    def __init__(self, folder: Folder, *, now_ns: int | None = None) -> None:
        self._folder = folder
        self._changed = threading.Condition()
        self._failure: OSError | None = None
        self._syncing = self._closed = False
        self._appended = self._synced = 0  # appends
        self._sizes: dict[str, int] = {}
        try:
            journal = self._read_journal()
            before = JournalHeader(new_identity(), 0) if journal is None else journal.header
            incarnation = max(before.incarnation + 1, now_ns or time.time_ns())
            self._header = JournalHeader(before.identity, incarnation)
            self._held = {entry.name: entry for entry in journal.held} if journal else {}
            self._file = self._rewrite()
        except BaseException:  # otherwise the folder would stay locked
            folder.close()
            raise

    @property
    def identity(self) -> int:
        return self._header.identity

    @property
    def incarnation(self) -> int:
        """The node's incarnation."""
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
                if not held.is_nothing:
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
        try:  # without the lock, so that others can append meanwhile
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
        """Read the journal; None if there is none or it was damaged and moved aside."""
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
        """Write a journal of the held records to disk, and put it in the old one's place."""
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
        except BaseException:  # the old journal stays; only the file is closed
            file.close()
            raise
        self._sizes = {name: len(entry) for name, entry in entries.items()}
        self._size_bytes, self._live_bytes = size_bytes, sum(self._sizes.values())
        return file
