"""Warns if a run reuses results that a release up to 0.10.0 has stored, and can have got wrong.

The script cannot know whether such a result is wrong, so it keeps its key and is reused. This
module finds the old results, and ``suspect_steps.py`` decides whether they deserve a warning. Most
caches have none, so that module and its analyses are imported lazily.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from map_reduce.cache.store import CacheStore
from map_reduce.client.cache.call_keys import CachedCalls
from map_reduce.client.cache.lookup import CacheLookup, FeedLookupResult
from map_reduce.client.cache.plan_fingerprints import StageCode
from map_reduce.execution.cache.output_file import LENGTH_BYTES, OutputSummary, decode_summary
from map_reduce.execution.pipeline import plan
from map_reduce.execution.step_failures import StepLabel
from map_reduce.job import Job, Options
from map_reduce.messages import CachedStage, CacheEntry
from map_reduce.messages.entry_names import OutputName, has_old_call_results
from map_reduce.util.user_warnings import warn

SAMPLE_ENTRIES = 256
"""Maximum number of a feed's entries that are inspected, and of those with skipped records."""

MAP_LABEL = StepLabel(0, "map")


class OldResults(NamedTuple):
    """Some entries that a release up to 0.10.0 has stored, and whether they omit bad records."""

    entries: Sequence[CacheEntry] = ()
    has_skipped: bool = False


def warn_about_old_job(
    lookup: CacheLookup, job: Job, sources: Sequence[object], found: FeedLookupResult
) -> None:
    """Warn if a job reuses old map outputs that can be wrong."""
    old = _find_old_outputs(lookup.store, found)
    if old.entries:
        from map_reduce.client.cache import suspect_steps

        # The operation is only inspected, so the function's second argument does not matter.
        function: Any = job.map
        step = plan.MapItems(function, label=MAP_LABEL)
        chain = suspect_steps.Chain([step], sources, found.feed.fingerprint, old.has_skipped)
        _warn(lookup, suspect_steps.describe_risk(chain), old.entries)


def warn_about_old_calls(
    lookup: CacheLookup, calls: CachedCalls, function: Any, label: StepLabel = MAP_LABEL
) -> None:
    """Warn if the function of a loop or a job has old call results that can be wrong."""
    old = _find_old_calls(lookup.store, calls)
    if old.entries:
        from map_reduce.client.cache import suspect_steps

        chain = suspect_steps.Chain([plan.MapItems(function, label=label)], (), calls.fingerprint)
        _warn(lookup, suspect_steps.describe_risk(chain), old.entries)


class PipelineReuse(NamedTuple):
    """The cached work of a pipeline.

    Attributes:
        feeds: includes the feeds of reused stages, because this release can have assembled such a
            stage from old entries. The same applies to ``calls``.
    """

    stages: Mapping[int, CachedStage]
    feeds: Sequence[FeedLookupResult]
    calls: Mapping[int, CachedCalls]


def warn_about_old_pipeline(
    lookup: CacheLookup,
    pipeline: plan.PipelinePlan,
    inputs: Sequence[object],
    codes: Sequence[StageCode],
    reuse: PipelineReuse,
    options: Options,
) -> None:
    """Warn about the first of a pipeline's steps whose old results can be wrong."""
    for number, (stage, code) in enumerate(zip(pipeline.stages, codes, strict=True), 1):
        whole = _find_old_stage(lookup.store, reuse.stages.get(number))
        # The last chain has the steps that run on the groups of the stage's shuffle.
        later = getattr(stage.later or stage.output, "operations", ())
        chains = [*(feed.operations for feed in stage.feeds), later]
        fingerprints = [*(feed.fingerprint for feed in code.feeds), code.output]
        for index, operations in enumerate(chains):
            found = [whole, *_iter_old_parts(lookup.store, reuse, number, index)]
            entries = [entry for old in found for entry in old.entries]
            if not entries:
                continue
            from map_reduce.client.cache import suspect_steps

            reads = (feed.input for feed in stage.feeds[index : index + 1])
            chain = suspect_steps.Chain(
                operations,
                [inputs[read.source] for read in reads if not read.stage],
                fingerprints[index],
                any(old.has_skipped for old in found),
                can_skip=options.skip is not None,
                pipeline=None if options.divide_by_time else pipeline,
            )
            if risk := suspect_steps.describe_risk(chain):
                _warn(lookup, risk, entries)
                return


def _iter_old_parts(
    store: CacheStore, reuse: PipelineReuse, stage: int, index: int
) -> Iterator[OldResults]:
    """Yield the old outputs and the old call results of one of a stage's feeds."""
    for found in reuse.feeds:
        if (found.feed.stage, found.feed.input) == (stage, index):
            yield _find_old_outputs(store, found)
    if index == 0 and stage in reuse.calls:
        yield _find_old_calls(store, reuse.calls[stage])


def _find_old_stage(store: CacheStore, stage: CachedStage | None) -> OldResults:
    if stage is None or stage.stored is None or stage.stored.release:
        return OldResults()
    if stage.stored.summary.phase == "skipped":
        return OldResults()
    manifests = store.find([stage.key]).get(stage.key, ())
    return OldResults(manifests, bool(stage.stored.tally.skipped))


def _find_old_calls(store: CacheStore, calls: CachedCalls) -> OldResults:
    entries = store.find([calls.key]).get(calls.key, ())
    return OldResults([entry for entry in entries if has_old_call_results(entry.name)])


def _find_old_outputs(store: CacheStore, found: FeedLookupResult) -> OldResults:
    """Return the old entries in a sample of the entries that a feed reuses."""
    entries = [part.entry for split in filter(None, found.cached.splits) for part in split.ranges]
    skipping = [one for one in entries if (name := OutputName.parse(one.name)) and name.has_skipped]
    summaries = _read_summaries(store, {*_sample(entries), *_sample(skipping)})
    old = [entry for entry, summary in summaries.items() if summary and not summary.release]
    return OldResults(old, not set(old).isdisjoint(skipping))


def _read_summaries(
    store: CacheStore, entries: Iterable[CacheEntry]
) -> dict[CacheEntry, OutputSummary | None]:
    """Read the summaries at the end of cached outputs, without reading the outputs themselves."""
    ends = {entry: max(0, entry.size_bytes - LENGTH_BYTES) for entry in entries}
    lengths = store.read_ranges({entry: [(end, LENGTH_BYTES)] for entry, end in ends.items()})
    sizes = {entry: int.from_bytes(data, "big") for entry, [data] in lengths.items()}
    # Ranges are not verified, so a damaged entry can have any length.
    ranges = {one: [(ends[one] - size, size)] for one, size in sizes.items() if size <= ends[one]}
    return {entry: decode_summary(data) for entry, [data] in store.read_ranges(ranges).items()}


def _sample(entries: Sequence[CacheEntry]) -> Iterable[CacheEntry]:
    return entries[:: len(entries) // SAMPLE_ENTRIES + 1]


def _warn(lookup: CacheLookup, risk: str, entries: Sequence[CacheEntry]) -> None:
    if not risk:
        return
    # Jobs share their results, and this job can store stages that are derived from the old ones.
    names = sorted({lookup.job_name, *lookup.store.read_labels(entries).values()})
    command = "map-reduce cache clear --scripts" if lookup.is_embedded else "map-reduce cache clear"
    commands = " and ".join(f"`{command} {shlex.quote(name)}`" for name in names)
    warn(
        "this run reuses old results, which map-reduce 0.10.0 or earlier has cached and which can "
        f"be wrong: {risk}. To compute them again, run {commands}, which deletes paid results too. "
        'To accept them, call warnings.filterwarnings("ignore", "this run reuses old results")',
        subject="old results",
    )
