"""Draws the keys of groups, sorts and joins."""

from __future__ import annotations

from collections.abc import Callable
from operator import itemgetter
from typing import Any, NamedTuple

import plain_steps
from exact_values import freeze
from table_cases import Case, Column, Table
from table_programs import evaluate

FEW_VALUES = ("year", "tag", "paid", "day")
"""Columns that give large groups. Only those are combined, condensed and moved to disk."""


class Key(NamedTuple):
    """A key's source code, its function for plain loops, and the columns that it reads."""

    code: str
    get: Callable[[Any], Any]
    columns: list[Any]
    is_function: bool


def name_key(columns: list[Column]) -> Key:
    code = repr(columns if len(columns) > 1 else columns[0])
    return Key(code, itemgetter(*columns), columns, is_function=False)


def function_key(columns: list[Column], template: str = "{}") -> Key:
    cells = ", ".join(f"item[{column!r}]" for column in columns)
    code = f"lambda item: ({template.format(cells)})"
    return Key(code, evaluate(code), columns, is_function=True)


def draw_key_maker(case: Case) -> Callable[[list[Column]], Key]:
    """Return a function that turns columns into a key. Both sides of a join use the same one."""
    if case.happens(0.6):
        return name_key
    template = case.choose(
        [
            "{}",
            "{}, 'all'",
            # NaN objects can be shared or separate, which matters to Python's tuples and dicts.
            "{0}, math.nan if is_odd({0}) else 1.5",
            "{0}, float('nan') if is_odd({0}) else None",
        ]
    )
    return lambda columns: function_key(columns, template)


def draw_key_columns(case: Case, table: Table) -> list[Column]:
    count = case.choose([1, 1, 2])
    if case.happens(0.5):
        return case.choose_columns(table, lambda at: at in FEW_VALUES and table.is_key(at), count)
    return case.choose_columns(table, table.is_key, count)


def draw_key(case: Case, table: Table) -> Key:
    return draw_key_maker(case)(draw_key_columns(case, table))


def has_specified_ties(table: Table, key: Key) -> bool:
    """Return whether it is specified which of the items with equal keys comes first."""
    if table.is_ordered:
        return True
    groups = plain_steps.group(table.items, key.get)
    return all(freeze(item) == freeze(items[0]) for _, items in groups for item in items[1:])


def draw_sort_key(case: Case, table: Table) -> Key:
    """Return a key that determines the order of all items, if the table has the columns for it."""
    key = draw_key(case, table)
    if has_specified_ties(table, key):
        return key
    others = [at for at in table.columns if at not in key.columns and table.is_key(at)]
    return draw_key_maker(case)([*key.columns, *others])
