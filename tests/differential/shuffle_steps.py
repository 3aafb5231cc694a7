"""Draws the steps that group, sort or join. Each function returns the table after its step."""

from __future__ import annotations

from copy import deepcopy
from functools import partial, reduce
from itertools import islice
from typing import Any, NamedTuple

import item_steps
import plain_steps
from item_steps import PAIR
from plain_reducers import COMBINING, REDUCERS, PlainReducer
from table_cases import Case, Column, Table, require
from table_keys import (
    NAN_TEMPLATES,
    Key,
    KeyMaker,
    draw_key,
    draw_key_maker,
    draw_sort_key,
    function_key,
    has_specified_ties,
)
from table_programs import evaluate
from table_sources import ANY_FORMAT, SMALL_SIZES, draw_source

JOINED_ITEMS_MAX = 4000


def group_by(case: Case, table: Table) -> Table:
    key = draw_key(case, table)
    groups = plain_steps.group(table.items, key.get)
    call = f"group_by({key.code})"
    if case.happens(0.4):
        call += ".flat_map(lambda group: group[1])"
        # The seed decides, because another draw would give each seed another case.
        if case.number % 2:
            call = f"map_groups({key.code}, lambda items: items)"
        return case.derive(table, call, table.items, is_ordered=False)
    if not table.is_ordered:
        call += ".map_values(len)"
        groups = [(value, len(items)) for value, items in groups]
    return case.derive(table, call, groups, PAIR, is_ordered=False)


def count_by(case: Case, table: Table, key: Key | None = None) -> Table:
    key = key or draw_key(case, table)
    counts = [(value, len(items)) for value, items in plain_steps.group(table.items, key.get)]
    return case.derive(table, f"count_by({key.code})", counts, PAIR, is_ordered=False)


def distinct(case: Case, table: Table) -> Table:
    if case.happens(0.3):
        require(all(map(table.is_key, table.columns)))
        key = Key("", lambda item: item, table.columns, is_function=True)
    else:
        key = draw_key(case, table)
        require(has_specified_ties(table, key))
    firsts = [items[0] for _, items in plain_steps.group(table.items, key.get)]
    return case.derive(table, f"distinct({key.code})", firsts, is_ordered=False)


def draw_reducers(case: Case, table: Table, column: Column) -> list[PlainReducer]:
    """Return a few or all reducers for a column, in random order. They can share their state."""
    candidates = case.choose([COMBINING, COMBINING, REDUCERS])
    suitable = [reducer for reducer in candidates if table.accepts(reducer, column)]
    count = min(len(suitable), case.choose([1, 3, 99]))
    return case.chance.sample(suitable, count)


def reduce_by_key(case: Case, table: Table) -> Table:
    if table.has_rows:
        table = case.choose([item_steps.map_to_pairs, item_steps.map_fields])(case, table)
    require(table.is_key(0))
    chosen = draw_reducers(case, table, 1)
    if table.has_none(1):
        chosen = [reducer for reducer in chosen if reducer.takes in ("anything", "keys")]
    require(chosen)
    groups = plain_steps.group_values(table.items)
    if len(chosen) == 1:
        code = chosen[0].code
        pairs = [(key, chosen[0].compute(values)) for key, values in groups]
    else:
        named = {case.new_name("r"): reducer for reducer in chosen}
        code = "{" + ", ".join(f"{name!r}: {one.code}" for name, one in named.items()) + "}"
        code = case.choose([code, f"reducers.as_reducer({code})"])
        pairs = [
            (key, {name: reducer.compute(values) for name, reducer in named.items()})
            for key, values in groups
        ]
    return case.derive(table, f"reduce_by_key({code})", pairs, is_ordered=False)


def reduce_with_combiner(case: Case, table: Table) -> Table:
    """Reduce with a user's combiner, which must see the values in their order."""
    require(table.is_ordered)
    key = case.choose_column(table, table.is_key)
    pair = f"lambda item: (item[{key!r}], (1, item[{case.choose(table.columns)!r}]))"
    code = "lambda key, values: (sum(count for count, _ in values), values[-1][1])"
    groups = plain_steps.group_values(map(evaluate(pair), table.items))
    pairs = [(key, evaluate(code)(key, values)) for key, values in groups]
    call = f"map({pair}).reduce_by_key({code}, combine={code})"
    return case.derive(table, call, pairs, PAIR, is_ordered=False)


class Fold(NamedTuple):
    """A random fold. ``value`` is an expression of ``item``, and ``function`` folds its values."""

    value: str
    function: str
    initial: Any
    keyword: str = ""


def draw_fold(case: Case, table: Table) -> Fold:
    cell = f"item[{case.choose(table.columns)!r}]"
    number = f"(2 + is_odd({cell}))"
    # Many items share each vector, which the function must not be allowed to change.
    associative = [
        Fold(f"VECTORS[is_odd({cell})]", "add_in_place", [0, 0, 7]),
        Fold(number, "lambda a, b: a + b", 7),
        Fold(number, "lambda a, b: a | b", 8),
        Fold(number, "max", 0),
    ]
    others = []
    if table.is_ordered:
        associative += [
            Fold(f"[{cell}]", "extend_in_place", ["start"]),
            Fold(f"[{cell}]", "lambda left, right: (left + right)[-5:]", []),
            Fold(f"str({number})", "lambda a, b: b + a", "start"),
        ]
        others = [
            Fold(number, "lambda total, n: (31 * total + n * n) % 1000003", 7),
            Fold(number, "lambda a, b: a - b", 7),
            Fold(f"VECTORS[is_odd({cell})]", "mix_in_place", [0, 0, 7]),
        ]
    if others and case.happens(0.4):
        return case.choose(others)
    keyword = case.choose(
        ["", "", ", associative=True", ", associative=True", ", associative=False"]
    )
    return case.choose(associative)._replace(keyword=keyword)


def fold(function: str, values: list[Any]) -> Any:
    return reduce(evaluate(function), values[1:], deepcopy(values[0]))


def fold_by_key(case: Case, table: Table) -> Table:
    column = case.choose_column(table, table.is_key)
    value, function, _, keyword = draw_fold(case, table)
    code = f"lambda item: (item[{column!r}], {value})"
    groups = plain_steps.group_values(map(evaluate(code), table.items))
    pairs = [(key, fold(function, values)) for key, values in groups]
    call = f"map({code}).fold_by_key({function}{keyword})"
    return case.derive(table, call, pairs, PAIR, is_ordered=False)


def sort(case: Case, table: Table) -> Table:
    key = draw_sort_key(case, table)
    reverse: Any = case.happens(0.5)
    if len(key.columns) > 1 and not key.is_function and case.happens(0.6):
        reverse = [case.happens(0.5) for _ in key.columns]
    items = plain_steps.sort(table.items, key.get, reverse)
    call = f"sort({key.code}, reverse={reverse})"
    return case.derive(table, call, items, is_ordered=has_specified_ties(table, key))


def _draw_other_side(case: Case, table: Table) -> Table:
    """Return a new input, an earlier table of the pipeline, or a summary of such a table."""
    if case.happens(0.5):
        return draw_source(case, ANY_FORMAT, SMALL_SIZES)
    earlier = case.choose(table.lineage())
    if case.happens(0.5):
        return earlier
    return case.choose([count_by, distinct, item_steps.limit, item_steps.sample])(case, earlier)


def _draw_join_keys(case: Case, left: Table, right: Table, make_key: KeyMaker) -> tuple[Key, Key]:
    left_columns = case.choose_columns(left, left.is_key, case.choose([1, 1, 2]))
    right_columns = []
    for column in left_columns:
        if column in right.columns and right.is_key(column):
            right_columns.append(column)
        else:
            right_columns.append(_choose_key_column(case, right, left.types(column)))
    return make_key(left_columns), make_key(right_columns)


def _choose_key_column(case: Case, table: Table, types: set[type]) -> Column:
    # Equal types are not enough, because a tuple can contain a list.
    return case.choose_column(table, lambda at: table.types(at) == types and table.is_key(at))


def join(case: Case, table: Table) -> Table:
    return _join(case, table, _draw_other_side(case, table), draw_key_maker(case))


def join_on_nan(case: Case, table: Table) -> Table:
    """Join on tuples with NaN. A dict of a broadcast and a shuffle compare those differently."""
    make_key = partial(function_key, template=case.choose(NAN_TEMPLATES))
    return _join(case, table, _draw_other_side(case, table), make_key)


def join_with_beginning(case: Case, table: Table) -> Table:
    """Join a table with the result of its first step, as a split into two sets does."""
    return _join(case, table, table.lineage()[1], draw_key_maker(case))


def _join(case: Case, left: Table, right: Table, make_key: KeyMaker) -> Table:
    if case.happens(0.3):
        left, right = right, left
    left_key, right_key = _draw_join_keys(case, left, right, make_key)
    how = case.choose(["inner", "left", "right", "outer", "semi", "anti"])
    has_several_columns = len(left_key.columns) > 1 and not left_key.is_function
    keys = left_key.get, right_key.get
    joined = plain_steps.join(left.items, right.items, keys, how, has_several_columns)
    items = list(islice(joined, JOINED_ITEMS_MAX + 1))
    require(len(items) <= JOINED_ITEMS_MAX)

    arguments = f"{right.name}, left_on={left_key.code}, right_on={right_key.code}, how={how!r}"
    if left_key.code == right_key.code:
        arguments = f"{right.name}, on={left_key.code}, how={how!r}"
    if how not in ("right", "outer") and case.happens(0.15):
        arguments += ", broadcast=True"
    if how in ("semi", "anti"):
        columns = left.columns
    elif left.has_rows and right.has_rows and case.happens(0.8):
        arguments += ", merge=True"
        items, columns = _merge(items, left, right, left_key, right_key)
    else:
        columns = PAIR
    return case.derive(left, f"join({arguments})", items, columns, is_ordered=False, other=right)


def _merge(
    pairs: list[Any], left: Table, right: Table, left_key: Key, right_key: Key
) -> tuple[list[Any], list[str]]:
    require(all(side.items or side.has_schema for side in (left, right)))
    shared = []
    if not left_key.is_function:
        names = zip(left_key.columns, right_key.columns, strict=True)
        shared = [name for name, other in names if name == other]
    right_names = plain_steps.name_right_columns(left.columns, right.columns, shared)
    columns = [*left.columns, *right_names.values()]
    # The manual does not say what happens if a name with the suffix is taken too.
    require(len(set(columns)) == len(columns))
    return [plain_steps.merge(pair, left.columns, right_names, shared) for pair in pairs], columns
