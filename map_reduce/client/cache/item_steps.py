"""Chooses the functions whose slow calls are cached by item (``execution/cache/by_item/``)."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from functools import partial
from types import FunctionType
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.cache.store import EntryOwner
from map_reduce.client.cache.call_keys import derive_call_key, describe_steps, is_named_function
from map_reduce.client.cache.code_warnings import CachedCode
from map_reduce.client.cache.item_runs import find_series
from map_reduce.client.cache.last_run import save_run_metadata
from map_reduce.client.cache.lookup import CacheLookup, JobLookupResult
from map_reduce.client.cache.outdated_splits import read_dependencies
from map_reduce.client.cache.plan_fingerprints import Fingerprinter
from map_reduce.client.inputs.files.line_numbers import uses_key
from map_reduce.client.inputs.kinds import SourceInput
from map_reduce.counters import PerTask
from map_reduce.execution.cache.by_item.memo import STATE
from map_reduce.execution.cache.by_item.sites import is_users, list_sites
from map_reduce.fingerprints.walk import UNKNOWN_PART
from map_reduce.job import Job
from map_reduce.messages import CachePlan, ObjectTokens, derive_key
from map_reduce.messages.cache import CachedFunction, ItemCachePlan
from map_reduce.messages.entry_names import REUSED_KEYS_PREFIX, ResultFileName, holds_call_results
from map_reduce.messages.identifiers import Member
from map_reduce.messages.item_cache import UseRecord
from map_reduce.pickling.ownership import unwrap_transparent
from map_reduce.plan import plan
from map_reduce.shipping.function_state import keeps_state
from map_reduce.util.plurals import format_count

_SEED = (
    "its random numbers depend on the item's position under Options(seed=). Remove the seed, and "
    "derive any random numbers from the item"
)

_KEEP_ITEMS_APART = (plan.MapItems, plan.FilterItems, plan.SampleItems)
_ONLY_STORE_ITEMS = (plan.StoreItems, plan.CountItems, plan.WriteFiles)


class _Use(NamedTuple):
    """A function of a job, before it has a key."""

    function: Any
    cached: CachedFunction


class _Functions(NamedTuple):
    """A job's functions with their keys. ``codes`` has those that a version identifies by name."""

    functions: list[CachedFunction]
    tokens: ObjectTokens
    codes: list[CachedCode]


def plan_item_cache(
    lookup: CacheLookup,
    work: Job | plan.PipelinePlan,
    sources: Sequence[object],
    cache: CachePlan | None,
    job_id: str,
    registry: Member,
) -> ItemCachePlan | None:
    """Return how a job caches by item, or None if it calls no function that can be slow.

    Args:
        cache: the entries that the job reuses. The results in them serve no further item.
            If the job has such a plan, its run has been recorded with :func:`list_item_code`.
    """
    functions, tokens, codes = _describe(lookup, work, sources)
    memo_keys = {one.key for one in functions}
    if not isinstance(work, Job) and any(stage.fused_calls for stage in work.stages):
        described = describe_steps(work, lookup)
        has_version = lookup.cache.version is not None
        for label in (call.label for stage in work.stages for call in stage.fused_calls):
            calls = described[-label.number]
            functions.append(
                CachedFunction(label.number, 0, label.text, calls.key, has_version=has_version)
            )
            tokens = tuple(sorted({*tokens, *calls.fingerprint.tokens}))
    if not functions:
        return None
    if cache is None:
        lookup.record_run(JobLookupResult(()), job_id, codes)
    found = lookup.store.find({one.key for one in functions if one.key}, is_automatic=True)
    stored = {key for key, own in found.items() if any(holds_call_results(e.name) for e in own)}
    functions = [replace(one, has_results=one.key in stored) for one in functions]
    series = find_series()
    run = series or os.urandom(16).hex()
    planned = ItemCachePlan(run, bool(series), lookup.job_name, registry, (*functions,), tokens)
    if stored & memo_keys:
        splits = (split for read in (cache.inputs if cache else ()) for split in read.splits)
        entries = (one.entry for split in filter(None, splits) for one in split.ranges)
        summaries = filter(None, read_dependencies(lookup.store, entries).values())
        used = UseRecord([result_id for one in summaries for result_id in one.result_ids])
        owner = EntryOwner(job_id, lookup.job_name)
        name = REUSED_KEYS_PREFIX + os.urandom(8).hex()
        save_run_metadata(lookup.store, owner, planned.notes_key, name, used)
    return planned


def list_item_code(lookup: CacheLookup, work: Job | plan.PipelinePlan) -> list[CachedCode]:
    """Return the functions whose results by item are kept across edits, because of a version."""
    return [] if lookup.cache.version is None else _describe(lookup, work, ()).codes


def forecast_items(lookup: CacheLookup, work: Job | plan.PipelinePlan) -> list[str]:
    """Return a sentence for each function that has results by item, or cannot have any."""
    functions = _describe(lookup, work, ()).functions
    found = lookup.store.find({one.key for one in functions if one.key}, is_automatic=True)
    sentences = []
    for one in functions:
        files = (ResultFileName.parse(entry.name) for entry in found.get(one.key, ()))
        if count := sum(file.rows for file in files if file):
            results = format_count(count, "result")
            sentences.append(f"{one.name}: can reuse up to {results} by item")
        elif one.obstacle:
            sentences.append(f"{one.name}: reuses nothing by item, because {one.obstacle}")
    return [*dict.fromkeys(sentences)]


def _describe(
    lookup: CacheLookup, work: Job | plan.PipelinePlan, sources: Sequence[object]
) -> _Functions:
    """Return the functions, with the keys of any earlier names that the user has taken over."""
    if not lookup.cache.per_item:
        return _Functions([], (), [])
    described = _derive_keys(lookup, work, sources)
    is_renamed = lookup.names.choose(described.codes)
    return _derive_keys(lookup, work, sources) if is_renamed else described


def _derive_keys(
    lookup: CacheLookup, work: Job | plan.PipelinePlan, sources: Sequence[object]
) -> _Functions:
    fingerprinter = Fingerprinter(lookup)
    functions = []
    codes = []
    tokens: set[tuple[str, str]] = set()
    code_by_key: dict[str, object] = {}
    uses = _list_job_uses(work) if isinstance(work, Job) else _list_plan_uses(work, sources)
    for function, cached in uses:
        if cached.obstacle or keeps_state(function):
            functions.append(replace(cached, obstacle=cached.obstacle or STATE))
            continue
        fingerprint = fingerprinter.fingerprint_functions([function])
        # No later run has the same key, and another warning says so.
        if any(UNKNOWN_PART in name for name in fingerprint.parts):
            continue
        if is_named_function(function):
            lookup.names.check_unique(function, fingerprint, cached.name)
        key = derive_call_key(fingerprint)
        has_namesake = code_by_key.setdefault(key, fingerprint.ignored) != fingerprint.ignored
        # A version identifies a function by its name, which cannot tell two lambdas apart.
        if lookup.cache.version is not None and (has_namesake or not _has_name(function)):
            key = derive_key(key, ascii(fingerprint.ignored))
        elif lookup.cache.version is not None:
            codes.append(CachedCode(fingerprint, [key], "calls", is_automatic=True))
        tokens.update(fingerprint.tokens)
        functions.append(replace(cached, key=key, has_version=lookup.cache.version is not None))
    return _Functions(functions, tuple(sorted(tokens)), codes)


def _has_name(function: Any) -> bool:
    function = unwrap_transparent(function)
    if isinstance(function, partial):
        parts = (function.func, *function.args, *function.keywords.values())
        return all(map(_has_name, parts))
    return not (isinstance(function, FunctionType) and function.__name__ == "<lambda>")


def _list_job_uses(job: Job) -> list[_Use]:
    if isinstance(job.map, PerTask) or not is_users(job.map):
        return []
    obstacle = "" if job.options.seed is None else _SEED
    cached = CachedFunction(0, 0, "map", obstacle=obstacle, uses_key=uses_key(job.map))
    return [_Use(job.map, replace(cached, owns_items=True))]


def _list_plan_uses(pipeline: plan.PipelinePlan, sources: Sequence[object]) -> list[_Use]:
    """Return each function once, even if several feeds have its step."""
    uses: dict[tuple[int, int], _Use] = {}
    for operation, has_own_items, is_last in _iter_operations(pipeline, sources):
        label = operation.label
        obstacle = "" if getattr(operation, "seeder", None) is None else _SEED
        for site in list_sites(operation):
            cached = CachedFunction(label.number, site.position, label.text, obstacle=obstacle)
            earlier = uses.get((label.number, site.position))
            owns_items = has_own_items and site.consumes
            # A filter uses only the truth value of a result.
            passes_results = not (is_last or isinstance(operation, plan.FilterItems))
            if earlier is not None:
                assert earlier.function is site.function
                owns_items &= earlier.cached.owns_items
                passes_results |= earlier.cached.passes_results
            cached = replace(
                cached,
                owns_items=owns_items,
                drops_items=site.consumes,
                passes_results=passes_results,
            )
            uses[label.number, site.position] = _Use(site.function, cached)
    return [*uses.values()]


def _iter_operations(
    pipeline: plan.PipelinePlan, sources: Sequence[object]
) -> Iterator[tuple[plan.ItemOperation, bool, bool]]:
    """Yield each operation, whether its items are separate copies, and whether it is the last."""
    has_readers = any(isinstance(source, SourceInput) for source in sources)
    for stage in pipeline.stages:
        # The reader of a Source can keep its records, and a join can repeat its rows.
        chains = [(feed.operations, feed.input.stage or not has_readers) for feed in stage.feeds]
        later = getattr(stage.later or stage.output, "operations", ())
        chains.append((later, not isinstance(stage.output, plan.JoinGroups)))
        for operations, has_own_items in chains:
            for count, operation in enumerate(operations):
                is_apart = all(isinstance(one, _KEEP_ITEMS_APART) for one in operations[:count])
                is_stored = operations is later or isinstance(stage.output, _ONLY_STORE_ITEMS)
                is_last = is_stored and count == len(operations) - 1
                yield operation, bool(has_own_items) and is_apart, is_last
