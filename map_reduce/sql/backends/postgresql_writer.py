"""Writes rows into a table of PostgreSQL, with COPY.

Each run of rows with the same columns needs its own COPY, which ends with the check of the foreign
keys. So an append uses the work table if rows omit defaults and the result is the same, or if a row
refers to a row of a later COPY.
"""

from __future__ import annotations

import io
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any

import sqlalchemy as sa

from map_reduce.sql.backends.writer import POSITION, WORK_TABLE, Writer
from map_reduce.sql.failures import describe_error
from map_reduce.sql.staged_batch import ReadBatches, StagedBatch

log = logging.getLogger(__name__)

_COLUMNS_MAX = 1599
"""The limit for a table, without the work table's position."""

_MERGED = "_map_reduce_merged"
_UPDATED = "_map_reduce_updated"

_BAD_VALUE_STATES = ("22", "23", "54", "42601", "XX000")
"""Prefixes of SQLSTATE codes. The parsers of some types, such as tsvector, raise the last two."""

_FOREIGN_KEY_VIOLATION = "23503"

_UNAVOIDABLE_STATES = ("08", "40", "55", "57")
"""The states of lost connections, deadlocks, timeouts and cancellations."""

_ATTRIBUTES = (
    "FROM pg_attribute a LEFT JOIN pg_attrdef d ON adrelid = attrelid AND adnum = attnum "
    "WHERE attrelid = to_regclass(:quoted) AND NOT attisdropped"
)

_IDENTITY = "CASE WHEN attidentity <> '' THEN pg_get_serial_sequence(:text, attname) END"

_CAN_USE_WORK_TABLE = sa.text(
    "SELECT relkind IN ('r', 'p') AND NOT relhasrules "
    "AND has_database_privilege(current_database(), 'TEMPORARY') "
    f"AND NOT EXISTS (SELECT {_ATTRIBUTES} AND NOT has_sequence_privilege({_IDENTITY}, 'USAGE') "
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
    f"SELECT attname, atttypid, atttypmod, attcollation {_ATTRIBUTES} UNION ALL "
    "SELECT name, typbasetype, typtypmod, collation_id FROM types JOIN pg_type ON oid = type_id "
    "WHERE typtype = 'd') SELECT name, format_type(type_id, modifier) || COALESCE((SELECT "
    "' COLLATE ' || CAST(CAST(collnamespace AS regnamespace) AS text) || '.' || "
    "quote_ident(collname) FROM pg_collation c WHERE c.oid = collation_id), '') "
    "FROM types JOIN pg_type ON oid = type_id WHERE typtype <> 'd'"
)

_REFERS_TO_ITSELF = sa.text(
    "SELECT count(*) FROM pg_constraint WHERE conrelid = to_regclass(:quoted) "
    "AND confrelid = conrelid"
)

_DEFAULTS = sa.text(
    f"SELECT attname, format_type(atttypid, -1), COALESCE(pg_get_expr(adbin, adrelid), "
    f"'nextval(' || quote_literal({_IDENTITY}) || ')', "
    f"(SELECT pg_get_expr(typdefaultbin, 0) FROM pg_type WHERE oid = atttypid), 'NULL') "
    f"{_ATTRIBUTES}"
)

_SEQUENCES = sa.text(
    "SELECT attname, CAST(CAST(seqrelid AS regclass) AS text), seqincrement "
    f"FROM (SELECT attname, d.oid AS default_id, {_IDENTITY} AS identity {_ATTRIBUTES}) a "
    "JOIN pg_sequence ON seqrelid = to_regclass(identity) OR seqrelid IN "
    "(SELECT refobjid FROM pg_depend WHERE classid = CAST('pg_attrdef' AS regclass) "
    "AND objid = default_id) WHERE seqincrement > 0 AND has_sequence_privilege(seqrelid, 'SELECT')"
)


class PostgreSqlWriter(Writer):
    """The writer for PostgreSQL. Its rows are lines in the text format of COPY."""

    def append(self, read_batches: ReadBatches) -> None:
        copy = partial(super().append, read_batches)
        if self._query(_REFERS_TO_ITSELF).scalar():
            violation = self._attempt(copy, lambda state: state == _FOREIGN_KEY_VIOLATION)
            if violation is not None and not self._append_from_work_table(read_batches):
                raise violation
        elif not (self._can_merge_copies() and self._append_from_work_table(read_batches)):
            copy()

    def upsert(self, read_batches: ReadBatches) -> None:
        # The query that merges the rows also sorts by each flag.
        self._check_width(_COLUMNS_MAX, flag_width=2)
        self._create_work_table()
        self._fill_work_table(read_batches())
        self._disable_timeout()
        # Autovacuum does not analyze temporary tables.
        self._run(f"ANALYZE {WORK_TABLE} ({', '.join(column.cell for column in self._key)})")
        parts = f"{_MERGED} AS ({self._select_merged()})"
        condition = self._is_new()
        if self._others:
            parts += (
                f", {_UPDATED} AS (UPDATE {self._table.quoted} AS target "
                f"SET {self._assign_given()} FROM {_MERGED} AS given "
                f"WHERE {self._match_key()} RETURNING 1)"
            )
            # The update must run first, because it can free a unique value for a new row.
            condition += f" AND (SELECT count(*) FROM {_UPDATED}) >= 0"
        # In a single statement, the foreign keys are checked after all changes.
        self._run(f"WITH {parts} {self._insert_from(_MERGED, condition)}")

    def list_warnings(self) -> list[str]:
        ints = {one.name: one.quoted for one in self._columns if one.described.type.kind == "int"}
        warnings = []
        for name, sequence, increment in self._query(_SEQUENCES).all():
            if name not in ints:
                continue
            select_max = f"(SELECT max({ints[name]}) FROM {self._table.quoted})"
            next_id = f"last_value + CASE WHEN is_called THEN {increment} ELSE 0 END"
            [[is_behind]] = self._run(f"SELECT {next_id} <= {select_max} FROM {sequence}")
            if is_behind:
                literal = sequence.replace("'", "''")
                warnings.append(
                    f"the column {name!r} of {self._table} has values that its sequence has yet "
                    "to generate, so a later insert can repeat one of them. To advance the "
                    f"sequence, run: SELECT setval('{literal}', {select_max})"
                )
        return warnings

    def try_rows(
        self, declarations: Mapping[str, str], key: Sequence[str], batch: StagedBatch
    ) -> None:
        super().try_rows(declarations, key, batch)
        # An index limits the size of its values.
        if key:
            self._run(f"CREATE INDEX ON {WORK_TABLE} ({', '.join(map(self._quote, key))})")

    @staticmethod
    def is_bad_value(error: BaseException) -> bool:
        return _get_state(error).startswith(_BAD_VALUE_STATES)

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
            state = _get_state(error)
            if not (state and is_expected(state)):
                raise
            log.debug("undoing an attempt to load %s: %s", self._table, describe_error(error))
            self._run("ROLLBACK TO SAVEPOINT map_reduce_attempt")
            return error
        self._run("RELEASE SAVEPOINT map_reduce_attempt")
        return None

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
        types = {row[0]: row[1] for row in self._query(_BASE_TYPES)}
        fields = [f"{column.cell} {types[column.name]}" for column in self._columns]
        fields += (f"{column.flag} boolean" for column in self._optional)
        fields.append(f"{POSITION} bigint GENERATED ALWAYS AS IDENTITY")
        self._run(f"CREATE TEMPORARY TABLE {WORK_TABLE} ({', '.join(fields)}) ON COMMIT DROP")

    def _disable_timeout(self) -> None:
        # A timeout that suits a batch is too short for a statement that writes all rows.
        self._run("SET LOCAL statement_timeout = 0")

    def _select_merged(self) -> str:
        """Return a query with one row for each key, which has the last value of each column."""
        key = ", ".join(column.cell for column in self._key)
        fields = [f"min(given.{POSITION}) OVER (PARTITION BY {key}) AS {POSITION}"]
        for column in self._columns:
            if not column.is_optional:
                fields.append(column.cell)
                continue
            last_given = f"(PARTITION BY {key} ORDER BY {column.flag} DESC, given.{POSITION} DESC)"
            for name in column.cell, column.flag:
                fields.append(f"first_value({name}) OVER {last_given} AS {name}")
        return (
            f"SELECT DISTINCT ON ({key}) {', '.join(fields)} FROM {WORK_TABLE} AS given "
            f"ORDER BY {key}, given.{POSITION} DESC"
        )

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


def _get_state(error: BaseException) -> str:
    """Return the SQLSTATE of a driver's error, or "" for any other error."""
    # pg8000 passes the fields of the server's message in a dict.
    if error.args and isinstance(error.args[0], dict):
        return str(error.args[0].get("C", ""))
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or ""
