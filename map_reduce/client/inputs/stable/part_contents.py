"""Identifies the parts of a ``Source`` in the cache, by their values and versions."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any

from map_reduce.client.inputs.kinds import FileInput, SourceInput
from map_reduce.client.inputs.source_parts import find_file_size
from map_reduce.client.inputs.stable.content_chunking import scan_files
from map_reduce.client.inputs.stable.contents import SplitContent, digest_values, location_digest
from map_reduce.errors import InputError
from map_reduce.fingerprints import describe_unknown, fingerprint_items
from map_reduce.messages import Rows, TextFormat
from map_reduce.messages.cache import ContentStamp
from map_reduce.messages.splits import SourcePart

_WHOLE_FILES = TextFormat(rows=Rows(kind="bytes"))

_Version = tuple[object, tuple[ContentStamp, ...]]
"""A part's version, or None if it has none, and the stamps that show whether it is still valid."""


def describe_parts(source: SourceInput) -> list[SplitContent | None]:
    """Return the content description of each part, or None for a part that has no version."""
    if source.version is None:
        versions = _hash_files(source.parts)
    else:
        versions = _call_version(source.version, source.parts)
    return [*map(_describe_part, source.splits, source.parts, versions)]


def _call_version(version: Callable[[Any], object], parts: Sequence[Any]) -> list[_Version]:
    return [(version(part), ()) for part in parts]


def _hash_files(parts: Sequence[Any]) -> list[_Version]:
    """Return the digest of each part that is a file."""
    paths = {
        index: os.path.abspath(os.fsdecode(part))
        for index, part in enumerate(parts)
        if find_file_size(part) is not None
    }
    scans = scan_files(FileInput(tuple(paths.values()), _WHOLE_FILES))
    versions: list[_Version] = [(None, ())] * len(parts)
    for (index, path), scan in zip(paths.items(), scans, strict=True):
        # An unreadable file has no version, so read() gets to report the error.
        if isinstance(scan, InputError) or scan.stamp is None:
            continue
        stamps = tuple(
            ContentStamp(path, text.start, text.end, digest, scan.changed_ns, scan.stamp.inode)
            for text, digest in zip(scan.parts, scan.digests, strict=True)
        )
        versions[index] = scan.digests, stamps
    return versions


def _describe_part(split: Any, part: object, found: _Version) -> SplitContent | None:
    assert isinstance(split, SourcePart)
    version, stamps = found
    if version is None:
        return None
    fingerprint = fingerprint_items([part, version])
    return SplitContent(
        digest_values("part", fingerprint.digest),
        location_digest(split.name),
        (split.name,),
        stamps,
        fingerprint.tokens,
        unknown=describe_unknown(fingerprint.parts),
    )
