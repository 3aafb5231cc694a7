"""Draws a pipeline of random steps, and a program for each variant in which it runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

import item_steps as items
import shuffle_steps as shuffles
from aggregate_steps import (
    aggregate,
    aggregate_in_c,
    aggregate_to_plain_parts,
    use_partition_column,
)
from table_actions import ACTIONS, Action, collect_with_branch
from table_cases import Case, Table, UnsuitableError
from table_programs import write_program
from table_sources import (
    ANY_FORMAT,
    LARGE_SIZES,
    ORDERED,
    PARTITIONED,
    SCANNED,
    SMALL_SIZES,
    Writer,
    draw_source,
)
from variant_runs import Variant, draw_variants

T = TypeVar("T")

Step = Callable[[Case, Table], Table]

STEPS: list[Step] = [
    *(items.map_to_rows, items.map_to_pairs, items.map_fields, items.map_values, items.map_batches),
    *(items.filter_items, items.repeat_items, items.concat, items.rebalance, items.persist),
    *(items.select, items.assign, items.with_column, items.drop, items.rename),
    *(items.limit, items.limit, items.sample, items.reuse_rows),
    *(shuffles.group_by, shuffles.count_by, shuffles.distinct, shuffles.distinct),
    *(shuffles.reduce_by_key, shuffles.reduce_with_combiner, shuffles.fold_by_key, aggregate),
    *(shuffles.sort, shuffles.sort, shuffles.join, shuffles.join, shuffles.join, shuffles.join),
]


class Opening(NamedTuple):
    """The beginning of a pipeline: the choices for its input, and for each of its first steps."""

    writers: Sequence[Writer]
    steps: list[list[Step]]
    sizes: Sequence[int] = LARGE_SIZES
    more_steps: Sequence[int] = (0, 0, 1, 2, 3)
    """The choices for the number of arbitrary steps that follow."""


GROUPS: list[Step] = [shuffles.distinct, shuffles.group_by, shuffles.count_by]
STREAMING: list[Step] = [items.filter_items, items.assign, items.repeat_items]

OPENINGS = [
    Opening(SCANNED, [[aggregate_in_c]]),
    Opening(PARTITIONED, [[use_partition_column]]),
    Opening(ORDERED, [STREAMING, [items.limit], [items.sample], [shuffles.join_with_beginning]]),
    Opening(ANY_FORMAT, [GROUPS, [items.persist], [items.sample]]),
    Opening(ANY_FORMAT, [[shuffles.join_on_nan]]),
    Opening(ANY_FORMAT, [[shuffles.sort], STEPS]),
    Opening(SCANNED, [[aggregate_in_c, aggregate, shuffles.reduce_by_key]]),
    Opening(ANY_FORMAT, [STEPS, STEPS, STEPS]),
    Opening(ANY_FORMAT, [[shuffles.join], [aggregate, items.select]], SMALL_SIZES),
    Opening(ANY_FORMAT, [STEPS, [items.sample], [shuffles.join_with_beginning]]),
    Opening(ANY_FORMAT, [STEPS, STEPS, STEPS], SMALL_SIZES + LARGE_SIZES),
    Opening(SCANNED, [STREAMING, [aggregate_to_plain_parts]], more_steps=[0]),
]
"""Consecutive seeds take these in turn.

Most optimizations apply only to particular neighbours, which uniform draws would rarely produce.
"""

ATTEMPTS_MAX = 200


class Run(NamedTuple):
    variant: Variant
    program: str
    action: Action
    role: str = "a run"


def draw_runs(case: Case) -> list[Run]:
    last = draw_pipeline(case)
    variants = draw_variants(case.chance)
    runs = [draw_run(case, last, variant) for variant in variants]
    [cached] = (run for run in runs if run.variant.cached)
    # The cache must also serve a script that has other workers, or does not have the C extension.
    other = case.choose(variants)
    variant = cached.variant._replace(workers=other.workers, compiled=other.compiled)
    return [*runs, cached._replace(variant=variant, role="the second cached run")]


def draw_pipeline(case: Case) -> Table:
    opening = OPENINGS[case.number % len(OPENINGS)]
    table = draw_source(case, opening.writers, opening.sizes)
    for choices in opening.steps + [STEPS] * case.choose(opening.more_steps):
        table = _apply_any(case, table, choices, STEPS)
    if case.seed is not None and not table.is_ordered:
        return items.fix_order(case, table)
    return table


def draw_run(case: Case, last: Table, variant: Variant) -> Run:
    actions = [collect_with_branch] if variant.branches else ACTIONS
    action = _apply_any(case, last, actions, actions)
    persisted = case.choose(_list_persistable(last)) if variant.persists else None
    program = write_program(
        case, last, action.code, cached=variant.cached, skips=variant.skips, persisted=persisted
    )
    return Run(variant, program, action)


def _list_persistable(last: Table) -> list[Table]:
    """Return the tables that no seeded step reads. ``persist()`` can change what a seed chooses."""
    tables = last.lineage()
    seeded = {earlier for table in tables if table.is_observed for earlier in table.lineage()[:-1]}
    return [table for table in tables if table not in seeded]


def _apply_any(
    case: Case,
    table: Table,
    preferred: Sequence[Callable[[Case, Table], T]],
    others: Sequence[Callable[[Case, Table], T]],
) -> T:
    """Call random functions until one suits the table, and return its result."""
    for attempt in range(ATTEMPTS_MAX):
        function = case.chance.choice(preferred if attempt < 10 else others)
        try:
            return function(case, table)
        except UnsuitableError:
            continue
    raise AssertionError(f"nothing can follow {table.code}")
