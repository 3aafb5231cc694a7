"""Decides whether later steps would see the change that a call has made to its item.

``calls/item_changes.py`` detects the changes. One is harmless if its item is filtered out, or if
the steps that follow provably ignore the changed columns.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

from map_reduce.execution.calls.item_changes import ChangeRule
from map_reduce.execution.pipeline.result_rules import keeps_items
from map_reduce.execution.pipeline.rows import SelectColumns, WithoutColumns
from map_reduce.plan import plan


def make_change_rule(
    stages: Sequence[plan.PlannedStage], call: plan.CallItems
) -> ChangeRule | None:
    """Return the rule for a step's calls, or None if the step does not pass its items on."""
    if call.policy.is_dry or not keeps_items(call):
        return None
    # With dedupe, the step ends in the last operation that has its label.
    *_, (number, operations) = (
        (own, feed.operations[at + 1 :])
        for own, stage in enumerate(stages, 1)
        for feed in stage.feeds
        for at, operation in enumerate(feed.operations)
        if operation.label.number == call.label.number
    )

    def is_seen(column: str | None) -> bool:
        is_replaced = column is not None and call.rule is not None and column == call.rule.name
        return not is_replaced and _can_read(stages, number, operations, column)

    return ChangeRule(call.label.text, call.columns, cache(is_seen))


def _can_read(
    stages: Sequence[plan.PlannedStage],
    number: int,
    operations: Sequence[plan.ItemOperation],
    column: str | None,
) -> bool:
    """Return whether the rest of a plan, from some operations of a stage on, can read a column.

    None stands for any part of the item.
    """
    match operations:
        case [] if type(stages[number - 1].output) is plan.StoreItems:
            feeds = [(own, feed) for own, stage in enumerate(stages, 1) for feed in stage.feeds]
            readers = [(own, feed.operations) for own, feed in feeds if feed.input.stage == number]
            # No feed reads the last stage, or the broadcast side of a join.
            if not readers or any(number in feed.input.broadcasts for _, feed in feeds):
                return True
            return any(_can_read(stages, *reader, column) for reader in readers)
        case []:
            return not isinstance(stages[number - 1].output, plan.CountItems)
        case [plan.MapItems(function=WithoutColumns(names=names)), *rest]:
            return column not in names and _can_read(stages, number, rest, column)
        case [plan.MapItems(function=SelectColumns(sources=sources)), *_]:
            return _can_include(sources, column)
        case [plan.KeyItems(key=key, purpose="count")]:
            return _can_include(key if isinstance(key, tuple) else [key], column)
    return True


def _can_include(sources: Sequence[object], column: str | None) -> bool:
    return column is None or any(
        not isinstance(source, str) or f"{source}.".startswith(f"{column}.") for source in sources
    )
