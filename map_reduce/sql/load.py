"""Loads a pipeline's rows into a table, exactly once or not at all.

::

    script    inspects the table, takes a lock, creates a staging area         staging.py
    workers   check and encode each batch, and stage it under a new id         batches.py
    script    inserts the batches that the receipts name, in one transaction   commit.py
    script    removes the staging area

Only the commit changes the table. The receipts cover each row exactly once and in order, so the
batches of failed, repeated or late attempts are never read.

A staged batch is an opaque value, not rows of a typed table. So the workers need not agree on the
types of a new table, rows can omit different columns, and the database parses each row only once.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from map_reduce.errors import ConfigError, shown
from map_reduce.sql.batches import StageBatch
from map_reduce.sql.columns import Column
from map_reduce.sql.commit import Commit
from map_reduce.sql.database import MYSQL, POSTGRESQL, SQLITE, parse_database
from map_reduce.sql.failures import report_with_own_type
from map_reduce.sql.sessions import limit_lock_waits
from map_reduce.sql.staging import open_staging
from map_reduce.sql.table import Table, parse_table

BATCH_ROWS = 5000
"""The size of a batch, which must be large enough to justify a connection."""


def load_table(
    write: Callable[..., Any],
    find_schema: Callable[[], dict[str, type | None] | None],
    url: str,
    name: str,
    *,
    mode: str,
    skips_bad_rows: bool,
) -> int:
    """Implement ``Pipeline.to_sql``, given the pipeline's methods ``write`` and ``schema``."""
    if mode not in ("append", "overwrite"):
        raise ConfigError(f"mode must be 'append' or 'overwrite', got {shown(mode)}")
    database = parse_database(url)
    if database.backend not in (POSTGRESQL, MYSQL, SQLITE):
        raise ConfigError(
            f"to_sql() supports URLs that start with postgresql, mysql, mariadb or sqlite, but not "
            f"{database}. For other databases, use write() with a commit function"
        )
    database.check_driver()
    table = parse_table(database, name)
    columns = _find_columns(table)
    schema = find_schema() if columns is None else None
    known_types = {str(column): kind for column, kind in (schema or {}).items()}
    with open_staging(table) as staging:
        stage = StageBatch(table, columns, staging, checks_nulls=skips_bad_rows)
        commit = Commit(table, columns, staging, mode == "overwrite", known_types)
        count: int = write(stage, size=BATCH_ROWS, commit=commit)
    return count


def _find_columns(table: Table) -> dict[str, Column] | None:
    database = table.database
    # Connecting would create the file, even if the load then fails.
    if database.path and not os.path.exists(database.path):
        return None
    context = f"the load of {table} in {database} cannot start"
    with report_with_own_type(context), database.connect() as connection:
        limit_lock_waits(connection, database.backend)
        return table.find_columns(connection)
