"""Moves the staged batches into the target table in one transaction, in the script."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain

import sqlalchemy as sa

from map_reduce.errors import OutputError
from map_reduce.sql.batches import Receipt, Run, decode_runs
from map_reduce.sql.columns import Column, describe_type
from map_reduce.sql.database import LOCK_WAIT_S_MAX, MYSQL, SQLITE
from map_reduce.sql.failures import report_with_own_type
from map_reduce.sql.inference import Summary, apply_known_type, check_common_kind, choose_type
from map_reduce.sql.insertion import insert_run
from map_reduce.sql.sessions import limit_lock_waits, take_lock
from map_reduce.sql.staging import NEW_TABLE_SUFFIX, Staging, StagingTable
from map_reduce.sql.table import Table, check_name
from map_reduce.util.user_warnings import warn
from map_reduce.writers.columns import PIPELINE, is_placeholder, name_columns


@dataclass(frozen=True)
class Commit:
    """The function that ``Pipeline.write`` calls with the receipts. It returns the number of rows.

    Attributes:
        columns: the columns against which the workers have checked the rows, or None if the table
            did not exist then.
        known_types: the pipeline's schema, as far as it is known.
    """

    table: Table
    columns: dict[str, Column] | None
    staging: Staging
    overwrites: bool
    known_types: dict[str, type | None]

    def __call__(self, receipts: Sequence[Receipt]) -> int:
        database = self.table.database
        names = _list_names(receipts)
        summaries = {} if self.columns is not None else self._merge_summaries(names, receipts)
        failed = f"the load has failed, and {self.table} in {database} is unchanged"
        with report_with_own_type(failed), database.connect() as connection:
            self._begin(connection)
            filled = self._prepare_table(connection, summaries)
            for receipt in receipts:
                for run in self._fetch(connection, receipt):
                    insert_run(connection, filled, run)
            self._finish(connection, filled)
        return sum(receipt.size for receipt in receipts)

    def _merge_summaries(self, names: list[str], receipts: Sequence[Receipt]) -> dict[str, Summary]:
        """Return the columns of a new table, and check that they can be created."""
        summaries = dict.fromkeys(names or self.known_types, Summary())
        for receipt in receipts:
            for name, summary in receipt.summaries.items():
                summaries[name] = summaries[name].merge(summary)
        for name, summary in summaries.items():
            check_name(name, self.table.database.backend)
            check_common_kind(name, summary)
        return summaries

    def _begin(self, connection: sa.Connection) -> None:
        """Start the transaction, after the commit of any other load into the same table.

        Otherwise both loads could create the table, or an overwrite could keep the other's rows.
        """
        backend = self.table.database.backend
        if backend == SQLITE:
            connection.exec_driver_sql("PRAGMA foreign_keys = ON")
            # The driver would start its transaction only after CREATE TABLE.
            connection.exec_driver_sql("BEGIN IMMEDIATE")
            return
        if backend == MYSQL:
            # Without these modes, MySQL truncates values, and replaces a key of 0 with a new one.
            modes = "'STRICT_ALL_TABLES', 'NO_AUTO_VALUE_ON_ZERO'"
            connection.exec_driver_sql(
                f"SET SESSION sql_mode = CONCAT_WS(',', NULLIF(@@sql_mode, ''), {modes})"
            )
        limit_lock_waits(connection, backend)
        schema = self.table.schema or connection.dialect.default_schema_name
        if not take_lock(connection, backend, f"{schema}.{self.table.name}", wait=True):
            raise OutputError(
                f"another load has kept {self.table} locked for {LOCK_WAIT_S_MAX} s, so this load "
                "has changed nothing. Run it again when the other load has finished"
            )

    def _prepare_table(self, connection: sa.Connection, summaries: dict[str, Summary]) -> Table:
        """Create, check or empty the table. Return the table into which to insert the rows."""
        columns = self.table.find_columns(connection)
        if columns is None and self.columns is None:
            return self._create_table(connection, summaries)
        if not self._accepts_rows(columns, summaries):
            raise OutputError(
                f"{self.table} was created, changed or dropped during the load, and its columns do "
                "not match the checked rows. The load has changed nothing, so run it again"
            )
        if self.overwrites:
            # TRUNCATE would commit in MySQL, and show an empty table to PostgreSQL's snapshots.
            connection.execute(self.table.define().delete())
        return self.table

    def _accepts_rows(
        self, columns: dict[str, Column] | None, summaries: dict[str, Summary]
    ) -> bool:
        if columns is None:
            return False
        if self.columns is not None:
            return self.columns.items() <= columns.items()
        backend = self.table.database.backend
        for name, summary in summaries.items():
            created = describe_type(choose_type(name, summary, backend), backend)
            if name not in columns or columns[name].has_default:
                return False
            if not columns[name].type.can_hold(summary, created):
                return False
        return True

    def _create_table(self, connection: sa.Connection, summaries: dict[str, Summary]) -> Table:
        if not summaries:
            warn(
                f"{self.table} was not created, because the pipeline has no rows, and its columns "
                "are unknown. If the table must exist, create it first"
            )
            return self.table
        backend = self.table.database.backend
        table = self.table
        if backend == MYSQL:
            # CREATE TABLE cannot be rolled back here, so the table gets its name when it is full.
            assert isinstance(self.staging, StagingTable)
            table = replace(table, name=self.staging.table.name + NEW_TABLE_SUFFIX)
        columns = []
        for name, summary in summaries.items():
            widened = apply_known_type(summary, self.known_types.get(name))
            columns.append(sa.Column(name, choose_type(name, widened, backend), quote=True))
        table.define(*columns).create(connection)
        return table

    def _fetch(self, connection: sa.Connection, receipt: Receipt) -> list[Run]:
        """Return a staged batch, after checking it against its receipt."""
        try:
            runs = decode_runs(self.staging.get(receipt.batch_id, connection))
        except (zlib.error, FileNotFoundError):
            runs = []
        if sum(run.size for run in runs) != receipt.size:
            raise OutputError(
                f"{receipt.size} staged rows have been lost, for example in a crash of the "
                f"database, so {self.table} is unchanged. Run the load again"
            )
        return runs

    def _finish(self, connection: sa.Connection, filled: Table) -> None:
        try:
            connection.commit()
            if filled != self.table:
                rename = f"RENAME TABLE {filled.quoted} TO {self.table.quoted}"
                connection.exec_driver_sql(rename, execution_options={"no_parameters": True})
        except sa.exc.DBAPIError as error:
            if not error.connection_invalidated:
                raise
            raise OutputError(
                f"the connection was lost during the commit, so {self.table} has either all new "
                "rows or none. Check which before you run the load again"
            ) from error.orig


def _list_names(receipts: Sequence[Receipt]) -> list[str]:
    """Return the names of all batches' columns, after checking that the batches agree on them."""
    named = {*chain.from_iterable(receipt.names.items() for receipt in receipts)}
    columns = chain.from_iterable(receipt.names for receipt in receipts)
    names = name_columns(columns, PIPELINE)
    for column, name in named:
        # If a batch has no left side of a join, it takes the right side's id for the only id.
        if not is_placeholder(column) and names[column] != name:
            raise OutputError(
                f"both sides of the pairs have a field {column[1]!r}, and some pairs lack a side, "
                "so the load has changed nothing. Use join(merge=True), or map the pairs to dicts"
            )
    return [*names.values()]
