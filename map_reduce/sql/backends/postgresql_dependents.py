"""Detects that a statement has changed other tables of PostgreSQL than its target.

A query for the referring rows would miss those that the role cannot read, and those that another
client adds meanwhile. So the statement runs, and the server's counters of the rows that this
transaction has written show its effect. The error then rolls the transaction back.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import sqlalchemy as sa

from map_reduce.errors import OutputError
from map_reduce.sql.backends.writer import TableName

# A table's parts are its partitions, its TimescaleDB chunks, or the tables of a view.
_DEPENDENTS = sa.text("""
WITH RECURSIVE links (parent, child, is_part) AS (
    SELECT inhparent, inhrelid, relispartition OR nspname = '_timescaledb_internal'
    FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid JOIN pg_namespace n ON n.oid = relnamespace
    UNION ALL SELECT ev_class, refobjid, true
    FROM pg_rewrite r JOIN pg_depend ON objid = r.oid AND classid = r.tableoid
    WHERE ev_type = '1' AND refclassid = CAST('pg_class' AS regclass)
), parts (id) AS (
    SELECT CAST(to_regclass(:quoted) AS oid)
    UNION SELECT child FROM links JOIN parts ON parent = id WHERE is_part
), dependents (id, inherits, follows_delete, followed_columns) AS (
    SELECT conrelid, false, confdeltype NOT IN ('a', 'r'), ARRAY(
        SELECT CAST(attname AS text) FROM pg_attribute
        WHERE attrelid = confrelid AND attnum = ANY(confkey) AND confupdtype NOT IN ('a', 'r'))
    FROM pg_constraint JOIN parts ON confrelid = id
    UNION SELECT child, true, true, '{}' FROM links JOIN parts ON parent = id WHERE NOT is_part
    UNION SELECT child, inherits, follows_delete, followed_columns
    FROM links JOIN dependents ON parent = id WHERE is_part OR inherits
)
SELECT CAST(id AS bigint), CAST(CAST(id AS regclass) AS text), inherits, follows_delete,
    followed_columns
FROM dependents WHERE id NOT IN (SELECT id FROM parts) ORDER BY 2
""")

# An update that moves a row to another partition counts as a delete and an insert.
_WRITTEN_ROWS = sa.text(
    "SELECT pg_stat_get_xact_tuples_updated(id) + CASE WHEN :deletes "
    "THEN pg_stat_get_xact_tuples_deleted(id) ELSE pg_stat_get_xact_tuples_inserted(id) END "
    "FROM unnest(CAST(:ids AS oid[])) WITH ORDINALITY AS tables (id, n) ORDER BY n"
)


class Dependent(NamedTuple):
    """Another table that refers to the target, or inherits from it.

    Attributes:
        follows_delete: whether a DELETE in the target can change this table.
        followed_columns: the target's columns whose update can change this table.
    """

    oid: int
    name: str
    inherits: bool
    follows_delete: bool
    followed_columns: list[str]


def find_dependents(connection: sa.Connection, table: TableName) -> list[Dependent]:
    return [Dependent(*row) for row in connection.execute(_DEPENDENTS, {"quoted": table.quoted})]


@contextmanager
def protect(
    connection: sa.Connection, table: TableName, others: Sequence[Dependent], *, deletes: bool
) -> Iterator[None]:
    """Raise OutputError if the block's DELETE, or else its UPDATE, changes one of ``others``."""
    parameters = {"ids": [other.oid for other in others], "deletes": deletes}
    if others and connection.exec_driver_sql("SHOW track_counts").scalar() != "on":
        effect = "can change (the server's track_counts is off, so the load cannot tell)"
        raise OutputError(_describe_change(table, others[0], effect, deletes))
    before = connection.scalars(_WRITTEN_ROWS, parameters).all()
    yield
    after = connection.scalars(_WRITTEN_ROWS, parameters).all()
    for other, old_count, new_count in zip(others, before, after, strict=True):
        if new_count != old_count:
            effect = "would delete or change" if deletes else "would change"
            raise OutputError(_describe_change(table, other, effect, deletes))


def _describe_change(table: TableName, other: Dependent, effect: str, deletes: bool) -> str:
    link = "inherits from it" if other.inherits else "refers to it with a foreign key"
    if other.inherits:
        action = "overwriting"
        remedy = "Empty that table first, or load each table by its own name"
    elif deletes:
        action = "overwriting"
        remedy = 'Pass key= with mode="overwrite", which deletes only the rows whose key is absent'
    else:
        action = f"updating {', '.join(map(repr, other.followed_columns))} in"
        remedy = "Omit these columns from the rows, or change them with your own UPDATE"
    return (
        f"{action} {table} {effect} rows of the table {other.name}, which {link}. "
        f"The load has changed nothing. {remedy}"
    )
