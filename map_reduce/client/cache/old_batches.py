"""Keeps the batches of version 0.3 for functions whose answers that version has stored.

It cut batches by position, and stored each answer under a digest of the whole batch. Batches that
are cut by content would find none of these answers.
"""

from __future__ import annotations

from msgspec.structs import replace

from map_reduce.cache.store import CacheStore
from map_reduce.client.cache.calls import describe_calls
from map_reduce.execution.pipeline import plan
from map_reduce.job import Cache
from map_reduce.messages.entry_names import is_journal_of_0_3


def keep_old_batches(
    pipeline: plan.PipelinePlan, store: CacheStore, cache: Cache
) -> plan.PipelinePlan:
    """Return the plan, in which the batches for such functions are not cut again."""
    stages = list(pipeline.stages)
    for index, stage in enumerate(stages):
        if stage.recuts_batches:
            call = stages[index + 1].call
            assert call is not None
            key = describe_calls(0, "", call.function, cache, call.label.number).key
            if any(is_journal_of_0_3(entry.name) for entry in store.find([key]).get(key, ())):
                stages[index] = replace(stage, feeds=(plan.Feed(stage.feeds[0].input),))
    return plan.PipelinePlan(tuple(stages))
