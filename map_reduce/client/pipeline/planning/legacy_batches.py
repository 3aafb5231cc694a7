"""Keeps the batch boundaries of version 0.3 for functions whose results that version cached.

Version 0.3 split batches by position, and stored each call result under a digest of the whole
batch. Batches that are split by content would miss all of these results.
"""

from __future__ import annotations

from msgspec.structs import replace

from map_reduce.client.cache.call_keys import describe_steps
from map_reduce.client.cache.lookup import CacheLookup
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
    for number, calls in describe_steps(pipeline, CacheLookup(session, "", options)).items():
        # Stages are numbered from 1, and the stage before the calls forms their batches.
        before = number - 2
        if stages[before].rebatches:
            entries = session.cache.find([calls.key]).get(calls.key, ())
            if any(has_v0_3_call_results(entry.name) for entry in entries):
                feeds = (Feed(stages[before].feeds[0].input),)
                stages[before] = replace(stages[before], feeds=feeds)
    return PipelinePlan(tuple(stages))
