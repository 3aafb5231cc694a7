"""Remembers the code and the files of a job's last run, to tell people what has changed since.

Nothing that is reused depends on this. It is an entry of the cache, under the job's name.
"""

from __future__ import annotations

import logging
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from map_reduce.cache.store import CacheStore, EntryOwner
from map_reduce.client.cache.feeds import ENTRY_FORMAT, CachedFeed
from map_reduce.errors import ConfigError
from map_reduce.messages import CacheEntry, derive_key
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.entry_names import LAST_RUN_NOTE
from map_reduce.util.environment import known_secrets
from map_reduce.util.secret_values import conceal, reveal
from map_reduce.util.user_warnings import warn

log = logging.getLogger(__name__)

_READING_PART = "the way the input is read"

STEPS_PART = "the series of steps"
"""The fingerprint of a pipeline's feed has this part, and that of managed calls does not."""

Note = TypeVar("Note")


class FeedRun(msgspec.Struct, frozen=True, array_like=True):
    """A feed in one run: the parts of its fingerprint, and the digests of each file's splits.
    Other data than files counts as one file without a name. ``keys`` has some keys of its
    results, unless 0.5.0 or an earlier release has noted the run. ``is_passed_over`` says that a
    later run has warned of not using these results."""

    parts: dict[str, bytes]
    files: dict[bytes, list[bytes]]
    keys: list[str] = []
    is_passed_over: bool = False

    @classmethod
    def of(cls, feed: CachedFeed, keys: Sequence[str] = ()) -> FeedRun:
        parts = {**feed.fingerprint.parts, _READING_PART: feed.reading}
        files: defaultdict[bytes, list[bytes]] = defaultdict(list)
        for content in filter(None, feed.contents):
            for name in content.files or ("",):
                files[encode_name(name)].append(content.digest)
        return cls(parts, dict(files), [*keys])


def encode_name(name: str) -> bytes:
    """Return the name of a file, which need not be valid text, as a :class:`FeedRun` has it."""
    return name.encode("utf-8", "surrogateescape")


def load_last_run(store: CacheStore, job_name: str, feed: CachedFeed) -> FeedRun | None:
    """Return the feed as it was in the last run of a job with this name; None if unknown."""
    return load_note(store, _key(job_name, feed), FeedRun)


def save_run(store: CacheStore, owner: EntryOwner, feed: CachedFeed, run: FeedRun) -> None:
    """Make this the last run of the job's feed."""
    save_note(store, owner, _key(owner.label, feed), LAST_RUN_NOTE, run)


def warn_of_changed_limits(store: CacheStore, owner: EntryOwner, feed: CachedFeed) -> None:
    """Warn once if a feed that lacks results cannot use those of its function, because limits for
    calls were added or removed. The cache keeps single answers with limits, and chunks without."""
    parts = feed.fingerprint.parts
    has_limits = STEPS_PART not in parts
    # Limits move a step into a stage of its own, after the one that reads its items.
    other = feed._replace(stage=feed.stage + (-1 if has_limits else 1))
    last = load_last_run(store, owner.label, other)
    if last is None or last.is_passed_over or (STEPS_PART in last.parts) != has_limits:
        return
    names = (parts if has_limits else last.parts).keys() - {_READING_PART}
    is_same_function = all(parts.get(name) == last.parts.get(name) for name in names)
    if is_same_function and (not last.keys or store.find(last.keys)):
        had, remedy = ("no", "remove them") if has_limits else ("such", "pass one, such as retry=1")
        warn(
            f"{owner.label} cannot use the results of an earlier run, and calls those items again. "
            "The cache keeps separate results for runs with call limits (retry, concurrency, rate "
            f"and so on), and that run had {had} limits. To use its results, stop this run and "
            f"{remedy}"
        )
        save_run(store, owner, other, msgspec.structs.replace(last, is_passed_over=True))


def load_note(store: CacheStore, key: str, kind: type[Note]) -> Note | None:
    """Return what :func:`save_note` has stored under a key; None if it is gone or unreadable."""
    entries = store.find([key]).get(key)
    return read_note(store, entries[0], kind) if entries else None


def read_note(store: CacheStore, entry: CacheEntry, kind: type[Note]) -> Note | None:
    """Return the note in an entry; None if it is gone or unreadable."""
    try:
        if (data := store.read(entry)) is not None:
            return msgpack_decoder(kind).decode(reveal(data))
    except (ConfigError, *NOT_DECODABLE) as error:
        log.info("the note %s about an earlier run cannot be read: %s", entry.key, error)
    return None


def save_note(store: CacheStore, owner: EntryOwner, key: str, name: str, note: object) -> None:
    """Store facts about this run as an entry, without secrets."""
    try:
        with tempfile.TemporaryDirectory(prefix="map-reduce-") as folder:
            path = Path(folder, name)
            path.write_bytes(conceal(msgspec.msgpack.encode(note), known_secrets()))
            store.put(key, name, path, owner)
    except OSError as error:
        log.info("this run of %s cannot be noted: %s", owner.label, error)


def _key(job_name: str, feed: CachedFeed) -> str:
    return derive_key(ENTRY_FORMAT, LAST_RUN_NOTE, encode_name(job_name), feed.stage, feed.input)
