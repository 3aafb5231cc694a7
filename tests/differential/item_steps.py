"""Draws the steps that need no shuffle. Each function returns the table after its step."""

from __future__ import annotations

import math
from collections import Counter
from decimal import Decimal
from typing import Any

from exact_values import describe_difference, freeze
from table_cases import Case, Table, require
from table_keys import draw_key
from table_programs import evaluate

PAIR = [0, 1]

CALLS_MAX = 300
"""Maximum number of items for a step with call limits, which is much slower."""


def draw_cell_expression(case: Case, table: Table) -> str:
    """Return an expression that computes a scalar from ``item``."""
    column = case.choose_column(table, table.is_scalar)
    cell = f"item[{column!r}]"
    choices = [cell, f"{cell} is None", f"is_odd({cell})", f"math.nan if is_odd({cell}) else 0.1"]
    if table.is_number(column):
        choices += [f"{cell} and {cell} * 2", f"None if {cell} is None else {cell} > 2"]
    if table.types(column) == {str}:
        choices += [f"{cell} and {cell}.upper()", f"len({cell} or '')"]
    return case.choose(choices)


def allows_calls(case: Case, table: Table) -> bool:
    """Return whether a step with call limits can follow, without changing the seeded choices."""
    # With the cache, such a step makes the choices after a limit depend on the other branches.
    has_limit = any(".limit(" in earlier.code for earlier in table.lineage())
    return len(table.items) <= CALLS_MAX and not (has_limit and case.seed is not None)


def draw_call_limits(case: Case, table: Table) -> str:
    if not allows_calls(case, table):
        return ""
    return case.choose(["", "", "", ", retry=2", ", concurrency=3"])


def map_to_rows(case: Case, table: Table) -> Table:
    name = case.new_name("c")
    if table.has_rows:
        code = f"lambda item: {{**item, {name!r}: {draw_cell_expression(case, table)}}}"
        columns = [*table.columns, name]
    else:
        columns = [case.new_name("c"), name]
        code = f"lambda item: {{{columns[0]!r}: item[0], {name!r}: item[1]}}"
    call = f"map({code}{draw_call_limits(case, table)})"
    return case.derive(table, call, list(map(evaluate(code), table.items)), columns)


def map_to_pairs(case: Case, table: Table) -> Table:
    key = draw_key(case, table)
    column = case.choose(table.columns)
    cell = f"item[{column!r}]"
    cells = ", ".join(f"item[{name!r}]" for name in key.columns)
    if case.happens(0.5):
        code = f"lambda item: (({cells}), {cell})"
        return case.derive(table, f"map({code})", list(map(evaluate(code), table.items)), PAIR)
    code = f"lambda item: [] if {cell} is None else [(({cells}), {cell})]"
    pairs = [pair for item in table.items for pair in evaluate(code)(item)]
    return case.derive(table, f"flat_map({code})", pairs, PAIR)


def map_fields(case: Case, table: Table) -> Table:
    require(table.has_rows)
    key = case.choose_column(table, lambda at: table.is_scalar(at) and not table.has_none(at))
    number = case.choose_column(table, lambda at: table.is_number(at) and not table.has_nan(at))
    # The built-in map turns a Decimal without decimal places into an int.
    require(table.types(number) != {Decimal} or all("." in str(n) for n in table.values(number)))
    pairs = [(row[key], row[number]) for row in table.items if row[number] is not None]
    return case.derive(table, f"map(maps.fields({key!r}, number={number!r}))", pairs, PAIR)


def filter_items(case: Case, table: Table) -> Table:
    column = case.choose(table.columns)
    cell = f"item[{column!r}]"
    test = case.choose([f"{cell} is not None", f"not is_odd({cell})", f"{cell} != 2025"])
    code = f"lambda item: {test}"
    call = f"filter({code}{draw_call_limits(case, table)})"
    return case.derive(table, call, list(filter(evaluate(code), table.items)))


def repeat_items(case: Case, table: Table) -> Table:
    """Emit the same object several times."""
    cell = f"item[{case.choose(table.columns)!r}]"
    repeated = case.choose(["[item] * ({})", "(item for _ in range({}))"])
    code = "lambda item: " + repeated.format(case.choose(["1 + ", "2 - 2 * "]) + f"is_odd({cell})")
    function = evaluate(code)
    items = [copy for item in table.items for copy in function(item)]
    return case.derive(table, f"flat_map({code})", items)


def reuse_rows(case: Case, table: Table) -> Table:
    """Pass the items through a generator that reuses and clears one dict."""
    code = f"lambda item: reuse_row(item, 1 + is_odd(item[{case.choose(table.columns)!r}]))"
    items = [row["item"] for item in table.items for row in evaluate(code)(item)]
    return case.derive(table, f"flat_map({code}).map(lambda row: row['item'])", items)


def map_batches(case: Case, table: Table) -> Table:
    size = case.choose([7, 100, 1000])
    if table.has_rows and all(map(table.is_storable, table.columns)) and case.happens(0.5):
        columns = case.chance.sample(table.columns, min(3, len(table.columns)))
        call = f"map_batches(lambda frame: frame.select({columns}), {size}, format='arrow')"
        rows = [{name: row[name] for name in columns} for row in table.items]
        return case.derive(table, call, rows, columns)
    cell = f"item[{case.choose(table.columns)!r}]"
    code = f"lambda batch: [item for item in batch if not is_odd({cell})]"
    return case.derive(table, f"map_batches({code}, {size})", evaluate(code)(table.items))


def map_values(case: Case, table: Table) -> Table:
    require(not table.has_rows)
    choices = ["lambda value: value is None", "is_odd", "lambda value: [value]"]
    code = "len" if table.types(1) == {list} and not table.has_none(1) else case.choose(choices)
    function = evaluate(code)
    pairs = [(key, function(value)) for key, value in table.items]
    return case.derive(table, f"map_values({code})", pairs)


def select(case: Case, table: Table) -> Table:
    require(table.has_rows)
    kept = case.chance.sample(table.columns, case.chance.randint(1, min(4, len(table.columns))))
    arguments = list(map(repr, kept))
    rows = [{name: row[name] for name in kept} for row in table.items]
    if case.happens(0.5):
        return case.derive(table, f"select({', '.join(arguments)})", rows, kept)
    name = case.new_name("c")
    code = f"lambda item: {draw_cell_expression(case, table)}"
    for row, cell in zip(rows, map(evaluate(code), table.items), strict=True):
        row[name] = cell
    return case.derive(table, f"select({', '.join(arguments)}, {name}={code})", rows, [*kept, name])


def assign(case: Case, table: Table) -> Table:
    require(table.has_rows)
    name = case.choose([case.new_name("c"), case.choose(table.columns)])
    code = f"lambda item: {draw_cell_expression(case, table)}"
    function = evaluate(code)
    rows = [row | {name: function(row)} for row in table.items]
    columns = list(dict.fromkeys([*table.columns, name]))
    return case.derive(table, f"assign({name}={code})", rows, columns)


def with_column(case: Case, table: Table) -> Table:
    require(table.has_rows and allows_calls(case, table))
    name = case.new_name("c")
    source = case.choose_column(table, table.is_scalar)
    function = evaluate("is_odd")
    rows = [row | {name: function(row[source])} for row in table.items]
    call = f"with_column({name!r}, is_odd, {source!r}, dedupe={case.happens(0.5)})"
    return case.derive(table, call, rows, [*table.columns, name])


def drop(case: Case, table: Table) -> Table:
    require(table.has_rows and len(table.columns) > 1)
    dropped = case.choose(table.columns)
    columns = [name for name in table.columns if name != dropped]
    rows = [{name: row[name] for name in columns} for row in table.items]
    return case.derive(table, f"drop({dropped!r})", rows, columns)


def rename(case: Case, table: Table) -> Table:
    require(table.has_rows)
    old = case.choose(table.columns)
    new = case.new_name("c")
    names = {name: new if name == old else name for name in table.columns}
    rows = [{names[name]: cell for name, cell in row.items()} for row in table.items]
    return case.derive(table, f"rename({old}={new!r})", rows, list(names.values()))


def concat(case: Case, table: Table) -> Table:
    other = case.choose([filter_items, repeat_items])(case, table)
    return case.derive(table, f"concat({other.name})", table.items + other.items, other=other)


def rebalance(case: Case, table: Table) -> Table:
    return case.derive(table, "rebalance()", table.items)


def persist(case: Case, table: Table) -> Table:
    return case.derive(table, "persist()", table.items)


def limit(case: Case, table: Table) -> Table:
    require(table.is_ordered)
    count = case.choose([0, 3, 50, 50, 250, 250, 250, 700])
    return case.derive(table, f"limit({count})", table.items[:count])


def sample(case: Case, table: Table) -> Table:
    """Draw a seeded sample. Later steps and all variants must see the items of its first run."""
    require(case.seed is not None or not _can_have_varying_sample(table))
    fraction = case.choose([0.2, 0.5, 0.8])
    calls = [f"sample({fraction}, seed={case.chance.randrange(100)})"]
    if case.seed is not None:
        calls += [f"sample({fraction})", f"filter(lambda item: random.random() < {fraction})"]
    sampled = case.derive(table, case.choose(calls), table.items)
    case.library.observe(case, sampled, lambda items: _check_sample(case, table, fraction, items))
    return sampled


def _can_have_varying_sample(table: Table) -> bool:
    """Return whether a sample could depend on a sort's ties or on a join's strategy.

    The manual names these cases.
    """

    def follows(later: Table, method: str) -> list[Table]:
        return [earlier for earlier in later.lineage() if f".{method}(" in earlier.code]

    for persisted in follows(table, "persist"):
        if follows(persisted, "join") or not all(t.is_ordered for t in follows(persisted, "sort")):
            return True
    groups = (group for one in follows(table, "flat_map") for group in follows(one, "group_by"))
    return any(follows(group, "join") for group in groups)


def _check_sample(case: Case, table: Table, fraction: float, items: list[Any]) -> str | None:
    forms = [freeze(item, case.orders_columns) for item in items]
    available = [freeze(item, case.orders_columns) for item in table.items]
    if Counter(forms) - Counter(available):
        return "the sample has items that are not in its input"
    remaining = iter(available)
    if table.is_ordered and not all(form in remaining for form in forms):
        return "the sample does not keep the order of its input"
    deviation = math.sqrt(len(available) * fraction * (1 - fraction))
    if abs(len(items) - fraction * len(available)) > 7 * deviation + 3:
        return f"the sample has {len(items)} of {len(available)} items"
    return None


def fix_order(case: Case, table: Table) -> Table:
    """With ``Options(seed=)``, require the order of a first run in all variants."""
    fixed = case.derive(table, "filter(lambda item: True)", table.items, is_ordered=True)

    def check(items: list[Any]) -> str | None:
        return describe_difference(items, table.items, False, case.orders_columns)

    case.library.observe(case, fixed, check)
    return fixed
