"""Loads a pipeline's rows into a table, exactly once or not at all.

::

    script    inspects the table, takes a lock, creates a staging area         staging.py
    workers   check and encode each batch, and stage it under a new id         batches.py
    script    writes the batches  that the receipts name, in one transaction   commit.py
    script    removes the staging area

Only the commit changes the table. The receipts cover each row exactly once and in order, so the
batches of failed, repeated or late attempts are never read.

A staged batch is an opaque value, not rows of a typed table. So the workers need not agree on the
types of a new table, rows can omit different columns, and the database parses each row only once.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import sqlalchemy as sa

from map_reduce.errors import ConfigError, OutputError, shown
from map_reduce.sql.batches import StageBatch
from map_reduce.sql.columns import Column
from map_reduce.sql.commit import Commit
from map_reduce.sql.database import parse_database
from map_reduce.sql.failures import report_with_own_type
from map_reduce.sql.known_types import KnownTypes
from map_reduce.sql.lock_waits import run_watched
from map_reduce.sql.staging import open_staging
from map_reduce.sql.table import Table, parse_table
from map_reduce.util.schema import Schema

BATCH_ROWS = 20_000
"""The size of a batch. It must justify a connection, which costs PyMySQL 15 ms of CPU time."""

BATCH_BYTES = 4 << 20
"""The size of a batch of large rows. A worker holds several copies of it."""


class StagingJob(Protocol):
    """The pipeline whose rows are loaded."""

    def write(self, function: Callable[[Any], Any], size: int, bytes_max: int) -> list[Any]:
        """Pass the rows to ``function`` in batches, and return its receipts."""

    def has_omissions(self) -> bool:
        """Return whether rows are missing from the finished write, because they were skipped."""

    def summarize(self, text: str) -> None:
        """Add a line to the summary of the finished write."""


def load_table(
    job: StagingJob,
    find_schemas: Callable[[], tuple[Schema, Schema]],
    url: str,
    name: str,
    *,
    mode: str,
    key: str | Sequence[str] | None = None,
    skips_bad_rows: bool,
) -> int:
    """Implement ``Pipeline.to_sql``, given the pipeline and its schemas."""
    if mode not in ("append", "overwrite"):
        raise ConfigError(f"mode must be 'append' or 'overwrite', got {shown(mode)}")
    key_columns = _parse_key(key)
    database = parse_database(url)
    if database.rules.writer is None:
        raise ConfigError(
            f"to_sql() supports URLs that start with postgresql, mysql, mariadb or sqlite, but not "
            f"{database}. For other databases, use write() with a commit function"
        )
    database.check_driver()
    table = parse_table(database, name)
    columns = _find_columns(table, key_columns)
    known_types = KnownTypes.from_schemas(*find_schemas()) if columns is None else KnownTypes()
    with open_staging(table) as staging:
        stage = StageBatch(table, columns, staging, checks_nulls=skips_bad_rows, key=key_columns)
        receipts = job.write(stage, BATCH_ROWS, BATCH_BYTES)
        overwrites = mode == "overwrite"
        if overwrites and key_columns and job.has_omissions():
            raise OutputError(
                "the run has skipped bad records, so a key that is absent can belong to one of "
                f"them. mode='overwrite' would delete its row, so {table} is unchanged. Give the "
                "step that fails a default=, or pass key= without mode='overwrite', which deletes "
                "nothing"
            )
        changes = Commit(table, columns, staging, overwrites, key_columns, known_types)(receipts)
    if key_columns:
        job.summarize(
            f"Rows of {table}: {changes.inserted:,} inserted, {changes.updated:,} updated, "
            f"{changes.deleted:,} deleted"
        )
    return sum(receipt.size for receipt in receipts)


def _parse_key(key: str | Sequence[str] | None) -> tuple[str, ...]:
    if key is None:
        return ()
    names = tuple(key) if isinstance(key, list | tuple) else (key,)
    if not names or not all(isinstance(name, str) for name in names):
        raise ConfigError(f"key must be a column's name or a list of names, got {shown(key)}")
    return tuple(dict.fromkeys(map(str, names)))


def _find_columns(table: Table, key: tuple[str, ...]) -> dict[str, Column] | None:
    database = table.database
    # Connecting would create the file, even if the load then fails.
    if database.path and not os.path.exists(database.path):
        return None

    def inspect(connection: sa.Connection) -> dict[str, Column] | None:
        return table.find_columns(connection, key)

    with report_with_own_type(f"the load of {table} in {database} cannot start"):
        return run_watched(database, f"the load of {table}", inspect)
