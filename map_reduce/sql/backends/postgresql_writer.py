"""Writes rows into a table of PostgreSQL, with COPY."""

from __future__ import annotations

import io
from collections.abc import Iterable
from contextlib import closing
from typing import Any

import sqlalchemy as sa

from map_reduce.sql.backends.writer import WORK_TABLE, Writer
from map_reduce.sql.staged_batch import StagedBatch

_BAD_VALUE_STATES = ("22", "23", "54", "42601", "XX000")
"""Prefixes of SQLSTATE codes. The parsers of some types, such as tsvector, raise the last two."""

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

    def append(self, batches: Iterable[StagedBatch]) -> None:
        # A COPY has one list of columns, and the foreign keys are checked at its end.
        has_defaults = any(column.described.has_default for column in self._optional)
        needs_one_statement = has_defaults or self._query(_REFERS_TO_ITSELF).scalar()
        if not (needs_one_statement and self._query(_CAN_USE_WORK_TABLE).scalar()):
            super().append(batches)
            return
        self._collect(batches)
        self._run(self._insert_from(WORK_TABLE, "true"))

    def upsert(self, batches: Iterable[StagedBatch]) -> None:
        self._collect(batches)
        # Autovacuum does not analyze temporary tables.
        self._run(f"ANALYZE {WORK_TABLE} ({', '.join(column.cell for column in self._key)})")
        parts = f"merged AS ({self._select_merged()})"
        condition = self._is_new()
        if self._others:
            parts += (
                f", updated AS (UPDATE {self._table.quoted} AS target SET {self._assign_given()} "
                f"FROM merged AS given WHERE {self._match_key()} RETURNING 1)"
            )
            # The update must run first, because it can free a unique value for a new row.
            condition += " AND (SELECT count(*) FROM updated) >= 0"
        # In a single statement, the foreign keys are checked after all changes.
        self._run(f"WITH {parts} {self._insert_from('merged', condition)}")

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

    @staticmethod
    def is_bad_value(error: BaseException) -> bool:
        state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
        # pg8000 passes the fields of the server's message in a dict.
        if error.args and isinstance(error.args[0], dict):
            state = error.args[0].get("C")
        return (state or "").startswith(_BAD_VALUE_STATES)

    def _query(self, query: sa.TextClause) -> sa.CursorResult[Any]:
        quoted = self._table.quoted
        optional = [column.name for column in self._optional]
        return self._connection.execute(
            query, {"quoted": quoted, "text": quoted, "optional": optional}
        )

    def _collect(self, batches: Iterable[StagedBatch]) -> None:
        """Create and fill the work table."""
        # CASE reduces a domain to its base type, which accepts the NULL of an omitted value.
        row = f"(NULL::{self._table.quoted})"
        fields = [
            f"CASE WHEN false THEN {row}.{column.quoted} END AS {column.cell}"
            for column in self._columns
        ]
        fields += (f"false AS {column.flag}" for column in self._optional)
        self._run(
            f"CREATE TEMPORARY TABLE {WORK_TABLE} ON COMMIT DROP AS SELECT {', '.join(fields)} "
            "WITH NO DATA"
        )
        self._run(f"ALTER TABLE {WORK_TABLE} ADD position bigint GENERATED ALWAYS AS IDENTITY")
        self._fill_work_table(batches)
        # A timeout that suits a batch is too short for a statement that writes all rows.
        self._run("SET LOCAL statement_timeout = 0")

    def _select_merged(self) -> str:
        """Return a query with one row for each key, which has the last value of each column."""
        key = ", ".join(column.cell for column in self._key)
        fields = [f"min(given.position) OVER (PARTITION BY {key}) AS position"]
        for column in self._columns:
            if not column.is_optional:
                fields.append(column.cell)
                continue
            last_given = f"(PARTITION BY {key} ORDER BY {column.flag} DESC, given.position DESC)"
            for name in column.cell, column.flag:
                fields.append(f"first_value({name}) OVER {last_given} AS {name}")
        return (
            f"SELECT DISTINCT ON ({key}) {', '.join(fields)} FROM {WORK_TABLE} AS given "
            f"ORDER BY {key}, given.position DESC"
        )

    def _insert_from(self, source: str, condition: str) -> str:
        """Return the statement that inserts rows of a work table, with the defaults filled in."""
        defaults = {name: f"CAST({sql} AS {kind})" for name, kind, sql in self._query(_DEFAULTS)}
        names = ", ".join(column.quoted for column in self._columns)
        values = ", ".join(column.select_or(defaults[column.name]) for column in self._columns)
        # COPY also accepts values for an identity column.
        return (
            f"INSERT INTO {self._table.quoted} ({names}) OVERRIDING SYSTEM VALUE "
            f"SELECT {values} FROM {source} AS given WHERE {condition} ORDER BY given.position"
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
