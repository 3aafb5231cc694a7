"""Lets a pipeline find the cache entries of whole files that have been moved or renamed.

The digest of such a file covers its path, so that a random function gives each copy its own result.
The script therefore remembers where it has seen each content. A file at a new path inherits the
digest of a path that no longer has that content, and no two files inherit the same one.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

import msgspec

from map_reduce.client.inputs.stable.contents import SplitContent, digest_values
from map_reduce.client.inputs.stable.metadata_cache import load_metadata, store_metadata
from map_reduce.messages.base import msgpack_decoder

SIGHTINGS_MAX = 16
"""Maximum number of copies of one content that are remembered."""

_Paths = tuple[bytes, ...]


class _Sighting(msgspec.Struct, array_like=True):
    """A split's digest, the files for which it was computed, and the files that use it now."""

    digest: bytes
    first: _Paths
    current: _Paths


def follow_moves(contents: Sequence[SplitContent | None]) -> list[SplitContent | None]:
    """Return the contents, in which each moved split has its former digest."""
    whole = [content for content in contents if content and content.pathless]
    if not whole:
        return [*contents]
    stored = load_metadata({_derive_key(content) for content in whole})
    seen = {key: msgpack_decoder(list[_Sighting]).decode(data) for key, data in stored.items()}
    contents_by_path = {
        path: content.pathless for content in whole for path in _list_paths(content)
    }

    def follow(content: SplitContent) -> SplitContent:
        def is_vacated(paths: _Paths) -> bool:
            return not any(
                contents_by_path[path] == content.pathless
                if path in contents_by_path
                else os.path.exists(path)
                for path in paths
            )

        paths = _list_paths(content)
        sightings = seen.setdefault(_derive_key(content), [])
        # A path that has its content again takes its digest back.
        usable = [one for one in sightings if one.first == paths or is_vacated(one.first)]
        found = next((one for one in usable if paths in (one.first, one.current)), None)
        found = found or next((one for one in usable if is_vacated(one.current)), None)
        if found is None:
            if len(sightings) < SIGHTINGS_MAX:
                sightings.append(_Sighting(content.digest, paths, paths))
            return content
        found.current = paths
        if found.digest == content.digest:
            return content
        return content._replace(digest=found.digest, former=content.digests)

    followed = [follow(one) if one and one.pathless else one for one in contents]
    encoded = {key: msgspec.msgpack.encode(sightings) for key, sightings in seen.items()}
    store_metadata({key: data for key, data in encoded.items() if data != stored.get(key)})
    return followed


def _derive_key(content: SplitContent) -> bytes:
    return digest_values("sightings", content.pathless)


def _list_paths(content: SplitContent) -> _Paths:
    return tuple(os.fsencode(os.path.abspath(path)) for path in content.files)
