"""Creates the target table of a load, from the summaries of its values."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import sqlalchemy as sa

from map_reduce.errors import OutputError, did_you_mean
from map_reduce.sql.backends import get_server_backend
from map_reduce.sql.batches import Receipt
from map_reduce.sql.columns import Column
from map_reduce.sql.inference import Summary, check_common_kind
from map_reduce.sql.known_types import KnownTypes
from map_reduce.sql.table import Table


@dataclass(frozen=True)
class NewTable:
    """The definition of a table that did not exist when the load started.

    Attributes:
        values: the summary of each column's values.
        types: these summaries, combined with the pipeline's schema. It is empty if there are no
            rows, and the schema is incomplete.
    """

    table: Table
    key: Sequence[str]
    values: dict[str, Summary]
    types: dict[str, Summary]

    @classmethod
    def infer(
        cls,
        table: Table,
        key: Sequence[str],
        names: Sequence[str],
        receipts: Sequence[Receipt],
        known: KnownTypes,
    ) -> NewTable:
        """Merge the batches' summaries. Raise OutputError if no table can hold the values."""
        values = dict.fromkeys(names or known.summaries, Summary())
        for receipt in receipts:
            for name, summary in receipt.summaries.items():
                values[name] = values[name].merge(summary)
        for name, summary in values.items():
            table.database.rules.check_name(name)
            check_common_kind(name, summary)
        for name in key:
            if values and name not in values:
                raise OutputError(
                    f"the key has the column {name!r}, but the rows do not"
                    f"{did_you_mean(name, values)}"
                )
        types = {name: known.apply(name, summary) for name, summary in values.items()}
        # Without rows, a later load can still create the table with the right types.
        is_unknown = not receipts and not all(summary.kinds for summary in types.values())
        return cls(table, key, values, {} if is_unknown else types)

    def create(self, connection: sa.Connection, named: Table) -> None:
        """Create the table, which can have a temporary name."""
        backend = get_server_backend(connection)
        untyped = [name for name, summary in self.types.items() if not summary.kinds]
        if untyped and "" not in backend.new_types:
            raise OutputError(
                f"{self.table} was not created, because the type of "
                f"{', '.join(map(repr, untyped))} is unknown: all values are None or NaN. Create "
                "the table first, or remove such columns from the rows"
            )
        types = backend.choose_types(self.types, self.key)
        columns = [
            sa.Column(name, kind, quote=True, autoincrement=False) for name, kind in types.items()
        ]
        constraints = [sa.PrimaryKeyConstraint(*self.key)] if self.key else []
        named.define(*columns, *constraints).create(connection)

    def fits(self, columns: Mapping[str, Column]) -> bool:
        """Return whether a table that was created during the load can hold the rows as well."""
        backend = self.table.database.rules
        for name, summary in self.values.items():
            created = backend.describe_type(backend.choose_type(name, summary))
            if name not in columns or columns[name].has_default:
                return False
            if not columns[name].type.can_hold(summary, created):
                return False
        return True
