"""Holds a load's encoded batches until the commit, and removes those of killed loads.

A server's batches are rows of a staging table. SQLite's batches are files in a folder beside the
database, because a writer would have to wait for all readers, including the pipeline's own.

A staging table gets the grants and default privileges of its schema, which can be wider than the
target's. So its batches are encrypted, with a key that only the script and its workers have.

The script holds a lock from before it creates its staging area until the load is over. The lock
ends with the script, so an area whose lock is free has been abandoned. Workers are started as new
programs, and do not inherit the lock. If a lock is lost early, another load can remove the area,
and the commit then fails, because it needs every batch.
"""

from __future__ import annotations

import os
import re
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import sqlalchemy as sa

from map_reduce.errors import OutputError
from map_reduce.sql.backends import get_server_backend
from map_reduce.sql.failures import StagingError, report_as, report_with_own_type
from map_reduce.sql.lock_waits import run_watched
from map_reduce.sql.sqlite_file import CLUSTER_HINT
from map_reduce.sql.table import Table
from map_reduce.system.files import DELETABLE, discard_file, lock_file, remove_tree
from map_reduce.util.sealed_text import apply_key, get_key_name
from map_reduce.util.user_warnings import warn

PREFIX = "_map_reduce_load_"

NEW_TABLE_SUFFIX = "_new"
"""The suffix of the table that MySQL fills before it gets the target's name."""

CHUNK_BYTES = 1 << 20
"""The size of a staging table's values, which must stay below MySQL's ``max_allowed_packet``."""

_NAME = re.compile(rf"({PREFIX}[0-9a-f]{{32}})(?:{NEW_TABLE_SUFFIX})?")


@dataclass(frozen=True)
class StagingTable:
    """The staging area on a server."""

    table: Table
    key_name: str = field(default_factory=lambda: get_key_name(PREFIX))

    def define(self) -> sa.Table:
        backend = self.table.database.rules
        return self.table.define(
            sa.Column("batch_id", sa.String(32), primary_key=True),
            sa.Column("start", sa.BigInteger, primary_key=True),
            sa.Column("data", backend.new_types["bytes"], nullable=False),
            prefixes=backend.staging_prefixes,
        )

    def create(self, connection: sa.Connection) -> None:
        self.define().create(connection)
        connection.commit()

    def drop(self, connection: sa.Connection) -> None:
        for name in (self.table.name + NEW_TABLE_SUFFIX, self.table.name):
            table = replace(self.table, name=name).define()
            connection.execute(sa.schema.DropTable(table, if_exists=True))
        connection.commit()

    def drop_if_abandoned(self, connection: sa.Connection) -> None:
        if self.table.database.rules.take_lock(connection, self.table.name):
            self.drop(connection)

    def put(self, batch_id: str, data: bytes) -> None:
        database = self.table.database
        insert = self.define().insert()
        data = apply_key(self.key_name, data, nonce=batch_id)
        context = f"a batch cannot be staged in {database}"
        with report_as(StagingError, context), database.connect() as connection:
            database.rules.begin_staging(connection)
            for start in range(0, len(data), CHUNK_BYTES):
                chunk = data[start : start + CHUNK_BYTES]
                connection.execute(insert, {"batch_id": batch_id, "start": start, "data": chunk})
            connection.commit()

    def get(self, batch_id: str, connection: sa.Connection) -> bytes:
        """Return a batch's data, which is empty or incomplete if the batch has been lost."""
        columns = self.define().c
        query = sa.select(columns.data).where(columns.batch_id == batch_id).order_by(columns.start)
        return apply_key(self.key_name, b"".join(connection.scalars(query)), nonce=batch_id)


@dataclass(frozen=True)
class StagingFolder:
    """The staging area of a SQLite file."""

    path: Path

    def put(self, batch_id: str, data: bytes) -> None:
        if not self.path.is_dir():
            raise StagingError(f"this worker does not see {str(self.path)!r}. {CLUSTER_HINT}")
        with report_as(StagingError, "a batch cannot be staged"):
            (self.path / batch_id).write_bytes(data)

    def get(self, batch_id: str, connection: sa.Connection) -> bytes:
        return (self.path / batch_id).read_bytes()


Staging = StagingTable | StagingFolder


@contextmanager
def open_staging(target: Table) -> Iterator[Staging]:
    """Remove abandoned staging areas, and provide a new one for the duration of a block."""
    name = PREFIX + uuid.uuid4().hex
    opener = _open_folder if target.database.path else _open_table
    with ExitStack() as stack:
        with report_with_own_type(f"the load of {target} in {target.database} cannot start"):
            staging = stack.enter_context(opener(target, name))
        yield staging


@contextmanager
def _open_table(target: Table, name: str) -> Iterator[Staging]:
    database = target.database
    staging = StagingTable(replace(target, name=name))
    _drop_abandoned_tables(target)
    with ExitStack() as cleanup, database.connect_for_load() as holder:
        get_server_backend(holder).disable_idle_timeouts(holder)
        if not database.rules.take_lock(holder, name):
            raise OutputError(f"{database} has not granted a lock for the load. Try again")
        # The removal follows the holder's end, because a full pool has no other connection for it.
        cleanup.callback(_drop_tables, staging, StagingTable.drop)
        run_watched(database, f"the load of {target}", staging.create)
        yield staging
        # A rollback would fail the finished load if this idle connection has been lost.
        holder.invalidate()


def _drop_abandoned_tables(target: Table) -> None:
    def list_tables(connection: sa.Connection) -> list[str]:
        return sa.inspect(connection).get_table_names(target.schema)

    names = run_watched(target.database, f"the load of {target}", list_tables)
    for name in {match[1] for match in map(_NAME.fullmatch, names) if match}:
        _drop_tables(StagingTable(replace(target, name=name)), StagingTable.drop_if_abandoned)


def _drop_tables(
    staging: StagingTable, drop: Callable[[StagingTable, sa.Connection], None]
) -> None:
    """Drop a load's tables. A failure only warns, because it does not change any load's outcome."""
    table = staging.table
    try:
        with report_as(StagingError, f"{table} is no longer needed, but cannot be dropped"):
            run_watched(table.database, f"the removal of {table}", partial(drop, staging))
    except StagingError as error:
        warn(f"{error}. A later load will try again")


@contextmanager
def _open_folder(target: Table, name: str) -> Iterator[Staging]:
    database = Path(target.database.path)
    _remove_abandoned_folders(database)
    folder = database.with_name(database.name + name)
    lock_path = _get_lock_path(folder)
    with open(lock_path, "xb", opener=DELETABLE) as lock:
        try:
            # Another load can hold the lock briefly, while it checks for an abandoned folder.
            lock_file(lock.fileno(), wait=True)
            # The batches must be no more readable than the database.
            folder.mkdir(_choose_folder_mode(database))
            yield StagingFolder(folder)
        finally:
            _remove_folder(folder)


def _get_lock_path(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}.lock")


def _choose_folder_mode(database: Path) -> int:
    if not database.exists():
        return 0o777
    mode = database.stat().st_mode & 0o666
    # Whoever can read the database must be able to enter the folder.
    return mode | (mode & 0o444) >> 2 | 0o700


def _remove_abandoned_folders(database: Path) -> None:
    for name in os.listdir(database.parent):
        # A lock file without a folder can belong to a load that is about to take the lock.
        if name.startswith(database.name) and _NAME.fullmatch(name.removeprefix(database.name)):
            folder = database.with_name(name)
            if _is_abandoned(folder):
                _remove_folder(folder)


def _is_abandoned(folder: Path) -> bool:
    try:
        with open(_get_lock_path(folder), "r+b", opener=DELETABLE) as lock:
            lock_file(lock.fileno())
    except FileNotFoundError:
        return True
    except (BlockingIOError, PermissionError):
        # The load is running, or belongs to another user.
        return False
    return True


def _remove_folder(folder: Path) -> None:
    # In this order, a kill in between leaves the folder, which a later load recognizes.
    discard_file(_get_lock_path(folder))
    remove_tree(folder)
