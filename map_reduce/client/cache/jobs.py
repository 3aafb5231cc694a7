"""Describes a job with a map and a reduce function as a single feed, for a cache lookup."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence

import msgspec

from map_reduce.client.cache.code_warnings import CachedCode
from map_reduce.client.cache.combiners import describe_combining
from map_reduce.client.cache.costly_functions import can_access_files
from map_reduce.client.cache.feeds import CachedFeed, add_fingerprint_part, with_epoch
from map_reduce.client.cache.lookup import CacheLookup, JobLookupResult
from map_reduce.client.inputs.kinds import AnyInput, FileInput
from map_reduce.client.inputs.seeding import describe_job_seed_paths
from map_reduce.client.inputs.splitter import InputSplitter, SplitInput
from map_reduce.client.inputs.stable.contents import get_format_key_fields
from map_reduce.fingerprints import fingerprint_code
from map_reduce.job import Job
from map_reduce.messages import BlockRef, CachePlan
from map_reduce.messages.cache import FileTracking
from map_reduce.messages.identifiers import digest_of
from map_reduce.session.cluster import Session


def open_lookup(session: Session, job: Job) -> CacheLookup:
    """Return a ``CacheLookup`` for a job. Raises ConfigError if the session has no cache."""
    return CacheLookup(session, job.name, job.options)


def look_up_job(
    lookup: CacheLookup, job: Job, sources: Sequence[object], split_input: SplitInput
) -> JobLookupResult:
    """Look up a job's only feed in the cache. Raises ConfigError for a missing dependency."""
    cache = job.options.caching
    assert cache is not None
    functions = {"map": job.map, **({"sort": True} if job.sort else {})}
    code = fingerprint_code(functions, cache, is_inline=lookup.is_inline)
    exact = CachedFeed(
        stage=0,
        input=0,
        fingerprint=code,
        splits=split_input.splits,
        contents=split_input.contents,
        combining=describe_combining(
            job.reduce, job.combine, cache, job.sort_values, is_inline=lookup.is_inline
        ),
        reading=digest_formats(sources),
    )

    def describe() -> CachedFeed:
        named = lookup.names.apply(exact.fingerprint)
        feed = exact._replace(fingerprint=with_epoch(named))
        return (
            feed if job.options.seed is None else _with_seed(feed, job, sources, split_input.ends)
        )

    if cache.version is not None:
        keys = [key for own in describe().list_keys() for key in own]
        lookup.names.choose([CachedCode(exact.fingerprint, keys, "splits")])
    return lookup.look_up([describe()])


def plan_job(job: Job, use: JobLookupResult) -> CachePlan:
    """Return the cache plan of a job without stages."""
    assert job.options.caching is not None
    costly = [0] if can_access_files([job.map, job.combine]) else []
    return use.plan(FileTracking(job.options.caching.version is not None, frozenset(costly)))


def record_run(lookup: CacheLookup, job: Job, use: JobLookupResult, job_id: str) -> None:
    """Record a job's run, and warn about its code."""
    codes = []
    if lookup.cache.per_item:
        # Imported lazily, because few jobs cache by item.
        from map_reduce.client.cache.item_steps import list_item_code

        codes = list_item_code(lookup, job)
    lookup.record_run(use, job_id, codes)


def _with_seed(
    feed: CachedFeed, job: Job, sources: Sequence[object], ends: Sequence[int]
) -> CachedFeed:
    """Return a feed whose keys also depend on the seed, and on the input of each split."""
    inputs = describe_job_seed_paths(sources)
    numbers = (bisect_right(ends, index) for index in range(len(feed.contents)))
    contents = [
        content and content.with_dependencies(number, inputs[number])
        for content, number in zip(feed.contents, numbers, strict=True)
    ]
    fingerprint = add_fingerprint_part(feed.fingerprint, "the seed", str(job.options.seed))
    return feed._replace(fingerprint=fingerprint, contents=contents)


def digest_formats(sources: Iterable[object]) -> bytes:
    """Return a digest of the formats in which the file inputs among ``sources`` are read."""
    formats = [
        get_format_key_fields(source.format) for source in sources if isinstance(source, FileInput)
    ]
    return digest_of(msgspec.msgpack.encode(formats))


def split_without_storing(session: Session, sources: Sequence[AnyInput], slots: int) -> SplitInput:
    """Split the inputs exactly as a job with a cache would, but without storing any blocks."""

    def put(data: bytes) -> BlockRef:
        return BlockRef("", len(data), b"")

    return InputSplitter(session, slots, put, lambda: None, stable=True).split(sources)


def forecast_reuse(session: Session, job: Job, sources: Sequence[AnyInput], slots: int) -> str:
    """Describe what a job would reuse from the cache if it ran now."""
    lookup = open_lookup(session, job)
    split_input = split_without_storing(session, sources, slots)
    sentences = [look_up_job(lookup, job, sources, split_input).summary(is_forecast=True)]
    if lookup.cache.per_item:
        from map_reduce.client.cache.item_steps import forecast_items

        sentences += forecast_items(lookup, job)
    return ". ".join(sentences)
