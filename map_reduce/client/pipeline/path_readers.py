"""Determines which results a pipeline reuses for the paths among its items.

Any step could be the one that reads a file. So a result counts as reused only if all steps are
unchanged, up to the first one with call limits. See ``client/cache/edited_files.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from types import FunctionType
from typing import NamedTuple

from map_reduce.cache.store import CacheStore
from map_reduce.client.cache.call_keys import CachedCalls
from map_reduce.client.cache.edited_files import FileWatch, PathUse, list_chunk_uses
from map_reduce.client.cache.lineage import Lineage, SourceSplits
from map_reduce.client.cache.lookup import JobLookupResult
from map_reduce.client.cache.plan_fingerprints import FeedCode, StageCode
from map_reduce.client.inputs.stable.contents import SplitContent, digest_values
from map_reduce.plan import plan


class _Hop(NamedTuple):
    """A feed that a source's items pass through, with its stage and position in that stage."""

    stage: int
    position: int
    feed: plan.Feed
    code: FeedCode


class PathReaders(NamedTuple):
    """A pipeline's plan, with the results of its cache lookup."""

    pipeline: plan.PipelinePlan
    codes: Sequence[StageCode]
    calls: Mapping[int, CachedCalls]
    lineage: Lineage
    lookup: JobLookupResult
    store: CacheStore
    per_item: bool

    def watch(self, sources: Sequence[SourceSplits]) -> FileWatch | None:
        """Warn about the first edited file. Return a watch if the run must stamp its files."""
        watch = FileWatch(assumes_reuse=bool(self.calls))
        is_tracked = self.per_item and bool(self.calls)
        for number, source in enumerate(sources):
            if any(content and content.paths for content in source.contents):
                uses = self._list_uses(number, source.contents)
                watch.check([use._replace(is_tracked=is_tracked) for use in uses])
        policies = (stage.call.policy for stage in self.pipeline.stages if stage.call)
        return None if any(policy.is_dry or policy.calls_max == 0 for policy in policies) else watch

    def _list_uses(self, source: int, contents: Sequence[SplitContent | None]) -> Iterator[PathUse]:
        route = [*self._follow(source)]
        outputs = (self.pipeline.stages[hop.stage - 1].output for hop in route)
        limits = [getattr(output, "limit", None) for output in outputs]
        call_keys = [self.calls[hop.stage].key for hop in route if hop.stage in self.calls]
        digests = [hop.code.fingerprint.digest for hop in route if hop.code.is_cached]
        code = digest_values(digests, call_keys, ascii([*filter(None, limits)]))
        # The likeliest step to read the file is a map, then a call, then a filter or a key.
        reader = _find_hop(route, _is_map)
        if reader is None and not call_keys:
            reader = _find_hop(route, _inspects_items)

        if reader is not None:
            for found in self.lookup.feeds:
                is_reader = (found.feed.stage, found.feed.input) == (reader.stage, reader.position)
                if is_reader and not reader.feed.input.stage:
                    yield from list_chunk_uses(code, contents, found.cached.splits)
                    return
            is_reused = (reader.feed.input.stage or reader.stage) in self.lineage.reused
        elif call_keys:
            is_reused = bool(self.store.find(call_keys))
        else:
            return
        for content in filter(None, contents):
            for item in content.paths:
                # Only a call's result is independent of the item's neighbours.
                digest = item.digest if reader is None and item.digest else content.digest
                yield PathUse(item.path, code + digest, is_reused)

    def _follow(self, source: int) -> Iterator[_Hop]:
        """Yield the feeds that receive a source's items, up to the first one with call limits."""
        reached: set[int] = set()
        for number, stage in enumerate(self.pipeline.stages, 1):
            for position, feed in enumerate(stage.feeds):
                read = feed.input
                if read.stage in reached or (not read.stage and read.source == source):
                    reached.add(number)
                    yield _Hop(number, position, feed, self.codes[number - 1].feeds[position])
                    if stage.call is not None:
                        return


def _is_map(operation: plan.ItemOperation) -> bool:
    return isinstance(operation, plan.MapItems | plan.FlatMapItems | plan.MapBatches)


def _inspects_items(operation: plan.ItemOperation) -> bool:
    if isinstance(operation, plan.KeyItems):
        return type(operation.key) is FunctionType
    return isinstance(operation, plan.FilterItems)


def _find_hop(route: Sequence[_Hop], matches: Callable[[plan.ItemOperation], bool]) -> _Hop | None:
    """Return the first cached feed that has a matching operation."""
    for hop in route:
        if hop.code.is_cached and any(map(matches, hop.feed.operations)):
            return hop
    return None
