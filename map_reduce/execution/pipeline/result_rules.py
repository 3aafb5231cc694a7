"""Applies the ``ResultRule`` of a call step that uses ``with_column`` or ``default=``.

The records of such a step are whole rows, but its function and the cache see only the values of
selected columns. The calls are therefore identical to those of a ``map`` over these values.
"""

from __future__ import annotations

from typing import Any

from map_reduce.execution.calls.function import FailedItem
from map_reduce.execution.operations.fusion import ItemFunction
from map_reduce.execution.operations.keys import key_function
from map_reduce.plan.plan import CallItems, CallOnce, ResultRule


def make_picker(call: CallItems) -> ItemFunction:
    """Return a function that extracts the call's argument from a record."""
    pick = key_function(call.columns)
    return (lambda batch: [*map(pick, batch)]) if call.rule and call.policy.per_item else pick


def keeps_items(call: CallItems) -> bool:
    """Return whether a step passes its items on, as ``filter`` and ``with_column`` do."""
    method = call.step_method if isinstance(call, CallOnce) else call.method
    return method == "filter" or call.columns is not None


def apply_rule(call: CallItems, get_result: ItemFunction, has_failed: bool) -> ItemFunction:
    """Return a function that applies the step's result rule to an item or a batch.

    If ``has_failed`` is true, the function uses the step's default and makes no call.
    """
    rule = call.rule or ResultRule(None)
    if not call.policy.per_item:
        return rule.with_default if has_failed else lambda row: rule(row, get_result(row))
    if has_failed:
        return lambda batch: [*map(rule.with_default, batch)]
    return lambda batch: build_items(rule, batch, get_result(batch))


def build_items(rule: ResultRule | None, rows: list[Any], results: list[Any]) -> list[Any]:
    """Return the step's item for each row. A failed row gets the default, or is omitted."""
    rule = rule or ResultRule(None)
    return [
        rule.with_default(row) if type(result) is FailedItem else rule(row, result)
        for row, result in zip(rows, results, strict=True)
        if rule.default or type(result) is not FailedItem
    ]
