"""Tells the user what a job reuses from the cache, and why it has to map the rest."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from map_reduce.client.cache.feeds import CachedFeed, is_complete
from map_reduce.client.cache.last_run import FeedRun, encode_name
from map_reduce.fingerprints import describe_change
from map_reduce.messages import CachedSplit, count_split_records

UNFINISHED = "not finished earlier, or no longer cached"


class FeedHistory(NamedTuple):
    """The records of a feed's current run and last run.

    ``obstacles`` maps a split's key to the reason why the split's cache entries are unusable.
    """

    run: FeedRun
    last: FeedRun | None
    obstacles: Mapping[str, str]

    def find_unusable_entry_reason(self, splits: Iterable[CachedSplit]) -> str:
        return next(filter(None, (self.obstacles.get(split.key) for split in splits)), "")


class _Reuse(NamedTuple):
    """The number of a feed's files or items that are reused, and why the others are mapped.

    Attributes:
        in_part: the number of mapped files that are partly reused.
    """

    unit: str
    reused: int
    reasons: Counter[str]
    in_part: int = 0


def summarize_reuse(
    feed: CachedFeed,
    splits: Sequence[CachedSplit | None],
    history: FeedHistory,
    *,
    is_forecast: bool = False,
    per_item: bool = False,
) -> str:
    """Return a sentence such as "reused 364 of 365 files; mapped 1 (new)".

    With ``per_item``, the sentence does not call the rest mapped, since it might need no calls.
    """
    if not splits:
        return "the input is empty"
    reused, mapped = ("would reuse", "would map") if is_forecast else ("reused", "mapped")
    everything = f"{reused} no whole chunk" if per_item else "mapping everything"
    again = everything if per_item else f"{everything} again"
    if not any(splits):
        return f"{everything}: a later run cannot recognise this input"
    run, last, _ = history
    if not any(split.ranges for split in filter(None, splits)):
        if obstacle := history.find_unusable_entry_reason(filter(None, splits)):
            return f"{again}: it was {obstacle}"
        if last is None or last.files.keys().isdisjoint(run.files):
            reason = "the input is new or changed" if per_item else "it is not in the cache yet"
            return f"{everything}: {reason}"
        if change := describe_change(last.parts, run.parts):
            return f"{again}: {change}"
    has_files = any(content.files for content in filter(None, feed.contents))
    reuse = (_count_files if has_files else _count_items)(feed, splits, history)
    missing = reuse.reasons.total()
    total = reuse.reused + missing
    text = f"{reused} {reuse.reused:,} of {total:,} {reuse.unit}{'' if total == 1 else 's'}"
    if not missing:
        return f"{text}; {mapped} nothing"
    counted = (f"{count:,} {reason}" for reason, count in reuse.reasons.most_common())
    reasons = ", ".join(reuse.reasons) if len(reuse.reasons) == 1 else "; ".join(counted)
    if per_item:
        return f"{text} in whole chunks, but not {missing:,} ({reasons})"
    if reuse.in_part == total == 1:
        return f"{reused} a part of the file; {mapped} the rest ({reasons})"
    text += f"; {mapped} {missing:,} ({reasons})"
    if reuse.in_part:
        text += f", {'' if reuse.in_part == missing else f'{reuse.in_part:,} of them '}only in part"
    return text


def _count_files(
    feed: CachedFeed, splits: Sequence[CachedSplit | None], history: FeedHistory
) -> _Reuse:
    of_file: defaultdict[str, list[CachedSplit]] = defaultdict(list)
    reasons: Counter[str] = Counter()
    for content, split in zip(feed.contents, splits, strict=True):
        if content is None or split is None:
            reasons["cannot be cached"] += 1
        else:
            for name in content.files:
                of_file[name].append(split)
    reused = in_part = 0
    for name, own in of_file.items():
        if all(is_complete(split.ranges, None) for split in own):
            reused += 1
        else:
            in_part += any(split.ranges for split in own)
            reasons[
                history.find_unusable_entry_reason(own)
                or _cache_miss_reason(encode_name(name), history)
            ] += 1
    return _Reuse("file", reused, reasons, in_part)


def _count_items(
    feed: CachedFeed, splits: Sequence[CachedSplit | None], history: FeedHistory
) -> _Reuse:
    known = set() if history.last is None else set(history.last.files.get(b"", ()))
    reasons: Counter[str] = Counter()
    reused = 0
    for source, content, split in zip(feed.splits, feed.contents, splits, strict=True):
        count = count_split_records(source) or 0
        if content is None or split is None:
            reasons["cannot be cached"] += count
            continue
        own = sum((count if part.last is None else part.last) - part.first for part in split.ranges)
        reused += own
        reason = UNFINISHED if content.digest in known else "new or changed, or near such items"
        reasons[history.find_unusable_entry_reason([split]) or reason] += count - own
    return _Reuse("item", reused, +reasons)


def _cache_miss_reason(name: bytes, history: FeedHistory) -> str:
    """Return the reason why a file is not completely cached."""
    run, last, _ = history
    if last is None or name not in last.files:
        return "new"
    return UNFINISHED if last.files[name] == run.files[name] else "changed"
