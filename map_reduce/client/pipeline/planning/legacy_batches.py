"""Keeps the batch boundaries of version 0.3 for functions whose results that version cached.

Version 0.3 split batches by position, and stored each call result under a digest of the whole
batch. Batches that are split by content would miss all of these results.
"""

from __future__ import annotations

from msgspec.structs import replace

from map_reduce.client.pipeline.cache_plan import PipelineCache
from map_reduce.execution.pipeline.plan import Feed, PipelinePlan
from map_reduce.job import Options
from map_reduce.messages.entry_names import has_v0_3_call_results
from map_reduce.session.cluster import Session


def preserve_legacy_batching(
    session: Session, pipeline: PipelinePlan, options: Options
) -> PipelinePlan:
    """Disable content-based batching for functions that have cached results from version 0.3."""
    session.check_usable()
    stages = list(pipeline.stages)
    cache = PipelineCache(session, pipeline, (), (), options, "")
    keyed = cache.add_call_keys([stage.describe_for_master() for stage in stages])
    for before, stage in enumerate(keyed, -1):
        if stage.calls is not None and stages[before].rebatches:
            key = stage.calls.cache_key
            entries = session.cache.find([key]).get(key, ())
            if any(has_v0_3_call_results(entry.name) for entry in entries):
                feeds = (Feed(stages[before].feeds[0].input),)
                stages[before] = replace(stages[before], feeds=feeds)
    return PipelinePlan(tuple(stages))
