"""Draws ``aggregate`` steps. Each function returns the table after its step."""

from __future__ import annotations

from collections.abc import Callable
from operator import itemgetter
from typing import Any, NamedTuple

import plain_steps
from plain_reducers import COMBINING, COUNT, PlainReducer
from shuffle_steps import count_by, draw_reducers
from table_cases import Case, Table, require
from table_keys import draw_key_columns, draw_key_maker, name_key


class Grouping(NamedTuple):
    """The argument ``by``, and a function for each key column of the result."""

    code: str
    columns: dict[str, Callable[[Any], Any]]


class Aggregate(NamedTuple):
    code: str
    get_value: Callable[[Any], Any]
    reducer: PlainReducer


ROW_COUNT = Aggregate(COUNT.code, lambda row: row, COUNT)


def _group_by_names(names: list[Any]) -> Grouping:
    code = name_key(names).code if names else "None"
    return Grouping(code, {name: itemgetter(name) for name in names})


def _draw_grouping(case: Case, table: Table) -> Grouping:
    if case.happens(0.15):
        return _group_by_names([])
    columns = draw_key_columns(case, table)
    key = draw_key_maker(case)(columns)
    if not key.is_function:
        return _group_by_names(columns)
    if case.happens(0.5):
        return Grouping(key.code, {"key": key.get})
    renamed = case.new_name("c")
    computed = case.new_name("c")
    code = f"{{{renamed!r}: {columns[0]!r}, {computed!r}: {key.code}}}"
    return Grouping(code, {renamed: itemgetter(columns[0]), computed: key.get})


def aggregate(case: Case, table: Table) -> Table:
    require(table.has_rows)
    aggregates = []
    for _ in range(case.choose([0, 1, 1, 1, 2, 3])):
        column = case.choose_column(table, lambda at: table.is_number(at) or case.happens(0.3))
        source = f"lambda row: row[{column!r}]" if case.happens(0.2) else repr(column)
        for reducer in draw_reducers(case, table, column):
            aggregates.append(Aggregate(f"({source}, {reducer.code})", itemgetter(column), reducer))
    if case.happens(0.5):
        aggregates.append(ROW_COUNT)
    return _apply(case, table, _draw_grouping(case, table), aggregates)


def aggregate_in_c(case: Case, table: Table) -> Table:
    """Apply all reducers that the C extension can condense, to groups that are large enough."""
    aggregates = [ROW_COUNT]
    for column in (case.choose_column(table, table.is_number), case.choose(table.columns)):
        for reducer in COMBINING:
            if table.accepts(reducer, column):
                code = f"({column!r}, {reducer.code})"
                aggregates.append(Aggregate(code, itemgetter(column), reducer))
    case.chance.shuffle(aggregates)
    names = case.choose([[], ["year"], ["year"], ["tag"], ["year", "tag"]])
    return _apply(case, table, _group_by_names(names), aggregates)


def aggregate_to_plain_parts(case: Case, table: Table) -> Table:
    """Apply only reducers whose partial results are plain lists, to ints or floats."""
    column = case.choose_column(table, lambda at: table.types(at) in ({int}, {float}))
    chosen = case.choose([["sum", "mean"], ["count", "mean"], ["sum", "mean", "min", "max"]])
    aggregates = [
        Aggregate(f"({column!r}, {reducer.code})", itemgetter(column), reducer)
        for reducer in COMBINING
        if reducer.code.removeprefix("reducers.") in chosen and table.accepts(reducer, column)
    ]
    names = case.choose([["year"], ["year"], ["tag"]])
    return _apply(case, table, _group_by_names(names), [ROW_COUNT, *aggregates])


def use_partition_column(case: Case, table: Table) -> Table:
    """Use only the partition column, so that no column of the files is needed."""
    if case.happens(0.7):
        return count_by(case, table, name_key(["year"]))
    if case.happens(0.3):
        years = [{"year": row["year"]} for row in table.items]
        return case.derive(table, "select('year')", years, ["year"])
    return _apply(case, table, _group_by_names(["year"]), case.choose([[], [ROW_COUNT]]))


def _apply(case: Case, table: Table, by: Grouping, aggregates: list[Aggregate]) -> Table:
    require(by.columns or aggregates)
    named = {case.new_name("c"): one for one in aggregates}
    getters = by.columns.values()
    groups = plain_steps.group(table.items, lambda row: tuple(get(row) for get in getters))
    if not by.columns:
        groups = [((), table.items)]
    rows = []
    for key, members in groups:
        row = dict(zip(by.columns, key, strict=True))
        for name, (_, get_value, reducer) in named.items():
            row[name] = reducer.aggregate(list(map(get_value, members)))
        rows.append(row)
    arguments = ", ".join([by.code, *(f"{name}={one.code}" for name, one in named.items())])
    columns = [*by.columns, *named]
    return case.derive(table, f"aggregate({arguments})", rows, columns, is_ordered=not by.columns)
