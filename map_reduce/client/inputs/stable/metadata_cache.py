"""Caches what earlier runs have learned about files, so that the files need not be read again.

The cache is an SQLite database in the user's cache folder. It is only an optimisation: values are
recomputed if the database is missing, corrupt, locked or read-only. Each value has a checksum,
because SQLite does not detect corruption inside a row.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING

from map_reduce.messages.identifiers import DIGEST_BYTES, digest_of
from map_reduce.system.files import delete_file, open_descriptor
from map_reduce.util.user_folders import cache_folder

if TYPE_CHECKING:
    from pathlib import Path
    from sqlite3 import Connection

log = logging.getLogger(__name__)

MEMO_BYTES_MAX = 128 << 20
"""Maximum database size, enough for half a million files. The oldest values are evicted first."""

LOCK_WAIT_S = 2.0
"""Timeout for acquiring the database lock while another run is writing."""

_locked_databases: set[Path] = set()
"""Databases whose lock has timed out. Waiting for them again would delay each item of a loop."""


def load_metadata(keys: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return the cached values for the given keys, omitting keys that are missing or corrupt."""
    values: dict[bytes, bytes] = {}

    def read(database: Connection) -> None:
        # Use a single transaction, so that the lock is acquired only once for all keys.
        database.execute("BEGIN")
        for key in keys:
            row = database.execute("SELECT value FROM memo WHERE key = ?", (key,)).fetchone()
            if row and type(row[0]) is bytes:
                checksum = row[0][:DIGEST_BYTES]
                value = row[0][DIGEST_BYTES:]
                if checksum == digest_of(key + value):
                    values[key] = value

    _use_database(read)
    return values


def store_metadata(values: Mapping[bytes, bytes]) -> None:
    """Store the values, replacing any earlier values with the same keys."""

    def write(database: Connection) -> None:
        rows = ((key, digest_of(key + value) + value) for key, value in values.items())
        database.executemany("REPLACE INTO memo VALUES (?, ?)", rows)
        while _size_bytes(database) > MEMO_BYTES_MAX and _drop_oldest(database):
            continue

    if values:
        _use_database(write)


def _size_bytes(database: Connection) -> int:
    pages, free, page_bytes = (
        int(database.execute(f"PRAGMA {name}").fetchone()[0])
        for name in ("page_count", "freelist_count", "page_size")
    )
    return (pages - free) * page_bytes


def _drop_oldest(database: Connection) -> int:
    """Delete the oldest quarter of the values, and return how many were deleted."""
    oldest = "SELECT rowid FROM memo ORDER BY rowid LIMIT (SELECT count(*) / 4 + 1 FROM memo)"
    return database.execute(f"DELETE FROM memo WHERE rowid IN ({oldest})").rowcount


def _use_database(action: Callable[[Connection], None]) -> None:
    """Run ``action`` in a single database transaction. Errors are logged instead of raised."""
    try:
        # Imported lazily, because Python can be built without SQLite.
        import sqlite3
    except ImportError as error:
        log.info("cannot cache file metadata, so each run reads the files again: %s", error)
        return
    path = cache_folder() / "files" / "memo.sqlite"
    timeout_s = 0 if path in _locked_databases else LOCK_WAIT_S
    try:
        for folder in (path.parent.parent, path.parent):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        # Create the file ourselves, because SQLite would make it readable by all users.
        with contextlib.suppress(FileExistsError):
            os.close(open_descriptor(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY))
        with contextlib.closing(sqlite3.connect(path, timeout=timeout_s)) as database, database:
            database.execute("PRAGMA synchronous = OFF")
            database.execute("CREATE TABLE IF NOT EXISTS memo (key BLOB UNIQUE, value BLOB)")
            action(database)
            has_written = database.total_changes > 0
        # A read can succeed while another process still blocks all writes.
        if has_written:
            _locked_databases.discard(path)
    except (OSError, UnicodeError, sqlite3.Error) as error:
        log.info("cannot use %s, so files are read again: %s", path, error)
        if "locked" in str(error):
            _locked_databases.add(path)
        elif not isinstance(error, OSError):
            # The database is corrupt. If the deletion fails, the next run tries again.
            with contextlib.suppress(OSError):
                delete_file(path)
