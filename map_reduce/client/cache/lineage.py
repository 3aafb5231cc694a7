"""Decides which stages of a pipeline are reused from the cache.

A stage's key is a digest of its code, the contents of its sources, and the *editions* of the stages
that it depends on. An edition is a random id for one run of a stage. So whenever a stage runs
again, for whatever reason, all entries that depend on it become unreachable, and entries for the
splits of a stage's output can only ever match exactly those splits.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from map_reduce._version import PYTHON
from map_reduce.cache.stages import StageStore
from map_reduce.client.cache.feeds import ENTRY_FORMAT
from map_reduce.client.cache.plan_fingerprints import StageCode
from map_reduce.client.inputs.stable.contents import SplitContent
from map_reduce.job import Skip
from map_reduce.messages import (
    CachedStage,
    Split,
    StageInput,
    StoredStage,
    derive_key,
    derive_work_key,
)
from map_reduce.plan import plan

_UNKNOWN = "0" * 32
"""Placeholder key for a stage that a later run cannot identify."""


class SourceSplits(NamedTuple):
    """The splits of one pipeline source, with the content description of each split."""

    splits: Sequence[Split]
    contents: Sequence[SplitContent | None]


class Lineage:
    """The key, edition and any cached manifest of each stage of a plan, except for the last stage.

    Args:
        lost: the stages that must run although they have a manifest, because their output is gone.
        pending: the stages that another job stores. Equal stages get their editions, so that the
            keys of later stages can be compared with that job's keys.
    """

    def __init__(
        self,
        pipeline: plan.PipelinePlan,
        codes: Sequence[StageCode],
        sources: Sequence[SourceSplits],
        store: StageStore,
        skip: Skip | None,
        lost: frozenset[int] = frozenset(),
        pending: Iterable[CachedStage] = (),
    ) -> None:
        self._pipeline = pipeline
        self._planned = dict(enumerate(pipeline.stages, 1))
        self._codes = dict(enumerate(codes, 1))
        self._sources = sources
        self._skip = skip
        self.stages: dict[int, CachedStage] = {}
        editions = {stage.key: stage.edition for stage in pending}
        for number in range(1, len(codes)):
            key, stored = self._find(number, store)
            if number in lost or key in editions:
                stored = None
            if (
                stored is not None
                and stored.tally.skipped
                and stored.place != self._skip_signature(number)
            ):
                stored = None
            # Rerun a stage with failed calls, so that these calls are retried.
            if stored is not None and stored.tally.records_skipped and self._planned[number].call:
                stored = None
            contents = filter(None, self._contents(number))
            self.stages[number] = CachedStage(
                number,
                key,
                editions.get(key, _make_edition()) if stored is None else stored.edition,
                self._skip_signature(number),
                self._keeps_output(number),
                tuple(stamp for content in contents for stamp in content.stamps),
                stored,
            )

    @property
    def reused(self) -> dict[int, StoredStage]:
        """The stages that are reused from the cache instead of running, by stage number."""
        return {n: stage.stored for n, stage in self.stages.items() if stage.stored is not None}

    def label(self, number: int) -> int:
        """Return the number under which a stage is expected to be displayed to the user."""
        large = [n for n, stored in self.reused.items() if not stored.summary.is_broadcast]
        empty = [n for n, stored in self.reused.items() if stored.summary.phase == "skipped"]
        shown = self._pipeline.label_stages(large).keys() - empty
        return 1 + sum(earlier < number for earlier in shown)

    def list_reusable_stages(self) -> list[CachedStage]:
        """Return the stages that are reused, or that a later run can reuse."""
        return [stage for stage in self.stages.values() if stage.key != _UNKNOWN]

    def may_be_needed(self, read: StageInput, guesses: Mapping[int, bool] | None = None) -> bool:
        """Return whether a stage input might be needed, depending on which stages are broadcast.

        Args:
            guesses: for stages that have not run yet, whether each is expected to be broadcast.
        """
        reused = {number: stored.summary.is_broadcast for number, stored in self.reused.items()}
        is_broadcast = {**(guesses or {}), **reused}
        if any(map(is_broadcast.get, (read.unless_broadcast, *read.too_large))):
            return False
        return all(is_broadcast.get(number, True) for number in read.broadcasts)

    def list_needed_stages(self) -> dict[int, StoredStage]:
        """Return the reused stages whose output may be read by a stage that runs."""
        reused = self.reused
        needed: set[int] = set()
        for number, stage in self._planned.items():
            for feed in () if number in reused else stage.feeds:
                if self.may_be_needed(feed.input):
                    needed.update((feed.input.stage, *feed.input.broadcasts))
        return {number: stored for number, stored in reused.items() if number in needed}

    def _contents(self, number: int) -> list[SplitContent | None]:
        reads = (feed.input for feed in self._planned[number].feeds if not feed.input.stage)
        return [content for read in reads for content in self._sources[read.source].contents]

    def _find(self, number: int, store: StageStore) -> tuple[str, StoredStage | None]:
        """Return a stage's key and any cached manifest."""
        if (call := self._planned[number].call) and call.stand_in:
            # A stage that returns default values must not be cached, or a later run would take them
            # for real call results.
            return _UNKNOWN, None
        key = self._key(number)
        return key, None if key == _UNKNOWN else store.find(key)

    def _key(self, number: int) -> str:
        """Return a stage's cache key."""
        code = self._codes[number]
        parts: list[str | bytes | int] = [code.output.digest, self._may_be_broadcast(number)]
        for feed, feed_code in zip(self._planned[number].feeds, code.feeds, strict=True):
            read = feed.input
            parts.append(feed_code.fingerprint.digest)
            for earlier in (read.stage, read.unless_broadcast, *read.broadcasts, *read.too_large):
                if earlier and self.stages[earlier].key == _UNKNOWN:
                    return _UNKNOWN
                parts.append(self.stages[earlier].edition if earlier else "")
            for content in () if read.stage else self._sources[read.source].contents:
                if content is None:
                    return _UNKNOWN
                parts += (content.digest, content.place)
        key = derive_work_key("stage", ENTRY_FORMAT, PYTHON, *parts)
        while any(stage.key == key for stage in self.stages.values()):
            # Identical stages in one plan need distinct keys, because each has its own edition.
            key = derive_work_key(key)
        return key

    def _skip_signature(self, number: int) -> str:
        """Return a digest of the skip rule and step numbers that a stage's bad records depend on.

        An absolute limit on skipped records is not included, since the master also counts reused
        records.
        """
        stage = self._planned[number]
        numbers = (operation.label.number for operation in stage.operations)
        rule = "fail" if self._skip is None else repr(self._skip.share)
        return derive_key(rule, stage.output.label.number, *numbers)

    def _may_be_broadcast(self, number: int) -> bool:
        feeds = (feed for stage in self._planned.values() for feed in stage.feeds)
        return any(number in feed.input.broadcasts for feed in feeds)

    def _keeps_output(self, number: int) -> bool:
        """Return whether a stage's output should be cached in addition to the stage's entries.

        Without a shuffle, the output nearly duplicates the entries. In that case it is stored only
        if other work would be lost together with the stage's edition.
        """
        readers = [
            code
            for later, stage in self._planned.items()
            for feed, code in zip(stage.feeds, self._codes[later].feeds, strict=True)
            if feed.input.stage == number
        ]
        shuffles = isinstance(self._planned[number].output, plan.Shuffle)
        return shuffles or len(readers) != 1 or readers[0].is_cached


def _make_edition() -> str:
    return derive_work_key(os.urandom(16))
