"""Describes a feed (an input with the code that maps it), and selects its cache entries."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from map_reduce._version import PYTHON
from map_reduce.client.cache.combiners import CombinerSettings
from map_reduce.client.inputs.stable.contents import SplitContent
from map_reduce.fingerprints import Fingerprint
from map_reduce.messages import CachedRange, CacheEntry, Split, derive_key, derive_work_key
from map_reduce.messages.entry_names import OutputName
from map_reduce.messages.epoch import WORK_EPOCH
from map_reduce.pickling.process_settings import capture_torch_settings

ENTRY_FORMAT = 1
"""A constant in all cache keys. Paid results depend on it, so change ``WORK_EPOCH`` instead."""

EPOCH_PART = "the release of map-reduce"

JOIN_PART = "the other side of the join"
"""Name of the fingerprint part for the broadcasts that a feed is joined with."""

_COMBINED = "stored for another reduce or combine function"
_MOVED = "moved, and its origins or bad records refer to the old location"
_HAS_SKIPPED = "stored without its bad records, which this run does not skip"


class CachedFeed(NamedTuple):
    """An input of a stage, with everything needed to look up its map outputs in the cache.

    A job without stages has a single feed, for which ``stage`` and ``input`` are 0.

    Attributes:
        fingerprint: covers everything that determines the feed's pairs, except for its splits.
        contents: the content description of each split in ``splits``.
        name: the feed's display name, if the job has several feeds.
        reading: a digest of the file formats. It is only used to tell the user that they have
            changed.
        salt: see :class:`~map_reduce.messages.cache.CachedInput`. Set if the feed reads an earlier
            stage.
    """

    stage: int
    input: int
    fingerprint: Fingerprint
    splits: Sequence[Split]
    contents: Sequence[SplitContent | None]
    combining: CombinerSettings = CombinerSettings()
    name: str = ""
    reading: bytes = b""
    salt: str = ""

    def derive_keys(self, digests: Iterable[bytes]) -> list[str]:
        """Return the cache keys for a split's digests."""
        code = self.fingerprint.digest
        return [derive_work_key(ENTRY_FORMAT, PYTHON, code, one) for one in dict.fromkeys(digests)]

    def list_keys(self) -> list[list[str]]:
        """Return each split's cache keys: its own, then those of its file's former paths.

        A split that cannot be cached gets an empty list.
        """
        keys = [self.derive_keys(content.digests) if content else [] for content in self.contents]
        if self.salt:
            return [
                [derive_work_key(salt, number) for salt in own] for number, own in enumerate(keys)
            ]
        return keys


def add_fingerprint_part(fingerprint: Fingerprint, name: str, value: str) -> Fingerprint:
    """Return a copy of the fingerprint with an extra part, called ``name``, for ``value``."""
    digest = bytes.fromhex(derive_key(fingerprint.digest, value))
    parts = {**fingerprint.parts, name: bytes.fromhex(derive_key(value))}
    return fingerprint._replace(digest=digest, parts=parts)


def with_epoch(code: Fingerprint) -> Fingerprint:
    """Add the epoch to a feed's fingerprint, so that a report can name an upgrade as the change.

    PyTorch's settings are added here too, because the keys of paid results cannot get a new part.
    """
    if settings := capture_torch_settings():
        code = add_fingerprint_part(code, "a setting of PyTorch", repr(settings))
    return add_fingerprint_part(code, EPOCH_PART, str(WORK_EPOCH))


def choose_ranges(
    entries: Iterable[CacheEntry], place: str, combining: CombinerSettings, *, skips: bool
) -> tuple[CachedRange, ...]:
    """Select the cache entries that a job uses for a split, in order and without overlaps.

    Args:
        skips: whether the job is allowed to skip bad records.
    """
    usable = [
        (name, entry)
        for entry in entries
        if (name := OutputName.parse(entry.name)) is not None
        and not _find_unusable_reason(name, place, combining, skips)
    ]

    def preference(candidate: tuple[OutputName, CacheEntry]) -> tuple[float, ...]:
        name = candidate[0]
        return name.first, combining.accepted.index(name.combiner), -_end(name.last)

    ranges: list[CachedRange] = []
    for name, entry in sorted(usable, key=preference):
        if not ranges or name.first >= _end(ranges[-1].last):
            ranges.append(CachedRange(name.first, name.last, entry))
    return tuple(ranges)


def explain_unusable_entries(
    entries: Iterable[CacheEntry], place: str, combining: CombinerSettings, *, skips: bool
) -> str:
    """Return why a job cannot use some of a split's cache entries, or "" if it can use them all."""
    names = filter(None, (OutputName.parse(entry.name) for entry in entries))
    obstacles = {_find_unusable_reason(name, place, combining, skips) for name in names}
    return next((text for text in (_HAS_SKIPPED, _MOVED, _COMBINED) if text in obstacles), "")


def _find_unusable_reason(
    name: OutputName, place: str, combining: CombinerSettings, skips: bool
) -> str:
    if name.combiner not in combining.accepted:
        return _COMBINED
    if name.place not in (None, place):
        return _MOVED
    return _HAS_SKIPPED if name.has_skipped and not skips else ""


def is_complete(ranges: Sequence[CachedRange], records: int | None) -> bool:
    """Return whether the ranges cover an entire split, which has ``records`` records if known."""
    position: int | None = 0
    for cached in ranges:
        if cached.first != position:
            return False
        position = cached.last
    return position is None or position == records


def measure_ranges(ranges: Sequence[CachedRange]) -> tuple[bool, float]:
    """Return a sort key that is greater for ranges that cover more of their split."""
    return is_complete(ranges, None), sum(_end(cached.last) - cached.first for cached in ranges)


def _end(last: int | None) -> float:
    return math.inf if last is None else last
