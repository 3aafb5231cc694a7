"""Plans folds and aggregates so that ``on_bad_record`` can skip a single value of a key."""

from __future__ import annotations

from msgspec.structs import replace

from map_reduce.client.pipeline import steps
from map_reduce.execution.pipeline.folding import FoldValues
from map_reduce.execution.seeding.seeders import SeededReduce, without_seeding
from map_reduce.plan import plan
from map_reduce.reducers.bad_values import SkippingFiguresReducer
from map_reduce.reducers.figures import FiguresReducer


def keep_values_separate(step: steps.ReduceStep) -> plan.ReduceGroups:
    """Return the step's shuffle, in which no combiner merges a bad value with other values."""
    function = without_seeding(step.reduce)
    if isinstance(function, FoldValues):
        # Whether a value is bad depends on the result so far, which only the reduce task has.
        return plan.ReduceGroups(step.reduce, None)
    if not isinstance(function, FiguresReducer):
        return plan.ReduceGroups(step.reduce, step.combine)
    skipping = SkippingFiguresReducer(function.figures, function.checks)
    if isinstance(step.reduce, SeededReduce):
        return plan.ReduceGroups(replace(step.reduce, function=skipping), None)
    return plan.ReduceGroups(skipping, None)
