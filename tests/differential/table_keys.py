"""Draws the keys of groups, sorts and joins."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

import plain_steps
from exact_values import freeze
from table_cases import Case, Column, Table
from table_programs import evaluate

FEW_VALUES = ("year", "tag", "paid", "day")
"""Columns that give large groups. Only those are combined, condensed and moved to disk."""

NAN_TEMPLATES = (
    "{0}, math.nan if is_odd({0}) else 1.5",
    "{0}, float('nan') if is_odd({0}) else None",
)
"""Tuples with a shared or a new NaN object. Python's tuples are equal only if it is shared."""


class Key(NamedTuple):
    """A key's source code, its function for plain loops, and the columns that it reads."""

    code: str
    get: Callable[[Any], Any]
    columns: list[Any]
    is_function: bool


KeyMaker = Callable[[list[Column]], Key]


def name_key(columns: list[Column]) -> Key:
    code = repr(columns if len(columns) > 1 else columns[0])
    return Key(code, itemgetter(*columns), columns, is_function=False)


def function_key(columns: list[Column], template: str) -> Key:
    cells = ", ".join(f"item[{column!r}]" for column in columns)
    code = f"lambda item: ({template.format(cells)})"
    return Key(code, evaluate(code), columns, is_function=True)


def draw_key_maker(case: Case) -> KeyMaker:
    """Return a function that turns columns into a key. Both sides of a join use the same one."""
    if case.happens(0.6):
        return name_key
    return partial(function_key, template=case.choose(["{}", "{}, 'all'", *NAN_TEMPLATES]))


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
