"""Decides whether later steps would see the change that a call has made to its item.

``calls/item_changes.py`` detects the changes. One is harmless if its item is filtered out, or if
the steps that follow provably ignore the changed columns.
"""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.execution.calls.item_changes import ChangeRule
from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.result_rules import keeps_items
from map_reduce.execution.pipeline.rows import SelectColumns, WithoutColumns


def make_change_rule(stages: Sequence[plan.PlannedStage], number: int) -> ChangeRule | None:
    """Return the rule for a stage's calls, or None if its step does not pass its items on."""
    call = stages[number - 1].call
    if call is None or call.policy.is_dry or not keeps_items(call):
        return None
    feeds = [(feed, stage.output) for stage in stages for feed in stage.feeds]
    if isinstance(call, plan.CallOnce):
        # With dedupe, the step ends in the last operation that has its label.
        *_, last = (
            (feed.operations[at + 1 :], output)
            for feed, output in feeds
            for at, operation in enumerate(feed.operations)
            if operation.label.number == call.label.number
        )
        readers = [last]
    else:
        readers = [(one.operations, output) for one, output in feeds if one.input.stage == number]

    # No feed reads the last stage, or the broadcast side of a join.
    is_used_whole = not readers or any(number in feed.input.broadcasts for feed, _ in feeds)

    def is_seen(column: str | None) -> bool:
        if call.rule is not None and column == call.rule.name is not None:
            return False
        return is_used_whole or any(_can_read(*reader, column) for reader in readers)

    return ChangeRule(call.label.text, call.columns, is_seen)


def _can_read(
    operations: Sequence[plan.ItemOperation], output: plan.StageOutput, column: str | None
) -> bool:
    """Return whether a feed's results can depend on a column, or on the item if that is None."""
    match operations:
        case []:
            return not isinstance(output, plan.CountItems)
        case [plan.MapItems(function=WithoutColumns(names=names)), *rest]:
            return column not in names and _can_read(rest, output, column)
        case [plan.MapItems(function=SelectColumns(sources=sources)), *_]:
            return _can_include(sources, column)
        case [plan.KeyItems(key=key, purpose="count")]:
            return _can_include(key if isinstance(key, tuple) else [key], column)
    return True


def _can_include(sources: Sequence[object], column: str | None) -> bool:
    return column is None or any(
        not isinstance(source, str) or f"{source}.".startswith(f"{column}.") for source in sources
    )
