"""Decides which stages of a pipeline come from the cache.

A stage's key is a digest of its code, of the contents of its sources, and of the *editions* of the
stages that it depends on. An edition is a random name for one run of a stage. So a stage that runs
again makes all that depends on it unreachable, whatever the reason is, and entries for the splits
of a stage's output can only meet exactly those splits.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from map_reduce._version import PYTHON
from map_reduce.cache.stages import StageStore
from map_reduce.client.cache.feeds import ENTRY_FORMAT
from map_reduce.client.cache.plan_fingerprints import StageCode
from map_reduce.client.inputs.stable.contents import SplitContent
from map_reduce.execution.pipeline import plan
from map_reduce.job import Skip
from map_reduce.messages import CachedStage, Split, StageInput, StoredStage, derive_key

_UNKNOWN = "0" * 32
"""The key of a stage that cannot be recognised."""

_COMPLETE = " complete"
"""Ends the place of a stage that has kept all good items, because of ``separate_items=True``."""


class SourceSplits(NamedTuple):
    """The splits of a source, and the content of each."""

    splits: Sequence[Split]
    contents: Sequence[SplitContent | None]


class Lineage:
    """The stages of a plan but its last, each with its edition, and as it is stored if it is.

    Args:
        lost: stages that run although they have a manifest, because their output is gone.
    """

    def __init__(
        self,
        pipeline: plan.PipelinePlan,
        codes: Sequence[StageCode],
        sources: Sequence[SourceSplits],
        store: StageStore,
        skip: Skip | None,
        lost: frozenset[int] = frozenset(),
    ) -> None:
        self._pipeline = pipeline
        self._planned = dict(enumerate(pipeline.stages, 1))
        self._codes = dict(enumerate(codes, 1))
        self._sources = sources
        self._skip = skip
        self.stages: dict[int, CachedStage] = {}
        for number in range(1, len(codes)):
            key, stored = self._find(number, store)
            if number in lost:
                stored = None
            if (
                stored is not None
                and stored.tally.skipped
                and not self._accepts_skips(number, stored)
            ):
                stored = None
            if stored is not None and stored.tally.records_skipped and self._planned[number].call:
                stored = None  # calls that have failed are made again
            contents = filter(None, self._contents(number))
            self.stages[number] = CachedStage(
                number,
                key,
                os.urandom(16).hex() if stored is None else stored.edition,
                self._place(number),
                self._keeps_output(number),
                tuple(stamp for content in contents for stamp in content.stamps),
                stored,
            )

    @property
    def reused(self) -> dict[int, StoredStage]:
        """The stages that do not run."""
        return {n: stage.stored for n, stage in self.stages.items() if stage.stored is not None}

    def label(self, number: int) -> int:
        """Return the number under which people are expected to see a stage."""
        large = [n for n, stored in self.reused.items() if not stored.summary.is_broadcast]
        empty = [n for n, stored in self.reused.items() if stored.summary.phase == "skipped"]
        shown = self._pipeline.label_stages(large).keys() - empty
        return 1 + sum(earlier < number for earlier in shown)

    def list_recognisable(self) -> list[CachedStage]:
        """Return the stages that are reused, or that a later run can reuse."""
        return [stage for stage in self.stages.values() if stage.key != _UNKNOWN]

    def may_be_needed(self, read: StageInput, guesses: Mapping[int, bool] | None = None) -> bool:
        """Whether an input is mapped, as far as it is known which stages are broadcast.

        Args:
            guesses: whether stages that have yet to run will be.
        """
        reused = {number: stored.summary.is_broadcast for number, stored in self.reused.items()}
        is_broadcast = {**(guesses or {}), **reused}
        if is_broadcast.get(read.unless_broadcast, False):
            return False
        if any(is_broadcast.get(number, False) for number in read.too_large):
            return False
        return all(is_broadcast.get(number, True) for number in read.broadcasts)

    def list_needed(self) -> dict[int, StoredStage]:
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
        """Return the key of a stage, and its manifest. A release can have used another key."""
        if (call := self._planned[number].call) and call.stand_in:
            return _UNKNOWN, None  # its defaults must not serve a later run as answers
        code = self._codes[number]
        fingerprints = code.output, *(feed.fingerprint for feed in code.feeds)
        released = [one.released for one in fingerprints]
        released += (content.released for content in filter(None, self._contents(number)))
        versions = len(code.output.digests) if any(released) else 1
        keys = [*dict.fromkeys(self._key(number, version) for version in range(versions))]
        for key in keys:
            if key != _UNKNOWN and (stored := store.find(key)) is not None:
                return key, stored
        return keys[0], None

    def _key(self, number: int, version: int) -> str:
        """``version`` is an index into the ``digests`` of each content and fingerprint."""
        code = self._codes[number]
        parts: list[str | bytes | int] = [
            code.output.digests[version],
            self._may_be_broadcast(number),
        ]
        for feed, feed_code in zip(self._planned[number].feeds, code.feeds, strict=True):
            read = feed.input
            parts.append(feed_code.fingerprint.digests[version])
            for earlier in (read.stage, read.unless_broadcast, *read.broadcasts, *read.too_large):
                if earlier and self.stages[earlier].key == _UNKNOWN:
                    return _UNKNOWN
                parts.append(self.stages[earlier].edition if earlier else "")
            for content in () if read.stage else self._sources[read.source].contents:
                if content is None:
                    return _UNKNOWN
                parts += (content.digests[version], content.place)
        key = derive_key("stage", ENTRY_FORMAT, PYTHON, *parts)
        while any(stage.key == key for stage in self.stages.values()):
            key = derive_key(key)  # equal stages of one plan have an edition each
        return key

    def _place(self, number: int) -> str:
        """A limit that is a number needs no part in it: the master counts reused records too."""
        stage = self._planned[number]
        numbers = (operation.label.number for operation in stage.operations)
        rule = "fail" if self._skip is None else repr(self._skip.share)
        key = derive_key(rule, stage.output.label.number, *numbers)
        # An open border alone is not enough for the mark: by default, the stage can have reused
        # entries that lack good items.
        border = plan.find_border(stage.operations)
        is_complete = border is not None and border.is_requested and border.rule == "open"
        return key + _COMPLETE if is_complete else key

    def _accepts_skips(self, number: int, stored: StoredStage) -> bool:
        """Whether the bad records of a stored stage can stand for those of this run."""
        if stored.place.removesuffix(_COMPLETE) != self._place(number).removesuffix(_COMPLETE):
            return False
        border = plan.find_border(self._planned[number].operations)
        return border is None or border.can_reuse(
            has_all_good_items=stored.place.endswith(_COMPLETE),
            has_separated_items=stored.tally.separated > 0,
        )

    def _may_be_broadcast(self, number: int) -> bool:
        feeds = (feed for stage in self._planned.values() for feed in stage.feeds)
        return any(number in feed.input.broadcasts for feed in feeds)

    def _keeps_output(self, number: int) -> bool:
        """Without a shuffle, the output is about the same as the stage's entries. It is stored a
        second time only if other work would be lost with its edition."""
        readers = [
            code
            for later, stage in self._planned.items()
            for feed, code in zip(stage.feeds, self._codes[later].feeds, strict=True)
            if feed.input.stage == number
        ]
        shuffles = isinstance(self._planned[number].output, plan.Shuffle)
        return shuffles or len(readers) != 1 or readers[0].is_cached
