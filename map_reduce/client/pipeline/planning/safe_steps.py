"""Proves that no row of a table can turn out bad after it was stored or joined.

A bad record is shown whole, and limits count the records of each stage. So the columns that are
stored, and the side that a join broadcasts, can show in the bad records of a run. They cannot if
the steps from there to the next aggregate are *safe*: they only name columns that all rows have,
and their keys and the cells that they save are simple values. Then ``on_bad_record`` needs no plan
of its own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple, cast

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.known_columns import find_columns, find_schema
from map_reduce.client.pipeline.planning.planner import FUSED_MAX
from map_reduce.client.pipeline.source_columns import has_same_columns
from map_reduce.client.pipeline.sources import PipelineSource
from map_reduce.client.pipeline.steps import Step
from map_reduce.execution.pipeline import plan, rows
from map_reduce.execution.pipeline.merged_rows import MergeRows
from map_reduce.util.column_usage import FunctionNeeds
from map_reduce.util.schema import Schema

STEPS_MAX = FUSED_MAX // 4
"""With more steps, the planner could store rows only to end a long stage."""

_TABLE_FORMATS = ("csv", "jsonl", "parquet")
_SIMPLE_TYPES = ("bool", "bytes", "date", "datetime", "Decimal", "float", "int", "str")
_FUSED = (plan.MapItems, plan.FilterItems, plan.FlatMapItems)


class _Use(NamedTuple):
    """A key or a value that is taken from the items of a step."""

    step: Step
    source: Any
    must_be_simple: bool


def are_stored_rows_safe(last: Step, output: plan.StageOutput | None) -> bool:
    """Whether some rows are stored or joined, and no later step can fail for one of them.

    Args:
        output: that of the action; None if the action has operations, which can fail.
    """
    ordered = steps.in_running_order(last)
    consumers = Counter(earlier for step in ordered for earlier in step.inputs)
    stored: set[Step] = set()
    reduced: set[Step] = set()  # their items no longer show any row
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
        uses += (_Use(last, name, True) for name in find_columns(last) or [None])
    return all(type(use.source) is str for use in uses) and _all_rows_have(uses, ordered, format)


def _adds_empty_group(step: Step) -> bool:
    """Whether it is a part of an ``aggregate`` without a key."""
    return isinstance(step, steps.ConcatStep) and step.is_part


def _list_uses(step: Step) -> Iterator[_Use]:
    """Yield what a step takes from its items. The source None stands for anything."""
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
        yield from (_Use(side, part, True) for part in (key if isinstance(key, tuple) else [key]))
    yield from (_Use(earlier, value, False) for value in values)


def _all_rows_have(uses: list[_Use], ordered: list[Step], format: str) -> bool:
    """Whether all rows have the named columns, with simple values if these are needed.
    ``format`` is the one in which they are saved, or empty."""
    before = {step for use in uses for step in steps.in_running_order(use.step)}
    sent = (part for step in ordered for part in (step.item_operation, *step.keys_and_reducers))
    functions = FunctionNeeds(sent)
    if any(_can_break_schema(step, functions) for step in before):
        return False
    known: dict[Step, Schema] = {}
    for step, name, must_be_simple in uses:
        column = find_schema(step, known).by_name.get(name)
        if column is None or (must_be_simple and column.type not in _SIMPLE_TYPES):
            return False
        # A text file cannot hold all bytes, and Parquet cannot hold all numbers of a text file.
        is_unbounded = column.type in ("Decimal", "int") and not column.arrow
        if format and (is_unbounded if format == "parquet" else column.type == "bytes"):
            return False
    sources = cast("list[PipelineSource]", steps.list_sources([*before]))
    return all(has_same_columns(source.data) for source in sources)


def _can_break_schema(step: Step, functions: FunctionNeeds) -> bool:
    """Whether some of its rows can differ from its known columns."""
    if isinstance(step, steps.ReadStep):
        return len(step.sources) != 1 or not step.sources[0].is_table
    if isinstance(step, steps.ConcatStep):
        return True
    function = step.function
    called = (
        function.sources if isinstance(function, rows.NewColumns) else [function] * step.is_filter
    )
    # A function that gets hold of the whole row can change it.
    return any(() in functions.find(one) for one in called if callable(one))
