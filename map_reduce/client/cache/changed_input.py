"""Determines whether a run repeats work that ``Cache(per_item=True)`` could have reused.

The records of the last run have only the digests of splits, so this is an estimate. It decides
whether the summary suggests the option (``client/reporting/per_item_hint.py``), and nothing else.
"""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.client.cache.code_warnings import list_changed_parts
from map_reduce.client.cache.feeds import JOIN_PART, is_complete
from map_reduce.client.cache.last_run import encode_name
from map_reduce.client.cache.lookup import FeedLookupResult


def repeats_changed_input(feeds: Sequence[FeedLookupResult]) -> bool:
    """Return whether a job runs unchanged code again, because an input has changed."""
    parts = {
        name
        for found in feeds
        if found.last_run is not None
        for name in list_changed_parts(found.last_run.parts, found.run.parts)
    }
    if parts:
        return parts == {JOIN_PART}
    sources = [found for found in feeds if not found.feed.salt]
    # If the sources are the same, a later stage repeats after an edit or an interruption.
    if sources and all(found.run == found.last_run for found in sources):
        return False
    return any(map(_has_changed_splits, feeds))


def _has_changed_splits(found: FeedLookupResult) -> bool:
    """Return whether a feed maps a file, a list or a stage's output that has changed."""
    if found.last_run is None:
        return False
    unfinished = {
        encode_name(name)
        for content, split in zip(found.feed.contents, found.cached.splits, strict=True)
        if content is not None and split is not None and not is_complete(split.ranges, None)
        for name in content.files or ("",)
    }
    for name in unfinished & found.last_run.files.keys():
        before = found.last_run.files[name]
        now = set(found.run.files[name])
        # Unrelated lists of one script, such as the windows of a loop, share a job name.
        is_list = not (name or found.feed.salt)
        if is_list and found.is_sweep and now.isdisjoint(before):
            continue
        # An input that only grows keeps all its splits but the last.
        if not now.issuperset(before[:-1] or before):
            return True
    return False
