"""Draws the action that ends a program."""

from __future__ import annotations

from typing import Any, NamedTuple

import plain_steps
from shuffle_steps import draw_fold, fold
from table_cases import Case, Table, require
from table_keys import draw_sort_key, has_specified_ties
from table_programs import evaluate


class Action(NamedTuple):
    """An expression that runs a pipeline and gives a list, and the expected items."""

    code: str
    expected: list[Any]
    is_ordered: bool = True


def collect(case: Case, table: Table) -> Action:
    return Action(f"{table.name}.collect()", table.items, table.is_ordered)


def iterate(case: Case, table: Table) -> Action:
    ordered = case.happens(0.7)
    code = f"list({table.name}.stream(ordered={ordered}))"
    return Action(code, table.items, table.is_ordered and ordered)


def start(case: Case, table: Table) -> Action:
    return Action(f"{table.name}.start().result()", table.items, table.is_ordered)


def count(case: Case, table: Table) -> Action:
    return Action(f"[{table.name}.count()]", [len(table.items)])


def take(case: Case, table: Table) -> Action:
    require(table.is_ordered)
    number = case.choose([1, 20, 400])
    return Action(f"{table.name}.take({number})", table.items[:number])


def top(case: Case, table: Table) -> Action:
    key = draw_sort_key(case, table)
    require(has_specified_ties(table, key))
    number = case.choose([1, 20, 400])
    largest = plain_steps.sort(table.items, key.get, reverse=True)[:number]
    return Action(f"{table.name}.top({number}, {key.code})", largest)


def reduce(case: Case, table: Table) -> Action:
    value, function, initial, keyword = draw_fold(case, table)
    code = f"lambda item: {value}"
    values = [*map(evaluate(code), table.items)]
    if not values or case.happens(0.5):
        values.insert(0, initial)
        keyword += f", initial={initial!r}"
    call = f"[{table.name}.map({code}).reduce({function}{keyword})]"
    return Action(call, [fold(function, values)])


def write(case: Case, table: Table) -> Action:
    code = f"[item for batch in {table.name}.write(list, size=90) for item in batch]"
    return Action(code, table.items, table.is_ordered)


def to_arrow(case: Case, table: Table) -> Action:
    require(table.has_rows and all(map(table.is_storable, table.columns)))
    return Action(f"{table.name}.to_arrow().to_pylist()", table.items, table.is_ordered)


def save(case: Case, table: Table) -> Action:
    require(table.items and table.has_rows and all(map(table.is_storable, table.columns)))
    paths = f"{table.name}.save(folder / {case.new_name('output')!r}, 'parquet', mode='overwrite')"
    return Action(f"server.read(Parquet(*{paths})).collect()", table.items, table.is_ordered)


def collect_with_branch(case: Case, table: Table) -> Action:
    """Give a table of the pipeline a second consumer in the same job."""
    shared = case.choose(table.lineage())
    code = f"{table.name}.concat({shared.name}.map(lambda item: [item])).collect()"
    expected = table.items + [[item] for item in shared.items]
    return Action(code, expected, table.is_ordered and shared.is_ordered)


ACTIONS = (
    collect,
    collect,
    collect,
    iterate,
    start,
    count,
    take,
    top,
    reduce,
    write,
    to_arrow,
    save,
)
