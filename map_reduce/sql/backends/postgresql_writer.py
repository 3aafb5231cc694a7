"""Overwrites a table of PostgreSQL, or changes its rows by key.

A load with a key first *plans* an action for each key, and then applies them in one statement. It
locks only the rows that it writes, because a lock on an equal row would rewrite that row's page.

Other clients, policies and triggers can all make a statement skip rows without an error, so its
effect is checked. If that is wrong, the work is undone and repeated with other writers locked out.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from typing import TypeVar

import sqlalchemy as sa

from map_reduce.errors import OutputError
from map_reduce.sql.backends.postgresql_dependents import Dependent, find_dependents, protect
from map_reduce.sql.backends.postgresql_inserter import (
    ATTRIBUTES,
    HAS_ROW_SECURITY,
    PostgreSqlInserter,
    get_state,
)
from map_reduce.sql.backends.postgresql_sequences import advance_sequences
from map_reduce.sql.backends.writer import POSITION, WORK_TABLE, Changes, LoadedColumn
from map_reduce.sql.failures import describe_error
from map_reduce.sql.staged_batch import ReadBatches

log = logging.getLogger(__name__)

T = TypeVar("T")

_COLUMNS_MAX = 1598
"""The limit for a table, without the plan's position and action."""

_PLAN = "_map_reduce_plan"
_ACTION = "_map_reduce_action"

_UNIQUE_VIOLATION = "23505"

_READABLE_COLUMNS = sa.text(
    f"SELECT attname {ATTRIBUTES} AND attnum > 0 "
    "AND has_column_privilege(attrelid, attnum, 'SELECT')"
)

_CAN_LOCK = sa.text("SELECT has_table_privilege(to_regclass(:quoted), 'UPDATE, DELETE, TRUNCATE')")


class _WrongEffect(Exception):
    """A statement has left other rows than it should. The argument says which."""


class PostgreSqlWriter(PostgreSqlInserter):
    """The writer for PostgreSQL."""

    _is_repeating = False

    def delete_all(self) -> None:
        delete_all = super().delete_all
        others = [other for other in self._dependents if other.follows_delete]

        def delete_and_check() -> None:
            with protect(self._connection, self._table, others, deletes=True):
                delete_all()
            # A trigger can keep rows on purpose, for example to mark them as deleted.
            has_policies = self._query(HAS_ROW_SECURITY).scalar()
            if has_policies and self._readable and self._exists(self._table.quoted):
                raise _WrongEffect("old rows were not deleted")

        self._repeat_if_disturbed(delete_and_check)

    def upsert(self, read_batches: ReadBatches, *, deletes_absent: bool = False) -> Changes:
        # The query that merges the rows also sorts by each flag.
        self._check_width(_COLUMNS_MAX, flag_width=2)
        with advance_sequences(self._connection, self._table, self._columns, read_batches) as read:
            self._create_work_table()
            self._fill_work_table(read())
            self._disable_timeout()
            self._analyze(WORK_TABLE)
            return self._repeat_if_disturbed(partial(self._merge, deletes_absent))

    def _repeat_if_disturbed(self, work: Callable[[], T]) -> T:
        """Call a function, and repeat it under a lock if another client can have made it fail."""
        self._run("SAVEPOINT map_reduce_unlocked")
        try:
            return work()
        except Exception as error:
            if not isinstance(error, _WrongEffect) and get_state(error) != _UNIQUE_VIOLATION:
                raise
            log.debug("repeating the load of %s: %s", self._table, describe_error(error))
        self._run("ROLLBACK TO SAVEPOINT map_reduce_unlocked")
        self._is_repeating = True
        if self._query(_CAN_LOCK).scalar():
            self._run(f"LOCK TABLE {self._own_rows} IN SHARE ROW EXCLUSIVE MODE")
        try:
            return work()
        except _WrongEffect as error:
            raise OutputError(
                f"the load has failed, and {self._table} is unchanged: {error}. Check the table's "
                "row-level security policies for this role, its triggers and rules, and whether a "
                "given row refers to a deleted one"
            ) from None

    def _merge(self, deletes_absent: bool) -> Changes:
        """Apply the work table to the target, and check the effect."""
        planned = self._plan()
        self._check_children(deletes_absent)
        if deletes_absent:
            # If the target's statistics say that it is empty, each of its rows would scan the plan.
            self._run(f"CREATE INDEX ON {_PLAN} ({', '.join(one.cell for one in self._key)})")
        target = f"{self._own_rows} AS target"
        absent = f"{target} WHERE NOT EXISTS (SELECT FROM {_PLAN} given WHERE {self._match_key()})"
        # A statement without rows would still need its privilege, and fire its triggers.
        statements: dict[str, str] = {}
        if deletes_absent and self._exists(absent):
            statements["deleted"] = f"DELETE FROM {absent}"
        if planned.updated:
            statements["updated"] = (
                f"UPDATE {target} SET {self._assign_given()} FROM {_PLAN} AS given "
                f"WHERE {self._match_key()} AND {_ACTION} = 'update' {_after(statements)}"
            )
        if planned.inserted:
            is_new = f"{_ACTION} = 'insert' {_after(statements)}"
            statements["inserted"] = self._insert_from(_PLAN, is_new)
        if not statements:
            return Changes()

        # In a single statement, the foreign keys are checked after all changes.
        parts = (f"_map_reduce_{name} AS ({sql} RETURNING 1)" for name, sql in statements.items())
        with protect(self._connection, self._table, self._find_followers(), deletes=False):
            [counts] = self._run(
                f"WITH {', '.join(parts)} SELECT {', '.join(map(_count, statements))}"
            )
        changes = Changes(**dict(zip(statements, counts, strict=True)))

        if changes.updated != planned.updated:
            raise _WrongEffect(f"{changes.updated} of {planned.updated} changed rows were updated")
        if changes.inserted != planned.inserted:
            raise _WrongEffect(f"{changes.inserted} of {planned.inserted} new rows were inserted")
        if deletes_absent and self._exists(absent):
            raise _WrongEffect("rows whose key is absent were not deleted")
        # Equal rows are not locked. In the repetition, only the table's triggers can change them.
        if not self._is_repeating:
            self._check_stored(f"{_ACTION} = 'keep'", self._others)
        if changes.deleted:
            # A deletion can cascade to the table's own rows.
            references = self._readable.intersection(self._list_self_references())
            self._check_stored("true", [one for one in self._others if one.name in references])
        return changes

    def _plan(self) -> Changes:
        """Store each key's merged row with its action, and return the numbers of rows to write."""
        self._run(
            f"CREATE TEMPORARY TABLE {_PLAN} ON COMMIT DROP AS SELECT given.*, "
            f"CASE WHEN num_nulls(target.{self._key[0].quoted}) = 1 THEN 'insert' "
            f"WHEN {self._differs(self._others)} THEN 'update' ELSE 'keep' END AS {_ACTION} "
            f"FROM ({self._select_merged()}) AS given "
            f"LEFT JOIN {self._own_rows} AS target ON {self._match_key()}"
        )
        self._analyze(_PLAN, _ACTION)
        [[inserted, updated, is_ambiguous]] = self._run(
            f"SELECT count(*) FILTER (WHERE {_ACTION} = 'insert'), "
            f"count(*) FILTER (WHERE {_ACTION} = 'update'), "
            f"count(*) > count(DISTINCT {POSITION}) FROM {_PLAN}"
        )
        if is_ambiguous:
            raise OutputError(
                f"a key matches several rows of {self._table}, so the load has changed nothing. "
                "Give the key's unique index the collation and the operators of its columns"
            )
        return Changes(inserted, updated)

    def _check_children(self, deletes_absent: bool) -> None:
        """Raise OutputError if rows of child tables would stay as duplicate or absent keys."""
        if self._own_rows == self._table.quoted:
            return
        rows = f"{self._table.quoted} AS target"
        if not deletes_absent:
            rows += f" JOIN {_PLAN} AS given ON {self._match_key()} AND {_ACTION} = 'insert'"
        is_child = f"target.tableoid NOT IN (SELECT tableoid FROM {self._own_rows} LIMIT 1)"
        if self._exists(f"{rows} WHERE {is_child}"):
            raise OutputError(
                f"tables that inherit from {self._table} have rows that this load would have to "
                "change, so it has changed nothing. Load each of those tables by its own name"
            )

    def _find_followers(self) -> list[Dependent]:
        """Return the tables whose foreign key follows a value that the plan changes."""
        followers = []
        for other in self._dependents:
            columns = [column for column in self._others if column.name in other.followed_columns]
            if columns and self._exists(
                f"{_PLAN} AS given JOIN {self._own_rows} AS target ON {self._match_key()} "
                f"WHERE {self._differs(columns)}"
            ):
                followers.append(other)
        return followers

    def _check_stored(self, condition: str, columns: Sequence[LoadedColumn]) -> None:
        """Check that some of the plan's rows exist, and have the given values in these columns."""
        if self._exists(
            f"{_PLAN} AS given WHERE {condition} AND NOT EXISTS (SELECT FROM {self._own_rows} "
            f"AS target WHERE {self._match_key()} AND NOT ({self._differs(columns)}))"
        ):
            raise _WrongEffect("given rows were deleted or changed as a side effect")

    def _differs(self, columns: Sequence[LoadedColumn]) -> str:
        """Return the condition that a given value in these columns can differ from the stored one.

        It compares bytes, because some types have no equality, and others call 1.0 and 1.00 equal.
        """
        conditions = []
        for column in columns:
            differs = "true"
            if column.name in self._readable:
                stored = f"CAST(target.{column.quoted} AS {self._base_types[column.name][0]})"
                differs = f"record_image_ne(ROW({stored}), ROW(given.{column.cell}))"
            if column.is_optional:
                differs = f"given.{column.flag} AND {differs}"
            conditions.append(differs)
        return " OR ".join(conditions) or "false"

    def _exists(self, rows: str) -> bool:
        # With LIMIT, the planner expects an early match, and can choose a quadratic join.
        [[count]] = self._run(f"SELECT count(*) FROM {rows}")
        return bool(count)

    def _analyze(self, table: str, *others: str) -> None:
        # Autovacuum does not analyze temporary tables.
        names = [*(column.cell for column in self._key), *others]
        self._run(f"ANALYZE {table} ({', '.join(names)})")

    @cached_property
    def _dependents(self) -> list[Dependent]:
        return find_dependents(self._connection, self._table)

    @cached_property
    def _own_rows(self) -> str:
        """The target, without the tables that inherit from it."""
        has_children = any(other.inherits for other in self._dependents)
        return f"ONLY {self._table.quoted}" if has_children else self._table.quoted

    @cached_property
    def _readable(self) -> set[str]:
        return {*self._query(_READABLE_COLUMNS).scalars()}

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


def _count(part: str) -> str:
    return f"(SELECT count(*) FROM _map_reduce_{part})"


def _after(parts: Iterable[str]) -> str:
    """Return conditions that run a part of a statement after others, which can free values."""
    return " ".join(f"AND {_count(part)} >= 0" for part in parts)
