"""Looks up a job's splits in the cache, and builds the job's :class:`CachePlan`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.cache.store import EntryOwner, find_results
from map_reduce.client.cache.code_warnings import (
    NAMESPACE_HINT,
    CachedCode,
    list_changed_parts,
    sample_keys,
    warn_about_invalidated_results,
    warn_about_uncacheable_code,
)
from map_reduce.client.cache.feeds import (
    CachedFeed,
    choose_ranges,
    explain_unusable_entries,
    is_complete,
    measure_ranges,
)
from map_reduce.client.cache.last_run import FeedRun, load_last_run, save_run
from map_reduce.client.cache.outdated_splits import SHARED_RESULTS, EntryCheck, name_few_files
from map_reduce.client.cache.renamed_functions import NameResolver
from map_reduce.client.cache.summary import FeedHistory, summarize_reuse
from map_reduce.fingerprints.process import VARIABLE_PART
from map_reduce.job import Options
from map_reduce.messages import CachedInput, CachedSplit, CachePlan, ObjectTokens, get_split_bytes
from map_reduce.messages.cache import FileTracking
from map_reduce.messages.entry_names import OutputName
from map_reduce.scheduling.jobs.partitioning import CELLS_MAX, partitions_for
from map_reduce.session.cluster import Session

FEWER_PARTITIONS_MAX = 4
"""Maximum factor by which a job reduces its partition count to match its cached entries."""

_KEYS_RUN_IN_PROCESS: set[str] = set()
"""One key of each feed that this process has run."""


class FeedLookupResult(NamedTuple):
    """The result of looking up one feed: its cached entries, and the record of its last run.

    Attributes:
        obstacles: for each split key, the reason why this job cannot use some of the split's
            entries.
        is_sweep: whether the last run also happened in this process, as in a parameter sweep.
        per_item: whether the splits without entries can still reuse results by item.
    """

    feed: CachedFeed
    cached: CachedInput
    run: FeedRun
    last_run: FeedRun | None
    obstacles: Mapping[str, str]
    is_sweep: bool
    per_item: bool

    def summary(self, *, is_forecast: bool = False) -> str:
        history = FeedHistory(self.run, self.last_run, self.obstacles)
        text = summarize_reuse(
            self.feed, self.cached.splits, history, is_forecast=is_forecast, per_item=self.per_item
        )
        return f"{self.feed.name}: {text}" if self.feed.name else text

    def list_code(self) -> list[CachedCode]:
        keys = [split.key for split in filter(None, self.cached.splits)]
        fingerprints = self.feed.fingerprint, self.feed.combining.fingerprint
        return [
            CachedCode(fingerprint, keys, "splits") for fingerprint in filter(None, fingerprints)
        ]

    def tokens(self) -> Iterator[tuple[str, str]]:
        feed = self.feed
        for source in (feed.fingerprint, feed.combining.fingerprint, *feed.contents):
            yield from () if source is None else source.tokens


class JobLookupResult(NamedTuple):
    """The cache lookup results for all feeds of one job."""

    feeds: tuple[FeedLookupResult, ...]

    def summary(self, *, is_forecast: bool = False) -> str:
        """Describe what is reused from the cache, and why the rest is not."""
        return ". ".join(found.summary(is_forecast=is_forecast) for found in self.feeds)

    def tokens(self) -> ObjectTokens:
        return tuple(sorted({token for found in self.feeds for token in found.tokens()}))

    def plan(self, files: FileTracking) -> CachePlan:
        inputs = tuple(found.cached for found in self.feeds)
        return CachePlan(inputs, self.tokens(), self.summary(), files=files)

    def count_partitions(self, slots: int) -> int:
        """Return the number of partitions to use for shuffling these feeds.

        The count of the cached entries is preferred, because entries with a different count have to
        be unpickled and repartitioned.
        """
        splits = shuffled_bytes = 0
        bytes_by_partitions: Counter[int] = Counter()
        for found in self.feeds:
            for source, split in zip(found.feed.splits, found.cached.splits, strict=True):
                splits += 1
                ranges = () if split is None else split.ranges
                if not (found.feed.combining.shrinks_output or is_complete(ranges, None)):
                    shuffled_bytes += get_split_bytes(source)
                for cached in ranges:
                    name = OutputName.parse(cached.entry.name)
                    assert name is not None
                    bytes_by_partitions[name.partitions] += cached.entry.size_bytes
        wanted = partitions_for(splits, slots, shuffled_bytes + bytes_by_partitions.total())
        for usual, _ in bytes_by_partitions.most_common(1):
            if usual * FEWER_PARTITIONS_MAX >= wanted and usual * splits <= CELLS_MAX:
                return usual
        return wanted


class CacheLookup:
    """Looks up one job's feeds in the cache, and records its run."""

    def __init__(self, session: Session, job_name: str, options: Options) -> None:
        assert options.caching is not None
        store = session.cache
        self.is_inline = session.inline is not None
        self.session = session
        self.cache = options.caching
        self.names = NameResolver(store, options.caching)
        self.store = store
        self.job_name = job_name
        self._skips = options.skip is not None

    @property
    def is_local(self) -> bool:
        """Whether the workers certainly see the same files as this process."""
        return self.is_inline or self.session.is_embedded

    def look_up(self, feeds: Sequence[CachedFeed]) -> JobLookupResult:
        return JobLookupResult(tuple(map(self._look_up_feed, feeds)))

    def mark_used(self, feed: CachedFeed) -> None:
        """Delay the eviction of a feed's entries, without checking them."""
        self.store.find({key for own in feed.list_keys() for key in own})

    def record_run(
        self, use: JobLookupResult, job_id: str, others: Iterable[CachedCode] = ()
    ) -> None:
        """Record the feeds, so that the next run can report what has changed.

        This also emits any warnings about the code of the feeds and of ``others``.
        """
        owner = EntryOwner(job_id, self.job_name)
        codes = [*(code for found in use.feeds for code in found.list_code()), *others]
        self.names.record_run(owner, codes)
        warn_about_uncacheable_code(self.store, owner, codes)
        for found in use.feeds:
            if found.run != found.last_run:
                self._warn_about_unnoticed_changes(found)
                save_run(self.store, owner, found.feed, found.run)
            _KEYS_RUN_IN_PROCESS.update(found.run.keys[:1])

    def _warn_about_unnoticed_changes(self, found: FeedLookupResult) -> None:
        """Warn if nothing is reused only because of environment variables, or of namespaces.

        Other changes, such as code edits, need no warning: the user knows about them, and the
        report lists them.
        """
        last = found.last_run
        run = found.run
        if last is None or any(split and split.ranges for split in found.cached.splits):
            return
        changed = list_changed_parts(last.parts, run.parts)
        if not changed:
            return
        if all(name.startswith(VARIABLE_PART) for name in changed):
            hint = 'To keep results across such changes, pass Options(cache=Cache(version="1"))'
            keys = last.keys
        elif found.feed.fingerprint.namespaces.issuperset(changed) and not found.is_sweep:
            hint = NAMESPACE_HINT
            # Look for this run's input under the last run's code, since the input can differ too.
            code = found.feed.fingerprint._replace(digest=last.digest)
            earlier = found.feed._replace(fingerprint=code)
            keys = sample_keys([key for own in earlier.list_keys() for key in own])
        else:
            return
        if find_results(self.store, keys):
            warn_about_invalidated_results(self.job_name, last.parts, run.parts, changed, hint)

    def _look_up_feed(self, feed: CachedFeed) -> FeedLookupResult:
        keys = feed.list_keys()
        entries = find_results(self.store, {key for own in keys for key in own})
        found = (entry for own in entries.values() for entry in own)
        check = EntryCheck(self.store, found, is_local=self.is_local)
        changed = name_few_files({entry.key: why for entry, why in check.outdated.items() if why})
        entries = {
            key: [entry for entry in own if entry not in check.outdated]
            for key, own in entries.items()
        }
        splits: list[CachedSplit | None] = []
        obstacles: dict[str, str] = {}
        for content, own_keys in zip(feed.contents, keys, strict=True):
            if content is None:
                splits.append(None)
                continue
            usable = {
                key: choose_ranges(
                    entries.get(key, ()), content.place, feed.combining, skips=self._skips
                )
                for key in own_keys
            }
            key, ranges = max(usable.items(), key=lambda pair: measure_ranges(pair[1]))
            own = entries.get(key, ())
            is_shared = self.cache.per_item and not check.claim_results([r.entry for r in ranges])
            ranges = tuple(
                replace(one, checked=check.checked.get(one.entry, b""))
                for one in (() if is_shared else ranges)
            )
            splits.append(CachedSplit(key, content.place, ranges, content.stamps))
            if is_complete(ranges, None):
                continue
            if is_shared or key in changed:
                obstacles[key] = SHARED_RESULTS if is_shared else changed[key]
            elif len(own) > len(ranges):
                obstacles[key] = explain_unusable_entries(
                    own, content.place, feed.combining, skips=self._skips
                )
        cached = CachedInput(feed.stage, feed.input, tuple(splits), combiner=feed.combining.tag)
        last_run = load_last_run(self.store, self.job_name, feed)
        run = FeedRun.of(feed, sample_keys([split.key for split in filter(None, splits)]))
        is_sweep = last_run is not None and not _KEYS_RUN_IN_PROCESS.isdisjoint(last_run.keys)
        return FeedLookupResult(
            feed, cached, run, last_run, obstacles, is_sweep, self.cache.per_item
        )
