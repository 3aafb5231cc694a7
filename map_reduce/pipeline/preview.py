"""Gets the first items of a pipeline, and reads little more of its input than they need.

Splitting a whole input can take minutes: its lines are counted, or its items are stored. So if a
plan is a single pass over its sources, it runs in *rounds*. Each is a small job over the next
pieces of a source, with more pieces than the last one. Each task stops when it has enough items.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, cast

from msgspec.structs import replace

from map_reduce.client.inputs import file_splits, table_warnings
from map_reduce.client.inputs.item_splits import item_chunks
from map_reduce.client.inputs.kinds import AnyInput, FileInput, ItemInput
from map_reduce.client.inputs.sampling import SampleInput
from map_reduce.job import Options, Skip
from map_reduce.messages import Split, StageInput, UnreadFile, UnreadFiles
from map_reduce.pipeline.handle import PipelineHandle
from map_reduce.pipeline.plan import Feed, PipelinePlan, StoreItems
from map_reduce.pipeline.planner import Planned
from map_reduce.pipeline.runner import PipelineRunner, name_plan
from map_reduce.pipeline.sources import PipelineSource

PIECE_BYTES = 1 << 20
"""The size of the pieces of a file."""

PIECES_MAX = 64
"""The most pieces of a round, which are all in this process's memory."""

ROUND_GROWTH = 4


def take_first(runner: PipelineRunner, planned: Planned, options: Options, count: int) -> list[Any]:
    """Run a plan whose output has the limit ``count``, and return its first items."""
    stage, *later = planned.plan.stages
    if later or not isinstance(stage.output, StoreItems):
        return _first_items(runner.start(planned, options), count)
    options = replace(options, cache=False)  # its tasks end early
    if options.skip is not None and options.skip.share is not None:
        options = replace(options, on_bad_record=Skip(share=1.0))  # the whole input is unknown
    items: list[Any] = []
    for feed in stage.feeds:
        source = cast("PipelineSource", planned.sources[feed.input.source])
        feeds = (Feed(StageInput(), feed.operations),)
        data = source.describe_beginning(options.skip is not None)
        for pieces in _rounds(_pieces(data, stage.batch_size)):
            output = replace(stage.output, limit=count - len(items))
            plan = PipelinePlan((replace(stage, feeds=feeds, output=output),))
            stored = [] if source.stored is None else [source.stored]
            inputs, name = [SampleInput(pieces, (), 1.0, "")], name_plan(plan, source.name)
            handle = runner.submit(plan, inputs, options, name, stored)
            items += _first_items(handle, count - len(items))
            if len(items) == count:
                return items
            options = _with_skips_left(options, handle.skipped_total)
    return items


def _first_items(handle: PipelineHandle[Any], count: int) -> list[Any]:
    handle.wait()
    try:
        return list(islice(handle.stream(), count))
    finally:
        handle.release()


def _with_skips_left(options: Options, skipped: int) -> Options:
    if options.skip is None or options.skip.up_to is None:
        return options
    return replace(options, on_bad_record=Skip(up_to=options.skip.up_to - skipped))


def _rounds(pieces: Iterator[Any]) -> Iterator[tuple[Any, ...]]:
    count = 1
    while some := tuple(islice(pieces, count)):
        yield some
        count = min(ROUND_GROWTH * count, PIECES_MAX)


def _pieces(data: AnyInput, batch_size: int) -> Iterator[file_splits.TextBlock | Split]:
    """Yield an input from its beginning, and read it only as far as it is taken."""
    if isinstance(data, ItemInput):
        yield from item_chunks(replace(data, length=None, multiple=batch_size), slots=1)
    elif isinstance(data, FileInput):
        if data.format.rows.kind:
            table_warnings.warn_of_non_data_rows(data)
        for block in file_splits.read_file_blocks(data, slots=1, block_bytes=PIECE_BYTES):
            yield UnreadFiles((block,)) if isinstance(block, UnreadFile) else block
    else:
        yield from data.splits
