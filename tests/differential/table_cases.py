"""A random case: a graph of pipelines, each with its source code and its expected items.

The expected items are computed while the case is drawn. So each step can inspect its input, and
choose only arguments for which the manual specifies the result.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any, Protocol, TypeVar

from plain_reducers import PlainReducer
from plain_steps import is_nan

T = TypeVar("T")

Column = str | int

SCALARS = {int, float, Decimal, str, bool, date, datetime}

DECIMAL_PLACES_MAX = 6
"""Longer Decimals, such as means, are rounded when they are added, so their order would matter."""


class UnsuitableError(Exception):
    """The drawn step does not fit its input, so another one must be drawn."""


def require(condition: object) -> None:
    if not condition:
        raise UnsuitableError


@dataclass(eq=False)
class Table:
    """A pipeline whose items are dicts or pairs. The columns of pairs are 0 and 1.

    Attributes:
        name, code: the pipeline's variable in the program, and the expression that defines it.
        is_ordered: whether the manual specifies the order of the items.
        is_observed: whether the items depend on a seed, and were taken from a first run.
        has_schema: whether the library knows the columns even if there are no rows.
    """

    name: str
    code: str
    inputs: tuple[Table, ...]
    items: list[Any]
    columns: list[Any]
    is_ordered: bool
    is_observed: bool = False
    has_schema: bool = False

    @property
    def has_rows(self) -> bool:
        return self.columns != [0, 1]

    def lineage(self) -> list[Table]:
        """Return this table and all that it depends on, with each table after its inputs."""
        earlier = [table for source in self.inputs for table in source.lineage()]
        return list(dict.fromkeys([*earlier, self]))

    def values(self, column: Column) -> list[Any]:
        return [item[column] for item in self.items if item[column] is not None]

    def types(self, column: Column) -> set[type]:
        return set(map(type, self.values(column)))

    def has_none(self, column: Column) -> bool:
        return any(item[column] is None for item in self.items)

    def has_nan(self, column: Column) -> bool:
        return any(is_nan(item[column]) for item in self.items)

    def is_scalar(self, column: Column) -> bool:
        types = self.types(column)
        return len(types) <= 1 and types <= SCALARS

    def is_key(self, column: Column) -> bool:
        """Return whether a column can be grouped and sorted."""
        return _are_keys(self.values(column))

    def is_number(self, column: Column) -> bool:
        types = self.types(column)
        if types == {Decimal}:
            exponents = (value.as_tuple().exponent for value in self.values(column))
            return min(exponents) >= -DECIMAL_PLACES_MAX
        # Of equal values such as 1 and 1.0, the order determines which one a reducer returns.
        return types <= {int, float} and (len(types) <= 1 or self.is_ordered)

    def is_storable(self, column: Column) -> bool:
        """Return whether a column's values survive a conversion to Arrow unchanged."""
        if self.types(column) == {int}:
            return max(map(abs, self.values(column))) < 2**63
        return self.is_scalar(column) and (
            self.types(column) != {Decimal} or self.is_number(column)
        )

    def accepts(self, reducer: PlainReducer, column: Column) -> bool:
        """Return whether a reducer has a specified result for a column's values other than None."""
        if reducer.needs_order and not self.is_ordered:
            return False
        if reducer.takes == "anything":
            return True
        if reducer.takes == "numbers":
            return self.is_number(column)
        if reducer.takes == "ranked" and self.has_nan(column):
            return False
        return self.is_scalar(column) or self.is_number(column)


def _are_keys(values: Sequence[Any]) -> bool:
    types = set(map(type, values)) - {type(None)}
    if types != {tuple}:
        return len(types) <= 1 and types <= SCALARS
    tuples = [value for value in values if value is not None]
    return len(set(map(len, tuples))) == 1 and all(map(_are_keys, zip(*tuples, strict=True)))


class Library(Protocol):
    """Runs the library for the parts of a case that no plain loop can predict."""

    def observe(self, case: Case, table: Table, check: Callable[[list[Any]], str | None]) -> None:
        """Replace a table's items with those of a run. ``check`` describes any error in them."""

    def prepare(self, case: Case, table: Table, action: str) -> None:
        """Run an action that writes input files."""


class Case:
    """The state of drawing one case.

    Attributes:
        number: the seed from which the case is drawn.
        folder: an empty folder for the case's files.
        seed: the value for ``Options(seed=)``.
        orders_columns: whether the manual specifies the order of the columns.
    """

    def __init__(self, number: int, folder: Path, library: Library) -> None:
        self.number = number
        self.chance = random.Random(number)
        self.folder = folder
        self.library = library
        self.seed = self.chance.choice([None, None, None, None, number])
        self.orders_columns = True
        self._names = 0

    def new_name(self, prefix: str) -> str:
        self._names += 1
        return f"{prefix}{self._names}"

    def happens(self, probability: float) -> bool:
        return self.chance.random() < probability

    def choose(self, choices: Sequence[T]) -> T:
        require(choices)
        return self.chance.choice(choices)

    def choose_column(self, table: Table, is_suitable: Callable[[Column], object]) -> Any:
        return self.choose_columns(table, is_suitable, 1)[0]

    def choose_columns(
        self, table: Table, is_suitable: Callable[[Column], object], count: int
    ) -> list[Any]:
        chosen = []
        for column in self.chance.sample(table.columns, len(table.columns)):
            if is_suitable(column):
                chosen.append(column)
            if len(chosen) == count:
                return chosen
        raise UnsuitableError

    def derive(
        self,
        table: Table,
        call: str,
        items: list[Any],
        columns: list[Any] | None = None,
        *,
        is_ordered: bool | None = None,
        other: Table | None = None,
    ) -> Table:
        """Return the result of a method call. By default, it keeps the columns and the order."""
        return Table(
            self.new_name("t"),
            f"{table.name}.{call}",
            (table,) if other is None else (table, other),
            items,
            table.columns if columns is None else columns,
            table.is_ordered if is_ordered is None else is_ordered,
        )
