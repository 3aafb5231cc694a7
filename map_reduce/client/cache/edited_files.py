"""Warns if a run reuses the result for a path whose file has been edited since.

A cache key contains an item's path but not the file's contents, so that copying a folder repeats no
paid call. The script therefore keeps a *stamp* of the file for each result, in its metadata cache:

    the result is reused, and has a stamp    compare the file with the stamp, which stays as it is
    the result is reused, and has no stamp   stamp the file as it is now
    the result is computed                   erase the stamp, and stamp the file after the call

A file that changes during its call is considered the function's output, and is never reported.
Neither is a file that the call's result records itself (``execution/calls/named_files.py``).
Stamps never affect which results are reused.
"""

from __future__ import annotations

import logging
import os
import stat
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from map_reduce.client.inputs.stable.contents import SplitContent, digest_values
from map_reduce.client.inputs.stable.metadata_cache import load_metadata, store_metadata
from map_reduce.fingerprints.declared_files import digest_file
from map_reduce.messages import CachedSplit, JobStatus
from map_reduce.messages.tally import Tally
from map_reduce.util.user_warnings import warn

log = logging.getLogger(__name__)

READ_BYTES_MAX = 256 << 20
"""Maximum amount of data that a run reads for stamps. Further stamps have no digest."""

OPEN_COST_BYTES = 16 << 10
"""The amount that opening a file counts against ``READ_BYTES_MAX``."""

_STATUS = struct.Struct("<qd")
"""A file's size and modification time. In a stamp, the digest of its contents can follow."""

_EXEMPT = b"output"
"""The stamp of a file that is never reported."""


class PathUse(NamedTuple):
    """A path in one of a run's items.

    Attributes:
        result_id: identifies the item's cached result.
        is_tracked: whether a new result records the file, so that an edit invalidates it.
    """

    path: str
    result_id: bytes
    is_reused: bool
    is_tracked: bool = False


class _Unstamped(NamedTuple):
    """A file that awaits its stamp, with its absolute path and its status before the call."""

    key: bytes
    path: str
    status: bytes


class FileWatch:
    """Checks and stamps the files that one run's items name.

    Args:
        assumes_reuse: whether a later run cannot determine which items have results. If so, only
            the items that are known to have succeeded are stamped.
    """

    def __init__(self, *, assumes_reuse: bool = False) -> None:
        self._assumes_reuse = assumes_reuse
        self._unstamped: dict[PathUse, _Unstamped] = {}
        self._has_warned = False
        self._read_bytes_left = READ_BYTES_MAX

    def check(self, uses: Sequence[PathUse]) -> None:
        """Warn about the first edited file with a reused result. Call this before any calls."""
        if not uses:
            return
        keys = [digest_values("path item", use.result_id, ascii(use.path)) for use in uses]
        stamps = load_metadata(keys)
        erased = {}
        for key, use in zip(keys, uses, strict=True):
            stamp = stamps.get(key)
            if stamp and use.is_reused:
                self._warn_if_edited(use.path, stamp)
                continue
            if stamp:
                erased[key] = b""
            # The script can change its working directory before the file is stamped.
            try:
                path = os.path.abspath(use.path)
            except OSError as error:
                log.info("cannot locate %s: %s", use.path, error)
            else:
                self._unstamped[use] = _Unstamped(key, path, _read_status(use.path))
        store_metadata(erased)

    def stamp(self, uses: Iterable[PathUse]) -> None:
        """Stamp the files of items whose calls have finished."""
        stamps = {}
        for use in uses:
            if (file := self._unstamped.pop(use, None)) is not None:
                stamps[file.key] = _EXEMPT if use.is_tracked else self._make_stamp(file)
        store_metadata(stamps)

    def finish_job(self, status: JobStatus | None) -> None:
        """Stamp a job's files, given its final status, or None if it was abandoned."""
        uses = [*self._unstamped]
        if not self._assumes_reuse:
            self.stamp(uses)
        elif status is not None and status.progress.phase == "done":
            self.stamp(_without_failures(uses, status.tally))

    def _make_stamp(self, file: _Unstamped) -> bytes:
        status = _read_status(file.path)
        if status != file.status:
            return _EXEMPT
        if status and (cost := _get_size(status) + OPEN_COST_BYTES) <= self._read_bytes_left:
            self._read_bytes_left -= cost
            return status + _read_digest(file.path)
        return status

    def _warn_if_edited(self, path: str, stamp: bytes) -> None:
        if self._has_warned or not _is_edited(path, stamp):
            return
        self._has_warned = True
        warn(
            f"the file {path!r} was modified after its result was cached, but this run returns the "
            "old result, because the cache identifies an item by its path alone. If your function "
            "reads the file, pass items such as (path, os.path.getmtime(path)). All files are then "
            "processed once more, and later runs detect edits",
            subject="edited file",
        )


def list_chunk_uses(
    code: bytes, contents: Sequence[SplitContent | None], splits: Sequence[CachedSplit | None]
) -> Iterator[PathUse]:
    """Yield the paths in an input whose results are cached in chunks."""
    for content, split in zip(contents, splits, strict=True):
        if content is not None and split is not None:
            for item in content.paths:
                is_reused = any(
                    part.first <= item.position and (part.last is None or item.position < part.last)
                    for part in split.ranges
                )
                yield PathUse(item.path, code + content.digest, is_reused)


def _without_failures(uses: Sequence[PathUse], tally: Tally) -> set[PathUse]:
    """Omit the paths that bad records name, or all paths if a bad record cannot be attributed."""
    failed = [
        {use for use in uses if os.path.basename(use.path) in bad.record} for bad in tally.skipped
    ]
    is_complete = all(failed) and len(failed) >= tally.records_skipped + tally.extra_failed
    return set(uses).difference(*failed) if is_complete else set()


def _is_edited(path: str, stamp: bytes) -> bool:
    if stamp == _EXEMPT:
        return False
    status = _read_status(path)
    if not status or stamp.startswith(status):
        return False
    # A file that was copied or checked out again has a new time, but the same contents.
    digest = stamp[_STATUS.size :]
    return not digest or _get_size(status) != _get_size(stamp) or _read_digest(path) != digest


def _get_size(status: bytes) -> int:
    return int(_STATUS.unpack_from(status)[0])


def _read_status(path: str) -> bytes:
    """Return a file's ``_STATUS``, or b"" if the path does not name a regular file."""
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return b""
    return _STATUS.pack(status.st_size, status.st_mtime) if stat.S_ISREG(status.st_mode) else b""


def _read_digest(path: str) -> bytes:
    try:
        # Files in /proc claim to be empty, and reading them can block or consume their data.
        return digest_file(path) if os.path.getsize(path) else b"empty"
    except OSError as error:
        log.info("cannot compare the contents of %s: %s", path, error)
        return b""
