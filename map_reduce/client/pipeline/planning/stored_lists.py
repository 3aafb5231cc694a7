"""Gives the ``flat_map`` of a few records a stage of its own, so that workers can share its items.

A shuffle, a file, a count or a loop has no place for the items that a slow task would defer
(``deferred_groups.py``). So the items are stored before their steps are known to be slow.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from map_reduce.analysis.harmless import is_plain_data
from map_reduce.client.inputs.items.chunking import TASKS_PER_SLOT, is_standard_collection
from map_reduce.client.inputs.kinds import AnyInput, FileInput, ItemInput
from map_reduce.client.pipeline.planning import deferred_groups
from map_reduce.client.pipeline.planning.small_start import can_start_with_few_tasks
from map_reduce.client.pipeline.planning.task_division import Division
from map_reduce.execution.pipeline.exact_copies import ExactPickler, try_to_pickle
from map_reduce.execution.shuffle.values_in_use import has_repeated_objects
from map_reduce.job import Options
from map_reduce.messages.stages import STAGES_MAX, StageInput
from map_reduce.plan import plan
from map_reduce.plan.task_boundaries import is_aggregation

RECORDS_MAX = 31
"""Length of the longest list that forms a single split (``chunking.py``).

The stored items form a single split too, so a ``save`` writes the same files.
"""

STORING_S = 0.1
"""Time that a job can spend on storing the items of quick lists. Fast later steps lose it."""


def with_stored_lists(
    division: Division, inputs: Sequence[AnyInput], options: Options, slots: int
) -> plan.PipelinePlan | None:
    """Return a plan in which a new first stage stores the lists, or None if that cannot help."""
    first, *later = stages = division.plan.stages
    feed = first.feeds[0]
    data = inputs[feed.input.source]
    count = 1 + [*map(type, feed.operations), plan.FlatMapItems].index(plan.FlatMapItems)
    head, tail = feed.operations[:count], feed.operations[count:]
    if not tail or len(first.feeds) > 1 or len(stages) == STAGES_MAX or options.skip is not None:
        return None
    # A task with a limit is never divided.
    if isinstance(first.output, plan.StoreItems) and first.output.limit is not None:
        return None
    if not (_is_first_stage_shared(division) and can_start_with_few_tasks(division.plan, options)):
        return None
    records = _count_records(data, needs_single_split=division.shared_stages < STAGES_MAX)
    if not 0 < records <= min(RECORDS_MAX, TASKS_PER_SLOT * (slots - 1)):
        return None
    if not (deferred_groups.count_expanding_steps(feed.operations) and _can_be_copied(data)):
        return None
    if not deferred_groups.can_be_slow(tail):
        return None
    output = plan.StoreLists(with_origins=True, free_s=STORING_S / records)
    storing = plan.PlannedStage("lists of flat_map", (replace(feed, operations=head),), output)
    reading = replace(_renumber(first), feeds=(plan.Feed(StageInput(1), tail),))
    return plan.PipelinePlan((storing, reading, *map(_renumber, later)))


def _is_first_stage_shared(division: Division) -> bool:
    first, *later = division.plan.stages
    is_joined = division.joining == "all" or (bool(division.joining) and not later)
    is_aggregated = division.shares_small_aggregates and is_aggregation(first)
    return is_joined or is_aggregated or len(later) < division.shared_stages


def _count_records(data: AnyInput, *, needs_single_split: bool) -> int:
    """Return the number of items in a collection, or of small whole files. Otherwise return 0."""
    if isinstance(data, ItemInput):
        return (data.length or 0) * is_standard_collection(data.records)
    if not isinstance(data, FileInput) or data.format.rows.kind not in ("whole", "bytes"):
        return 0
    return len(data.paths) * (deferred_groups.is_small(data) and not needs_single_split)


def _can_be_copied(data: AnyInput) -> bool:
    """Return whether the records are small plain data, and share nothing."""
    records = [*data.records] if isinstance(data, ItemInput) else []
    if try_to_pickle(records, ExactPickler, deferred_groups.SMALL_INPUT_BYTES_MAX) is None:
        return False
    return is_plain_data(records) and not has_repeated_objects(records)


def _renumber(stage: plan.PlannedStage) -> plan.PlannedStage:
    """Adapt a stage of a plan without joins to a new first stage."""
    feeds = (
        replace(feed, input=StageInput(feed.input.stage + 1)) if feed.input.stage else feed
        for feed in stage.feeds
    )
    output = stage.output
    if isinstance(output, plan.SortGroups):
        output = replace(output, sample=output.sample + 1)
    return replace(stage, feeds=tuple(feeds), output=output)
