"""Describes an input with the code that maps it, and chooses the cache's entries for it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import product
from typing import NamedTuple

from map_reduce._version import PYTHON
from map_reduce.client.cache.combiners import Combining
from map_reduce.client.inputs.stable.contents import SplitContent
from map_reduce.fingerprints import Fingerprint
from map_reduce.messages import CachedRange, CacheEntry, Split, derive_key
from map_reduce.messages.entry_names import OutputName

ENTRY_FORMAT = 1
"""Raise this if entries change, or the partition of a key does."""

_COMBINED = "stored for another reduce or combine function"
_MOVED = "moved, and its origins or bad records refer to the old location"
_HAS_SKIPPED = "stored without its bad records, which this run does not skip"


class CachedFeed(NamedTuple):
    """An input of a stage, whose map outputs are cached. A job without stages has one, 0 and 0.

    Attributes:
        fingerprint: of all that decides its pairs, except its splits.
        contents: one for each of ``splits``.
        name: for people, if the job has several feeds.
        reading: describes how its files are read, only to tell people if that has changed.
        salt: as in :class:`~map_reduce.messages.cache.CachedInput`, if it reads an earlier stage.
    """

    stage: int
    input: int
    fingerprint: Fingerprint
    splits: Sequence[Split]
    contents: Sequence[SplitContent | None]
    combining: Combining = Combining()
    name: str = ""
    reading: bytes = b""
    salt: str = ""

    def derive_keys(self, digests: Iterable[bytes]) -> list[str]:
        """Return the keys for some digests of a content, first those with today's fingerprint."""
        pairs = product(dict.fromkeys(self.fingerprint.digests), dict.fromkeys(digests))
        return [derive_key(ENTRY_FORMAT, PYTHON, code, content) for code, content in pairs]

    def list_keys(self) -> list[list[str]]:
        """Return the keys of each split: today's, and then those of releases. A split that cannot
        be cached has none."""
        keys = [self.derive_keys(content.digests) if content else [] for content in self.contents]
        if self.salt:
            return [[derive_key(salt, number) for salt in own] for number, own in enumerate(keys)]
        return keys


def with_part(fingerprint: Fingerprint, name: str, value: str) -> Fingerprint:
    """Return a fingerprint that also depends on a value. ``name`` describes that for people."""
    digest, *released = (
        bytes.fromhex(derive_key(own, value)) for own in (fingerprint.digest, *fingerprint.released)
    )
    parts = {**fingerprint.parts, name: bytes.fromhex(derive_key(value))}
    return fingerprint._replace(digest=digest, parts=parts, released=tuple(released))


def choose_ranges(
    entries: Iterable[CacheEntry], place: str, combining: Combining, *, skips: bool
) -> tuple[CachedRange, ...]:
    """Return those of a split's entries that a job uses, in order and without overlaps.

    Args:
        skips: whether the job can skip bad records.
    """
    usable = [
        (name, entry)
        for entry in entries
        if (name := OutputName.parse(entry.name)) is not None
        and not _find_obstacle(name, place, combining, skips)
    ]

    def preference(candidate: tuple[OutputName, CacheEntry]) -> tuple[float, ...]:
        name = candidate[0]
        return name.first, combining.accepted.index(name.combiner), -_end(name.last)

    ranges: list[CachedRange] = []
    for name, entry in sorted(usable, key=preference):
        if not ranges or name.first >= _end(ranges[-1].last):
            ranges.append(CachedRange(name.first, name.last, entry))
    return tuple(ranges)


def explain_unsuitable(
    entries: Iterable[CacheEntry], place: str, combining: Combining, *, skips: bool
) -> str:
    """Say why a job cannot use some entries of a split; "" if it can use all."""
    names = filter(None, (OutputName.parse(entry.name) for entry in entries))
    obstacles = {_find_obstacle(name, place, combining, skips) for name in names}
    return next((text for text in (_HAS_SKIPPED, _MOVED, _COMBINED) if text in obstacles), "")


def _find_obstacle(name: OutputName, place: str, combining: Combining, skips: bool) -> str:
    if name.combiner not in combining.accepted:
        return _COMBINED
    if name.place not in (None, place):
        return _MOVED
    return _HAS_SKIPPED if name.has_skipped and not skips else ""


def is_complete(ranges: Sequence[CachedRange], records: int | None) -> bool:
    """Whether the ranges have all records of a split. ``records``: their number, if known."""
    position: int | None = 0
    for cached in ranges:
        if cached.first != position:
            return False
        position = cached.last
    return position is None or position == records


def measure_ranges(ranges: Sequence[CachedRange]) -> tuple[bool, float]:
    """Return a value that is greater for ranges that have more of their split."""
    return is_complete(ranges, None), sum(_end(cached.last) - cached.first for cached in ranges)


def _end(last: int | None) -> float:
    return math.inf if last is None else last
