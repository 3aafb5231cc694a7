"""Determines the cache entries that each map attempt reads or writes."""

from __future__ import annotations

from msgspec.structs import replace

from map_reduce.messages import CachedSplit, CacheWork, JobSpec, derive_work_key
from map_reduce.scheduling.jobs.tasks import MapTask, StageTasks


class StageCache:
    """The part of a job's :class:`~map_reduce.messages.cache.CachePlan` for one stage."""

    def __init__(self, spec: JobSpec, stage: StageTasks) -> None:
        assert spec.cache is not None
        self._label = spec.name
        self._tokens = spec.cache.tokens
        self._starts = (0, *stage.input_ends)
        self._inputs = {
            read.input: read for read in spec.cache.inputs if read.stage == stage.number
        }

    def work(self, task: MapTask, input_: int) -> CacheWork | None:
        """Return the cache instructions for an attempt at a task, or None if it is uncached."""
        if (read := self._inputs.get(input_)) is None:
            return None
        number = task.index - self._starts[input_]
        split = (
            read.splits[number] if read.splits else CachedSplit(derive_work_key(read.salt, number))
        )
        if split is None:
            return None
        overlapping = tuple(
            cached
            for cached in split.ranges
            if (cached.last is None or cached.last > task.first)
            and (task.last is None or cached.first < task.last)
        )
        return CacheWork(
            replace(split, ranges=overlapping), self._tokens, self._label, read.combiner
        )
