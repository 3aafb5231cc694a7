"""Inserts rows into a table of PostgreSQL, with COPY.

Each run of rows with the same columns needs its own COPY, which ends with the check of the foreign
keys. So an append uses the work table if rows omit defaults and the result is the same, or if a row
refers to a row of a later COPY. It also does under row-level security, which COPY does not support.
"""

from __future__ import annotations

import io
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import cached_property, partial
from typing import Any

import sqlalchemy as sa

from map_reduce.sql.backends.postgresql_sequences import advance_sequences
from map_reduce.sql.backends.writer import POSITION, WORK_TABLE, Writer
from map_reduce.sql.failures import describe_error
from map_reduce.sql.staged_batch import ReadBatches, StagedBatch

log = logging.getLogger(__name__)

_BAD_VALUE_STATES = ("22", "23", "54", "42601", "XX000")
"""Prefixes of SQLSTATE codes. The parsers of some types, such as tsvector, raise the last two."""

_FOREIGN_KEY_VIOLATION = "23503"

_UNAVOIDABLE_STATES = ("08", "40", "55", "57")
"""The states of lost connections, deadlocks, timeouts and cancellations."""

ATTRIBUTES = (
    "FROM pg_attribute a LEFT JOIN pg_attrdef d ON adrelid = attrelid AND adnum = attnum "
    "WHERE attrelid = to_regclass(:quoted) AND NOT attisdropped"
)

_IDENTITY = "CASE WHEN attidentity <> '' THEN pg_get_serial_sequence(:text, attname) END"

_CAN_USE_WORK_TABLE = sa.text(
    "SELECT relkind IN ('r', 'p') AND NOT relhasrules "
    "AND has_database_privilege(current_database(), 'TEMPORARY') "
    f"AND NOT EXISTS (SELECT {ATTRIBUTES} AND NOT has_sequence_privilege({_IDENTITY}, 'USAGE') "
    "AND attname = ANY(CAST(:optional AS text[]))) FROM pg_class WHERE oid = to_regclass(:quoted)"
)

# A trigger or a stable function can read the table, so its result depends on the statements.
_OBSERVES_STATEMENTS = sa.text(
    "SELECT EXISTS (SELECT FROM pg_trigger WHERE NOT tgisinternal AND (tgrelid = "
    "to_regclass(:quoted) OR tgrelid IN (SELECT relid FROM pg_partition_tree(to_regclass(:quoted)))"
    ")) OR EXISTS (SELECT FROM pg_attrdef d JOIN pg_depend ON objid = d.oid "
    "AND classid = d.tableoid JOIN pg_proc p ON refobjid = p.oid AND refclassid = p.tableoid "
    "WHERE adrelid = to_regclass(:quoted) AND provolatile = 's')"
)

# A domain is replaced with its base type, which accepts the NULL of an omitted value.
_BASE_TYPES = sa.text(
    "WITH RECURSIVE types (name, type_id, modifier, collation_id) AS ("
    f"SELECT attname, atttypid, atttypmod, attcollation {ATTRIBUTES} UNION ALL "
    "SELECT name, typbasetype, typtypmod, collation_id FROM types JOIN pg_type ON oid = type_id "
    "WHERE typtype = 'd') SELECT name, format_type(type_id, modifier), COALESCE((SELECT "
    "' COLLATE ' || CAST(CAST(collnamespace AS regnamespace) AS text) || '.' || "
    "quote_ident(collname) FROM pg_collation c WHERE c.oid = collation_id), '') "
    "FROM types JOIN pg_type ON oid = type_id WHERE typtype <> 'd'"
)

_SELF_REFERENCES = sa.text(
    "SELECT attname FROM pg_constraint JOIN pg_attribute ON attrelid = conrelid "
    "AND attnum = ANY(conkey) WHERE conrelid = to_regclass(:quoted) AND confrelid = conrelid"
)

HAS_ROW_SECURITY = sa.text("SELECT row_security_active(to_regclass(:quoted))")

_DEFAULTS = sa.text(
    f"SELECT attname, format_type(atttypid, -1), COALESCE(pg_get_expr(adbin, adrelid), "
    f"'nextval(' || quote_literal({_IDENTITY}) || ')', "
    f"(SELECT pg_get_expr(typdefaultbin, 0) FROM pg_type WHERE oid = atttypid), 'NULL') "
    f"{ATTRIBUTES}"
)


class PostgreSqlInserter(Writer):
    """The inserts of PostgreSQL's writer. Its rows are lines in the text format of COPY."""

    def append(self, read_batches: ReadBatches) -> None:
        with advance_sequences(self._connection, self._table, self._columns, read_batches) as read:
            self._append(read)

    def try_rows(
        self, declarations: Mapping[str, str], key: Sequence[str], batch: StagedBatch
    ) -> None:
        super().try_rows(declarations, key, batch)
        # An index limits the size of its values.
        if key:
            self._run(f"CREATE INDEX ON {WORK_TABLE} ({', '.join(map(self._quote, key))})")

    @staticmethod
    def is_bad_value(error: BaseException) -> bool:
        return get_state(error).startswith(_BAD_VALUE_STATES)

    def _query(self, query: sa.TextClause) -> sa.CursorResult[Any]:
        quoted = self._table.quoted
        optional = [column.name for column in self._optional]
        return self._connection.execute(
            query, {"quoted": quoted, "text": quoted, "optional": optional}
        )

    def _attempt(
        self, work: Callable[[], object], is_expected: Callable[[str], bool]
    ) -> Exception | None:
        """Call a function. If it fails with an expected SQLSTATE, undo it and return the error."""
        self._run("SAVEPOINT map_reduce_attempt")
        try:
            work()
        except Exception as error:
            state = get_state(error)
            if not (state and is_expected(state)):
                raise
            log.debug("undoing an attempt to load %s: %s", self._table, describe_error(error))
            self._run("ROLLBACK TO SAVEPOINT map_reduce_attempt")
            return error
        self._run("RELEASE SAVEPOINT map_reduce_attempt")
        return None

    @cached_property
    def _base_types(self) -> dict[str, tuple[str, str]]:
        """Each column's type and COLLATE clause."""
        return {name: (kind, collation) for name, kind, collation in self._query(_BASE_TYPES)}

    def _list_self_references(self) -> Sequence[str]:
        """Return the columns of the foreign keys from the table to itself."""
        return self._query(_SELF_REFERENCES).scalars().all()

    def _append(self, read_batches: ReadBatches) -> None:
        copy = partial(super().append, read_batches)
        if self._query(HAS_ROW_SECURITY).scalar():
            self._create_work_table()
            self._fill_work_table(read_batches())
            self._disable_timeout()
            self._run(self._insert_from(WORK_TABLE, "true"))
        elif self._list_self_references():
            violation = self._attempt(copy, lambda state: state == _FOREIGN_KEY_VIOLATION)
            if violation is not None and not self._append_from_work_table(read_batches):
                raise violation
        elif not (self._can_merge_copies() and self._append_from_work_table(read_batches)):
            copy()

    def _can_merge_copies(self) -> bool:
        """Return whether rows omit defaults, and one statement has the effect of many COPYs."""
        if not any(column.described.has_default for column in self._optional):
            return False
        # Older servers cannot list the partitions.
        version = self._connection.dialect.server_version_info or ()
        return version >= (12,) and not self._query(_OBSERVES_STATEMENTS).scalar()

    def _append_from_work_table(self, read_batches: ReadBatches) -> bool:
        """Insert all rows with one statement. Return False if that statement cannot be prepared."""
        if not self._query(_CAN_USE_WORK_TABLE).scalar():
            return False
        insert = self._insert_from(WORK_TABLE, "true")

        # Unlike COPY, these statements need access to the schemas of types and defaults, and
        # their rows are wider.
        def prepare() -> None:
            self._create_work_table()
            self._run(f"EXPLAIN {insert}")
            self._fill_work_table(read_batches())

        error = self._attempt(prepare, lambda state: not state.startswith(_UNAVOIDABLE_STATES))
        if error is not None:
            return False
        self._disable_timeout()
        self._run(insert)
        return True

    def _create_work_table(self) -> None:
        fields = [f"{one.cell} {''.join(self._base_types[one.name])}" for one in self._columns]
        fields += (f"{column.flag} boolean" for column in self._optional)
        fields.append(f"{POSITION} bigint GENERATED ALWAYS AS IDENTITY")
        self._run(f"CREATE TEMPORARY TABLE {WORK_TABLE} ({', '.join(fields)}) ON COMMIT DROP")

    def _disable_timeout(self) -> None:
        # A timeout that suits a batch is too short for a statement that writes all rows.
        self._run("SET LOCAL statement_timeout = 0")

    def _insert_from(self, source: str, condition: str) -> str:
        """Return the statement that inserts rows of a work table, with the defaults filled in."""
        defaults = {name: f"CAST({sql} AS {kind})" for name, kind, sql in self._query(_DEFAULTS)}
        names = ", ".join(column.quoted for column in self._columns)
        values = ", ".join(column.select_or(defaults[column.name]) for column in self._columns)
        # COPY also accepts values for an identity column.
        return (
            f"INSERT INTO {self._table.quoted} ({names}) OVERRIDING SYSTEM VALUE "
            f"SELECT {values} FROM {source} AS given WHERE {condition} ORDER BY given.{POSITION}"
        )

    def _mark_given(self, batch: StagedBatch, omitted: tuple[int, ...]) -> str:
        return "".join(f"\t{flag}" for flag in super()._mark_given(batch, omitted))

    def _insert(self, table: str, batch: StagedBatch, suffix: str = "") -> None:
        for present, rows in batch.iter_runs():
            lines = rows
            if len(present) < len(batch.names):
                cells = (row.split("\t") for row in rows)
                lines = ["\t".join(row[index] for index in present) for row in cells]
            names = ", ".join(self._quote(batch.names[index]) for index in present)
            data = "\n".join([*lines, ""]).encode()
            self._copy(f"COPY {table} ({names}) FROM STDIN (ENCODING 'UTF8')", data)

    def _copy(self, statement: str, data: bytes) -> None:
        driver = self._connection.dialect.driver
        cursor: Any = self._connection.connection.cursor()
        with closing(cursor):
            if driver == "psycopg":
                with cursor.copy(statement) as copy:
                    copy.write(data)
            elif driver == "pg8000":
                cursor.execute(statement, stream=io.BytesIO(data))
            else:
                cursor.copy_expert(statement, io.BytesIO(data))


def get_state(error: BaseException) -> str:
    """Return the SQLSTATE of a driver's error, or "" for any other error."""
    # pg8000 passes the fields of the server's message in a dict.
    if error.args and isinstance(error.args[0], dict):
        return str(error.args[0].get("C", ""))
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or ""
