"""Passes the detected format of the input files to the built-in maps that read them."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from map_reduce.client.inputs.inference import check_partition_usage, recognise_inputs
from map_reduce.client.inputs.kinds import AnyInput
from map_reduce.client.pipeline.planning.frames import with_batch_sources
from map_reduce.client.pipeline.steps import HELPER
from map_reduce.plan.plan import (
    ApplyReadyMade,
    Feed,
    FilterItems,
    ItemOperation,
    PipelinePlan,
    PlaceRecords,
)
from map_reduce.session.cluster import Session


def detect_feed_format(session: Session, feed: Feed, data: AnyInput) -> tuple[Feed, AnyInput]:
    """Detect the format of a feed's source, and return the updated feed and source.

    A built-in map is adapted only if at most filters precede it, because a sample of the source
    says nothing about items that an earlier step has changed.
    """
    feed = replace(
        feed, operations=tuple(_with_seed_path_folder(op, data) for op in feed.operations)
    )
    steps = feed.operations
    check_partition_usage(data, steps)
    index = next((at for at, step in enumerate(steps) if _can_change_items(step)), None)
    if index is None or not isinstance(step := steps[index], ApplyReadyMade):
        return feed, recognise_inputs(session, [data])[0][0]
    [data], function = recognise_inputs(session, [data], step.ready_made)
    steps = (*steps[:index], replace(step, ready_made=function), *steps[index + 1 :])
    return replace(feed, operations=steps), data


def _with_seed_path_folder(step: ItemOperation, data: AnyInput) -> ItemOperation:
    if not isinstance(step, PlaceRecords):
        return step
    # Imported lazily, because few pipelines use seed paths.
    from map_reduce.client.inputs.seeding import find_folder

    return replace(step, places=replace(step.places, folder=find_folder(data)))


def _can_change_items(step: ItemOperation) -> bool:
    return not isinstance(step, FilterItems) and not step.label.text.startswith(HELPER)


def detect_plan_formats(
    session: Session, plan: PipelinePlan, sources: Sequence[AnyInput]
) -> tuple[PipelinePlan, list[AnyInput]]:
    """Return the plan and sources after applying :func:`detect_feed_format` to each source feed."""
    inputs = [*sources]
    stages = []
    for stage in plan.stages:
        feeds = []
        for feed in stage.feeds:
            if not feed.input.stage:
                number = feed.input.source
                feed, inputs[number] = detect_feed_format(session, feed, inputs[number])
            feeds.append(feed)
        stages.append(replace(stage, feeds=tuple(feeds)))
    return with_batch_sources(replace(plan, stages=tuple(stages)), inputs)
