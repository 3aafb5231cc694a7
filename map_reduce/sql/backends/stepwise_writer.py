"""The steps of a load in SQLite, MySQL and MariaDB, where a statement makes one kind of change.

A load with a key merges its rows in the work table, and marks each as new, changed or equal. It
then deletes, updates and inserts, in this order, so that each step can free unique values for the
next. No other client can change the marked rows or insert the new keys meanwhile: SQLite locks the
file, and InnoDB locks the rows and the gaps between them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from functools import cached_property
from itertools import pairwise
from typing import Any, NamedTuple

from map_reduce.errors import OutputError
from map_reduce.sql.backends.writer import POSITION, WORK_TABLE, Changes, LoadedColumn, Writer
from map_reduce.sql.staged_batch import ReadBatches, StagedBatch

DIFFERS = "_map_reduce_differs"
"""The work table's column that says whether a row differs from the target's. NULL is a new key."""


class ForeignKey(NamedTuple):
    """A foreign key, with the parent's column for each of the child's. All names are quoted.

    Attributes:
        acts_on_delete: whether deleting a parent can change the child.
        acts_on_update: whether updating a parent can change the child.
    """

    child: str
    parent: str
    columns: dict[str, str]
    acts_on_delete: bool = True
    acts_on_update: bool = True

    @property
    def is_own_parent(self) -> bool:
        return self.child == self.parent

    def match(self, parent: str) -> str:
        """Return the condition that joins the table ``child`` to its parent."""
        return " AND ".join(f"{parent}.{to} = child.{one}" for one, to in self.columns.items())


class StepwiseWriter(Writer):
    """What the writers for SQLite, MySQL and MariaDB have in common.

    Attributes:
        position: the work table's column that numbers its rows in their order.
        read_lock: the clause that makes a query see the latest rows, and keeps them unchanged.
        write_lock: the same clause for rows that will be updated.
    """

    position = POSITION
    read_lock = ""
    write_lock = ""

    def delete_all(self) -> None:
        for key in self._references:
            if key.acts_on_delete and self._has_children(key, f"{self._table.quoted} AS target"):
                raise OutputError(
                    f"rows of {key.child} refer to {self._table} through a foreign key, so "
                    'mode="overwrite" cannot delete all its rows without affecting them. The load '
                    'has changed nothing. Pass key= with mode="overwrite", which deletes only the '
                    "rows whose key is absent"
                )
        self._delete("1")

    def upsert(self, read_batches: ReadBatches, *, deletes_absent: bool = False) -> Changes:
        merge = self._create_work_table()
        boundaries = [0]
        for batch in read_batches():
            self._fill_work_table([batch], merge)
            [[last]] = self._run(f"SELECT max({self.position}) FROM {WORK_TABLE}")
            boundaries.append(last)
        return self._apply_work_table(boundaries, deletes_absent)

    def _apply_work_table(self, boundaries: list[int], deletes_absent: bool) -> Changes:
        """Change the target. ``boundaries`` are the positions at which the batches end."""
        marked = remaining = self._mark_rows()
        if marked.updated:
            self._check_updated_parents()
        deleted = self._delete_absent() if deletes_absent else 0
        if deleted:
            remaining = self._mark_rows()
        if remaining.inserted != marked.inserted:
            raise OutputError(
                f"deleting the absent keys from {self._table} would also delete given rows, "
                "through a foreign key or a trigger, so the load has changed nothing. Load the "
                "rows that they refer to as well, or give them other references"
            )
        if remaining.updated:
            count = self._update(self._assign, f"given.{DIFFERS}")
            self._check_effect("updated", count, remaining.updated)
        if marked.inserted:
            self._check_effect("inserted", self._insert_new(boundaries), marked.inserted)
        return marked._replace(deleted=deleted)

    def _mark_rows(self) -> Changes:
        """Compare the work table with the target, and return the numbers of rows to write."""
        lock = self.write_lock if self._others else self.read_lock
        self._run(
            f"UPDATE {WORK_TABLE} AS given SET {DIFFERS} = (SELECT {self._differs(self._others)} "
            f"FROM {self._table.quoted} AS target WHERE {self._match_key()} {lock})"
        )
        [counts] = self._run(
            f"SELECT count(*) - count({DIFFERS}), count(NULLIF({DIFFERS}, 0)) FROM {WORK_TABLE}"
        )
        return Changes(*counts)

    def _differs(self, columns: Iterable[LoadedColumn]) -> str:
        """Return the condition that a row of the work table changes one of these columns."""
        cases = ""
        for column in columns:
            is_given = f"given.{column.flag} AND " if column.is_optional else ""
            cases += f"WHEN {is_given}NOT ({self._is_identical(column)}) THEN 1 "
        # A chain of ORs would exceed SQLite's limit for the depth of an expression.
        return f"CASE {cases}ELSE 0 END" if cases else "0"

    def _check_updated_parents(self) -> None:
        for key in self._references:
            columns = self._find_loaded(key.columns.values())
            rows = (
                f"{WORK_TABLE} AS given JOIN {self._table.quoted} AS target "
                f"ON {self._match_key()} AND {self._differs(columns)}"
            )
            if columns and key.acts_on_update and self._has_children(key, rows):
                raise OutputError(
                    f"the load would change {', '.join(repr(one.name) for one in columns)} in "
                    f"rows of {self._table} to which {key.child} refers through a foreign key, so "
                    "it has changed nothing. Remove that column from the rows, or change it with "
                    "your own UPDATE first"
                )

    def _has_children(self, key: ForeignKey, rows: str) -> bool:
        join = f"{rows} JOIN {key.child} AS child ON {key.match('target')}"
        return bool(self._run(f"SELECT 1 FROM {join} LIMIT 1 {self.read_lock}"))

    def _find_loaded(self, quoted_names: Iterable[str]) -> list[LoadedColumn]:
        """Return the columns with these names that an update can change."""
        names = {name.lower() for name in quoted_names}
        return [column for column in self._others if column.quoted.lower() in names]

    def _delete_absent(self) -> int:
        """Delete the rows whose key is not in the work table, and return their number."""
        # MariaDB's DELETE accepts no alias.
        match = self._match_key(self._table.quoted, WORK_TABLE)
        is_absent = f"NOT EXISTS (SELECT 1 FROM {WORK_TABLE} WHERE {match})"
        count = self._count(is_absent)
        if count:
            # A row that gets another parent must neither follow its old one nor keep it alive.
            for column in self._find_loaded(name for key in self._own_keys for name in key.columns):
                value = f"given.{column.cell}" if column.described.rejects_null else "NULL"
                self._update({column.quoted: value}, self._differs([column]))
            self._delete(is_absent)
        return count

    def _delete(self, condition: str) -> None:
        self._run(f"DELETE FROM {self._table.quoted} WHERE {condition}")

    def _count(self, condition: str) -> int:
        query = f"SELECT count(*) FROM {self._table.quoted} WHERE {condition} {self.write_lock}"
        return int(self._run(query)[0][0])

    @property
    def _assign(self) -> dict[str, str]:
        return {one.quoted: one.select_or(f"target.{one.quoted}") for one in self._others}

    def _insert_new(self, boundaries: list[int]) -> int:
        """Insert the new keys in their order, and return their number."""
        if not self._needs_separate_rows():
            names = ", ".join(column.quoted for column in self._columns)
            cells = ", ".join(column.cell for column in self._columns)
            return self._write(
                f"{self._verb('INSERT')} INTO {self._table.quoted} ({names}) SELECT {cells} "
                f"FROM {WORK_TABLE} WHERE {DIFFERS} IS NULL ORDER BY {self.position}"
            )
        return self._append(self._read_new(boundaries))

    def _needs_separate_rows(self) -> bool:
        """Return whether one INSERT with a SELECT cannot write the new rows."""
        return any(map(_needs_omission, self._columns))

    def _read_new(self, boundaries: list[int]) -> Iterator[StagedBatch]:
        """Yield the work table's new rows, in batches of at most the staged size."""
        names = [column.name for column in self._columns]
        omissible = {at: one.flag for at, one in enumerate(self._columns) if _needs_omission(one)}
        fields = ", ".join([*map(self._select_exactly, self._columns), *omissible.values()])
        width = len(names)
        for start, stop in pairwise(boundaries):
            rows = self._run(
                f"SELECT {fields} FROM {WORK_TABLE} WHERE {DIFFERS} IS NULL AND {self.position} "
                f"BETWEEN {start + 1} AND {stop} ORDER BY {self.position}"
            )
            flags = [tuple(row[width:]) for row in rows]
            omitted = {
                one: tuple(at for at, is_given in zip(omissible, one, strict=True) if not is_given)
                for one in set(flags)
            }
            if rows:
                cells = [row[:width] for row in rows]
                yield StagedBatch(names, cells, [*map(omitted.__getitem__, flags)])

    def _check_effect(self, verb: str, count: int, expected: int) -> None:
        if count != expected:
            raise OutputError(
                f"the database has {verb} {count} rows of {self._table} instead of {expected}, so "
                "the load has changed nothing. Check whether a trigger of the table skips rows"
            )

    def _merge_repeated_key(self, new: str) -> str:
        """Return the assignments that merge a row into an earlier row of the work table.

        Args:
            new: the template for a column of the new row.
        """
        assignments = []
        for column in self._columns:
            value = new.format(column.cell)
            if column.is_optional:
                flag = new.format(column.flag)
                value = f"CASE WHEN {flag} THEN {value} ELSE {column.cell} END"
                assignments.append(f"{column.flag} = {column.flag} OR {flag}")
            assignments.append(f"{column.cell} = {value}")
        return ", ".join(assignments)

    def _match_key(self, target: str = "target", given: str = "given") -> str:
        pairs = zip(self._key, self._key_cells, strict=True)
        return " AND ".join(f"{target}.{one.quoted} = {given}.{cell}" for one, cell in pairs)

    @cached_property
    def _key_cells(self) -> list[str]:
        """The key's columns in the work table, which compare as in the target's unique index."""
        return [column.cell for column in self._key]

    @cached_property
    def _foreign_keys(self) -> list[ForeignKey]:
        return self._find_foreign_keys(as_parent=False)

    @cached_property
    def _own_keys(self) -> list[ForeignKey]:
        """The foreign keys through which the table refers to itself."""
        return [key for key in self._foreign_keys if key.is_own_parent]

    @cached_property
    def _references(self) -> list[ForeignKey]:
        """The foreign keys through which other tables refer to this one."""
        return [key for key in self._find_foreign_keys(as_parent=True) if not key.is_own_parent]

    def _write(self, statement: str, *parameters: Sequence[Any]) -> int:
        """Execute a statement that inserts or updates rows, and return their number."""
        cursor: Any = self._connection.connection.cursor()
        with closing(cursor):
            cursor.execute(statement, *parameters)
            return int(cursor.rowcount)

    def _verb(self, verb: str) -> str:
        """Return the start of an INSERT or UPDATE of the target."""
        return verb

    def _select_exactly(self, column: LoadedColumn) -> str:
        """Return the SQL for a cell in a form that the driver can pass back unchanged."""
        return column.cell

    def _find_foreign_keys(self, *, as_parent: bool) -> list[ForeignKey]:
        """Return the foreign keys in which the table is the parent, or else the child."""
        raise NotImplementedError

    def _create_work_table(self) -> str:
        """Create the work table, and return the clause of an INSERT that merges a repeated key."""
        raise NotImplementedError

    def _is_identical(self, column: LoadedColumn) -> str:
        """Return the condition that both tables have exactly the same value. It is never NULL."""
        raise NotImplementedError

    def _update(self, values: dict[str, str], condition: str) -> int:
        """Assign values to the target's columns in given rows, and return the number of rows."""
        raise NotImplementedError

    def _append(self, batches: Iterable[StagedBatch]) -> int:
        """Insert rows into the target, and return their number."""
        raise NotImplementedError


def _needs_omission(column: LoadedColumn) -> bool:
    """Return whether a new row cannot use the work table's NULL in place of an omitted value."""
    return column.is_optional and (column.described.has_default or column.described.rejects_null)
