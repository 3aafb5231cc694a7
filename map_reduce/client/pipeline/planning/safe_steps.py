"""Proves that no table row can become a bad record after it has been stored or joined.

A bad record is shown in full, and limits on bad records are counted per stage. A run's bad records
can therefore reveal which columns were stored, and which side of a join was broadcast. That is
impossible if the steps from there to the next aggregate are *safe*: they refer only to columns
that all rows have, and their keys and saved cells are simple values. In that case,
``on_bad_record`` does not need a special plan.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple, cast

from map_reduce.analysis.column_usage import ColumnUsageAnalysis
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.known_columns import find_columns, find_schema
from map_reduce.client.pipeline.planning.planner import FUSED_MAX
from map_reduce.client.pipeline.source_columns import has_same_columns
from map_reduce.client.pipeline.sources import PipelineSource
from map_reduce.client.pipeline.steps import Step
from map_reduce.execution.joins.merged_rows import MergeRows
from map_reduce.execution.pipeline import rows
from map_reduce.plan import plan
from map_reduce.util.schema import Schema

STEPS_MAX = FUSED_MAX // 4
"""Maximum number of steps for which the proof is attempted.

With more steps, the planner might store rows merely to split a long stage.
"""

_TABLE_FORMATS = ("csv", "jsonl", "parquet")
_SIMPLE_TYPES = ("bool", "bytes", "date", "datetime", "Decimal", "float", "int", "str")
_FUSED = (plan.MapItems, plan.FilterItems, plan.FlatMapItems)


class _Use(NamedTuple):
    """A key or value that is read from the items of ``step``."""

    step: Step
    source: Any
    must_be_simple: bool


def are_stored_rows_safe(last: Step, output: plan.StageOutput | None) -> bool:
    """Return whether rows are stored or joined, and no later step can fail on any of them.

    Args:
        output: the action's output, or None if the action has operations, which can fail.
    """
    ordered = steps.topological_order(last)
    consumers = Counter(earlier for step in ordered for earlier in step.inputs)
    stored: set[Step] = set()
    # The steps whose items are aggregated, and so no longer contain input rows.
    reduced: set[Step] = set()
    uses: list[_Use] = []
    for step in ordered:
        if step.inputs and reduced.issuperset(step.inputs) and not step.join_kind:
            reduced.add(step)
            continue
        reduces = isinstance(step, steps.ReduceStep | steps.CountStep)
        is_fused = not step.inputs or type(step.item_operation) in _FUSED or _adds_empty_group(step)
        is_late = not stored.isdisjoint(step.inputs) or not (is_fused or reduces)
        if is_late:
            uses += _list_uses(step)
        if reduces:
            reduced.add(step)
        elif is_late or (step.inputs and consumers[step] > 1):
            stored.add(step)
    if not uses or len(ordered) > STEPS_MAX:
        return False
    format = ""
    if last in stored and not isinstance(output, plan.StoreItems | plan.CountItems):
        if type(output) is not plan.WriteFiles or not output.format.startswith(_TABLE_FORMATS):
            return False
        format = output.format
        uses += (_Use(last, name, must_be_simple=True) for name in find_columns(last) or [None])
    return all(type(use.source) is str for use in uses) and _all_rows_have_used_columns(
        uses, ordered, format
    )


def _adds_empty_group(step: Step) -> bool:
    """Return whether the step adds the empty group of an ``aggregate`` without a key."""
    return isinstance(step, steps.ConcatStep) and step.is_part


def _list_uses(step: Step) -> Iterator[_Use]:
    """Yield the keys and values that a step reads from its items.

    A ``source`` of None means that the step can read any part of an item.
    """
    function = step.function
    earlier = step.inputs[0]
    keys: tuple[Any, ...] = ()
    values: tuple[Any, ...] = ()
    if isinstance(step, steps.JoinStep):
        keys = step.keys
    elif isinstance(step, steps.CountStep | steps.SortStep | steps.DistinctStep):
        keys = (step.key,)
    elif isinstance(function, rows.KeyAndValues):
        keys, values = (function.key,), function.sources
    elif isinstance(function, rows.NewColumns):
        values = function.sources
    elif isinstance(step, steps.ReduceStep):
        is_aggregate = isinstance(earlier.function, rows.KeyAndValues) or _adds_empty_group(earlier)
        values = () if is_aggregate else (None,)
    elif not (
        isinstance(function, MergeRows)
        or isinstance(step, steps.LimitStep)
        or _adds_empty_group(step)
    ):
        values = (None,)
    for side, key in zip(step.inputs, keys, strict=False):
        yield from (
            _Use(side, part, must_be_simple=True)
            for part in (key if isinstance(key, tuple) else [key])
        )
    yield from (_Use(earlier, value, must_be_simple=False) for value in values)


def _all_rows_have_used_columns(uses: list[_Use], ordered: list[Step], format: str) -> bool:
    """Return whether all rows have the used columns, with simple values where required.

    ``format`` is the format in which the rows are saved, or "" if they are not saved.
    """
    before = {step for use in uses for step in steps.topological_order(use.step)}
    sent = (part for step in ordered for part in (step.item_operation, *step.keys_and_reducers))
    functions = ColumnUsageAnalysis(sent)
    if any(_can_break_schema(step, functions) for step in before):
        return False
    known: dict[Step, Schema] = {}
    for step, name, must_be_simple in uses:
        column = find_schema(step, known).by_name.get(name)
        if column is None or (must_be_simple and column.type not in _SIMPLE_TYPES):
            return False
        # Text formats cannot represent arbitrary bytes, and Parquet cannot represent every number
        # from a text file.
        is_unbounded = column.type in ("Decimal", "int") and not column.arrow
        if format and (is_unbounded if format == "parquet" else column.type == "bytes"):
            return False
    sources = cast("list[PipelineSource]", steps.list_sources([*before]))
    return all(has_same_columns(source.data) for source in sources)


def _can_break_schema(step: Step, functions: ColumnUsageAnalysis) -> bool:
    """Return whether some of a step's rows might not match its inferred schema."""
    if isinstance(step, steps.ReadStep):
        return len(step.sources) != 1 or not step.sources[0].is_table
    if isinstance(step, steps.ConcatStep):
        return True
    function = step.function
    called = (
        function.sources if isinstance(function, rows.NewColumns) else [function] * step.is_filter
    )
    # A function that receives the whole row could modify it.
    return any(() in functions.find(source) for source in called if callable(source))
