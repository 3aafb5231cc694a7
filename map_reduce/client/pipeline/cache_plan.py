"""Builds a pipeline's :class:`CachePlan`, which lists the stages and cache entries to reuse."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.cache.stages import StageStore
from map_reduce.cache.store import EntryOwner
from map_reduce.client.cache.call_files import (
    check_shared_files,
    choose_file_rules,
    describe_shared_change,
)
from map_reduce.client.cache.call_keys import CachedCalls, describe_steps
from map_reduce.client.cache.changed_input import repeats_changed_input
from map_reduce.client.cache.code_warnings import CachedCode
from map_reduce.client.cache.costly_functions import list_costly_steps
from map_reduce.client.cache.feeds import JOIN_PART, CachedFeed, add_fingerprint_part
from map_reduce.client.cache.jobs import digest_formats, split_without_storing
from map_reduce.client.cache.last_run import STEPS_PART, warn_of_changed_limits
from map_reduce.client.cache.lineage import Lineage, SourceSplits
from map_reduce.client.cache.lookup import CacheLookup, FeedLookupResult, JobLookupResult
from map_reduce.client.cache.moved_files import follow_moves
from map_reduce.client.cache.old_calls import check_old_calls
from map_reduce.client.cache.outdated_splits import find_stage_obstacle
from map_reduce.client.cache.plan_fingerprints import FeedCode, describe_stages, has_functions
from map_reduce.client.cache.restoring import restore_bad_records, restore_output
from map_reduce.client.cache.unknown_inputs import warn_about_pipeline_inputs
from map_reduce.client.inputs.kinds import AnyInput, SourceInput
from map_reduce.client.inputs.splitter import SplitInput
from map_reduce.client.inputs.stable.contents import SplitContent
from map_reduce.client.jobs.reusable_work import list_map_keys
from map_reduce.client.pipeline.planning.planner import CallColumns
from map_reduce.job import Options
from map_reduce.messages import (
    BlockRef,
    CachedInput,
    CachedStage,
    CachePlan,
    ObjectTokens,
    PartItems,
    Stage,
    StageInput,
    derive_key,
)
from map_reduce.messages.cache import FileTracking
from map_reduce.plan.plan import PipelinePlan, StoreReceipts
from map_reduce.session.cluster import Session

SEED_PATH_DIGITS = 8


class _FeedLookup(NamedTuple):
    """The cache lookup result for a feed that might have to run.

    ``is_known`` is true if the feed's splits are known before the run.
    """

    found: FeedLookupResult
    read: StageInput
    is_known: bool

    @property
    def cached(self) -> CachedInput:
        feed = self.found.feed
        cached = self.found.cached
        return cached if self.is_known else replace(cached, splits=(), salt=feed.salt)


class PipelineCache:
    """The view of the cache for one run of a pipeline.

    Args:
        inputs: the descriptions of the pipeline's sources.
        names: the names of those sources.

    Attributes:
        suggests_per_item: as in ``SubmittedJob``. :meth:`prepare` sets it.

    Raises:
        ConfigError: the session has no cache, or a declared dependency is missing.
    """

    def __init__(
        self,
        session: Session,
        pipeline: PipelinePlan,
        inputs: Sequence[AnyInput],
        names: Sequence[str],
        options: Options,
        job_name: str,
        call_columns: CallColumns = (),
    ) -> None:
        self.suggests_per_item = False
        # The reasons why stored stages run again, by their numbers.
        self._outdated: dict[int, str] = {}
        self._call_columns = call_columns
        self._session = session
        self._plan = pipeline
        self._inputs = inputs
        self._names = names
        self._options = options
        self._skip = options.skip
        self._lookup = CacheLookup(session, job_name, options)
        self._store = StageStore(session.cache)
        self._job_name = job_name
        self._call_steps = pipeline.list_calls()
        self._calls = describe_steps(pipeline, self._lookup)
        self._codes = describe_stages(pipeline, inputs, self._lookup)

    def add_call_keys(self, stages: Sequence[Stage]) -> Iterator[Stage]:
        """Yield the stages, adding the cache key for call results to each stage with calls."""
        for number, stage in enumerate(stages, 1):
            if stage.calls is None:
                yield stage
            else:
                files = choose_file_rules(self._lookup, self._call_steps[number].policy)
                limits = replace(stage.calls, cache_key=self._calls[number].key, files=files)
                yield replace(stage, calls=limits)

    def identify_code(self, split_input: SplitInput) -> str:
        """Return a digest of the plan's code, up to and including its first stage with calls.

        This also finalizes the fingerprints. Runs with the same digest can share work,
        whatever their limits and later steps. The digest is "" for a run that only counts calls
        or looks up cached results.
        """
        self._choose_names(_group_splits_by_source(split_input))
        parts: list[str | bytes] = []
        for number, (stage, code) in enumerate(zip(self._plan.stages, self._codes, strict=True), 1):
            if stage.call is not None:
                is_free = stage.call.policy.is_dry or stage.call.policy.calls_max == 0
                return "" if is_free else derive_key(*parts, self._calls[number].key)
            parts += (feed.fingerprint.digest for feed in code.feeds)
        return derive_key(*parts)

    def list_keys(self, split_input: SplitInput, earlier: CachePlan) -> dict[str, bool]:
        """Return the keys that this run reads after an earlier job. Raises ClusterError.

        See :data:`~map_reduce.client.jobs.reusable_work.ListKeys`.
        """
        sources = _group_splits_by_source(split_input)
        pending = (stage for stage in earlier.stages if stage.stored is None)
        lineage = Lineage(
            self._plan, self._codes, sources, self._store, self._skip, pending=pending
        )
        keys = {}
        for cached in lineage.list_reusable_stages():
            stage = self._plan.stages[cached.number - 1]
            keys[cached.key] = has_functions([*stage.operations, stage.output])
        for lookup in self._look_up(lineage, sources):
            feed = lookup.found.feed
            operations = self._plan.stages[feed.stage - 1].feeds[feed.input].operations
            map_keys = list_map_keys(lookup.cached, feed.combining.accepted)
            keys |= dict.fromkeys(map_keys, bool(feed.combining.tag) or has_functions(operations))
        return keys

    def prepare(
        self,
        split_input: SplitInput,
        job_id: str,
        put: Callable[[bytes], BlockRef],
        put_lasting: Callable[[bytes], BlockRef],
    ) -> CachePlan:
        """Return a job's cache plan, and store the blocks that it reuses.

        Raises:
            ConfigError: see :func:`check_old_calls` and :func:`check_shared_files`.
            ClusterError: the cluster does not respond.
        """
        for number, calls in self._calls.items():
            call = self._call_steps[number]
            check_old_calls(
                self._lookup, calls, call.function, call.policy, call.label.text, job_id
            )
            check_shared_files(self._lookup, calls.key, call.policy, call.label.text)
        sources = _group_splits_by_source(split_input)
        tokens = self._tokens(split_input)
        restored: dict[str, CachedStage] = {}  # edition -> stage
        with_output: set[str] = set()

        def restore(stage: CachedStage, is_needed: bool) -> bool:
            edition = stage.edition
            found = restored.get(edition) or restore_bad_records(
                stage, self._store, tokens, put_lasting
            )
            if found is not None and is_needed and edition not in with_output:
                found = restore_output(found, self._store, tokens, put)
                with_output.add(edition)
            if found is not None:
                restored[edition] = found
            return found is not None

        lineage = self._choose_stages(sources, restore)
        feeds = self._look_up(lineage, sources)
        use = JobLookupResult(tuple(feed.found for feed in feeds))
        owner = EntryOwner(job_id, self._job_name)
        for feed in self._list_uncached_feeds(use):
            # With per_item, a step whose call limits were removed still finds its results.
            if not (self._lookup.cache.per_item and STEPS_PART in feed.fingerprint.parts):
                warn_of_changed_limits(self._lookup.store, owner, feed)
        warn_about_pipeline_inputs(self._plan, sources, per_item=self._lookup.cache.per_item)
        self._lookup.record_run(use, job_id, (*self._list_code(lineage), *self._list_item_code()))
        cached = (one for one in self._plan.stages if not isinstance(one.output, StoreReceipts))
        calls_functions = any(has_functions(stage.operations) for stage in cached)
        if calls_functions and not (self._calls or self._lookup.cache.per_item):
            self.suggests_per_item = repeats_changed_input(use.feeds)
        sentences = _summarize(lineage, feeds, self._outdated, is_forecast=False)
        sentences += filter(None, map(self._describe_change, self._calls.values()))
        for calls in self._calls.values():
            calls.warn_if_results_not_reused(self._session.cache, self._job_name)
            calls.record_run(self._session.cache, self._job_name, job_id)
            call = self._call_steps[calls.stage]
            for function, columns in self._call_columns:
                if call.function is function:
                    calls.record_columns(self._session.cache, owner, columns)
        stages = (restored.get(stage.edition, stage) for stage in lineage.list_reusable_stages())
        running = (stage for stage in lineage.list_reusable_stages() if stage.stored is None)
        files = FileTracking(
            self._lookup.cache.version is not None,
            list_costly_steps(self._plan),
            {stage.number: stage.edition for stage in running},
            self._job_name,
        )
        return CachePlan(
            tuple(feed.cached for feed in feeds),
            tokens,
            ". ".join(sentences) or ("" if self._calls else self._describe_no_reuse()),
            tuple(stages),
            files=files,
        )

    def describe_expected_reuse(self, slots: int) -> list[str]:
        """Describe what a run would reuse, in sentences. Raises InputError or ClusterError."""
        lineage, feeds = self._look_ahead(self._split_sources(slots))
        sentences = _summarize(lineage, feeds, self._outdated, is_forecast=True)
        sentences += (
            self._describe_change(calls)
            or self._describe_file_change(calls)
            or f"{calls.name}: would reuse the results of successful calls"
            for calls in self._calls.values()
            if calls.stage not in lineage.reused
        )
        return sentences or [self._describe_no_reuse()]

    def _list_uncached_feeds(self, use: JobLookupResult) -> Iterator[CachedFeed]:
        """Yield the feeds that have an uncached split, then the feeds whose calls are all
        uncached."""
        for found in use.feeds:
            is_missing = not all(split and split.ranges for split in found.cached.splits)
            # Skip a feed that has or precedes calls, since these reuse their own cached results.
            stage = found.feed.stage
            has_calls = stage + 1 in self._calls or self._plan.stages[stage - 1].fused_calls
            if is_missing and not has_calls:
                yield found.feed
        for calls in self._calls.values():
            if not self._lookup.store.find([calls.key]):
                yield calls.feed

    def _split_sources(self, slots: int) -> list[SourceSplits]:
        return _group_splits_by_source(split_without_storing(self._session, self._inputs, slots))

    def _describe_no_reuse(self) -> str:
        return "no whole chunk is reused" if self._lookup.cache.per_item else "nothing is reused"

    def _look_ahead(self, sources: Sequence[SourceSplits]) -> tuple[Lineage, list[_FeedLookup]]:
        self._choose_names(sources)
        lineage = self._choose_stages(sources, lambda stage, is_needed: True)
        return lineage, self._look_up(lineage, sources)

    def _choose_names(self, sources: Sequence[SourceSplits]) -> None:
        """Let steps without calls also find results that were cached under earlier names."""
        cache = self._lookup.cache
        names = self._lookup.names
        if cache.version is None:
            return
        lineage = Lineage(self._plan, self._codes, sources, self._store, self._skip)
        codes = (
            code for feed in self._look_up(lineage, sources) for code in feed.found.list_code()
        )
        if names.choose((*codes, *self._list_code(lineage))):
            self._codes = describe_stages(self._plan, self._inputs, self._lookup)

    def _list_code(self, lineage: Lineage) -> Iterator[CachedCode]:
        """Yield a ``CachedCode`` for each stage with calls, and for each part of a reusable
        stage."""
        yield from (calls.code for calls in self._calls.values())
        for stage in lineage.list_reusable_stages():
            code = self._codes[stage.number - 1]
            for fingerprint in (*(feed.fingerprint for feed in code.feeds), code.output):
                yield CachedCode(fingerprint, [stage.key], "stage")

    def _list_item_code(self) -> list[CachedCode]:
        if not self._lookup.cache.per_item:
            return []
        # Imported lazily, because few jobs cache by item.
        from map_reduce.client.cache.item_steps import list_item_code

        return list_item_code(self._lookup, self._plan)

    def _describe_file_change(self, calls: CachedCalls) -> str:
        policy = self._call_steps[calls.stage].policy
        change = describe_shared_change(self._lookup, calls.key, policy)
        return change and f"{calls.name}: {change}"

    def _describe_change(self, calls: CachedCalls) -> str:
        return calls.describe_change(self._session.cache, self._job_name)

    def _tokens(self, split_input: SplitInput) -> ObjectTokens:
        tokens = {
            token for content in filter(None, split_input.contents) for token in content.tokens
        }
        for code in self._codes:
            tokens.update(code.output.tokens, *(feed.fingerprint.tokens for feed in code.feeds))
        tokens.update(*(calls.fingerprint.tokens for calls in self._calls.values()))
        return tuple(sorted(tokens))

    def _choose_stages(
        self, sources: Sequence[SourceSplits], restore: Callable[[CachedStage, bool], bool]
    ) -> Lineage:
        """Decide which stages are reused and which must run.

        A cached stage must run again if a running stage needs its output and that output is gone,
        if one of its files has changed, or if its bad records cannot be restored. Repeat until no
        further stage is affected.
        """
        lost: frozenset[int] = frozenset()
        checked: set[str] = set()
        self._outdated = {}
        while True:
            lineage = Lineage(self._plan, self._codes, sources, self._store, self._skip, lost)
            needed = lineage.list_needed_stages()
            gone = self._find_outdated_stage(lineage, checked)
            gone = gone or {n for n, one in needed.items() if self._store.find_output(one) is None}
            gone = gone or {
                n for n in lineage.reused if not restore(lineage.stages[n], n in needed)
            }
            if not gone:
                return lineage
            lost |= gone

    def _find_outdated_stage(self, lineage: Lineage, checked: set[str]) -> set[int]:
        """Return the first reused stage whose files can have changed, if there is one.

        Args:
            checked: the editions that need no check. This method adds to them.
        """
        for number, stored in lineage.reused.items():
            if stored.edition in checked:
                continue
            states = self._store.read_file_states(stored)
            if (reason := find_stage_obstacle(states, is_local=self._lookup.is_local)) is not None:
                self._outdated[number] = reason
                return {number}
            checked.add(stored.edition)
        return set()

    def _look_up(self, lineage: Lineage, sources: Sequence[SourceSplits]) -> list[_FeedLookup]:
        """Look up the cache entries of the feeds that might have to run.

        The feeds of reused stages are looked up too. That keeps their entries from being evicted,
        so that they are still available when an input file is added.
        """
        feeds = []
        reused = lineage.reused
        recognisable = {stage.number for stage in lineage.list_reusable_stages()}
        for number, (stage, codes) in enumerate(
            zip(self._plan.stages, self._codes, strict=True), 1
        ):
            for index, (feed, code) in enumerate(zip(stage.feeds, codes.feeds, strict=True)):
                read = feed.input
                can_recur = {read.stage, *read.broadcasts} <= {0, *recognisable}
                if code.is_cached and can_recur and lineage.may_be_needed(read):
                    described = self._describe_feed(number, index, read, code, lineage, sources)
                    if number in reused:
                        self._lookup.mark_used(described)
                    else:
                        (own,) = self._lookup.look_up([described]).feeds
                        feeds.append(_FeedLookup(own, read, not read.stage or read.stage in reused))
        return feeds

    def _describe_feed(
        self,
        stage: int,
        index: int,
        read: StageInput,
        code: FeedCode,
        lineage: Lineage,
        sources: Sequence[SourceSplits],
    ) -> CachedFeed:
        fingerprint = code.fingerprint
        if read.broadcasts:
            editions = " ".join(lineage.stages[number].edition for number in read.broadcasts)
            fingerprint = add_fingerprint_part(fingerprint, JOIN_PART, editions)
        seed = self._options.seed
        if seed is not None and not read.stage and type(self._inputs[read.source]) is SourceInput:
            fingerprint = add_fingerprint_part(fingerprint, "the seed", str(seed))
        feed = CachedFeed(stage, index, fingerprint, (), (), code.combining)
        if not read.stage:
            splits, contents = sources[read.source]
            return feed._replace(
                splits=splits,
                contents=[
                    content and _with_derived_seed_path(content, code)
                    for content in follow_moves(contents)
                ],
                name=self._names[read.source] if len(self._names) > 1 else "",
                reading=digest_formats([self._inputs[read.source]]),
            )
        earlier = lineage.stages[read.stage]
        content = SplitContent(bytes.fromhex(derive_key(earlier.edition, *code.numbers)))
        counts = (0,) if earlier.stored is None else earlier.stored.counts
        return feed._replace(
            splits=[PartItems(b"", None, count) for count in counts],
            contents=[content] * len(counts),
            name=f"output of stage {lineage.label(read.stage)}",
            salt=feed.derive_keys([content.digest])[0],
        )


def _with_derived_seed_path(content: SplitContent, code: FeedCode) -> SplitContent:
    return content._replace(place=derive_key(content.place, *code.numbers)[:SEED_PATH_DIGITS])


def _group_splits_by_source(split_input: SplitInput) -> list[SourceSplits]:
    return [
        SourceSplits(split_input.splits[start:end], split_input.contents[start:end])
        for start, end in pairwise((0, *split_input.ends))
    ]


def _summarize(
    lineage: Lineage,
    feeds: Sequence[_FeedLookup],
    outdated: Mapping[int, str],
    *,
    is_forecast: bool,
) -> list[str]:
    sentences = []
    if reused := [n for n, stored in lineage.reused.items() if stored.summary.phase == "done"]:
        labels = (str(lineage.label(number)) for number in reused)
        stages = f"stage{'s' if len(reused) > 1 else ''} {', '.join(labels)}"
        sentences.append(f"{'would reuse' if is_forecast else 'reused'} {stages}")
    likely = _list_likely_feeds(lineage, feeds)
    sentences += dict.fromkeys(feed.found.summary(is_forecast=is_forecast) for feed in likely)
    for number, reason in outdated.items():
        is_named = any(one.found.obstacles for one in feeds if one.found.feed.stage == number)
        if reason and not is_named:
            runs = "would run" if is_forecast else "runs"
            sentences.append(f"stage {lineage.label(number)} {runs} again: it was {reason}")
    return sentences


def _list_likely_feeds(lineage: Lineage, feeds: Sequence[_FeedLookup]) -> Iterator[_FeedLookup]:
    """Yield the feeds that have splits, including only the likelier strategy of each join.

    If a join's small side has not run yet, assume a shuffle join if that has cache entries from an
    earlier run, and a broadcast join otherwise.
    """
    guesses = dict.fromkeys(lineage.stages, True)
    for feed in feeds:
        if any(split.ranges for split in filter(None, feed.found.cached.splits)):
            guesses[feed.read.unless_broadcast] = False
    shown = (feed for feed in feeds if feed.is_known and feed.found.feed.splits)
    return (feed for feed in shown if lineage.may_be_needed(feed.read, guesses))
