"""Determines whether splitting a stage's map tasks can change a pipeline's results."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import dropwhile

from map_reduce.plan import plan
from map_reduce.reducers.ready_made import Reducer, reducers_depend_on_boundaries


def shows_borders(stages: Sequence[plan.PlannedStage]) -> bool:
    """Whether the results can depend on the task boundaries of the first stage.

    A user's combiner or a step on batches can observe these boundaries. Later stages matter too,
    because the output parts of one stage become the tasks of the next.
    """
    return has_user_combiner(stages) or _has_variable_batches(stages)


def can_postpone_combiner(stages: Sequence[plan.PlannedStage]) -> bool:
    """Whether only the first stage's own combine function can observe its task boundaries.

    Shared tasks then leave that function's calls to the reduce tasks (``postponing.py``).
    """
    output = stages[0].output
    if not isinstance(output, plan.ReduceGroups) or output.combine is None:
        return False
    is_builtin = isinstance(output.reduce, Reducer) or isinstance(output.combine, Reducer)
    return not (is_builtin or has_user_combiner(stages[1:]) or _has_variable_batches(stages))


def _has_variable_batches(stages: Sequence[plan.PlannedStage]) -> bool:
    first, *later = stages
    return any(_has_batches(stage.operations) for stage in later) or not all(
        _preserves_batches(feed, first.batch_size) for feed in first.feeds
    )


def shows_sizes(stages: Sequence[plan.PlannedStage]) -> bool:
    """Whether the results can depend on how many bytes the first stage shuffles or stores.

    The sizes determine the task boundaries of later stages, and the strategy and order of a join.
    They also determine a later shuffle's number of partitions, and so the order of unsorted groups.
    Every join is planned with such a shuffle, which follows the stages that store its sides.
    """
    shuffles = (stage.output for stage in stages[1:] if isinstance(stage.output, plan.Shuffle))
    has_unsorted_groups = any(not isinstance(shuffle, plan.SortGroups) for shuffle in shuffles)
    operations = (operation for stage in stages[1:] for operation in stage.operations)
    return has_unsorted_groups or _has_batches(operations)


def has_user_combiner(stages: Sequence[plan.PlannedStage]) -> bool:
    """Whether any of these stages combines values with a user-defined function."""
    groups = (stage.output for stage in stages if isinstance(stage.output, plan.ReduceGroups))
    return any(reducers_depend_on_boundaries(output.reduce, output.combine) for output in groups)


def is_aggregation(stage: plan.PlannedStage) -> bool:
    """Whether a stage ends with a shuffle that only applies built-in reducers."""
    output = stage.output
    return isinstance(output, plan.ReduceGroups | plan.CountGroups) and not output.calls_functions


def only_writes(stage: plan.PlannedStage) -> bool:
    """Whether a stage runs nothing but a ``write``, so that no state can affect its items."""
    is_write = isinstance(stage.output, plan.StoreReceipts)
    return is_write and all(len(feed.operations) == 1 for feed in stage.feeds)


def _preserves_batches(feed: plan.Feed, records_at_a_time: int) -> bool:
    """Return whether a feed's batches stay the same if it is split every ``records_at_a_time``."""
    if not _has_batches(feed.operations):
        return True
    keeps_count = plan.MapItems, plan.FusedCall
    step, *rest = dropwhile(lambda operation: isinstance(operation, keeps_count), feed.operations)
    if not isinstance(step, plan.MapBatches) or _has_batches(rest):
        return False
    if isinstance(step, plan.MapFrames) and step.reads_batches:
        return step.counts_frames
    # Batches for calls are stored, and their stored parts can be regrouped later.
    return step.function is not plan.keep_batch and records_at_a_time % step.size == 0


def _has_batches(operations: Iterable[plan.ItemOperation]) -> bool:
    """Return whether any operation has batches that can affect the items.

    The batches of a ``write`` cannot, because its receipts cover the same items in any case. With
    ``per_item``, the user has declared that they do not.
    """
    batched = (operation for operation in operations if isinstance(operation, plan.MapBatches))
    return any(not isinstance(operation, plan.InvisibleBatches) for operation in batched)
