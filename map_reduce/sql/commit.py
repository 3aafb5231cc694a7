"""Moves the staged batches into the target table in one transaction, in the script."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain

import sqlalchemy as sa

from map_reduce.errors import OutputError
from map_reduce.sql.backends.base import LOCK_WAIT_S_MAX
from map_reduce.sql.backends.writer import LoadedColumn, Writer
from map_reduce.sql.batches import Receipt
from map_reduce.sql.columns import Column
from map_reduce.sql.failures import describe_error, is_from_database, report_with_own_type
from map_reduce.sql.known_types import KnownTypes
from map_reduce.sql.lock_waits import run_watched
from map_reduce.sql.new_table import NewTable
from map_reduce.sql.staged_batch import ReadBatches, StagedBatch
from map_reduce.sql.staging import NEW_TABLE_SUFFIX, Staging, StagingTable
from map_reduce.sql.table import Table
from map_reduce.util.user_warnings import warn
from map_reduce.writers.columns import PIPELINE, is_placeholder, name_columns

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Commit:
    """The function that ``Pipeline.write`` calls with the receipts. It returns the number of rows.

    Attributes:
        columns: the columns against which the workers have checked the rows, or None if the table
            did not exist then.
    """

    table: Table
    columns: dict[str, Column] | None
    staging: Staging
    overwrites: bool
    key: tuple[str, ...]
    known_types: KnownTypes

    def __call__(self, receipts: Sequence[Receipt]) -> int:
        database = self.table.database
        names = _list_names(receipts)
        new = None
        if self.columns is None:
            new = NewTable.infer(self.table, self.key, names, receipts, self.known_types)
        transaction = partial(self._run_transaction, receipts, new)
        failed = f"the load has failed, and {self.table} in {database} is unchanged"
        with report_with_own_type(failed):
            warnings = run_watched(database, f"the load of {self.table}", transaction)
        for text in warnings:
            warn(text)
        return sum(receipt.size for receipt in receipts)

    def _run_transaction(
        self, receipts: Sequence[Receipt], new: NewTable | None, connection: sa.Connection
    ) -> list[str]:
        """Load all rows, and return the warnings."""
        read_batches = partial(self._read_batches, connection, receipts)
        self._begin(connection, read_batches)
        filled = self.table
        warnings: list[str] = []
        columns = self.table.find_columns(connection, self.key)
        if columns is None and new is not None:
            if not new.types:
                return [
                    f"{self.table} was not created, because the pipeline has no rows, and its "
                    "columns are unknown. If the table must exist, create it first"
                ]
            filled = self._choose_new_name()
            new.create(connection, filled)
            columns = filled.find_columns(connection)
        elif not self._accepts_rows(columns, new):
            raise OutputError(
                f"{self.table} was created, changed or dropped during the load, and its columns do "
                "not match the checked rows. The load has changed nothing, so run it again"
            )
        assert columns is not None
        writer = filled.make_writer(connection, self._describe_loaded(receipts, columns))
        if self.overwrites:
            writer.delete_all()
        if receipts:
            write = writer.upsert if self.key else writer.append
            write(read_batches)
        self._finish(connection, filled)
        return [*warnings, *_inspect_result(writer)]

    def _begin(self, connection: sa.Connection, read_batches: ReadBatches) -> None:
        """Start the transaction, after the commit of any other load into the same table.

        Otherwise both loads could create the table, or an overwrite could keep the other's rows.
        """
        backend = self.table.database.rules
        backend.prepare_for_load(connection)
        schema = self.table.schema or connection.dialect.default_schema_name
        if not backend.take_lock(connection, f"{schema}.{self.table.name}", wait=True):
            raise OutputError(
                f"another load has kept {self.table} locked for {LOCK_WAIT_S_MAX} s, so this load "
                "has changed nothing. Run it again when the other load has finished"
            )
        backend.begin_write(connection, read_batches)

    def _accepts_rows(self, columns: dict[str, Column] | None, new: NewTable | None) -> bool:
        if columns is None:
            return False
        if new is not None:
            return new.fits(columns)
        assert self.columns is not None
        return self.columns.items() <= columns.items()

    def _choose_new_name(self) -> Table:
        """Return the name under which a new table is filled."""
        if self.table.database.rules.can_roll_back_create:
            return self.table
        # The table gets its own name when it is full.
        assert isinstance(self.staging, StagingTable)
        return replace(self.table, name=self.staging.table.name + NEW_TABLE_SUFFIX)

    def _describe_loaded(
        self, receipts: Sequence[Receipt], columns: dict[str, Column]
    ) -> list[LoadedColumn]:
        names = dict.fromkeys(chain.from_iterable(one.names.values() for one in receipts))
        complete = {*names}
        for receipt in receipts:
            complete &= {*receipt.names.values()} - receipt.omitted
        backend = self.table.database.rules
        loaded = []
        for number, name in enumerate(names):
            work_name = backend.name_work_column(name, number)
            column = LoadedColumn(
                name,
                backend.quote(name),
                number,
                work_name,
                backend.quote(work_name),
                columns[name],
                is_optional=name not in complete,
                is_key=name in self.key,
            )
            loaded.append(column)
        return loaded

    def _read_batches(
        self, connection: sa.Connection, receipts: Sequence[Receipt]
    ) -> Iterator[StagedBatch]:
        return (self._fetch(connection, receipt) for receipt in receipts)

    def _fetch(self, connection: sa.Connection, receipt: Receipt) -> StagedBatch:
        """Return a staged batch, after checking it against its receipt."""
        try:
            batch = StagedBatch.from_bytes(self.staging.get(receipt.batch_id, connection))
        except (zlib.error, FileNotFoundError):
            batch = None
        if batch is None or len(batch.rows) != receipt.size:
            raise OutputError(
                f"{receipt.size} staged rows have been lost, for example in a crash of the "
                f"database, so {self.table} is unchanged. Run the load again"
            )
        return batch

    def _finish(self, connection: sa.Connection, filled: Table) -> None:
        try:
            connection.commit()
            if filled != self.table:
                rename = f"RENAME TABLE {filled.full_name.quoted} TO {self.table.full_name.quoted}"
                connection.exec_driver_sql(rename, execution_options={"no_parameters": True})
        except sa.exc.DBAPIError as error:
            if not error.connection_invalidated:
                raise
            raise OutputError(
                f"the connection was lost during the commit, so {self.table} has either all new "
                "rows or none. Check which before you run the load again"
            ) from error.orig


def _inspect_result(writer: Writer) -> list[str]:
    """Return the writer's warnings. An error must not fail a load that has been committed."""
    try:
        return writer.list_warnings()
    except Exception as error:
        if not is_from_database(error):
            raise
        log.debug("cannot inspect a loaded table: %s", describe_error(error))
        return []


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
