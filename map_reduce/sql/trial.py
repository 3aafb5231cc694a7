"""Asks the server whether it accepts a batch's values, so that a worker can skip a bad row.

The batch is inserted into a temporary table with the same types. That table has no constraints
and no triggers, and does not lock the target.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

import sqlalchemy as sa

from map_reduce.errors import OutputError
from map_reduce.sql.backends import get_server_backend
from map_reduce.sql.columns import Column
from map_reduce.sql.failures import describe_error, is_from_database
from map_reduce.sql.inference import Summary
from map_reduce.sql.staged_batch import StagedBatch
from map_reduce.sql.table import Table

log = logging.getLogger(__name__)


def try_batch(
    table: Table, columns: Mapping[str, Column | Summary], key: Sequence[str], batch: StagedBatch
) -> None:
    """Raise OutputError if the server rejects a value.

    Args:
        columns: each existing column, or the values from which a new one would be created.
    """
    backend = table.database.rules
    assert backend.writer is not None
    try:
        with table.database.connect() as connection:
            backend.prepare_for_load(connection)
            declarations = _declare(connection, columns, key)
            table.make_writer(connection).try_rows(declarations, key, batch)
    except Exception as error:
        if not is_from_database(error):
            raise
        reason = describe_error(error)
        if backend.writer.is_bad_value(error):
            # The remaining lines describe the temporary table.
            raise OutputError(f"{table} cannot store a value: {reason.splitlines()[0]}") from None
        # For example, the user cannot create temporary tables. The commit still checks the values.
        log.debug("cannot try a batch for %s: %s", table, reason)


def _declare(
    connection: sa.Connection, columns: Mapping[str, Column | Summary], key: Sequence[str]
) -> dict[str, str]:
    """Return the type that each column has, or will have in a new table."""
    existing = {name: one.declaration for name, one in columns.items() if isinstance(one, Column)}
    if existing:
        return existing
    summaries = {name: one for name, one in columns.items() if isinstance(one, Summary)}
    types = get_server_backend(connection).choose_types(summaries, key)
    return {name: kind.compile(connection.dialect) for name, kind in types.items()}
