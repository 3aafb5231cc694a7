"""Records the code and files of a job's last run, in order to tell the user what has changed.

The record is a cache entry under the job's name. It never affects which entries are reused.
"""

from __future__ import annotations

import logging
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from map_reduce.cache.store import CacheStore, EntryOwner, find_results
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
"""Name of the fingerprint part that describes a feed's steps. Managed calls have no such part."""

Note = TypeVar("Note")


class FeedRun(msgspec.Struct, frozen=True, array_like=True):
    """The record of a feed in one run.

    Attributes:
        parts: the parts of the feed's fingerprint.
        files: the digests of each file's splits. Other data counts as a single file without a name.
        keys: a sample of the keys of the results.
        is_passed_over: whether a later run has already warned that it does not use these results.
        digest: the digest of the feed's fingerprint.
        has_command_state: whether the run sent all of an installed command's changed state.
            Releases up to 0.11.0 did not.
    """

    parts: dict[str, bytes]
    files: dict[bytes, list[bytes]]
    keys: list[str] = []
    is_passed_over: bool = False
    digest: bytes = b""
    has_command_state: bool = False

    @classmethod
    def of(cls, feed: CachedFeed, keys: Sequence[str] = ()) -> FeedRun:
        parts = {**feed.fingerprint.parts, _READING_PART: feed.reading}
        files: defaultdict[bytes, list[bytes]] = defaultdict(list)
        for content in filter(None, feed.contents):
            for name in content.files or ("",):
                files[encode_name(name)].append(content.digest)
        return cls(
            parts, dict(files), [*keys], digest=feed.fingerprint.digest, has_command_state=True
        )


def encode_name(name: str) -> bytes:
    """Encode a file name, which need not be valid Unicode, as a key for :class:`FeedRun`."""
    return name.encode("utf-8", "surrogateescape")


def load_last_run(store: CacheStore, job_name: str, feed: CachedFeed) -> FeedRun | None:
    """Return the feed's record from the last run of a job with this name, or None if unknown."""
    return load_run_metadata(store, _key(job_name, feed), FeedRun)


def save_run(store: CacheStore, owner: EntryOwner, feed: CachedFeed, run: FeedRun) -> None:
    """Store ``run`` as the record of the feed's last run."""
    save_run_metadata(store, owner, _key(owner.label, feed), LAST_RUN_NOTE, run)


def warn_of_changed_limits(store: CacheStore, owner: EntryOwner, feed: CachedFeed) -> None:
    """Warn once if cached results are unusable because call limits were added or removed.

    With call limits, the cache stores individual call results. Without them, it stores chunks.
    """
    parts = feed.fingerprint.parts
    has_limits = STEPS_PART not in parts
    # Call limits move a step into its own stage, after the stage that reads its items.
    other = feed._replace(stage=feed.stage + (-1 if has_limits else 1))
    last = load_last_run(store, owner.label, other)
    if last is None or last.is_passed_over or (STEPS_PART in last.parts) != has_limits:
        return
    names = (parts if has_limits else last.parts).keys() - {_READING_PART}
    is_same_function = all(parts.get(name) == last.parts.get(name) for name in names)
    if is_same_function and find_results(store, last.keys):
        had = "no" if has_limits else "such"
        remedy = "remove them" if has_limits else "restore them, or pass Cache(per_item=True)"
        warn(
            f"{owner.label} cannot use the results of an earlier run, and calls those items again. "
            "The cache keeps separate results for runs with call limits (retry, concurrency, rate "
            f"and so on), and that run had {had} limits. To use its results, stop this run and "
            f"{remedy}"
        )
        save_run(store, owner, other, msgspec.structs.replace(last, is_passed_over=True))


def load_run_metadata(store: CacheStore, key: str, kind: type[Note]) -> Note | None:
    """Return the data that :func:`save_run_metadata` stored, or None if missing or corrupt."""
    entries = store.find([key]).get(key)
    return decode_run_metadata(store, entries[0], kind) if entries else None


def decode_run_metadata(store: CacheStore, entry: CacheEntry, kind: type[Note]) -> Note | None:
    """Decode the note in a cache entry. Return None if the entry is missing or unreadable."""
    try:
        if (data := store.read(entry)) is not None:
            return msgpack_decoder(kind).decode(reveal(data))
    except (ConfigError, *NOT_DECODABLE) as error:
        log.info("cannot read the metadata %s of an earlier run: %s", entry.key, error)
    return None


def save_run_metadata(
    store: CacheStore, owner: EntryOwner, key: str, name: str, note: object
) -> None:
    """Store a note with metadata about this run as a cache entry, with secrets removed."""
    try:
        with tempfile.TemporaryDirectory(prefix="map-reduce-") as folder:
            path = Path(folder, name)
            path.write_bytes(conceal(msgspec.msgpack.encode(note), known_secrets()))
            store.put(key, name, path, owner)
    except OSError as error:
        log.info("cannot save the metadata of this run of %s: %s", owner.label, error)


def _key(job_name: str, feed: CachedFeed) -> str:
    return derive_key(ENTRY_FORMAT, LAST_RUN_NOTE, encode_name(job_name), feed.stage, feed.input)
