"""Plans the steps whose functions receive data frames (``execution/pipeline/frames.py``)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, get_args

from msgspec.structs import replace

from map_reduce.client.inputs.kinds import AnyInput, FileInput
from map_reduce.client.pipeline import steps
from map_reduce.errors import ConfigError, did_you_mean, shown
from map_reduce.execution.pipeline.frame_functions import OnFrames, OnTypedFrames
from map_reduce.execution.pipeline.group_functions import OnGroupFrames
from map_reduce.plan import plan
from map_reduce.plan.task_boundaries import shows_borders
from map_reduce.util import hints
from map_reduce.util.schema import Schema


def wrap_frame_function(
    function: Callable[[Any], Any], format: Any, method: str = "map_batches"
) -> OnFrames:
    """Wrap a function so that it receives each batch as a data frame. Raises ConfigError."""
    check_frame_format(format, method)
    return OnFrames(function, format)


def check_frame_format(format: Any, method: str) -> None:
    """Raise ConfigError if a data frame format is unknown, or its library is not installed."""
    # Imported lazily, because few pipelines need it.
    from importlib.util import find_spec

    formats = get_args(plan.FrameFormat)
    if format not in formats:
        hint = did_you_mean(str(format), formats)
        raise ConfigError(
            f"the format of {method} must be one of {', '.join(formats)}, got "
            f"{shown(format)}{hint}. Omit it to get lists of items"
        )
    if missing := [name for name in plan.list_frame_modules(format) if find_spec(name) is None]:
        raise ConfigError(f"for {method}(format={format!r}), {hints.install(*missing)}")


def with_frame_types(ordered: list[steps.Step]) -> list[steps.Step]:
    """Return equivalent steps, of which those on data frames know their column types."""
    if not any(type(step.function) in (OnFrames, OnGroupFrames) for step in ordered):
        return ordered
    from map_reduce.client.pipeline.planning.known_columns import find_schema

    known: dict[steps.Step, Schema] = {}

    def find_types(rows: steps.Step) -> Schema:
        columns = find_schema(rows, known).columns
        return Schema(tuple(column for column in columns if column.is_typed))

    new: dict[steps.Step, steps.Step] = {}
    typed: plan.PlanFunction
    for step in ordered:
        new[step] = replace(step, inputs=tuple(new[earlier] for earlier in step.inputs))
        own = step.function
        if type(own) is OnFrames and (schema := find_types(step.inputs[0])):
            typed = OnTypedFrames(own.function, own.format, schema)
        elif type(own) is OnGroupFrames:
            [groups] = step.inputs
            typed = replace(own, schema=find_types(groups.inputs[0]))
        else:
            continue
        assert isinstance(step, steps.ItemStep)
        new[step] = replace(new[step], operation=replace(step.operation, function=typed))
    return [*new.values()]


def _takes_frames(feed: plan.Feed) -> bool:
    """Return whether a feed's first operation takes data frames."""
    return bool(feed.operations) and isinstance(feed.operations[0], plan.MapFrames)


def with_record_batches(feed: plan.Feed, data: AnyInput) -> tuple[plan.Feed, AnyInput]:
    """Make a feed that takes data frames read its source as record batches, if it is a table.

    If bad records are skipped, the feed still reads rows, since a whole batch would be one record.
    """
    if not (_takes_frames(feed) and isinstance(data, FileInput)):
        return feed, data
    rows = data.format.rows
    if rows.kind == "table" and not data.skip_unreadable:
        format = replace(data.format, rows=replace(rows, kind="batches"))
        stored = {path: replace(file, format=format) for path, file in data.stored.items()}
        data = replace(data, format=format, stored=stored)
    elif rows.kind != "batches":
        return feed, data
    first, *later = feed.operations
    return replace(feed, operations=(replace(first, reads_batches=True), *later)), data


def with_batch_sources(
    pipeline: plan.PipelinePlan, sources: Sequence[AnyInput]
) -> tuple[plan.PipelinePlan, list[AnyInput]]:
    """Read a source as record batches if all of its feeds take data frames."""
    feeds = (feed for stage in pipeline.stages for feed in stage.feeds if not feed.input.stage)
    as_rows = {feed.input.source for feed in feeds if not _takes_frames(feed)}
    inputs = [*sources]

    def rewrite(feed: plan.Feed) -> plan.Feed:
        if not (feed.input.stage or feed.input.source in as_rows):
            feed, inputs[feed.input.source] = with_record_batches(feed, inputs[feed.input.source])
        return feed

    stages = (replace(stage, feeds=tuple(map(rewrite, stage.feeds))) for stage in pipeline.stages)
    return replace(pipeline, stages=tuple(stages)), inputs


def with_frames_as_records(pipeline: plan.PipelinePlan, shared_stages: int) -> plan.PipelinePlan:
    """Count each data frame as a record, so that tasks that read record batches can be divided.

    This is skipped if a later step could observe it. Such a step may rely on receiving all results
    of a small table together.
    """
    stages = [*pipeline.stages]
    for number, stage in enumerate(pipeline.stages):
        counting = replace(stage, feeds=tuple(map(_count_frames_as_records, stage.feeds)))
        later = stages[number + 1 :]
        if len(later) < shared_stages and not shows_borders([counting, *later]):
            stages[number] = counting
    return replace(pipeline, stages=tuple(stages))


def _count_frames_as_records(feed: plan.Feed) -> plan.Feed:
    match feed.operations:
        case (plan.MapFrames(reads_batches=True) as first, *later):
            return replace(feed, operations=(replace(first, counts_frames=True), *later))
    return feed
